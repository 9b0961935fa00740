//! Records when each recovery point arrived at this site, and selects points by time (`--before`). Arrival times use
//! this site's clock, because a primary can lie about its own.
//!
//! An arrival time is keyed by both sequence number and content hash, because sequence numbers are reused after a
//! failover from an older point.

use landfall_api::shapes::Utc;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::point::{Point, PointState};
use landfall_proto::model::{Action, Dating, PointName, Replica};
use landfall_proto::replica_record::Stay;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::journal::is_far_ahead;
use landfall_store::State;

use super::holds;
use crate::codes;

/// A node's first observation of a recovery point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SeenPoint {
    /// The point's sequence number and content hash.
    pub point: PointName,
    /// The capture time that the sender claims.
    pub taken_at: UnixMillis,
    /// Whether the point is retained once a newer one exists.
    pub stays: bool,
    /// When the node first saw the point.
    pub seen_at: UnixMillis,
    /// Whether the point already existed when the node opened the replica, and so may be much older.
    pub is_preexisting: bool,
}

impl SeenPoint {
    /// Records that `point` was first seen at the time `at`.
    pub fn new(point: &Point, at: UnixMillis, is_preexisting: bool) -> Self {
        Self { point: point_name(point), taken_at: point.taken_at, stays: point.stays, seen_at: at, is_preexisting }
    }
}

/// Returns the sequence number and content hash of `point`.
pub fn point_name(point: &Point) -> PointName {
    PointName { sequence: point.sequence, root: point.root }
}

/// Returns the latest plausible arrival time known for `vm`. While this site's clock shows an earlier time, it is
/// behind and must not be used to date points.
pub fn latest_arrival(state: &State, vm: VmId, points: &[Point], seen: &[SeenPoint]) -> UnixMillis {
    let committed = state.vm(vm).dates().unwrap_or_default().iter().map(|(_, at)| *at);
    let latest_claimed_time = points.iter().map(|point| point.taken_at).max().unwrap_or_default();
    let dates = committed.chain(seen.iter().map(|entry| entry.seen_at));
    dates.filter(|at| !is_far_ahead(*at, latest_claimed_time)).max().unwrap_or_default()
}

/// Returns the arrival times that the host of `replica` needs to commit.
///
/// A point that the next one will replace gets an arrival time only once it is a minute (`minute_ms`) old, so that the
/// number of commits does not grow with the replication frequency.
pub fn dates_to_commit(
    state: &State,
    replica: &Replica,
    seen: &[SeenPoint],
    now: UnixMillis,
    minute_ms: u64,
) -> Option<Dating> {
    let (vm, dates) = (replica.vm.id, state.vm(replica.vm.id).dates().unwrap_or_default());
    let is_undated = |entry: &&SeenPoint| dates.iter().all(|(point, _)| *point != entry.point);
    let is_first = state.vm(vm).dates().is_none();
    let is_long_lived = |entry: &&SeenPoint| is_first || entry.stays || now.0.abs_diff(entry.seen_at.0) >= minute_ms;
    let with_arrival_time = |entry: &SeenPoint| {
        let earlier = known_arrival(state, vm, entry.point, entry.taken_at).filter(|_| entry.is_preexisting);
        (entry.point, earlier.map_or(entry.seen_at, |earlier| earlier.min(entry.seen_at)))
    };
    let add: Vec<_> = seen.iter().filter(is_undated).filter(is_long_lived).map(with_arrival_time).collect();
    let is_gone = |point: &PointName| seen.iter().all(|entry| entry.point != *point);
    let drop = dates.iter().filter(|(point, _)| is_gone(point)).map(|(point, _)| point.sequence).collect();
    (!add.is_empty()).then_some(Dating { vm, epoch: replica.epoch, add, drop })
}

/// Returns the earliest time by which `point` is known to have been at this site.
pub fn known_arrival(state: &State, vm: VmId, point: PointName, taken_at: UnixMillis) -> Option<UnixMillis> {
    let vm = state.vm(vm);
    let kept = vm.kept_as(point).map(|kept| kept.at);
    if let Some(dates) = vm.dates() {
        // A kept point's date is in retention time, which is too early while the site catches up after an outage.
        let dated = dates.iter().find(|(dated, _)| *dated == point);
        return dated.map(|(_, at)| *at).or(kept.map(|at| at.max(taken_at)));
    }
    // Before version 0.3.0, the site only sampled the newest sequence number. The samples are valid within one replica.
    let samples = || vm.kept_points().map(|(sequence, kept)| (sequence, kept.at)).chain(vm.arrivals().to_vec());
    let since = vm.replica().map(|replica| replica.created_at).unwrap_or_default();
    let covering = samples().filter(|(sequence, at)| *sequence >= point.sequence && *at >= since).map(|(_, at)| at);
    // Trust the sender's clock only for points from before this site recorded any arrival.
    let claimed_time = samples().all(|(sequence, _)| point.sequence <= sequence).then_some(taken_at);
    covering.chain(kept).chain(claimed_time).min()
}

/// Returns when this site received `point`, if it is a kept point.
pub fn kept_at(state: &State, vm: VmId, point: &Point) -> Option<UnixMillis> {
    let kept = state.vm(vm).kept_as(point_name(point))?;
    known_arrival(state, vm, point_name(point), point.taken_at).max(Some(kept.at))
}

/// Returns the newest point that had arrived by `time` and is not abandoned, or the newest point if `time` is `None`.
/// Skips points that lack writes, because unlike those with damaged files they cannot be repaired.
///
/// `points` is sorted oldest first. `seen_sequence` is the newest sequence number that the replica host had seen by
/// `time`, which may not be committed yet.
pub fn newest_before<'a>(
    state: &State,
    vm: VmId,
    points: &'a [Point],
    time: Option<UnixMillis>,
    seen_sequence: Option<u64>,
) -> Option<&'a Point> {
    let is_before =
        |point: &Point, time| seen_sequence == Some(point.sequence) || had_arrived_by(state, vm, point, time);
    let is_usable =
        |point: &&Point| point.state != PointState::Unreachable && !state.vm(vm).lacks_writes(point.sequence);
    let mut listed = points.iter().rev().filter(is_usable);
    let is_abandoned = holds::abandoned_filter(state, vm, time);
    listed.find(|point| time.is_none_or(|time| is_before(point, time) && !is_abandoned(point.sequence)))
}

/// Fails if `vm` was started at this site after `point` and before `time`, so that `point` is not its state at `time`.
pub fn check_not_failed_over_at(state: &State, vm: VmId, time: UnixMillis, point: &Point) -> Result<(), Refusal> {
    let covers = |stay: &Stay| stay.since <= time && stay.next.is_some_and(|next| point.sequence < next);
    let Some((stay, here)) = state.vm(vm).own_stays().into_iter().find(covers).zip(state.cap()) else { return Ok(()) };
    let message = format!(
        "at {} the VM was running at {here}, started from point {}; {here} has no recovery point of that time",
        Utc(time),
        stay.from
    );
    let remedy = format!(
        "use --point {} for the VM's last state before that time (see `landfall point list {vm}`). If this site \
         had a replica then, run {} to start the VM from it",
        point.sequence,
        state.vm(vm).advise(Action::Unplanned).before("TIME").force()
    );
    Err(Refusal::new(Class::Refused, codes::OTHER_LINEAGE, message).field("before").remedy(remedy))
}

/// Fails if `vm` ran at this site at `time` but was later rolled back. The newest earlier point may be far older.
pub fn check_not_rolled_back(state: &State, vm: VmId, time: UnixMillis) -> Result<(), Refusal> {
    let Some(until) = state.vm(vm).given_up_at(time) else { return Ok(()) };
    let message =
        format!("the VM's state of {} was abandoned when the VM was rolled back at {}", Utc(time), Utc(until));
    let remedy = format!("run `landfall point list {vm}`, and choose a recovery point with --point");
    Err(Refusal::new(Class::Refused, codes::OTHER_LINEAGE, message).field("before").remedy(remedy))
}

/// Fails if `point` holds a state that a restore had replaced by `time`. The newest of `points` is always accepted,
/// because the site has no later state.
pub fn check_not_undone(
    state: &State,
    vm: VmId,
    points: &[Point],
    time: UnixMillis,
    point: &Point,
) -> Result<(), Refusal> {
    let is_undo_point = state.vm(vm).labels(time).any(|label| label.undoes && label.point == point_name(point));
    if !is_undo_point || points.last() == Some(point) {
        return Ok(());
    }
    let number = point.sequence;
    let message = format!(
        "no point has the VM's state at {}; recovery point {number} holds the state that a restore has replaced",
        Utc(time)
    );
    let remedy = format!("run `landfall point list {vm}`, and choose a recovery point with --point");
    Err(Refusal::new(Class::Refused, codes::OTHER_LINEAGE, message).field("before").remedy(remedy))
}

/// Returns a plan note if `time` selected `point` only because the later states of `vm` are abandoned.
pub fn skipped_states_note(state: &State, vm: VmId, time: UnixMillis, point: &Point) -> Option<String> {
    let skips = |stay: &Stay| time < stay.since && stay.from == point.sequence;
    let stay = state.vm(vm).own_stays().into_iter().find(skips)?;
    Some(format!(
        "the VM was already restarted from this recovery point at {}, so the points in between are skipped; to \
         use one of them, pass --point with a number from `landfall point list {vm}`",
        Utc(stay.since)
    ))
}

/// Returns true if `point` is known to have arrived by `time`.
pub fn had_arrived_by(state: &State, vm: VmId, point: &Point, time: UnixMillis) -> bool {
    known_arrival(state, vm, point_name(point), point.taken_at).is_some_and(|at| at <= time)
}

/// Returns the capture time of `point`, capped at its arrival time whatever the sender claims.
pub fn capture_time(state: &State, vm: VmId, point: &Point) -> UnixMillis {
    known_arrival(state, vm, point_name(point), point.taken_at).map_or(point.taken_at, |at| at.min(point.taken_at))
}

#[cfg(test)]
#[path = "arrival_times_tests.rs"]
mod tests;
