use landfall_proto::model::{Boot, FailoverId, RunOptions};

use landfall_api::shapes::run::{RunOutcome, RunState};
use landfall_proto::model::Action;

use super::*;
use crate::codes;
use crate::site::run_view::{cancel_summary, run_status};
use crate::vms::two_sites_tests::{Sites, VM};

const MINUTE: u64 = 60_000;

fn row(number: u128, order: u8, step: RunStep) -> RunVm {
    let progress = Progress { step, ..Progress::default() };
    RunVm {
        vm: VmId(uuid::Uuid::from_u128(number)),
        name: "vm".parse().unwrap(),
        boot: Boot { order, port: None },
        progress,
    }
}

fn run(goal: Goal, vms: Vec<RunVm>) -> SiteRun {
    let (token, peer, options) = (FailoverId(1), "home.test".parse().unwrap(), RunOptions::default());
    let (by, begun_at) = (String::new(), UnixMillis(0));
    SiteRun {
        token,
        goal,
        peer,
        arrives: true,
        by,
        options,
        begun_at,
        ended_at: None,
        cancelled: false,
        fault: None,
        vms,
        findings: None,
    }
}

/// Returns the actions that are due at `minutes` if every guest reports `guest`.
fn orders(state: &State, run: &SiteRun, other: &PeerRun, guest: &GuestSigns, minutes: u64) -> Vec<RunAction> {
    let signs = run
        .vms
        .iter()
        .map(|row| (row.vm, Signs { running: Some(true), guest: guest.clone(), ..Signs::default() }))
        .collect();
    RunContext {
        state,
        run,
        signs: &signs,
        peer_run: other,
        live: &BTreeSet::new(),
        now: UnixMillis(minutes * MINUTE),
        minute_ms: MINUTE,
    }
    .due_actions()
}

#[test]
fn passed_failover_drill_proves_vm_boots_without_missing_cpu_features_until_that_set_changes() {
    let mut drill = run(Goal::Drill, vec![row(1, 1, RunStep::Done), row(2, 1, RunStep::Done)]);
    let [web, mail] = [0, 1].map(|index| drill.vms[index].vm);
    let notes = |features: &str| {
        [web, mail].map(|vm| landfall_proto::message::reading::Note {
            vm,
            code: codes::CPU_FEATURES.to_owned(),
            message: format!("after a failover to this host: the VM loses CPU features: {features}"),
            remedy: String::new(),
        })
    };
    let proven = |run: &SiteRun, features: &str| cpu_proof::proven_vms([run].into_iter(), &notes(features));
    assert!(proven(&drill, "avx, avx2").is_empty(), "no guest has answered");

    let proof = format!("guest agent{}", cpu_proof::proof_endings(&notes("avx, avx2"))[&web]);
    assert_eq!(proof, "guest agent, without the CPU features avx, avx2");
    drill.vms[0].progress.proof = Some((UnixMillis(1), proof));
    drill.vms[1].progress.proof = Some((UnixMillis(1), "guest agent".to_owned()));
    assert_eq!(proven(&drill, "avx, avx2"), BTreeSet::from([web]));
    for changed in ["avx", "avx2", "aes, avx, avx2", "avx, avx2, vmx"] {
        assert!(proven(&drill, changed).is_empty(), "{changed}");
    }
    drill.vms[0].progress.fault = Some(Refusal::not_found("point", "1"));
    assert!(proven(&drill, "avx, avx2").is_empty(), "the VM has failed the drill");
}

#[test]
fn boot_group_waits_at_most_five_minutes_for_previous_group() {
    let run =
        run(Goal::Drill, vec![row(1, 1, RunStep::Booting), row(2, 2, RunStep::Waiting), row(3, 3, RunStep::Waiting)]);
    let at = |minutes| {
        orders(&State::default(), &run, &PeerRun::Missing, &GuestSigns::Silent("guest agent".to_owned()), minutes)
    };
    assert_eq!((at(4), at(5)), (vec![], vec![RunAction::Start(run.vms[1].vm)]));
}

#[test]
fn vm_is_not_counted_as_booting_while_libvirt_is_starting_it() {
    let (state, run) = (State::default(), run(Goal::Failover, vec![row(1, 5, RunStep::Starting)]));
    let orders_at = |step: Step| {
        let signs = Signs { running: Some(true), step: step.word().to_owned(), ..Signs::default() };
        let (signs, other, live) = (&[(run.vms[0].vm, signs)].into(), &PeerRun::Missing, &BTreeSet::new());
        RunContext { state: &state, run: &run, signs, peer_run: other, live, now: UnixMillis(0), minute_ms: MINUTE }
            .due_actions()
    };
    assert_eq!(orders_at(Step::Starting), []);
    assert!(
        matches!(&orders_at(Step::Running)[..], [RunAction::Advance(_, next, None)] if next.step == RunStep::Booting)
    );
}

#[test]
fn unresponsive_guest_fails_boot_check_only_if_port_is_configured() {
    for (port, fails) in [(None, false), (Some(443), true)] {
        let (state, mut run) = (State::default(), run(Goal::Drill, vec![row(1, 5, RunStep::Booting)]));
        run.vms[0].boot.port = port;
        let at = |minutes| orders(&state, &run, &PeerRun::Missing, &GuestSigns::Silent("port 443".to_owned()), minutes);
        assert_eq!(at(14), []);
        let [RunAction::Advance(_, progress, None)] = &at(15)[..] else { panic!("{:?}", at(15)) };
        assert_eq!((progress.step, progress.fault.is_some(), &progress.proof), (RunStep::Booted, fails, &None));
    }
}

#[test]
fn failback_hands_vms_over_only_once_both_sites_confirm_shutdown_before_the_deadline() {
    let half = |arrives, steps: [RunStep; 2]| SiteRun {
        arrives,
        ..run(Goal::Failback, vec![row(1, 1, steps[0]), row(2, 2, steps[1])])
    };
    let first =
        |own: &SiteRun, other, minutes| orders(&State::default(), own, &other, &GuestSigns::Unknown, minutes).remove(0);
    let there = |steps| PeerRun::Half(Box::new(half(true, steps)));
    let stopped = half(false, [RunStep::Stopped; 2]);
    assert_eq!(first(&stopped, there([RunStep::Stopped; 2]), 0), RunAction::Release);
    assert_ne!(first(&stopped, there([RunStep::Stopping, RunStep::Stopped]), 0), RunAction::Release);
    assert!(
        matches!(first(&stopped, PeerRun::Silent(MINUTE), 1), RunAction::Cancel(Some(why)) if why.code == "peer_silent")
    );
    let mut waiting = half(false, [RunStep::Prepared; 2]);
    waiting.options.start_at = Some(UnixMillis(10 * MINUTE));
    assert!(
        matches!(first(&waiting, there([RunStep::Writing; 2]), 15), RunAction::Cancel(Some(why)) if why.code == "not_ready")
    );
}

#[test]
fn failback_from_site_with_full_storage_moves_the_vm_but_fails_because_it_is_unprotected() {
    let [home, away] = Sites::new().states;
    let full = Refusal::new(Class::Failed, codes::DISK_FULL, "the storage is full").remedy("add storage");
    let signs = [(VM, Signs { running: Some(true), fault: Some(full.clone()), ..Signs::default() })].into();
    let at = |state: &State, run: &SiteRun, peer_run: &PeerRun, now| {
        let (live, now) = (&BTreeSet::new(), UnixMillis(now));
        RunContext { state, run, signs: &signs, peer_run, live, now, minute_ms: MINUTE }.due_actions()
    };
    let advanced = |state: &State, run: &SiteRun, peer_run: &PeerRun| {
        let actions = at(state, run, peer_run, MINUTE);
        let [RunAction::Advance(_, progress, None)] = &actions[..] else { panic!("{actions:?}") };
        SiteRun { vms: vec![RunVm { progress: Progress::clone(progress), ..run.vms[0].clone() }], ..run.clone() }
    };
    let mut arriving = run(Goal::Failback, vec![RunVm { vm: VM, ..row(1, 5, RunStep::Finishing) }]);
    let leaving = SiteRun { arrives: false, ..arriving.clone() };
    arriving.peer = "away.test".parse().unwrap();
    arriving.vms[0].progress.obstacle = Some((full, UnixMillis(0)));
    assert_eq!(at(&home, &arriving, &PeerRun::Missing, MINUTE - 1), []);

    let arrived = advanced(&home, &arriving, &PeerRun::Missing);
    let left = advanced(&away, &leaving, &PeerRun::Half(Box::new(arrived.clone())));
    for (state, half) in [(&home, arrived), (&away, left)] {
        assert_eq!(at(state, &half, &PeerRun::Missing, MINUTE), [RunAction::End]);
        let status = run_status(state, Some(1), &SiteRun { ended_at: Some(UnixMillis(MINUTE)), ..half }, None);
        assert_eq!(status.state, RunState::Failed);
        assert_eq!(
            status.summary,
            "1 VM moved to home.test. Replication of vm has not resumed, because a disk is full."
        );
        assert_eq!(status.vms[0].notes, ["the VM is not protected yet, because the storage is full; add storage"]);
        assert!(status.vms[0].fault.is_none() && status.vms[0].obstacle.is_none());
        assert_eq!(status.fault.unwrap().code, codes::DISK_FULL);
    }

    // This VM was at home already, so protecting it was all that the run had to do.
    arriving.vms[0].progress.failover = Some(FailoverId(2));
    assert_eq!(advanced(&home, &arriving, &PeerRun::Missing).vms[0].progress.step, RunStep::Failed);
}

#[test]
fn failback_suggests_the_failover_resolve_command_only_once_the_vm_handover_has_stalled() {
    let remedy = |goal, code: &str| {
        let mut waiting = run(goal, vec![row(1, 5, RunStep::Waiting)]);
        let obstacle = run_error(code, "Home has not handed vm over", "run `landfall failover resolve`");
        waiting.vms[0].progress.obstacle = Some((obstacle, UnixMillis(0)));
        run_status(&State::default(), Some(1), &waiting, None).vms.remove(0).obstacle.unwrap().remedy
    };
    assert_eq!(remedy(Goal::Failback, "not_yielded"), None);
    assert_eq!(remedy(Goal::Failback, "not_yielded.peer"), None);
    assert!(remedy(Goal::Failback, "not_yielded.stalled").is_some());
    assert!(remedy(Goal::Failback, codes::DISK_FULL).is_some());
}

#[test]
fn failover_summary_says_to_wait_before_failback_only_if_the_primary_site_is_unreachable() {
    let mut done = run(Goal::Failover, vec![RunVm { vm: VM, ..row(1, 5, RunStep::Booted) }]);
    done.ended_at = Some(UnixMillis(MINUTE));
    let [_, away] = Sites::new().after(1, Action::Unplanned).states;
    let summary = |silent_since| run_status(&away, Some(1), &done, silent_since).summary;
    let [down, up] = [Some(UnixMillis(MINUTE)), None].map(summary);
    assert!(down.contains("Once home.test is back, run `landfall site failback`."), "{down}");
    assert!(up.contains("Next, run `landfall site failback`."), "{up}");
}

#[test]
fn past_failover_advises_a_failback_only_while_a_vm_is_away_from_home() {
    let mut done = run(Goal::Failover, vec![RunVm { vm: VM, ..row(1, 5, RunStep::Booted) }]);
    done.ended_at = Some(UnixMillis(MINUTE));
    let summary = |sites: &Sites| run_status(&sites.states[1], Some(1), &done, None).summary;
    let given_up = Sites::new().after(1, Action::Unplanned).after(0, Action::KeepHere);
    assert_eq!(summary(&given_up), "1 of 1 VM came up here.");

    let reversed = Sites::new().after(0, Action::Planned).after(1, Action::Reverse);
    assert_eq!(summary(&reversed), "1 of 1 VM came up here. Next, run `landfall site failback`.");
    let home_again = reversed.after(1, Action::Planned).after(0, Action::Reverse);
    assert_eq!(summary(&home_again), "1 of 1 VM came up here.");
}

#[test]
fn planned_site_failover_that_fails_after_vms_started_reports_the_site_where_they_started() {
    let mut failed = run(Goal::Move, vec![row(1, 5, RunStep::Failed), row(2, 5, RunStep::Failed)]);
    failed.ended_at = Some(UnixMillis(MINUTE));
    failed.fault = Some(run_error(codes::PEER_SILENT, "the link is down", "repair it"));
    failed.arrives = false;
    let summary = |run: &SiteRun| run_status(&State::default(), Some(1), run, None).summary;
    assert!(summary(&failed).ends_with("was aborted: the link is down."), "{}", summary(&failed));
    failed.vms[0].progress.started_at = Some(UnixMillis(1));
    assert_eq!(summary(&failed), "1 of 2 VMs started at home.test, but a later step failed: the link is down.");
}

#[test]
fn source_site_records_remote_vm_start_by_its_own_clock() {
    // The VM is released at minute 100, starts within the next minute, and takes two minutes to boot.
    for (remote_start, local_start) in [(40.5, 100.0), (100.5, 100.5), (160.5, 101.0)] {
        let at = |minutes: f64| UnixMillis((minutes * MINUTE as f64) as u64);
        let mut leaving = SiteRun { arrives: false, ..run(Goal::Move, vec![row(1, 5, RunStep::Released)]) };
        leaving.vms[0].progress.since = at(100.0);
        let proof = |start| Some((at(start + 2.0), "guest agent".to_owned()));
        for (step, proof, now) in [(RunStep::Booting, None, 101), (RunStep::Booted, proof(remote_start), 103)] {
            let mut arriving = run(Goal::Move, vec![row(1, 5, step)]);
            arriving.vms[0].progress.started_at = Some(at(remote_start));
            arriving.vms[0].progress.proof = proof;
            let peer = PeerRun::Half(Box::new(arriving));
            let actions = orders(&State::default(), &leaving, &peer, &GuestSigns::Unknown, now);
            let [RunAction::Advance(_, progress, None)] = &actions[..] else { panic!("{actions:?}") };
            leaving.vms[0].progress = Progress::clone(progress);
        }
        assert_eq!(leaving.vms[0].progress.started_at, Some(at(local_start)));
        assert_eq!(leaving.vms[0].progress.proof, proof(local_start));
    }
}

#[test]
fn failover_drill_told_to_keep_its_test_vms_ends_after_a_day() {
    let mut run = run(Goal::Drill, vec![row(1, 5, RunStep::Done)]);
    run.options.keep = true;
    let at = |minutes| orders(&State::default(), &run, &PeerRun::Missing, &GuestSigns::Unknown, minutes);
    assert_eq!((at(24 * 60 - 1), at(24 * 60)), (vec![], vec![RunAction::End]));
}

#[test]
fn cancelled_site_failover_waits_five_minutes_for_a_vm_to_stop_then_reports_it_as_stopping() {
    let cancelled = Sites::new().given(1, Action::Unplanned).unwrap().given(1, Action::Cancel).unwrap();
    let ([_, state], vm) = (cancelled.states, VM);
    let mut run = run(Goal::Failover, vec![RunVm { vm, ..row(1, 5, RunStep::Cancelled) }]);
    (run.cancelled, run.vms[0].progress.failover) = (true, state.vm(vm).failover().map(|failover| failover.id));
    let at =
        |state: &State, run: &SiteRun, minutes| orders(state, run, &PeerRun::Missing, &GuestSigns::Unknown, minutes);
    assert_eq!(at(&State::default(), &run, 0), [RunAction::End], "it has stopped");
    assert_eq!(at(&state, &run, 4), []);
    let [RunAction::Advance(_, progress, None)] = &at(&state, &run, 5)[..] else { panic!("{:?}", at(&state, &run, 5)) };
    assert_eq!(progress.fault.as_ref().unwrap().code, "still_stopping");
    run.vms[0].progress = Progress::clone(progress);
    assert_eq!(at(&state, &run, 5), [RunAction::End]);
}

#[test]
fn repeated_site_failover_command_joins_the_running_failover_only_if_options_match() {
    use super::repeated_commands::{EXCEPTED, RunSelection, check_same_request};

    let failing = |number, step, code| {
        let mut row = row(number, 5, step);
        row.progress.fault = Some(Refusal::new(Class::Refused, code, ""));
        row
    };
    let rows = vec![
        row(1, 5, RunStep::Booting),
        failing(2, RunStep::LeftOut, EXCEPTED),
        failing(3, RunStep::LeftOut, "stays_off"),
        failing(4, RunStep::Failed, codes::NO_MEMORY),
    ];
    let [one, two, three, _] = [0, 1, 2, 3].map(|at| rows[at].vm);
    let mut run = run(Goal::Failover, rows);
    (run.options.before, run.options.start_at) = (Some(UnixMillis(5)), Some(UnixMillis(7)));
    let options = RunOptions { start_at: None, ..run.options };
    let same = RunSelection { options, overcommit: false, only: &[], except: &[two] };
    let answer = |asked: RunSelection<'_>| check_same_request(&State::default(), (9, &run), &asked, UnixMillis(10));

    assert_eq!(answer(same), Ok(()), "a start that has passed is now");
    assert_eq!(answer(RunSelection { except: &[two, three], ..same }), Ok(()), "it takes no part either way");
    for (asked, says) in [
        (RunSelection { except: &[], ..same }, "excludes"),
        (RunSelection { except: &[one, two], ..same }, "includes"),
        (RunSelection { only: &[one], ..same }, "includes"),
        (RunSelection { overcommit: true, ..same }, "has no --overcommit"),
        (RunSelection { options: RunOptions { before: None, ..options }, ..same }, "has --before"),
        (RunSelection { options: RunOptions { start_at: Some(UnixMillis(20)), ..options }, ..same }, "has no --start"),
        (RunSelection { options: RunOptions { force: true, ..options }, ..same }, "has no --force"),
        (RunSelection { options: RunOptions { skip_verify: true, ..options }, ..same }, "has no --skip-verify"),
        (RunSelection { options: RunOptions { keep: true, ..options }, ..same }, "has no --keep"),
    ] {
        let refusal = answer(asked).expect_err("it only watches the other run");
        assert!(refusal.message.contains(says) && refusal.remedy.unwrap().contains("site cancel 9"), "{says}");
    }
}

#[test]
fn failback_and_restore_progress_is_labelled_as_percentage_of_the_current_write_pass() {
    let words = |goal, step| {
        let mut run = run(goal, vec![row(1, 5, step)]);
        run.vms[0].progress.percent = Some(25);
        run_status(&State::default(), Some(1), &run, None).vms.remove(0).words
    };
    assert_eq!(words(Goal::Failback, RunStep::Writing), "writing disk images in passes (this pass: 25 %)");
    assert_eq!(words(Goal::Restore, RunStep::Released), "writing disk images in passes (this pass: 25 %)");
    assert_eq!(words(Goal::Move, RunStep::Writing), "writing disk images: 25 %");
}

#[test]
fn failover_that_is_being_cancelled_does_not_count_its_vms_as_done() {
    let mut failover = run(Goal::Failover, vec![row(1, 5, RunStep::Booted), row(2, 5, RunStep::Booting)]);
    let status = run_status(&State::default(), Some(3), &failover, None);
    assert_eq!([status.title, status.tally], ["Failover 3", "1 of 2 VMs done"]);
    failover.cancelled = true;
    let status = run_status(&State::default(), Some(3), &failover, None);
    assert_eq!((status.state, status.outcome), (RunState::Running, RunOutcome::Cancelling));
    assert_eq!([status.tally.as_str(), &status.vms[0].words], ["Being cancelled for 2 VMs", "being cancelled"]);
}

#[test]
fn drill_without_a_confirmed_boot_is_unproven_unless_a_vm_failed() {
    let mut drill = run(Goal::Drill, vec![row(1, 5, RunStep::Done), row(2, 5, RunStep::Done)]);
    drill.ended_at = Some(UnixMillis(MINUTE));
    let shown = |drill: &SiteRun| {
        let status = run_status(&State::default(), Some(1), drill, None);
        (status.outcome, status.tally)
    };
    assert_eq!(shown(&drill), (RunOutcome::Unproven, "2 VMs started without proof of boot".to_owned()));
    drill.vms[1].progress.fault = Some(run_error(codes::DISK_FULL, "the disk is full", "add storage"));
    assert_eq!(shown(&drill), (RunOutcome::Plain, "2 VMs: 1 started without proof of boot, 1 failed".to_owned()));
}

#[test]
fn run_that_has_ended_promises_no_retry() {
    let shown = |code: &str, remedy: &str, ended_at| {
        let mut failback = run(Goal::Failback, vec![row(1, 5, RunStep::Failed)]);
        let fault = Some(run_error(code, "it failed", remedy));
        failback.vms[0].progress.fault.clone_from(&fault);
        let status = run_status(&State::default(), Some(1), &SiteRun { fault, ended_at, ..failback }, None);
        assert_eq!(status.vms[0].fault, status.fault);
        status.fault.unwrap().remedy.unwrap()
    };
    let (ended, vm) = (Some(UnixMillis(MINUTE)), row(1, 5, RunStep::Failed).vm);
    let repeat = format!("run `landfall vm show {vm}` to find the cause, then repeat the command");
    for code in [codes::DISK_VIEW, codes::FREEZE_EXPIRED, codes::RUN_MOVED_ON, codes::SESSION_ENDED] {
        assert_eq!(shown(code, "wait for the next attempt", None), "wait for the next attempt");
        assert_eq!(shown(code, "wait for the next attempt", ended), repeat);
    }
    let resumes = "free space; replication then resumes automatically";
    assert_eq!(shown(codes::DISK_FULL, resumes, ended), resumes);
}

#[test]
fn vm_waits_for_an_earlier_boot_order_only_in_a_run_that_starts_vms_in_turn() {
    let words = |goal, id| {
        let vms = vec![row(1, 1, RunStep::Booted), row(2, 3, RunStep::Booting), row(3, 5, RunStep::Waiting)];
        run_status(&State::default(), id, &run(goal, vms), None).vms.remove(2).words
    };
    assert_eq!(words(Goal::Failover, Some(1)), "waiting for the VMs of boot order 3");
    assert_eq!([words(Goal::Failback, Some(1)), words(Goal::Failover, None)], ["waiting"; 2]);
}

#[test]
fn failback_that_was_requested_at_home_names_only_that_site_as_its_origin() {
    let [home, _] = Sites::new().states;
    let shown = |by: &str| {
        let half = SiteRun { by: by.to_owned(), peer: "away.test".parse().unwrap(), ..run(Goal::Failback, Vec::new()) };
        run_status(&home, Some(1), &half, None).by
    };
    assert_eq!(shown("root at p1 of home.test of away.test"), "root at p1 of home.test");
    assert_eq!(shown("root at r1 of away.test"), "root at r1 of away.test");
}

#[test]
fn preview_of_cancelling_a_failover_drill_or_failback_describes_the_effect_of_cancelling() {
    let summary = |goal| cancel_summary(&run(goal, vec![row(1, 5, RunStep::Booted)]));
    assert_eq!(summary(Goal::Failover), "After the cancellation, start the VMs at home.test if they are off there.");
    assert_eq!(summary(Goal::Drill), "The drill would be cancelled, and its test copies deleted.");
    assert_eq!(summary(Goal::Failback), "The failback would be cancelled.");
}

#[test]
fn passing_error_in_the_last_round_fails_a_failback_only_if_it_lasts_and_then_promises_no_retry() {
    let fault_after = |code: &str, minutes: u64| {
        let error = Refusal::new(Class::Failed, code, "why").remedy("Landfall retries automatically");
        let mut run = run(Goal::Failback, vec![row(1, 5, RunStep::Stopping)]);
        run.vms[0].progress.obstacle = Some((error.clone(), UnixMillis(0)));
        let (state, signs, live) = (&State::default(), &BTreeMap::new(), &BTreeSet::new());
        let (peer_run, now) = (&PeerRun::Missing, UnixMillis(minutes * MINUTE));
        let context = RunContext { state, run: &run, signs, peer_run, live, now, minute_ms: MINUTE };
        match context.update_obstacle(&run.vms[0], Some(&error), ERROR_TIMEOUT_MINUTES)? {
            RunAction::Advance(_, progress, _) => progress.fault,
            other => panic!("{other:?}"),
        }
    };
    assert!(fault_after(codes::DISK_FULL, 1).is_some());
    for code in [codes::NOT_ONE_INSTANT, codes::FREEZE_EXPIRED] {
        assert_eq!(fault_after(code, 4), None);
        assert!(fault_after(code, 5).unwrap().remedy.unwrap().ends_with("then repeat the command"));
    }
}
