//! Derives holds, the reasons why a recovery point must not be pruned, from the site's committed state.

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{Failover, FailoverState, Hold, HoldReason, PointName, RunStep};
use landfall_proto::planted::{self, Bug};
use landfall_store::State;
use landfall_store::state::REPLACED_POINT_MS;

/// Number of days for which the recovery points of a canceled failover, and a branch that a recovery point duplicates,
/// are retained.
pub const BRANCH_RETENTION_DAYS: u64 = 7;

/// Returns the points from which `vm` runs or is about to start, and the point that its failback reads.
fn uses(state: &State, vm: VmId) -> [(HoldReason, Option<PointName>); 5] {
    let waiting_row = state.runs.run_of(vm).filter(|(_, row)| row.progress.step == RunStep::Waiting);
    [
        (HoldReason::Test, state.vm(vm).test().map(|test| test.point)),
        (HoldReason::Failover, state.vm(vm).runs_from()),
        (HoldReason::Failover, state.vm(vm).rewinds_to()),
        (HoldReason::Run, waiting_row.and_then(|(_, row)| row.progress.point)),
        (HoldReason::Run, state.vm(vm).outbound().and_then(|outbound| outbound.point)),
    ]
}

/// Returns the points of `vm` that an operation depends on, so that they must not be removed for their age.
pub fn points_in_use(state: &State, vm: VmId, now: UnixMillis) -> Vec<PointName> {
    let start = state.vm(vm).failover().map(|failover| failover.point);
    let pins = state.vm(vm).restore_pins(now).map(|pin| pin.point);
    // An undo point is the only copy of what its restore has overwritten.
    let undo_points = state.vm(vm).labels(now).filter(|label| label.undoes).map(|label| label.point);
    uses(state, vm).into_iter().filter_map(|(_, point)| point).chain(start).chain(pins).chain(undo_points).collect()
}

/// Returns the holds on point `sequence` of `vm`. `day_ms` is the length of a day.
pub fn committed_holds(state: &State, vm: VmId, sequence: u64, now: UnixMillis, day_ms: u64) -> Vec<Hold> {
    let matching_uses =
        uses(state, vm).into_iter().filter(|(_, point)| point.is_some_and(|point| point.sequence == sequence));
    let mut holds: Vec<Hold> = matching_uses.map(|(reason, _)| reason.undated()).collect();
    holds.extend(failover_holds(state, vm, sequence, now, day_ms));
    let days = state.resolved_settings().keep_days + 1;
    let kept_until = state.vm(vm).kept_point(sequence).map(|kept| UnixMillis(kept.at.0.saturating_add(days * day_ms)));
    holds.extend(kept_until.max(state.vm(vm).imported_until(sequence, now)).map(|until| HoldReason::Kept.until(until)));
    let held = state.vm(vm).change_holds(now).into_iter().filter(|hold| hold.point.sequence == sequence);
    holds.extend(held.map(|hold| hold.to_hold()));
    for label in state.vm(vm).labels(now).filter(|label| label.point.sequence == sequence) {
        holds.push(if label.undoes { HoldReason::Undo } else { HoldReason::Label }.until(label.until));
    }
    let replaced = state.vm(vm).replaced_holds(now).into_iter().filter(|(point, _)| *point == sequence);
    holds
        .extend(replaced.map(|(_, at)| HoldReason::Replaced.until(UnixMillis(at.0.saturating_add(REPLACED_POINT_MS)))));
    holds.extend((state.vm(vm).confirmed_point() == Some(sequence)).then_some(HoldReason::Replaced.undated()));
    holds
}

/// Returns the holds that failovers place on their start point, on earlier points, and on the points made during a
/// failover that was canceled.
fn failover_holds(state: &State, vm: VmId, sequence: u64, now: UnixMillis, day_ms: u64) -> Vec<Hold> {
    let expiry =
        state.vm(vm).cancelled_at(sequence).map(|at| UnixMillis(at.0.saturating_add(BRANCH_RETENTION_DAYS * day_ms)));
    let mut holds = Vec::from_iter(expiry.filter(|at| now < *at).map(|at| HoldReason::Cancelled.until(at)));
    let Some(first_own_point) = state.vm(vm).first_own_point() else { return holds };
    let failover = state.vm(vm).failover();
    let is_final = |failover: &Failover| failover.state == FailoverState::Completed;
    let is_earlier = sequence < first_own_point && expiry.is_none() && !planted::is(Bug::EarlierPointsDisplaced);
    holds.extend((is_earlier && !failover.is_some_and(is_final)).then_some(HoldReason::BeforeFailover.undated()));
    let starts = [failover.map(|failover| failover.point), state.vm(vm).runs_from()];
    let is_start = starts.into_iter().flatten().any(|point| point.sequence == sequence);
    holds.extend(is_start.then_some(HoldReason::Start.undated()));
    holds
}

/// Returns a predicate for abandoned points: those that are not ancestors of the VM's state at `time`, because a
/// failover or restore bypassed them. `--before` passes its time, and `point list` passes `None` for now.
pub fn abandoned_filter(state: &State, vm: VmId, time: Option<UnixMillis>) -> impl Fn(u64) -> bool + use<> {
    let stays = time.map_or_else(|| state.vm(vm).own_stays(), |time| state.vm(vm).own_stays_at(time));
    // After a cancel, `stays` (the VM's failed-over periods) includes the canceled failover until the replica is forked
    // back to the primary's last point.
    let first_cancelled = state.vm(vm).first_own_point().filter(|_| state.vm(vm).must_fork_back());
    move |sequence| match first_cancelled {
        Some(first) => sequence >= first,
        None => stays.iter().any(|stay| stay.abandons(sequence)),
    }
}

/// Returns the point from which replication resumes after a canceled failover: the last that the primary site sent.
/// `listed` is oldest first.
pub fn fork_back_point(state: &State, vm: VmId, listed: &[PointName]) -> Option<PointName> {
    let of_primary = listed.iter().rfind(|point| !state.vm(vm).is_own_point(point.sequence));
    of_primary.filter(|_| !planted::is(Bug::CancelledPointTaken)).or(listed.last()).copied()
}
