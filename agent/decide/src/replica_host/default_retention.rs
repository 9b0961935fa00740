//! Decides which kept points are pruned when disk space is low. That applies only while nobody has set `keep_days`: a
//! default must not stop replication that worked without it.

use landfall_proto::id::{MemberId, UnixMillis};
use landfall_proto::message::point::Point;
use landfall_proto::model::{HeldPoint, HoldReason, PointName, Replica};
use landfall_store::State;

use super::arrival_times::point_name;
use super::unusual_change::warning_status;

/// Pruning starts when less than 1/N of a file system or quota is left, up to [`HEADROOM_MAX`].
const HEADROOM_DIVISOR: u64 = 100;
/// Enough for the change sets that arrive while a pruned point is merged.
const HEADROOM_MAX: u64 = 4 << 30;

/// Returns the space that must remain under a limit on `size` bytes, so that new points need not wait for pruning.
pub fn headroom(size: u64) -> u64 {
    (size / HEADROOM_DIVISOR).min(HEADROOM_MAX)
}

/// Returns the most space that a future merge may need on a file system of `size` bytes with `free` bytes left. The
/// margin is for the data that arrives while the older points are pruned.
pub fn largest_safe_merge(free: u64, size: u64) -> u64 {
    free.saturating_sub(headroom(size)) / 5 * 4
}

/// Returns true if a VM of the primary site of `replica` is failed over to `host`.
pub fn is_in_outage(state: &State, replica: &Replica, host: MemberId) -> bool {
    let runs_here = |other: &&Replica| state.vm(other.vm.id).failover().is_some_and(|failover| failover.host == host);
    state.vms.replicas.values().filter(runs_here).any(|other| other.primary == replica.primary)
}

/// Returns true if kept points of the primary site of `replica` may be pruned on `host` to make room for that replica.
///
/// Whoever writes most takes the freed space, so an unusual change of any VM on the same storage forbids it. So does
/// the outage of another site.
pub fn may_prune_for(state: &State, replica: &Replica, host: MemberId, now: UnixMillis) -> bool {
    let shares_storage = |other: &Replica| other.storage == replica.storage && other.is_kept_at(host);
    let competitors =
        || state.vms.replicas.values().filter(|other| other.primary == replica.primary || shares_storage(other));
    let is_foreign_guest = |other: &Replica| other.primary != replica.primary && state.vm(other.vm.id).is_failed_over();
    state.site().has_default_retention()
        && competitors().all(|other| warning_status(state, other.vm.id, now).is_none())
        && (is_in_outage(state, replica, host) || !competitors().any(is_foreign_guest))
}

/// Returns the oldest kept point of `replica` that may be pruned, with the time at which it was kept. `points` are the
/// listed points, oldest first, and `holds` their holds.
///
/// Points of the last day are pruned only if `is_urgent`, because one of them is to replace the last older point.
pub fn oldest_prunable(
    state: &State,
    replica: &Replica,
    (points, holds): (&[Point], &[HeldPoint]),
    (now, day_ms): (UnixMillis, u64),
    is_urgent: bool,
) -> Option<(UnixMillis, PointName)> {
    let vm = replica.vm.id;
    let kept = points.iter().filter_map(|point| Some((state.vm(vm).kept_as(point_name(point))?.at, point)));
    let is_old = |at: UnixMillis| now.0.saturating_sub(at.0) >= day_ms;
    // In an outage, the earlier points may be the only clean ones, and a later one would pin all writes up to it.
    let from_primary = kept.clone().filter(|(at, point)| is_old(*at) && !state.vm(vm).is_own_point(point.sequence));
    let last_old = from_primary.max_by_key(|(at, _)| *at).map(|(_, point)| point.sequence);
    let is_hourly = |point: &Point| {
        let is_own = |point: &Point| state.vm(vm).is_own_point(point.sequence);
        let later = points.iter().filter(|other| other.sequence > point.sequence && is_own(other) == is_own(point));
        point.stays && later.filter(|other| other.stays).count() < replica.recovery_points.into()
    };
    let is_only_kept = |point: &Point| {
        let mut reasons = holds.iter().filter(|held| held.point == point.sequence).flat_map(|held| &held.holds);
        reasons.all(|hold| matches!(hold.reason, HoldReason::Kept | HoldReason::BeforeFailover))
            && state.vm(vm).imported_until(point.sequence, now).is_none()
    };
    // The files under a running VM can be merged only from the bottom, so a point above one that stays frees nothing.
    let frees_space = |point: &Point| {
        let is_oldest = points.first().is_some_and(|oldest| oldest.sequence == point.sequence);
        is_oldest || !state.vm(vm).is_failed_over() || state.vm(vm).is_own_point(point.sequence)
    };
    kept.filter(|(at, point)| (is_urgent || is_old(*at)) && Some(point.sequence) != last_old)
        .filter(|(_, point)| is_only_kept(point) && !is_hourly(point) && frees_space(point))
        .min_by_key(|(at, _)| *at)
        .map(|(at, point)| (at, point_name(point)))
}

#[cfg(test)]
#[path = "default_retention_tests.rs"]
mod tests;
