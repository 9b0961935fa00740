//! Decides when a failed-over VM starts creating recovery points at this site, and on which hosts it can restart.

use std::collections::BTreeSet;

use landfall_proto::id::{Fqdn, MemberId, VmId};
use landfall_proto::model::{FailoverState, Replica};
use landfall_store::State;

/// Returns true if a move or a failback is bringing `vm` to this site.
pub fn is_arriving(state: &State, vm: VmId) -> bool {
    state.runs.run_of(vm).is_some_and(|(run, _)| run.arrives && run.goal.has_two_halves())
}

/// Returns true if the move or failback that brings `vm` here is about to reverse replication, so that the VM needs no
/// recovery points at this site.
pub fn is_reversed_by_run(state: &State, vm: VmId) -> bool {
    // A VM that failed over to its home already has local points. They continue until the other site has one (R21).
    let has_points = state.vm(vm).failover().is_some_and(|failover| failover.order.is_none());
    is_arriving(state, vm) && !has_points && !state.runs.stays_failed_over(vm)
}

/// Returns the site that must have a recovery point of the failed-over `vm` before replication is reversed (invariant
/// R21).
pub fn next_destination(state: &State, vm: VmId) -> Option<&Fqdn> {
    let record = state.vm(vm);
    record
        .failover()
        .filter(|failover| failover.state == FailoverState::Reversing && !is_reversed_by_run(state, vm))?;
    state.vm(vm).destination().or(record.peer())
}

/// Returns true if the replica of the failed-over `vm` must be forked once the VM has started. A fork lists the start
/// point again as the newest, so that new points can follow it.
pub fn is_fork_due(state: &State, vm: VmId) -> bool {
    let is_open = state.vm(vm).failover().is_some_and(|failover| !failover.state.is_over());
    is_open && !state.vm(vm).has_forked() && !is_reversed_by_run(state, vm)
}

/// Returns true if the points from before the failover of `vm` may be deleted. The fork must come first, because its
/// sequence number must be higher than theirs.
pub fn may_remove_earlier_points(state: &State, vm: VmId) -> bool {
    let is_completed = state.vm(vm).failover().is_some_and(|failover| failover.state == FailoverState::Completed);
    is_completed && (state.vm(vm).has_forked() || is_reversed_by_run(state, vm))
}

/// Returns the `live` hosts with a second copy, on which the failed-over VM can restart. Drained hosts come last.
pub fn restart_candidates(state: &State, replica: &Replica, live: &BTreeSet<MemberId>) -> Vec<MemberId> {
    let mut hosts: Vec<MemberId> =
        replica.in_sync.iter().copied().filter(|host| *host != replica.host && live.contains(host)).collect();
    hosts.sort_by_key(|host| state.cluster.drained.contains(host));
    hosts
}
