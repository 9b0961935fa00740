//! When each point has arrived at this site, and which was here before a time. A primary can lie about its own clock.
//!
//! A date belongs to a point's number and content together: numbers are used again after a failover from an older point.

use landfall_api::shapes::Utc;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::point::{Point, PointState};
use landfall_proto::model::{Dating, PointName, Replica};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::trail::is_far_ahead;
use landfall_store::State;
use landfall_store::state::Stay;

use super::holds;
use crate::codes;

/// A listed point, as one node has first seen it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sighting {
    /// The point.
    pub point: PointName,
    /// Its instant, as its sender claims.
    pub taken_at: UnixMillis,
    /// Whether it stays once there is a newer one.
    pub stays: bool,
    /// When the node saw it.
    pub at: UnixMillis,
    /// Whether it was there when the node opened the replica, so that it may be much older.
    pub was_there: bool,
}

impl Sighting {
    /// `point`, seen `at`.
    pub fn of(point: &Point, at: UnixMillis, was_there: bool) -> Self {
        Self { point: name_of(point), taken_at: point.taken_at, stays: point.stays, at, was_there }
    }
}

/// The number and content of `point`.
pub fn name_of(point: &Point) -> PointName {
    PointName { sequence: point.sequence, root: point.root }
}

/// The latest time that this site's clock is known to have shown when one of `points` was here. While it shows an earlier
/// one, it is behind, and dates nothing.
pub fn latest_date(state: &State, vm: VmId, points: &[Point], seen: &[Sighting]) -> UnixMillis {
    let committed = state.site.dates_of(vm).unwrap_or_default().iter().map(|(_, at)| *at);
    let claimed = points.iter().map(|point| point.taken_at).max().unwrap_or_default();
    let dates = committed.chain(seen.iter().map(|one| one.at));
    dates.filter(|at| !is_far_ahead(*at, claimed)).max().unwrap_or_default()
}

/// What the holder of `replica` has to commit. A point that the next one replaces is dated only once it has lasted for
/// `minute_ms`, so the commits do not grow with the frequency.
pub fn due(state: &State, replica: &Replica, seen: &[Sighting], now: UnixMillis, minute_ms: u64) -> Option<Dating> {
    let (vm, dates) = (replica.vm.id, state.site.dates_of(replica.vm.id).unwrap_or_default());
    let is_undated = |one: &&Sighting| dates.iter().all(|(point, _)| *point != one.point);
    let is_first = state.site.dates_of(vm).is_none();
    let lasts = |one: &&Sighting| is_first || one.stays || now.0.abs_diff(one.at.0) >= minute_ms;
    let dated = |one: &Sighting| {
        let earlier = known_by(state, vm, one.point, one.taken_at).filter(|_| one.was_there);
        (one.point, earlier.map_or(one.at, |earlier| earlier.min(one.at)))
    };
    let add: Vec<_> = seen.iter().filter(is_undated).filter(lasts).map(dated).collect();
    let is_gone = |point: &PointName| seen.iter().all(|one| one.point != *point);
    let drop = dates.iter().filter(|(point, _)| is_gone(point)).map(|(point, _)| point.sequence).collect();
    (!add.is_empty()).then_some(Dating { vm, epoch: replica.epoch, add, drop })
}

/// The earliest time by which `point` is known to have been here.
fn known_by(state: &State, vm: VmId, point: PointName, taken_at: UnixMillis) -> Option<UnixMillis> {
    let site = &state.site;
    let kept = site.kept_as(vm, point).map(|kept| kept.at);
    if let Some(dates) = site.dates_of(vm) {
        return dates.iter().filter(|(dated, _)| *dated == point).map(|(_, at)| *at).chain(kept).min();
    }
    // Below level 5 the site only knows which number was the newest at some times. That holds within one replica.
    let newest = || site.kept_of(vm).map(|(sequence, kept)| (sequence, kept.at)).chain(site.arrivals_of(vm).to_vec());
    let since = state.replicas.get(&vm).map(|replica| replica.created_at).unwrap_or_default();
    let covering = newest().filter(|(sequence, at)| *sequence >= point.sequence && *at >= since).map(|(_, at)| at);
    // Only for what was here before this site dated anything does the sender's clock count.
    let claimed = newest().all(|(sequence, _)| point.sequence <= sequence).then_some(taken_at);
    covering.chain(kept).chain(claimed).min()
}

/// The newest of `points`, oldest first, that this site had by `time` and that the VM descends from; without a time, the
/// newest. `seen` is the number of the newest one that its holder had seen by then, which may not be committed yet.
pub fn newest_before<'a>(
    state: &State,
    vm: VmId,
    points: &'a [Point],
    time: Option<UnixMillis>,
    seen: Option<u64>,
) -> Option<&'a Point> {
    let is_before = |point: &Point, time| seen == Some(point.sequence) || was_here_by(state, vm, point, time);
    let mut listed = points.iter().rev().filter(|point| point.state != PointState::Unreachable);
    let is_abandoned = holds::abandoned(state, vm, time);
    listed.find(|point| time.is_none_or(|time| is_before(point, time) && !is_abandoned(point.sequence)))
}

/// Refuses `point` as the state of `vm` at `time`, if the VM has started at this site after that point and before that time.
pub fn refuse_during_stay(state: &State, vm: VmId, time: UnixMillis, point: &Point) -> Result<(), Refusal> {
    let covers = |stay: &Stay| stay.since <= time && stay.next.is_some_and(|next| point.sequence < next);
    let Some((stay, here)) = state.own_stays(vm).into_iter().find(covers).zip(state.cap()) else { return Ok(()) };
    let message = format!(
        "at {} the VM was running at {here}, started from point {}; {here} has no recovery point of that time",
        Utc(time),
        stay.from
    );
    let remedy = format!(
        "use --point {} for the VM's last state before that time (see `landfall point list {vm}`). If this site \
         had a replica then, run `landfall failover unplanned {vm} --before TIME --force` to start the VM from it",
        point.sequence
    );
    Err(Refusal::new(Class::Refused, codes::OTHER_LINEAGE, message).field("before").remedy(remedy))
}

/// Refuses a `time` at which `vm` ran at this site, if it was set back since: the newest point before it may be far older.
pub fn refuse_given_up_stay(state: &State, vm: VmId, time: UnixMillis) -> Result<(), Refusal> {
    let Some(until) = state.given_up_at(vm, time) else { return Ok(()) };
    let message =
        format!("the VM's state of {} was abandoned when the VM was rolled back at {}", Utc(time), Utc(until));
    let remedy = format!("run `landfall point list {vm}`, and choose a recovery point with --point");
    Err(Refusal::new(Class::Refused, codes::OTHER_LINEAGE, message).field("before").remedy(remedy))
}

/// Refuses `point` as the state of `vm` at `time`, if a restore has set that point aside before then. The newest of
/// `points` is never refused: the site has no later state.
pub fn refuse_set_aside(
    state: &State,
    vm: VmId,
    points: &[Point],
    time: UnixMillis,
    point: &Point,
) -> Result<(), Refusal> {
    let is_set_aside = state.site.labels_of(vm, time).any(|label| label.undoes && label.point == name_of(point));
    if !is_set_aside || points.last() == Some(point) {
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

/// What a plan says if `time` has led to `point` only because the states of `vm` after it are abandoned.
pub fn skipped_states(state: &State, vm: VmId, time: UnixMillis, point: &Point) -> Option<String> {
    let skips = |stay: &Stay| time < stay.since && stay.from == point.sequence;
    let stay = state.own_stays(vm).into_iter().find(skips)?;
    Some(format!(
        "the VM was already restarted from this recovery point at {}, so the points in between are skipped; to \
         use one of them, pass --point with a number from `landfall point list {vm}`",
        Utc(stay.since)
    ))
}

/// Whether `point` is known to have arrived by `time`.
pub fn was_here_by(state: &State, vm: VmId, point: &Point, time: UnixMillis) -> bool {
    known_by(state, vm, name_of(point), point.taken_at).is_some_and(|at| at <= time)
}

/// The instant of a point. It cannot be later than its arrival, whatever its sender says.
pub fn instant(state: &State, vm: VmId, point: &Point) -> UnixMillis {
    known_by(state, vm, name_of(point), point.taken_at).map_or(point.taken_at, |at| at.min(point.taken_at))
}

#[cfg(test)]
#[path = "dating_tests.rs"]
mod tests;
