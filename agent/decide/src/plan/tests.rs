//! Replays the transcripts in `transcripts.txt`, and compares the blockers of one VM with those of its site.

use landfall_api::shapes::failure::ErrorBody;
use landfall_proto::Class;
use landfall_proto::display::format_duration;
use landfall_proto::extension::{Cascade, CascadeState, ExtensionStep, OutageMark};
use landfall_proto::level::{Form, Level};
use landfall_proto::message::control::{Consistency, PointState};
use landfall_proto::model::{Action, Command, HoldReason, SiteChange};
use landfall_proto::unusual_change::{ChangeStep, ComparisonStep};

use super::other_sites::PrimarySite;
use super::*;
use crate::codes;
use crate::failover::peer_vm::PeerVmState;
use crate::replica_host::comparisons::{damage_problem, mark_points, uncompared_note};
use crate::replica_host::holds::committed_holds;
use crate::site::capacity::NodeCapacities;
use crate::vms::next_step::tests::reachable;
use crate::vms::two_sites_tests::{POINT, Sites, VM, commit, name};

const TRANSCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/plan/transcripts.txt");
const NOW: UnixMillis = UnixMillis(1_000_000);

/// The facts of a transcript: a VM or the primary site, and one thing that is true of it.
type Given<'a> = [(&'a str, &'a str)];

fn run(action: FailoverAction, peer: &str, force: bool) -> SiteRun {
    let goal = if action == FailoverAction::Test { Goal::Drill } else { Goal::Failover };
    let run = site::empty_run(FailoverId(1 << 100), goal, name(peer), "root".to_owned(), NOW);
    SiteRun { options: RunOptions { force, ..run.options }, ..run }
}

fn vm_named(state: &State, called: &str) -> Option<VmId> {
    state.vms.replicas.values().map(|replica| &replica.vm).find(|vm| vm.name.as_str() == called).map(|vm| vm.id)
}

/// Returns the state of `away.test`, with a replica of each VM that is `given`.
fn committed(given: &Given<'_>) -> State {
    let mut sites = Sites::new();
    for (number, (called, fact)) in (100..).zip(given).filter(|(_, (called, _))| *called != "home.test") {
        match vm_named(&sites.states[1], called) {
            Some(vm) => sites.vm = vm,
            None => sites = sites.and(VmId(uuid::Uuid::from_u128(number)), called),
        }
        match *fact {
            "is being tested" => sites = sites.after(1, Action::Test),
            "is failed over" => sites = sites.after(1, Action::Unplanned),
            "was failed over at near.test" => {
                let (home, near, far) = (name("home.test"), name("near.test"), name("away.test"));
                let follow = ExtensionStep::Follow(Cascade { home, near, far, state: CascadeState::Active });
                let mark = Some(OutageMark { failover: FailoverId(9), is_home_suspect: false });
                commit(&mut sites.states[1], Command::Raise(Level(9))).unwrap();
                for step in [follow, ExtensionStep::Mark { site: name("near.test"), mark, ended: Vec::new() }] {
                    commit(&mut sites.states[1], Command::Site(Box::new(step.change(sites.vm)))).unwrap();
                }
            }
            _ => {}
        }
    }
    sites.states[1].clone()
}

/// Returns what the hosts and the primary site would answer. Unless `given` otherwise, a VM's point is 10 s old.
fn observed<'a>(state: &'a State, request: Request<'_>, given: &Given<'_>) -> Facts<'a> {
    let (mut vms, mut answers) = (Vec::new(), BTreeMap::new());
    for vm in request.vms(state) {
        let called = state.vm(vm).spec().map_or("", |spec| spec.name.as_str());
        let is = |fact: &str| given.contains(&(called, fact));
        let point = Point {
            sequence: POINT.sequence,
            taken_at: UnixMillis(NOW.0 - if is("has a point from 5m ago") { 300_000 } else { 10_000 }),
            consistency: Consistency::Crash,
            bytes: 0,
            root: POINT.root,
            copies: Vec::new(),
            state: if is("has a damaged point") { PointState::Damaged } else { PointState::Listed },
            stays: true,
            verified_at: None,
            is_uncompared: Default::default(),
        };
        let silence = Refusal::new(Class::Unreachable, "holder_unreachable", "n1 does not answer");
        let (source, error) = (state.vm(vm).replica().cloned(), is("is on a silent host").then_some(silence));
        let points = Points { listed: vec![point], damage: Some("a bad block".to_owned()), ..Points::default() };
        vms.push((vm, VmFacts { source, points, error, ..VmFacts::default() }));
        answers.insert(vm, (if is("runs at home") { PeerVmState::Running } else { PeerVmState::Off }, None));
    }
    let primary = match given.contains(&("home.test", "answers")) {
        true => PrimarySite::Answered { refusal: None, answers },
        false => PrimarySite::Silent { since: None, is_heard: given.contains(&("home.test", "has just sent data")) },
    };
    let site = request.run().map_or_else(|| name("home.test"), |run| run.peer.clone());
    let answers = OtherSites { site, primary, replica_sites: BTreeMap::new(), is_home_heard: false };
    let other_sites = (request.action() == FailoverAction::Unplanned).then_some(answers);
    let (new_id, warnings) = (FailoverId(1 << 100), Vec::new());
    Facts { state, now: NOW, day_ms: 86_400_000, new_id, silent_since: None, warnings, vms, other_sites }
}

/// Returns the lines of the plan for the command `line`.
fn plan_lines(line: &str, given: &Given<'_>) -> Vec<String> {
    let (state, words) = (&committed(given), line.split(' ').collect::<Vec<_>>());
    let action = if matches!(words[1], "test" | "drill") { FailoverAction::Test } else { FailoverAction::Unplanned };
    let force = words.contains(&"--force");
    let (mut lines, warnings, blockers): (Vec<String>, _, Vec<ErrorBody>) = if words[0] == "site" {
        let except = words.windows(2).filter(|pair| pair[0] == "--except").filter_map(|pair| vm_named(state, pair[1]));
        let selection = Selection { only: Vec::new(), except: except.collect() };
        let run = run(action, words.get(2).unwrap_or(&"home.test"), force);
        let facts = observed(state, Request::Site(&run, &selection), given);
        let status =
            site::status(state, site::run_plan(&run, &selection, &facts, &NodeCapacities::default(), false), None);
        let (outline, rows) = (status.outline.unwrap(), status.vms.iter().filter(|vm| vm.is_planned()));
        let rows = rows.map(|vm| format!("  {} {}", vm.name, vm.loss_seconds.map_or("-".to_owned(), format_duration)));
        let summary = status.blockers.is_empty().then_some(status.summary);
        let lines = outline.first.into_iter().chain(rows).chain(outline.notes).chain(summary);
        (lines.collect(), status.warnings, status.blockers)
    } else {
        let (vm, command) = (vm_named(state, words[2]).unwrap(), FailoverRequest { force, ..action.into() });
        let prepared = one_vm::prepare(vm, &command, &observed(state, Request::Vm(vm, &command), given));
        let steps = prepared.plan.steps.iter().filter(|_| prepared.blockers.is_empty()).map(|step| format!("  {step}"));
        (steps.collect(), prepared.plan.warnings, prepared.blockers.into_iter().map(Into::into).collect())
    };
    lines.extend(warnings.iter().map(|warning| format!("Warning: {warning}")));
    lines.extend(blockers.iter().map(|why| format!("Refused: {}", why.with_remedy())));
    lines
}

/// A transcript has a title (`#`), facts (`-`), and commands (`$`) with their plans. `LANDFALL_WRITE_DOCS=1` rewrites
/// the plans.
#[test]
fn plans_match_their_transcripts() {
    let (expected, mut actual, mut given) = (std::fs::read_to_string(TRANSCRIPTS).unwrap(), String::new(), Vec::new());
    for line in expected.lines().filter(|line| line.is_empty() || line.starts_with(['#', '-', '$'])) {
        actual += &format!("{line}\n");
        if let Some(command) = line.strip_prefix("$ landfall ") {
            actual.extend(plan_lines(command, &given).into_iter().map(|line| line + "\n"));
        } else if let Some(fact) = line.strip_prefix("- ") {
            given.push(fact.split_once(' ').unwrap());
        } else {
            given.clear();
        }
    }
    if std::env::var_os("LANDFALL_WRITE_DOCS").is_some() {
        return std::fs::write(TRANSCRIPTS, actual).unwrap();
    }
    assert!(actual == expected, "the plans differ from {TRANSCRIPTS}:\n{actual}");
}

#[test]
fn one_vm_and_a_site_with_only_that_vm_get_the_same_blockers_in_every_phase() {
    let (selection, mut seen) = (Selection::default(), Vec::new());
    for sites in reachable() {
        let cases = sites.states.iter().zip(["away.test", "home.test"]);
        for ((state, peer), action) in
            cases.flat_map(|case| [(case, FailoverAction::Test), (case, FailoverAction::Unplanned)])
        {
            let (command, run) = (FailoverRequest::from(action), run(action, peer, false));
            let alone = one_vm::prepare(VM, &command, &observed(state, Request::Vm(VM, &command), &[])).blockers;
            let alone: Vec<String> = alone.into_iter().map(|why| why.code).collect();
            let facts = observed(state, Request::Site(&run, &selection), &[]);
            let in_site: Vec<String> = match plan(Request::Site(&run, &selection), &facts).vms.pop() {
                // The one intended difference: a run follows a failover that exists.
                Some(vm) if vm.course == Course::Continues => {
                    assert!(vm.blockers.is_empty() && alone[0] == codes::FAILED_OVER, "{alone:?} in {}", sites.key());
                    continue;
                }
                Some(vm) => vm.blockers.into_iter().map(|(_, why)| why.code).collect(),
                None => {
                    let plan = site::run_plan(&run, &selection, &facts, &NodeCapacities::default(), false);
                    plan.blockers.into_iter().map(|why| why.code).collect()
                }
            };
            assert_eq!(alone, in_site, "{action:?} from {peer} in {}", sites.key());
            seen.extend(alone);
        }
    }
    for code in [codes::NO_REPLICA, codes::FAILED_OVER, codes::TEST_RUNNING, codes::RIGHT_UNKNOWN] {
        assert!(seen.iter().any(|seen| seen == code), "no phase has the blocker {code}");
    }
}

#[test]
fn failover_names_the_confirmed_point_and_falls_back_to_it_if_the_comparison_fails() {
    let mut state = committed(&[("web", "exists")]);
    let (vm, confirmed, newest) = (vm_named(&state, "web").unwrap(), POINT.sequence - 1, POINT.sequence);
    let compare = |state: &mut State, step| {
        commit(state, Command::Site(Box::new(SiteChange::Changes(vm, ChangeStep::Compare(Form, step))))).unwrap();
    };
    let prepare = |state: &State, point: Option<u64>, force: bool| {
        let command = FailoverRequest { point, force, ..FailoverAction::Unplanned.into() };
        let mut facts = observed(state, Request::Vm(vm, &command), &[]);
        let listed = &mut facts.vms[0].1.points.listed;
        listed.insert(0, Point { sequence: confirmed, ..listed[0].clone() });
        mark_points(state, vm, listed);
        let is_critical = damage_problem(state, vm, listed).is_some();
        (one_vm::prepare(vm, &command, &facts), is_critical)
    };
    commit(&mut state, Command::Raise(Level::OWN)).unwrap();
    compare(&mut state, ComparisonStep::Begin(confirmed));
    assert_eq!(committed_holds(&state, vm, confirmed, NOW, 1), [HoldReason::Replaced.undated()]);
    let (pending, is_critical) = prepare(&state, None, false);
    assert_eq!((pending.plan.point, pending.vm.notes.len(), is_critical), (Some(newest), 1, false));
    assert!(pending.vm.notes[0].ends_with(&format!("add --point {confirmed}")), "{:?}", pending.vm.notes);

    let mut passed = state.clone();
    compare(&mut passed, ComparisonStep::End { point: newest + 1, holds_previous: false });
    assert_eq!(prepare(&passed, Some(newest), false).0.vm.notes, [uncompared_note(newest)]);
    assert!(prepare(&passed, Some(confirmed), false).0.vm.notes.is_empty());

    compare(&mut state, ComparisonStep::Fail(newest));
    let (failed, is_critical) = prepare(&state, None, false);
    assert_eq!((failed.plan.point, failed.vm.is_recovery, is_critical), (Some(confirmed), false, true));
    assert_eq!(prepare(&state, Some(newest), false).0.blockers[0].code, codes::DAMAGED);
    assert!(prepare(&state, Some(newest), true).0.blockers.is_empty());
}

#[test]
fn drill_is_an_estimate_only_for_the_vms_that_it_started() {
    use RunStep::{Done, Failed, LeftOut, Waiting};
    let state = committed(&[("db", "exists"), ("web", "exists")]);
    let with_steps = |action: FailoverAction, steps: [RunStep; 2]| {
        let row = |(replica, step): (&Replica, RunStep)| {
            let mut row = Selection::default().row(&state, &replica.vm);
            row.progress.step = step;
            row.progress.started_at = (step == Done).then_some(UnixMillis(NOW.0 + 40_000));
            row
        };
        SiteRun { vms: state.vms.replicas.values().zip(steps).map(row).collect(), ..run(action, "home.test", false) }
    };
    for (drilled, planned, estimate) in [
        ([Done, Done], [Waiting, Waiting], Some(40)),
        ([Done, LeftOut], [Waiting, LeftOut], Some(40)),
        ([Done, LeftOut], [Waiting, Waiting], None),
        ([Done, LeftOut], [LeftOut, Waiting], None),
        ([Done, Failed], [Waiting, Waiting], None),
        ([Done, Done], [Failed, LeftOut], None),
    ] {
        let (drill, run) = (with_steps(FailoverAction::Test, drilled), with_steps(FailoverAction::Unplanned, planned));
        assert_eq!(site::estimate_seconds(&state, &drill, &run), estimate, "{planned:?} after {drilled:?}");
    }
}
