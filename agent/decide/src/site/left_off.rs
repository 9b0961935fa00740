//! VMs that are off at every site, because their failover was cancelled and nobody has started them at home.
//!
//! Neither site can tell alone. The primary site may have been down for the whole failover, and only its hosts know
//! whether a VM has run since.

use std::collections::{BTreeMap, BTreeSet};

use landfall_api::shapes::doctor::Problem;
use landfall_api::shapes::next::Need;
use landfall_api::shapes::site::{SiteAction, SitePeer, SiteStep};
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::message::site::CancelledFailover;
use landfall_proto::model::{Action, Goal, Progress, RunStep, SiteRun};
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use landfall_store::state::{Phase, VmRecord};

use super::summarize_names;
use crate::codes;

/// Returns since when the VM's host has reported it as off, by that host's clock.
pub fn off_since(vm: VmRecord<'_>) -> Option<UnixMillis> {
    vm.plan()?.profile.off_since
}

/// Returns true if the VM has been off for a day. Drills and site failovers do not start it then.
pub fn is_long_off(vm: VmRecord<'_>, now: UnixMillis, day_ms: u64) -> bool {
    off_since(vm).is_some_and(|since| now.0.saturating_sub(since.0) >= day_ms)
}

/// At a replica site: returns the VMs of `home` whose last failover to this site was cancelled or given up.
pub fn cancelled_failovers(state: &State, home: &Fqdn, now: UnixMillis) -> Vec<CancelledFailover> {
    let mut rows = BTreeMap::<VmId, Vec<(&SiteRun, &Progress)>>::new();
    for (_, run) in state.vm_records().real_runs_with(home) {
        run.vms.iter().for_each(|row| rows.entry(row.vm).or_default().push((run, &row.progress)));
    }
    let cancelled = |vm: VmRecord<'_>| {
        let steps =
            |step: RunStep| rows.get(&vm.id).into_iter().flatten().filter(move |(_, progress)| progress.step == step);
        let by_run = steps(RunStep::Cancelled).find(|(run, _)| run.goal == Goal::Failover);
        let by_run = by_run.map(|(run, progress)| (run.begun_at, progress.since));
        // A single VM's failover has no run, but its replica returns to the primary's points with a fork.
        let by_fork = vm
            .fork()
            .filter(|fork| fork.run.is_none())
            .and_then(|fork| Some((vm.stays().iter().find(|stay| stay.next == Some(fork.first))?.since, fork.at)));
        let (began, ended) = by_run.max(by_fork)?;
        // A VM that has come home since then was started there, or was meant to stay off.
        let has_moved = vm.replica()?.created_at > began
            || steps(RunStep::Done).any(|(run, progress)| run.goal.has_two_halves() && progress.since >= began);
        let [began_ms_ago, ended_ms_ago] = [began, ended].map(|time| now.0.saturating_sub(time.0));
        (!has_moved).then_some(CancelledFailover { vm: vm.id, began_ms_ago, ended_ms_ago })
    };
    let is_at_rest = |vm: &VmRecord<'_>| {
        let is_in_use = vm.ended_at().is_none() && vm.gone_since().is_none() && !is_selftest(vm.id);
        is_in_use && vm.phase() == Phase::Receiving && vm.peer() == Some(home) && !state.runs.awaits_start(vm.id)
    };
    state.vms.replicas.keys().map(|vm| state.vm(*vm)).filter(is_at_rest).filter_map(cancelled).collect()
}

/// At the primary site: returns true if `vm` is off, has a replica at `site`, and nothing keeps it from starting.
pub fn may_be_left_off(state: &State, vm: VmId, site: &Fqdn) -> bool {
    let vm = state.vm(vm);
    let has_replica = vm.peer() == Some(site) || vm.live_cascade().is_some_and(|all| all.has_replica_site(site));
    let is_free = vm.phase() == Phase::Sending && !vm.is_locked() && state.runs.run_of(vm.id).is_none();
    has_replica && is_free && off_since(vm).is_some()
}

/// At the primary site: returns true unless the VM had been off for a day when `failover` began. A later shutdown may
/// have been that of a UPS, or of the failover itself.
pub fn was_in_use(state: &State, failover: &CancelledFailover, now: UnixMillis, day_ms: u64) -> bool {
    !is_long_off(state.vm(failover.vm), UnixMillis(now.0.saturating_sub(failover.began_ms_ago)), day_ms)
}

/// At the primary site: returns true if an operator has run `vm stop` since `failover` ended.
pub fn is_kept_off(state: &State, failover: &CancelledFailover, now: UnixMillis) -> bool {
    state.vm(failover.vm).kept_off_at().is_some_and(|at| at.0 >= now.0.saturating_sub(failover.ended_ms_ago))
}

/// Returns the problem of the VMs that `peer` lists as left off, if there are any.
pub fn problem(state: &State, peer: &SitePeer) -> Option<Problem> {
    peer.left_off.first()?;
    let (cap, listed) = (&peer.cap, BTreeSet::from_iter(peer.left_off.iter().map(String::as_str)));
    let is_listed = |vm: &VmId| {
        let record = state.vm(*vm);
        let is_shared = record.peer() == Some(cap) || may_be_left_off(state, *vm, cap);
        is_shared && record.spec().is_some_and(|spec| listed.contains(spec.name.as_str()))
    };
    let vms: Vec<VmId> =
        state.vms.primaries.keys().chain(state.vms.replicas.keys()).copied().filter(is_listed).collect();
    let is_home = vms.iter().any(|vm| state.vm(*vm).primary().is_some());
    let start = if is_home { Action::SiteStart.bare() } else { Action::SiteStart.bare().at(cap) };
    let names = summarize_names(&peer.left_off);
    let place = if is_home { "" } else { " there" };
    let remedy = format!("run {start} to start the VMs in boot order; `landfall vm stop VM`{place} keeps one off");
    let (message, remedy) = match peer.silent_since {
        Some(_) => (
            format!("a failover was cancelled, and {cap} is unreachable, so these VMs may run at no site: {names}"),
            format!("once {cap} is back, {remedy}"),
        ),
        None => (format!("these VMs have run at no site since their failover was cancelled: {names}"), remedy),
    };
    let problem = Problem::critical(codes::LEFT_OFF, cap, message, remedy).with_peer(cap);
    Some(Problem { vms, ..problem.fixed_by(peer.silent_since.is_none().then_some(start)) })
}

/// Returns the step that solves [`problem`], if it can be taken now.
pub(super) fn next_step(state: &State, peer: &SitePeer) -> Option<SiteStep> {
    let Problem { remedy, action, .. } = problem(state, peer)?;
    Some(SiteStep { need: Need::Due, action: SiteAction::Start, sentence: remedy, advice: Some(action?) })
}

#[cfg(test)]
mod tests {
    use landfall_proto::model::{Command, Profile, SiteChange};

    use super::*;
    use crate::vms::two_sites_tests::{Sites, VM, commit};

    #[test]
    fn vm_is_left_off_only_if_it_ran_in_the_day_before_its_failover() {
        let [mut home, _] = Sites::new().states;
        let profile = Profile { off_since: Some(UnixMillis(1000)), ..Profile::default() };
        commit(&mut home, Command::Site(Box::new(SiteChange::Profile(VM, profile)))).unwrap();
        let failover = CancelledFailover { vm: VM, began_ms_ago: 5000, ended_ms_ago: 0 };
        assert_eq!([6099, 6100].map(|now| was_in_use(&home, &failover, UnixMillis(now), 100)), [true, false]);
    }
}
