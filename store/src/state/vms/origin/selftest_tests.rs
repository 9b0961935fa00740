use landfall_proto::id::{Epoch, Position, Root, SenderEpoch, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::model::{
    Boot, Command, DiskSpec, FailoverId, FailoverStep, Frequency, Goal, PointName, Progress, RunOptions, RunStep,
    RunVm, SiteChange, SiteRun, VmSpec,
};
use landfall_proto::selftest::selftest_id;

use crate::state::fixture::{Bench, R1, cap, entry, name, peer, vm};
use crate::{codes, limits};

const POINT: PointName = PointName { sequence: 3, root: Root([9; 32]) };

fn selftest(number: u32) -> VmSpec {
    VmSpec { id: selftest_id(number), disks: vec![DiskSpec { target: name("vda"), bytes: 64 << 20 }], ..vm(99) }
}

fn site(change: SiteChange) -> Command {
    Command::Site(Box::new(change))
}

fn step(step: FailoverStep) -> Command {
    Command::Failover { vm: selftest_id(1), step: Box::new(step) }
}

fn place(vm: VmSpec, primary: char) -> Command {
    Command::Place {
        vm: Box::new(vm),
        primary: cap(primary),
        host: R1,
        frequency: Frequency::HalfMinute,
        recovery_points: 0,
        instead_of: None,
        lineage: None,
        allocated: Default::default(),
    }
}

fn begin(token: u128, goal: Goal, arrives: bool, vms: &[VmSpec]) -> Command {
    let row =
        |vm: &VmSpec| RunVm { vm: vm.id, name: vm.name.clone(), boot: Boot::default(), progress: Progress::default() };
    site(SiteChange::Begin(Box::new(SiteRun {
        token: FailoverId(token),
        goal,
        peer: cap('p'),
        arrives,
        by: String::new(),
        options: RunOptions::default(),
        begun_at: UnixMillis(0),
        ended_at: None,
        cancelled: false,
        fault: None,
        vms: vms.iter().map(row).collect(),
        findings: None,
    })))
}

/// Advances the self-test VM's row in `run` from its first step to `step`.
fn advance(run: u64, step: RunStep) -> Command {
    let progress = Box::new(Progress { step, ..Progress::default() });
    site(SiteChange::Advance { run, vm: selftest_id(1), from: RunStep::Waiting, progress, step: None })
}

fn active(bench: &Bench) -> Vec<u64> {
    bench.state.runs.active().map(|(number, _)| number).collect()
}

/// Returns a site that has replicas of VM 1 and of a self-test VM, with the latter's epoch.
fn replica_site() -> (Bench, Epoch) {
    let (mut bench, _) = Bench::ready();
    bench.state.cluster.level = Level::OWN;
    bench.acknowledged(1, R1, &[]);
    bench.ok(place(selftest(1), 'p'));
    let epoch = bench.state.vm(selftest_id(1)).replica().unwrap().epoch;
    bench.ok(Command::Acknowledged { vm: selftest_id(1), epoch });
    (bench, epoch)
}

/// Returns the same site after a planned failover of the self-test VM.
fn failed_over() -> Bench {
    let (mut bench, epoch) = replica_site();
    let order = Position::new(0, 7);
    bench.ok(step(FailoverStep::Take { epoch, id: FailoverId(8), order, from: cap('p'), point: POINT }));
    assert!(bench.state.vm(selftest_id(1)).is_failed_over());
    bench
}

/// Returns a site that sends VM 1 and a self-test VM.
fn home_site() -> Bench {
    let (mut bench, _) = Bench::ready();
    bench.state.cluster.level = Level::OWN;
    bench.enable(1);
    bench.ok(bench.claims(1, R1, SenderEpoch::default(), false));
    bench.ok(Command::Enable {
        vm: Box::new(selftest(1)),
        to: cap('p'),
        frequency: Frequency::HalfMinute,
        recovery_points: 0,
        starts_at: None,
        limit: None,
        excluded: Vec::new(),
        formats: Default::default(),
    });
    bench.ok(Command::AcquireSender { vm: selftest_id(1), member: R1, epoch: SenderEpoch::default(), down: false });
    bench
}

/// Returns true if any row names the self-test VM, except its ended runs and its notice. This also covers new tables.
fn has_rows(bench: &Bench) -> bool {
    let mut state = bench.state.clone();
    state.runs = Default::default();
    state.runs.shutdowns = Default::default();
    state.vms.disable_notices = Default::default();
    format!("{state:?}").contains(&format!("{:?}", selftest_id(1)))
}

#[test]
fn peer_site_can_create_only_one_small_selftest_replica_at_a_time() {
    let (mut bench, _) = replica_site();
    bench.ok(place(selftest(1), 'p'));
    bench.at += 30 * 60_000;
    let refusal = bench.run(place(selftest(2), 'p')).unwrap_err();
    assert_eq!(refusal.code, codes::SELFTEST_EXISTS);
    assert!(refusal.message.contains("within 90 min"), "{refusal:?}");

    bench.ok(Command::Pair { peer: Box::new(peer('q', 1)), ticket: None });
    assert_eq!(bench.refused(place(selftest(3), 'q')), bench.refused(place(vm(3), 'q')), "q is not authorized");
    bench.ok(Command::Authorize(entry("q-broker-cap.contoso.com", "T2")));
    bench.ok(place(selftest(3), 'q'));

    let with_second_disk = |bytes| {
        let mut spec = selftest(1);
        spec.disks.push(DiskSpec { target: name("vdb"), bytes });
        spec
    };
    let respecify = |spec| Command::Respecify { vm: Box::new(spec), primary: cap('p') };
    bench.ok(respecify(with_second_disk(64 << 20)));
    assert_eq!(bench.refused(respecify(with_second_disk(65 << 20))), codes::INVALID_VALUE);
    assert_eq!(bench.refused(place(with_second_disk(65 << 20), 'p')), codes::INVALID_VALUE);
}

#[test]
fn selftest_vm_id_prefix_has_no_effect_until_the_cluster_is_upgraded_to_support_selftests() {
    let (mut bench, _) = Bench::ready();
    bench.state.cluster.level = Level(8);
    bench.ok(place(selftest(1), 'p'));
    bench.ok(place(VmSpec { id: selftest_id(2), ..vm(2) }, 'p'));
    bench.ok(begin(1, Goal::Drill, true, &[selftest(1), selftest(2)]));
}

#[test]
fn real_site_failover_drill_or_failback_aborts_a_selftest_failback_in_any_phase() {
    for goal in [Goal::Failover, Goal::Drill, Goal::Move, Goal::Failback] {
        for reached in [RunStep::Waiting, RunStep::Stopping, RunStep::Released] {
            let mut bench = failed_over();
            bench.ok(begin(1, Goal::Failback, false, &[selftest(1)]));
            bench.ok(advance(1, reached));
            assert_eq!(bench.state.vm_records().refuse_run(&cap('p'), goal), Ok(()), "the self-test blocks a real run");
            bench.ok(begin(2, goal, true, &[vm(1)]));
            assert_eq!(active(&bench), [2]);
            assert_eq!(bench.state.runs.get(&1).unwrap().fault.as_ref().unwrap().code, codes::SITE_RUN);
        }
    }
}

#[test]
fn real_restore_or_planned_site_failover_aborts_a_selftest_restore() {
    for goal in [Goal::Restore, Goal::Move] {
        let mut bench = home_site();
        bench.ok(begin(1, Goal::Restore, true, &[selftest(1)]));
        bench.ok(begin(2, goal, goal == Goal::Restore, &[vm(1)]));
        assert_eq!(active(&bench), [2]);
    }
}

#[test]
fn selftest_is_rejected_during_another_site_operation_or_together_with_real_vms() {
    let mut bench = failed_over();
    assert_eq!(bench.refused(begin(1, Goal::Failover, true, &[vm(1), selftest(1)])), codes::INVALID_VALUE);
    bench.ok(begin(1, Goal::Drill, true, &[vm(1)]));
    assert_eq!(bench.refused(begin(2, Goal::Failback, false, &[selftest(1)])), codes::SITE_RUN);
    bench.ok(site(SiteChange::End(1)));
    bench.ok(begin(2, Goal::Failback, false, &[selftest(1)]));
    assert_eq!(bench.refused(begin(3, Goal::Failback, false, &[selftest(1)])), codes::SITE_RUN);
    assert_eq!(Vec::from_iter(bench.state.vm_records().real_runs_with(&cap('p')).map(|(number, _)| number)), [1]);

    let mut bench = home_site();
    bench.ok(begin(1, Goal::Restore, true, &[vm(1)]));
    assert_eq!(bench.refused(begin(2, Goal::Restore, true, &[selftest(1)])), codes::SITE_RUN);
}

#[test]
fn many_selftests_do_not_evict_a_real_dr_drill_from_the_operation_history() {
    let mut bench = failed_over();
    bench.ok(begin(1, Goal::Drill, true, &[vm(1)]));
    bench.ok(site(SiteChange::End(1)));
    for number in 2..limits::SITE_RUNS as u64 + 5 {
        bench.ok(begin(number.into(), Goal::Failback, false, &[selftest(1)]));
        bench.ok(site(SiteChange::End(number)));
    }
    assert!(bench.state.runs.contains(&1));
    assert_eq!(bench.state.runs.len(), limits::SITE_RUNS);
}

#[test]
fn original_site_can_remove_the_replica_of_its_selftest_vm_in_every_failover_phase() {
    let (mut retained, epoch) = replica_site();
    retained.set(&[("rewind", "8h")]);
    retained.ok(site(SiteChange::Arrived { vm: selftest_id(1), epoch, point: POINT, keep: true, drop: Vec::new() }));
    let mut failing_back = failed_over();
    failing_back.ok(begin(1, Goal::Failback, false, &[selftest(1)]));
    let mut reversed = failed_over();
    reversed.ok(step(FailoverStep::Reverse { id: FailoverId(8) }));
    reversed.ok(step(FailoverStep::Reversed { id: FailoverId(8) }));
    for mut bench in [retained, failed_over(), failing_back, reversed] {
        let remove = |site| Command::RemoveReplica { vm: selftest_id(1), primary: Some(cap(site)) };
        assert!(bench.run(remove('q')).is_err() && has_rows(&bench));
        bench.ok(remove('p'));
        assert!(!has_rows(&bench), "{:#?}", bench.state);
        assert!(active(&bench).is_empty() && bench.state.vms.disable_notices.is_empty());
        assert!(bench.state.vm(vm(1).id).replica().is_some());
    }
}

#[test]
fn disabling_a_selftest_vm_at_its_original_site_works_in_every_phase_and_notifies_the_peer() {
    let mut restoring = home_site();
    restoring.ok(begin(1, Goal::Restore, true, &[selftest(1)]));
    restoring.ok(advance(1, RunStep::Released));
    restoring.state.vms.half_restored.put(selftest_id(1), ());
    let mut departed = home_site();
    let id = FailoverId(8);
    for next in [FailoverStep::Depart { id }, FailoverStep::Release { id, point: POINT }, FailoverStep::Departed { id }]
    {
        departed.ok(step(next));
    }
    let mut failing_back = departed.clone();
    let Command::Site(change) = begin(1, Goal::Failback, true, &[selftest(1)]) else { unreachable!() };
    let SiteChange::Begin(mut run) = *change else { unreachable!() };
    run.vms[0].progress.point = Some(POINT);
    failing_back.ok(site(SiteChange::Begin(run)));
    assert!(failing_back.state.vm(selftest_id(1)).inbound().is_some());
    for mut bench in [home_site(), restoring, departed, failing_back] {
        bench.ok(Command::Disable(selftest_id(1)));
        assert!(!has_rows(&bench), "{:#?}", bench.state);
        assert!(active(&bench).is_empty() && bench.state.vms.disable_notices.contains(&(selftest_id(1), cap('p'))));
    }
}

#[test]
fn selftest_vm_disabled_by_the_replica_site_cannot_get_a_replica_again() {
    let mut bench = failed_over();
    bench.ok(Command::Disable(selftest_id(1)));
    assert!(!has_rows(&bench));
    assert_eq!(bench.refused(place(selftest(1), 'p')), codes::SELFTEST_ENDED);
    bench.ok(place(selftest(2), 'p'));
}
