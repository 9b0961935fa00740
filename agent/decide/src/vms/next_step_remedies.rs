//! Instructions for a failed-over VM that should fail back, has lost its host or its images, or is about to move to
//! another host.

use landfall_api::shapes::next::{Need, NextStep};
use landfall_proto::id::VmId;
use landfall_proto::model::{Action, Advice, Side};
use landfall_store::State;
use landfall_store::state::VmRecord;

use super::{Observed, advice};
use crate::site::next_step::for_peer;

/// Returns `next` as a remedy and its action. If it is one step of a failback, suggests the command that performs all
/// of them.
pub(in crate::vms) fn step_remedy(
    state: &State,
    vm: &VmRecord<'_>,
    seen: &Observed,
    next: &NextStep,
) -> (String, Option<Advice>) {
    let is_failback_step = matches!(next.action, Some(Action::Complete | Action::KeepHere | Action::Reverse));
    // A failback cannot choose between two versions that were both started on purpose.
    if let Some(peer) = vm.peer().filter(|_| is_failback_step && vm.is_failed_over() && !vm.awaits_choice()) {
        let failback = for_peer(state, Action::SiteFailback, peer);
        return match seen.peer_silent {
            true => (format!("once the VM's primary site is reachable, run {failback}"), None),
            false => (format!("run {failback} to protect the VM again"), Some(failback)),
        };
    }
    let site = vm.peer().filter(|_| next.site == Side::There).cloned();
    let action = next.action.filter(|_| next.need == Need::Due).map(|action| Advice { site, ..advice(vm, action) });
    (next.sentence.clone(), action)
}

/// Returns instructions for starting the failed-over `vm` when its host is unreachable.
pub fn lost_host_remedy(state: &State, vm: VmId) -> String {
    format!(
        "start {} again; if that host is off and stays off, {}",
        host_name(state, vm),
        newest_data_remedy(state, vm)
    )
}

/// Returns instructions for starting the failed-over `vm` when its host has lost its images.
pub fn lost_images_remedy(state: &State, vm: VmId) -> String {
    let host = host_name(state, vm);
    format!(
        "if the storage of {host} is not mounted, mount it, and if another disk was mounted over it, unmount that; if \
         the storage is lost, {}",
        newest_data_remedy(state, vm)
    )
}

/// Returns instructions for continuing from the newest surviving data of the failed-over `vm`.
fn newest_data_remedy(state: &State, vm: VmId) -> String {
    let host = host_name(state, vm);
    if state.vm(vm).failover().is_some_and(|failover| failover.state.is_over()) {
        return force_cancel_remedy(vm);
    }
    let second = state.vm(vm).replica().and_then(|replica| replica.in_sync.iter().find(|copy| **copy != replica.host));
    let source = match second.and_then(|second| state.cluster.members.get(second)) {
        Some(second) => format!("its newest recovery point on {}", second.node),
        None => "the newest recovery point on any remaining host".to_owned(),
    };
    format!("run {} to start the VM from {source}", Action::SiteFailover.bare().lost_host(host))
}

/// Returns the last-resort instructions for a failed-over `vm` whose data is lost.
pub fn force_cancel_remedy(vm: VmId) -> String {
    format!("run {}, which abandons the VM's writes since the failover", Action::Cancel.of(vm).force())
}

/// Describes a pending move of the failed-over `vm` to another host, and how to cancel it.
pub fn describe_restart(state: &State, vm: VmId) -> Option<String> {
    let to = &state.cluster.members.get(&state.vm(vm).planned_restart()?.to)?.node;
    let cancel_command =
        format!("landfall vm move {} --to {} --restart", state.vm(vm).argument(), host_name(state, vm));
    Some(format!("the VM will shut down and start on {to}; to cancel the move, run `{cancel_command}`"))
}

fn host_name(state: &State, vm: VmId) -> &str {
    let member = state.vm(vm).failover().and_then(|failover| state.cluster.members.get(&failover.host));
    member.map_or("the VM's host", |member| member.node.as_str())
}
