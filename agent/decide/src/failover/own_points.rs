//! When a failed-over VM begins to make points at this site, and on which host it can start again.

use std::collections::BTreeSet;

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{PromotionState, Replica};
use landfall_store::State;

/// Whether a move or a failback is bringing `vm` here. It protects the VM itself, moments later.
pub fn is_arriving(state: &State, vm: VmId) -> bool {
    state.site.run_of(vm).is_some_and(|(run, _)| run.arrives && run.goal.has_two_halves())
}

/// Whether the replica of the failed-over `vm` is to be forked as soon as its host has brought it up.
pub fn is_fork_due(state: &State, vm: VmId) -> bool {
    let is_open = state.vm(vm).promotion.is_some_and(|promotion| !promotion.state.is_over());
    state.knows_own_points() && is_open && !state.has_forked(vm) && !is_arriving(state, vm)
}

/// Whether the points from before the failover of `vm` go now. They wait for the fork: its number must be above theirs.
pub fn may_remove_earlier_points(state: &State, vm: VmId) -> bool {
    let is_completed = state.vm(vm).promotion.is_some_and(|promotion| promotion.state == PromotionState::Completed);
    is_completed && (state.has_forked(vm) || !state.knows_own_points() || is_arriving(state, vm))
}

/// The hosts on which the failed-over VM of `replica` can start: those that are `live` and have a second copy.
pub fn other_hosts(state: &State, replica: &Replica, live: &BTreeSet<MemberId>) -> Vec<MemberId> {
    let mut hosts: Vec<MemberId> =
        replica.in_sync.iter().copied().filter(|host| *host != replica.holder && live.contains(host)).collect();
    hosts.sort_by_key(|host| state.drained.contains(host));
    hosts
}
