//! When a failed-over VM begins to make points at this site, and on which host it can start again.

use std::collections::BTreeSet;

use landfall_proto::feature;
use landfall_proto::id::{Fqdn, MemberId, VmId};
use landfall_proto::model::{PromotionState, Replica};
use landfall_store::State;

/// Whether a move or a failback is bringing `vm` here.
pub fn is_arriving(state: &State, vm: VmId) -> bool {
    state.site.run_of(vm).is_some_and(|(run, _)| run.arrives && run.goal.has_two_halves())
}

/// Whether that run has the VM replicate back moments later, so that it needs no points here.
pub fn is_reversed_by_run(state: &State, vm: VmId) -> bool {
    // One that was failed over to its home has points here already, which last until the other site has one (R21).
    let has_points =
        state.level >= feature::SENDING_AHEAD && state.vm(vm).promotion.is_some_and(|one| one.order.is_none());
    is_arriving(state, vm) && !has_points && !state.site.stays_failed_over(vm)
}

/// The site that must have a point of the failed-over `vm` before its replication is reversed (R21).
pub fn next_destination(state: &State, vm: VmId) -> Option<&Fqdn> {
    let record = state.vm(vm);
    record.promotion.filter(|one| one.state == PromotionState::Reversing && !is_reversed_by_run(state, vm))?;
    let to = state.destination(vm).or(record.peer())?;
    // A site that is no longer paired never gets a point, so the VM keeps its own.
    let level = if state.peers.contains(to) { state.level_with(to) } else { state.level };
    (level >= feature::SENDING_AHEAD).then_some(to)
}

/// Whether the replica of the failed-over `vm` is to be forked as soon as its host has brought it up.
pub fn is_fork_due(state: &State, vm: VmId) -> bool {
    let is_open = state.vm(vm).promotion.is_some_and(|promotion| !promotion.state.is_over());
    state.knows_own_points() && is_open && !state.has_forked(vm) && !is_reversed_by_run(state, vm)
}

/// Whether the points from before the failover of `vm` go now. They wait for the fork: its number must be above theirs.
pub fn may_remove_earlier_points(state: &State, vm: VmId) -> bool {
    let is_completed = state.vm(vm).promotion.is_some_and(|promotion| promotion.state == PromotionState::Completed);
    is_completed && (state.has_forked(vm) || !state.knows_own_points() || is_reversed_by_run(state, vm))
}

/// The hosts on which the failed-over VM of `replica` can start: those that are `live` and have a second copy.
pub fn other_hosts(state: &State, replica: &Replica, live: &BTreeSet<MemberId>) -> Vec<MemberId> {
    let mut hosts: Vec<MemberId> =
        replica.in_sync.iter().copied().filter(|host| *host != replica.holder && live.contains(host)).collect();
    hosts.sort_by_key(|host| state.drained.contains(host));
    hosts
}
