//! Explores every state that two sites can reach for one VM, and checks each site's status and advice.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::next::Phase as Shown;
use landfall_api::shapes::vm::{Health, ReplicationState};
use landfall_proto::message::control::InstanceFigures;
use landfall_proto::model::Command;

use super::*;
use crate::vms::reason::Verdict;
use crate::vms::two_sites_tests::{Sites, VM, commit, name};
use crate::vms::view::{self, Reports, build_view};

const VERBS: [Action; 9] = {
    use Action::*;
    [Test, StopTest, Planned, Unplanned, Complete, Cancel, Reverse, KeepHere, KeepThere]
};

impl Sites {
    fn seen(&self, at: usize) -> Observed {
        let asks = ReversalStatus::is_relevant(&self.states[at].vm(VM));
        Observed {
            reversal: if asks { ReversalStatus::from_blockers(self.blockers(at)) } else { ReversalStatus::Silent },
            ..Default::default()
        }
    }

    fn next(&self, at: usize, seen: &Observed) -> Option<NextStep> {
        next_step(&self.states[at], &self.states[at].vm(VM), seen)
    }

    fn sentence(&self, at: usize) -> String {
        self.next(at, &self.seen(at)).unwrap().sentence
    }
}

/// Returns all states that any sequence of commands, with at most one `cluster recover`, can reach.
pub(crate) fn reachable() -> Vec<Sites> {
    let (mut open, mut known, mut all) = (VecDeque::from([Sites::new()]), BTreeSet::new(), Vec::new());
    while let Some(sites) = open.pop_front() {
        if !known.insert(sites.key()) {
            continue;
        }
        open.extend(sites.moves());
        for at in 0..2 {
            // `resolve` needs two branches, or a right that is unknown.
            let vm = sites.states[at].vm(VM);
            let is_branch = vm.failover().is_some_and(|failover| failover.order.is_none());
            let can_resolve = is_branch || vm.rival().is_some() || vm.unknown_right().is_some();
            let verbs =
                VERBS.into_iter().filter(|verb| can_resolve || !matches!(verb, Action::KeepHere | Action::KeepThere));
            // Test failovers combined with a recovery would double the time without covering more code.
            let verbs = verbs.filter(|verb| !sites.recovered || *verb != Action::Test);
            open.extend(verbs.filter_map(|verb| sites.given(at, verb).ok()));
            open.extend(
                (!sites.recovered && sites.states.iter().all(|state| state.vm(VM).test().is_none()))
                    .then(|| sites.recover(at)),
            );
        }
        all.push(sites);
    }
    all
}

/// Returns the possible host reports, if the other site answers `way_back` or is unreachable.
fn observations(way_back: &ReversalStatus) -> Vec<Observed> {
    let quiet = Observed { reversal: way_back.clone(), ..Observed::default() };
    let steps = [Step::Preparing, Step::Running, Step::Stopping, Step::Sending];
    let mut all = steps.map(|step| Observed { step: Some(step), ..quiet.clone() }).to_vec();
    all.push(Observed { is_copying: true, ..quiet.clone() });
    all.push(Observed { may_be_down: true, ..quiet.clone() });
    all.push(Observed { may_be_down: true, peer_silent: true, ..Observed::default() });
    all.push(Observed { may_be_down: true, old_disks_at: Some(UnixMillis(1)), ..quiet.clone() });
    all.push(quiet);
    all
}

#[test]
fn every_failover_action_suggested_to_the_operator_is_accepted_in_every_reachable_state() {
    let all = reachable();
    assert_status_of_each_phase(&all);
    let (mut suggested, mut wrong) = (Vec::new(), dead_ends(&all));
    for (sites, at) in all.iter().flat_map(|sites| [(sites, 0), (sites, 1)]) {
        // A site knows only what it has received from the other, and a recovered site reports nothing.
        let is_at_rest = !sites.states[1 - at].vm(VM).is_right_unknown() && sites.moves().is_empty();
        let mut tried = Vec::new();
        for seen in observations(&sites.seen(at).reversal) {
            let Some(next) = sites.next(at, &seen) else { continue };
            let main = next.action.map(|action| (if next.site == Side::Here { at } else { 1 - at }, action));
            for (site, action) in next.alternatives.iter().map(|action| (at, *action)).chain(main) {
                let asks_both = is_at_rest && !seen.may_be_down;
                let answer = match (asks_both, site == at) {
                    _ if tried.contains(&(site, action, asks_both)) => continue,
                    (true, _) => sites.given(site, action).map(drop),
                    (false, true) => sites.step_of(site, action).and_then(|step| sites.states[site].check(VM, &step)),
                    (false, false) => Ok(()),
                };
                tried.push((site, action, asks_both));
                if let Err(refusal) = answer {
                    let example = || format!("by site {at}: {} in {}", next.sentence, sites.key());
                    wrong.entry(format!("{action:?} at site {site}: {}", refusal.code)).or_insert_with(example);
                }
                suggested.push(action);
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    assert!(all.len() > 10_000 && VERBS.iter().all(|verb| suggested.contains(verb)), "{}", all.len());
}

/// Returns the states in which following the advice does not lead to a protected VM.
fn dead_ends(all: &[Sites]) -> BTreeMap<String, String> {
    let mut ends = BTreeMap::new();
    for (first, start) in all.iter().filter(|sites| !sites.decided).flat_map(|sites| [(0, sites), (1, sites)]) {
        let (mut sites, mut way) = (start.clone().settled(), Vec::new());
        while let Some((at, action)) = [first, 1 - first].into_iter().find_map(|at| {
            let next = sites.next(at, &sites.seen(at)).filter(|next| next.need == Need::Due && next.site == Side::Here);
            Some((at, next?.action?))
        }) {
            way.push((at, action));
            let Some(next) = sites.given(at, action).ok().filter(|_| way.len() < 8) else { break };
            sites = next.settled();
        }
        let phases = sites.states.each_ref().map(|state| state.vm(VM).phase());
        let is_protected = phases.contains(&Phase::Sending) && phases.contains(&Phase::Receiving);
        // Some answers do not settle a recovery, and then an operator must.
        let is_open = phases.contains(&Phase::RightUnknown);
        if !is_protected && !is_open {
            ends.insert(format!("{phases:?}"), format!("{way:?} from {} end in {}", start.key(), sites.key()));
        }
    }
    ends
}

fn healthy_verdict() -> Verdict {
    Verdict::new(ReplicationState::Replicating, [])
}

/// Scripts depend on all but the first column.
fn assert_status_of_each_phase(all: &[Sites]) {
    let mut table = BTreeMap::<String, BTreeSet<String>>::new();
    for state in all.iter().flat_map(|sites| &sites.states) {
        let vm = state.vm(VM);
        let shown = build_view(state, &vm, &Reports::default(), healthy_verdict());
        let codes: Vec<&str> = shown.verdict.details.iter().map(|detail| detail.code.as_str()).collect();
        let row = format!("{:?} {:?} {:?} {codes:?}", shown.phase, shown.verdict.state, shown.verdict.health);
        table.entry(row).or_default().insert(view::step_name(&vm, None).to_owned());
        for detail in &shown.verdict.details {
            let expected = shown.next.as_ref().map(|next| match next.action {
                Some(Action::Complete | Action::KeepHere | Action::Reverse) if vm.is_failed_over() => {
                    "run `landfall site failback` to protect the VM again"
                }
                _ => next.sentence.as_str(),
            });
            assert_eq!(detail.known_remedy(), expected);
        }
    }
    let rows: Vec<String> = table.iter().map(|(row, steps)| format!("{row} {steps:?}").replace('"', "")).collect();
    let expected = [
        "Branched Error Critical [branched] {branched, departed, recalling, released, stopping}",
        "Cancelling FailedOverWaitingCompletion Warning [failed_over] {abandoning, stopping}",
        "FailedOver FailedOver Warning [failed_over] {completed}",
        "FailedOver FailedOverWaitingCompletion Warning [failed_over] {preparing}",
        "Leaving PreparedForFailover Warning [failed_over] {recalling, released, stopping}",
        "Left Error Critical [branched] {departed, recalling, released, stopping, yielded}",
        "Left PreparedForFailover Warning [failed_over] {departed}",
        "Receiving Replicating Normal [] {none, preparing}",
        "Returning Resynchronizing Normal [] {returning}",
        "Reversing FailedOver Warning [failed_over] {reversing}",
        "RightUnknown Error Critical [right_given_up] {unknown}",
        "RightUnknown Error Critical [right_unknown] {unknown}",
        "Sending Replicating Normal [] {none, preparing}",
    ];
    assert_eq!(rows, expected);
}

#[test]
fn failed_over_vm_status_suggests_site_failback_command() {
    let [_, away] = Sites::new().after(1, Action::Unplanned).states;
    for (silent_since, expected) in [
        (Some(UnixMillis(9)), "once the VM's primary site is reachable, run `landfall site failback`"),
        (None, "run `landfall site failback` to protect the VM again"),
    ] {
        let shown = build_view(&away, &away.vm(VM), &Reports { silent_since, ..Reports::default() }, healthy_verdict());
        assert_eq!(shown.verdict.details[0].known_remedy(), Some(expected));
    }
}

#[test]
fn both_sites_advise_failback_steps_in_the_same_order() {
    let (home, away) = (0, 1);
    let branched = Sites::new().after(away, Action::Unplanned);
    assert!(branched.sentence(away).ends_with("(away.test): `landfall failover complete web`"));
    let completed = branched.after(away, Action::Complete);
    assert!(completed.sentence(away).ends_with("`landfall failover resolve web --keep here --wait`"));
    assert!(completed.sentence(home).contains("`landfall failover resolve web --keep there --wait`"));
    let alone = completed.next(away, &Observed::default()).unwrap();
    assert_eq!((alone.need, alone.action), (Need::Waiting, None), "home is still down");
    let resolved = completed.after(home, Action::KeepThere);
    assert!(resolved.sentence(away).ends_with("`landfall failover reverse web --wait`"));
    assert!(resolved.sentence(home).contains("run `landfall failover status web` at the other site (away.test)"));
    let reversed = resolved.after(away, Action::Reverse);
    assert!(reversed.sentence(away).ends_with("back to home.test: `landfall failover planned web --wait`"));
    let back = reversed.after(away, Action::Planned);
    assert!(
        [home, away]
            .iter()
            .all(|at| back.sentence(*at).ends_with("(home.test): `landfall failover reverse web --wait`"))
    );
    assert_eq!(back.after(home, Action::Reverse).sentence(home), Sites::new().sentence(home));
}

#[test]
fn alert_about_stale_vm_at_primary_site_after_failover_does_not_ask_to_choose_a_version() {
    let home = &Sites::new().after(1, Action::Unplanned).states[0];
    let alert = build_view(home, &home.vm(VM), &Reports::default(), healthy_verdict()).verdict.details.remove(0);
    assert!(alert.message.ends_with("and this site still has the old copy"), "{}", alert.message);
}

#[test]
fn late_points_after_a_cancelled_failover_advise_another_only_if_the_primary_site_is_unreachable() {
    let seen = Observed { may_be_down: true, is_cancelled: true, ..Observed::default() };
    let step = Sites::new().next(1, &seen).unwrap();
    assert!(step.sentence.ends_with("`landfall vm start web` at the other site (home.test)"), "{step:?}");
    let silent = Observed { peer_silent: true, ..seen };
    assert_eq!(Sites::new().next(1, &silent).unwrap().action, Some(Action::Unplanned));
}

#[test]
fn split_brain_resolution_is_shown_as_waiting_for_other_site() {
    let chosen = Sites::new().after(1, Action::Unplanned).given(0, Action::KeepHere).unwrap();
    let step = chosen.next(0, &Observed::default()).unwrap();
    assert_eq!(step.sentence, "waiting for away.test to accept the choice and stop its version of the VM");
}

#[test]
fn missing_authorization_for_failback_is_reported_at_both_sites() {
    let mut left = Sites::new().after(0, Action::Planned);
    commit(&mut left.states[0], Command::Deauthorize(name("away.test"))).unwrap();
    for at in 0..2 {
        assert!(left.sentence(at).contains("`landfall authorization add away.test"), "{}", left.sentence(at));
        assert_eq!(left.next(at, &left.seen(at)).unwrap().action, None);
    }
}

#[test]
fn planned_failover_status_shows_whether_guest_is_shutting_down_or_changes_are_being_sent() {
    let leaving = Sites::new().given(0, Action::Planned).unwrap();
    let at = |step| leaving.next(0, &Observed { step: Some(step), ..Observed::default() }).unwrap().sentence;
    assert_eq!(at(Step::Stopping), "the guest is shutting down");
    assert_eq!(at(Step::Sending), "the VM's final changes are being sent to away.test");
}

#[test]
fn outdated_disks_are_never_shown_as_protected_or_offered_for_failover() {
    let reversing = Sites::new().after(0, Action::Planned).given(1, Action::Reverse).unwrap();
    let unsent = reversing.moves().into_iter().find(|sites| sites.states[1].vm(VM).primary().is_some()).unwrap();
    assert_eq!(unsent.next(1, &Observed { may_be_down: true, ..Observed::default() }).unwrap().need, Need::Waiting);
    let home = &reversing.settled().states[0];
    for silent_since in [None, Some(UnixMillis(9))] {
        let late = Problem::warning("point_late", VM, "it is old", "");
        let seen = Observed { old_disks_at: Some(UnixMillis(1)), ..Observed::default() };
        let reports = Reports { seen, silent_since, failover_loss: Some((Some(9_000), None)), ..Reports::default() };
        let shown = build_view(home, &home.vm(VM), &reports, healthy_verdict().with([late]));
        assert_eq!((shown.phase, shown.verdict.state), (Shown::Returning, ReplicationState::Resynchronizing));
        assert!(!format!("{shown:?}").to_lowercase().contains("unplanned"), "{shown:?}");
    }
}

#[test]
fn failed_over_vm_is_critical_if_stopped_or_host_is_unreachable() {
    let away = &Sites::new().after(1, Action::Unplanned).states[1];
    let shown =
        |run, replication| build_view(away, &away.vm(VM), &Reports { run, ..Reports::default() }, replication).verdict;
    let run =
        |step: Step, fault| Some(InstanceFigures { step: step.word().to_owned(), fault, ..InstanceFigures::default() });
    assert_eq!(shown(run(Step::Running, None), healthy_verdict()).health, Health::Warning);
    let stopped = shown(run(Step::Stopped, None), healthy_verdict()).details.remove(0);
    assert_eq!((stopped.code.as_str(), Health::from(stopped.level)), ("failed_over_stopped", Health::Critical));
    assert!(stopped.remedy.contains("log"));
    let fault = Refusal::new(landfall_proto::Class::Failed, "start_failed", "qemu is missing").remedy("install it");
    let failed = shown(run(Step::Starting, Some(fault)), healthy_verdict()).details.remove(0);
    assert!(failed.message.contains("qemu is missing") && failed.remedy == "install it");
    let damaged =
        build_view(away, &away.vm(VM), &Reports { runs_damaged: true, ..Reports::default() }, healthy_verdict())
            .verdict;
    assert_eq!((damaged.health, damaged.details[0].code.as_str()), (Health::Critical, "point_damaged"));
    for code in ["holder_silent", "replica_fault"] {
        let verdict = shown(None, Verdict::new(ReplicationState::Error, [Problem::critical(code, VM, "why", "")]));
        assert_eq!((verdict.health, verdict.details[0].code.as_str()), (Health::Critical, code));
    }
}
