//! The next step for the home site of imported replicas.

use landfall_api::shapes::next::Need;
use landfall_api::shapes::site::{SiteAction, SiteStep};
use landfall_proto::id::Fqdn;
use landfall_store::State;

use super::suggest_step;

/// Returns the step for the site `cap` if imported failovers wait for their start, or if it is not paired and none of
/// its VMs is failed over.
pub(super) fn next_step(state: &State, cap: &Fqdn) -> Option<SiteStep> {
    let vms = || state.vms.replicas.values().filter(|replica| replica.primary == *cap).map(|replica| replica.vm.id);
    let is_waiting = vms().any(|vm| state.vm(vm).awaits_start().is_some());
    if state.peers.contains(cap) {
        let sentence = format!("run `landfall site failover {cap}` to start the VMs whose failover was imported");
        return suggest_step(Need::Due, SiteAction::Failover, sentence).filter(|_| is_waiting);
    }
    if !is_waiting && vms().any(|vm| state.vm(vm).is_failed_over()) {
        return None;
    }
    let goal = if is_waiting { "continue its failover" } else { "start its VMs here" };
    let sentence = format!(
        "{cap} is not paired; if it is down, run `landfall site failover {cap}` to {goal}; if it is up, run `landfall \
         peer remove` there for this site, and pair the sites again"
    );
    suggest_step(Need::Due, SiteAction::Failover, sentence)
}
