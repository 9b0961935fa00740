//! Suggests the operator's next step for each paired site, and for the whole site.

use landfall_api::shapes::next::Need;
use landfall_api::shapes::site::{SiteAction, SitePeer, SiteStep, UnprotectedVm};
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::Level;
use landfall_proto::model::{Action, Advice, DepartureState, Goal, Side};
use landfall_proto::selftest::is_selftest;
use landfall_store::State;
use landfall_store::state::VmRecord;

use super::run_view::format_vm_count;
use super::vms_failed_over_home;
use crate::operations::unreachable_peer::refusing_peer_remedy;
use crate::vms::versions::choice_advice;

/// Returns a step that has no command which would work now.
fn step(need: Need, action: SiteAction, sentence: String) -> SiteStep {
    SiteStep { need, action, sentence, advice: None }
}

/// Returns a step whose sentence is `before`, the command of `advice`, and `after`.
fn advised(need: Need, action: SiteAction, before: &str, advice: Advice, after: &str) -> SiteStep {
    let sentence = format!("{before}run {advice} {after}");
    SiteStep { advice: Some(advice), ..step(need, action, sentence) }
}

/// Advises `action` for the site `cap`, which needs to be named only if there are several.
pub fn for_peer(state: &State, action: Action, cap: &Fqdn) -> Advice {
    if state.peers.len() > 1 { action.bare().peer(cap) } else { action.bare() }
}

/// How a paired site treats this one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It accepts this site's requests.
    Trusted,
    /// It has failed VMs over in a way that suggests an attack, and stops none at this site's request.
    Suspected,
    /// It refuses all requests.
    Refused,
}

/// Returns the suggested next step for one paired site.
pub fn next_step_for_peer(state: &State, peer: &SitePeer, standing: Standing) -> Option<SiteStep> {
    let (vms, cap) = (state.vm_records(), &peer.cap);
    let active_run = vms.active_real_runs().find(|(_, run)| run.peer == *cap);
    let import = import_step(state, cap);
    if active_run.is_none() && (import.is_some() || !state.peers.contains(cap)) {
        return import;
    }
    let may_take_over = peer.silent_since.is_some() && peer.received > 0 && vms.refuse_run(cap, Goal::Failover).is_ok();
    match active_run {
        _ if may_take_over && peer.failed_over == 0 => {
            let (condition, failover) = (format!("if {cap} is down, "), Action::SiteFailover.of(cap));
            Some(advised(Need::Due, SiteAction::Failover, &condition, failover, "to start its VMs here"))
        }
        Some((_, run)) => {
            let (goal, doing) = (run.goal.word(), if run.cancelled { "being cancelled" } else { "under way" });
            let sentence = format!("a {goal} is {doing}; run `landfall site status` to see its progress");
            Some(step(Need::Waiting, SiteAction::Status, sentence))
        }
        None if standing == Standing::Refused => {
            let is_outdated = state.level_with(cap) < Level::OLDEST_LIVE;
            Some(step(Need::Due, SiteAction::Status, refusing_peer_remedy(cap, is_outdated)))
        }
        None => {
            super::left_off::next_step(state, peer).or_else(|| failback_step(state, peer, standing)).or_else(|| {
                let (drill, goal) =
                    (for_peer(state, Action::SiteDrill, cap), "to test that the other site's VMs boot here");
                (peer.received > 0).then(|| advised(Need::Optional, SiteAction::Drill, "", drill, goal))
            })
        }
    }
}

/// Returns the step for the site `cap` if imported failovers wait for their start, or if it is not paired and none of
/// its VMs is failed over.
fn import_step(state: &State, cap: &Fqdn) -> Option<SiteStep> {
    let replicas = state.vms.replicas.values().filter(|replica| replica.primary == *cap);
    let vms: Vec<VmRecord<'_>> = replicas.map(|replica| state.vm(replica.vm.id)).collect();
    let is_waiting = vms.iter().any(|vm| vm.awaits_start().is_some());
    let failover = |before: &str, after: &str| {
        advised(Need::Due, SiteAction::Failover, before, Action::SiteFailover.of(cap), after)
    };
    if state.peers.contains(cap) {
        return is_waiting.then(|| failover("", "to start the VMs whose failover was imported"));
    }
    let goal = if is_waiting { "continue its failover" } else { "start its VMs here" };
    let after =
        format!("to {goal}; if it is up, run `landfall peer remove` there for this site, and pair the sites again");
    (is_waiting || !vms.iter().any(|vm| vm.is_failed_over()))
        .then(|| failover(&format!("{cap} is not paired; if it is down, "), &after))
}

/// Returns the step for the VMs of `peer` that are failed over, or not at their home site.
fn failback_step(state: &State, peer: &SitePeer, standing: Standing) -> Option<SiteStep> {
    let (cap, is_unreachable, is_suspected) = (&peer.cap, peer.silent_since.is_some(), standing == Standing::Suspected);
    let records = || state.vms.primaries.keys().chain(state.vms.replicas.keys()).map(|vm| state.vm(*vm));
    let related = || records().filter(|vm| vm.peer() == Some(cap) && !is_selftest(vm.id));
    let guests = || state.vm_records().guests().filter(|(_, home)| *home == cap).map(|(vm, _)| state.vm(vm));
    let undecided: Vec<VmId> = related().filter(|vm| vm.awaits_choice()).map(|vm| vm.id).collect();
    if let Some(first) = undecided.first() {
        let (count, choice) = (format_vm_count(undecided.len()), choice_advice(state, *first)?);
        let place = if is_suspected { format!("at {cap}, ") } else { String::new() };
        let sentence = format!("both sites have a version of {count} (split brain); {place}{choice}");
        return Some(step(Need::Due, SiteAction::Status, sentence));
    }
    // These VMs run at their home site again, and only that site can start a failback.
    let has_departed =
        |vm: VmRecord<'_>| vm.departure().is_some_and(|left| matches!(left.state, DepartureState::Departed(_)));
    if guests().any(|vm| vm.rival().is_some() || has_departed(vm)) {
        let (need, there) =
            (if is_unreachable { Need::Waiting } else { Need::Due }, Action::SiteFailback.bare().at(cap));
        return Some(advised(
            need,
            SiteAction::Status,
            "",
            there,
            "to protect the VMs that have returned to that site",
        ));
    }
    let has_left = |vm: VmRecord<'_>| vm.is_home() && vm.rival().is_some_and(|rival| rival.keep != Some(Side::Here));
    let is_split = guests().any(|vm| vm.is_failed_over()) || related().any(has_left);
    let is_back = vms_failed_over_home(state, cap).any(|vm| !is_selftest(vm));
    let is_away = guests().next().is_some()
        || related().any(|vm| vm.lineage().is_some() && vm.is_home() && vm.replica().is_some());
    let failback = for_peer(state, Action::SiteFailback, cap);
    if is_unreachable && (is_split || is_back || is_away) {
        let mut sentence = format!("once {cap} is back, run {failback}");
        if is_split || is_back {
            sentence += "; until then, you can protect the VMs at a third site with `landfall site protect --to SITE`";
        }
        if is_split {
            sentence += &format!("; if the original site is permanently lost, run {}", Action::SiteAdopt.bare());
        }
        return Some(step(Need::Waiting, SiteAction::Failback, sentence));
    }
    let (need, before, after) = match (is_back, is_split, is_away) {
        (true, ..) => (Need::Due, "", "to protect the VMs that are back at their primary site"),
        (_, true, _) => (Need::Due, "", "to protect the VMs again and return them to their primary site"),
        (.., true) => {
            (Need::Optional, "when a restart of the VMs is convenient, ", "to return them to their primary site")
        }
        _ => return None,
    };
    let there = state.cap().filter(|_| is_suspected).map(|here| Action::SiteFailback.bare().peer(here).at(cap));
    Some(advised(need, SiteAction::Failback, before, there.unwrap_or(failback), after))
}

/// Returns the most urgent suggested step for the whole site.
pub fn next_site_step(state: &State, peers: &[SitePeer], unprotected: &[UnprotectedVm]) -> Option<SiteStep> {
    let count = unprotected.iter().filter(|vm| !vm.is_exempt && vm.fault.is_none()).count();
    let protect = (count > 0 && !peers.is_empty() && state.peers.protection.is_none()).then(|| {
        let goal = format!("to protect {} without a replica", format_vm_count(count));
        advised(Need::Optional, SiteAction::Protect, "", Action::SiteProtect.bare(), &goal)
    });
    let unpaired_home = state.vm_records().guests().find(|(_, home)| !state.peers.contains(home)).map(|(_, home)| {
        let (failback, adopt) = (Action::SiteFailback.bare().to("SITE"), Action::SiteAdopt.bare());
        let sentence = format!(
            "VMs of {home} are at this site, but that site is not paired; pair that site again, pair another site and \
             run {failback}, or run {adopt} to keep the VMs here"
        );
        step(Need::Waiting, SiteAction::Failback, sentence)
    });
    peers.iter().filter_map(|peer| peer.next.clone()).chain(unpaired_home).chain(protect).min_by_key(|step| step.action)
}
