//! Decides what a sender's comparison of a VM's volumes means for the replica's recovery points.
//!
//! After a cold start, the sender takes points before it knows whether the volumes were written while the VM was off.
//! The last point before these is held until it knows. If they were written, the points since then are damaged. So
//! they are if a resync replaces the comparison and finds differences, because it cannot tell when those were written.

use landfall_api::shapes::doctor::Problem;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::level::Since;
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::data::{ChangeSet, Comparison, Descent, Tip};
use landfall_proto::model::FailoverState;
use landfall_proto::unusual_change::{ComparisonStep, Comparisons};
use landfall_store::State;

use super::points::{damaged_error, newest_reachable};
use crate::codes;

const CAUSE: &str =
    "it may lack changes that another host or a snapshot merge made to the VM's volumes while the VM was off";

/// Returns the step to commit before `set` is applied to a replica whose newest point is `newest`, and the
/// step to commit afterwards. A comparison ends only then, because the change set may never arrive in full.
pub fn steps(
    known: &Comparisons,
    failover: Option<FailoverState>,
    Tip { sequence: newest, root }: Tip,
    set: &ChangeSet,
) -> (Option<ComparisonStep>, Option<ComparisonStep>) {
    // Until a failover is final, the primary site may get to finish its comparison.
    if !matches!(failover, None | Some(FailoverState::Completed | FailoverState::Reversing)) {
        return (None, None);
    }
    // The newest point itself is sent again if its acknowledgement was lost.
    let (is_point, is_new) = (!set.tip.is_part(), newest < set.tip.point_number());
    let Some(confirmed) = known.confirmed_point() else {
        let begins = is_point && is_new && set.comparison.0 == Comparison::Pending;
        return (begins.then_some(ComparisonStep::Begin(newest)), None);
    };
    let is_resynced = is_point && set.descent.0 != Descent::Tracked && set.tip.root != root;
    let fails = set.comparison.0 == Comparison::Failed || (set.comparison.0 == Comparison::Done && is_resynced);
    let finds_damage = fails && is_new && newest > confirmed && !known.is_damaged(newest);
    let has_failed = fails || known.is_damaged(confirmed.saturating_add(1));
    let holds_previous = has_failed || set.descent.0 != Descent::Tracked || failover.is_some();
    let end = ComparisonStep::End { point: set.tip.sequence, holds_previous };
    let ends = is_point && set.comparison.0 != Comparison::Pending;
    (finds_damage.then_some(ComparisonStep::Fail(newest)), ends.then_some(end))
}

/// Marks those `points` of `vm` that lack writes, or may. The replica's store knows only of damaged files.
pub fn mark_points(state: &State, vm: VmId, points: &mut [Point]) {
    for point in points {
        point.is_uncompared = Since(state.vm(vm).is_uncompared(point.sequence));
        if point.state == PointState::Listed && state.vm(vm).lacks_writes(point.sequence) {
            point.state = PointState::Damaged;
        }
    }
}

/// Returns the error for the use of `point`, if it lacks writes.
pub fn missing_writes_error(state: &State, vm: VmId, point: u64) -> Option<Refusal> {
    let why = state.vm(vm).lacks_writes(point).then(|| damaged_error(vm, point))?;
    Some(Refusal { message: format!("{}: {CAUSE}", why.message), ..why })
}

/// Returns what a plan says about a `point` that was taken during a comparison.
pub fn uncompared_note(point: u64) -> String {
    format!(
        "recovery point {point} was taken after a cold start, before the VM's volumes had been compared with the \
         replica, so {CAUSE}"
    )
}

/// Returns a problem if the newest of `points` lacks writes. Older points like that need no attention.
pub fn damage_problem(state: &State, vm: VmId, points: &[Point]) -> Option<Problem> {
    let newest = newest_reachable(points).filter(|point| state.vm(vm).lacks_writes(point.sequence))?;
    let message = format!("the newest recovery point, {}, is damaged: {CAUSE}", newest.sequence);
    let remedy = "there is nothing to repair, because Landfall resyncs the VM automatically; until then, a failover \
         uses the newest intact recovery point";
    Some(Problem::critical(codes::POINT_DAMAGED, vm, message, remedy).try_first(format!("landfall point list {vm}")))
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Root, UnixMillis};
    use landfall_proto::message::control::Consistency;
    use landfall_proto::message::data::Comparison::{Done, Failed, Pending};
    use landfall_proto::message::part;
    use landfall_proto::unusual_change::ComparisonStep::{Begin, End, Fail};

    use super::*;

    const NEWEST: Tip = Tip { sequence: 5, root: Root([5; 32]) };

    fn set(sequence: u64, comparison: Comparison) -> ChangeSet {
        ChangeSet {
            base: None,
            tip: Tip { sequence, root: Root([9; 32]) },
            disks: Vec::new(),
            taken_at: UnixMillis(0),
            consistency: Consistency::Crash,
            stays: false,
            resume_at: 0,
            descent: Since(Descent::Tracked),
            comparison: Since(comparison),
        }
    }

    /// Returns the steps for `set` after `earlier` ones, at a replica whose newest point is 5.
    fn decide(earlier: &[ComparisonStep], set: &ChangeSet) -> (Option<ComparisonStep>, Option<ComparisonStep>) {
        steps(&earlier.iter().copied().fold(Comparisons::default(), Comparisons::after), None, NEWEST, set)
    }

    #[test]
    fn only_the_first_unconfirmed_point_begins_a_comparison() {
        assert_eq!(decide(&[], &set(6, Pending)), (Some(Begin(5)), None));
        assert_eq!(decide(&[Begin(3)], &set(6, Pending)), (None, None));
        assert_eq!(decide(&[Begin(3), Fail(5)], &set(6, Pending)), (None, None));
        for other in [set(5, Pending), set(part::next_number(6, None), Pending), set(6, Done), set(6, Failed)] {
            assert_eq!(decide(&[], &other), (None, None));
        }
    }

    #[test]
    fn difference_is_recorded_with_the_first_batch_and_never_marks_the_point_of_the_resync() {
        let (batch, end) = (part::next_number(6, None), |point| Some(End { point, holds_previous: true }));
        assert_eq!(decide(&[Begin(3)], &set(batch, Failed)), (Some(Fail(5)), None));
        assert_eq!(decide(&[Begin(3), Fail(5)], &set(batch, Failed)), (None, None));
        assert_eq!(decide(&[Begin(3)], &set(6, Failed)), (Some(Fail(5)), end(6)));
        assert_eq!(decide(&[Begin(3), Fail(4)], &set(5, Failed)), (None, end(5)), "it is only sent again");
    }

    #[test]
    fn confirmed_point_stays_held_unless_the_comparison_has_succeeded() {
        let end = |holds_previous| (None, Some(End { point: 6, holds_previous }));
        assert_eq!(decide(&[Begin(3)], &set(part::next_number(6, None), Done)), (None, None));
        assert_eq!(decide(&[Begin(3)], &set(6, Done)), end(false));
        assert_eq!(decide(&[Begin(3), Fail(5)], &set(6, Done)), end(true));
        let resynced = ChangeSet { descent: Since(Descent::Unknown), ..set(6, Done) };
        assert_eq!(
            decide(&[Begin(3)], &resynced),
            (Some(Fail(5)), end(true).1),
            "nothing has confirmed points 4 and 5"
        );
        assert_eq!(decide(&[Begin(3)], &ChangeSet { tip: Tip { sequence: 6, ..NEWEST }, ..resynced }), end(true));
        let pending = Comparisons::default().after(Begin(3));
        assert_eq!(steps(&pending, Some(FailoverState::Running), NEWEST, &set(6, Done)), (None, None));
        assert_eq!(steps(&pending, Some(FailoverState::Completed), NEWEST, &set(6, Done)), end(true));
    }
}
