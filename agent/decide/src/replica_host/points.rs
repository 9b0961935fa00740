//! Decides which change sets are retained as recovery points, and which replicas are due for verification.
//!
//! As in Hyper-V, a replica has its newest point and a number of older ones an hour apart. Changes in between are
//! merged into the next point. The replica host uses its own monotonic clock for this. Order and retention follow
//! sequence numbers; the senders' timestamps are for display.

use std::time::Duration;

use landfall_api::shapes::Utc;
use landfall_api::shapes::doctor::Problem;
use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::message::point::{Point, PointState};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::vms::health_rules::known_age_ms;
use crate::vms::reason::Verdict;

/// Returns true if a change set applied now is retained as a recovery point. `last_point_age` is the age of the last
/// retained point, if any. The `interval` between retained points is rounded to the nearest multiple of `frequency`,
/// the time between cycles.
pub fn should_retain(last_point_age: Option<Duration>, interval: Duration, frequency: Duration) -> bool {
    last_point_age.is_none_or(|last_point_age| last_point_age + frequency.min(interval) / 2 >= interval)
}

/// Returns the error for the use of the damaged `point` of `vm`.
pub fn damaged_error(vm: VmId, point: u64) -> Refusal {
    Refusal::new(Class::Refused, codes::DAMAGED, format!("recovery point {point} is damaged"))
        .field("point")
        .remedy(format!("choose another recovery point from `landfall point list {vm}`"))
}

/// Estimates the age of the last retained point after the replica host has restarted or taken over the replica. Uses
/// the senders' timestamps of that point and the newest one, capped at `interval`.
pub fn estimated_age(newest: UnixMillis, last: UnixMillis, interval: Duration) -> Duration {
    Duration::from_millis(newest.0.saturating_sub(last.0)).min(interval)
}

/// Returns the seconds of writes that a failover now would lose: the age of the newest usable point, if it is known.
/// `points` is oldest first.
pub fn recoverable_rpo(points: &[Point], now: UnixMillis) -> Option<u64> {
    Some(known_age_ms(newest_recoverable(points)?.taken_at, now)? / 1000)
}

/// Returns the newest point that a failover can use. `points` is sorted oldest first.
pub fn newest_recoverable(points: &[Point]) -> Option<&Point> {
    points.iter().rev().find(|point| point.state == PointState::Listed)
}

/// Returns the newest reachable point, even if it is damaged. `points` is sorted oldest first.
pub fn newest_reachable(points: &[Point]) -> Option<&Point> {
    points.iter().rfind(|point| point.state != PointState::Unreachable)
}

/// Returns the nodes whose copies list `point` with the same content and no known damage.
pub fn nodes_with_intact<'a>(point: &Point, copies: impl Iterator<Item = (MemberId, &'a [Point])>) -> Vec<MemberId> {
    let is_intact = |other: &Point| {
        (other.sequence, other.root) == (point.sequence, point.root) && other.state == PointState::Listed
    };
    copies.filter(|(_, points)| points.iter().any(is_intact)).map(|(member, _)| member).collect()
}

fn has_passed(span: Duration, since: UnixMillis, now: UnixMillis) -> bool {
    u128::from(now.0.saturating_sub(since.0)) >= span.as_millis()
}

/// Returns the replicas due for verification, most overdue first. `read_at` has each replica's oldest verification
/// time.
pub fn due_for_verification(
    read_at: impl Iterator<Item = (VmId, UnixMillis)>,
    now: UnixMillis,
    interval: Duration,
) -> Vec<VmId> {
    let mut due: Vec<_> = read_at.filter(|(_, at)| has_passed(interval, *at, now)).map(|(vm, at)| (at, vm)).collect();
    due.sort();
    due.into_iter().map(|(_, vm)| vm).collect()
}

/// Adds a warning to `verdict` if part of the replica has gone unverified for two intervals. Verification starts after
/// one `interval` and may take another.
pub fn with_verification_warning(
    vm: VmId,
    read_at: UnixMillis,
    now: UnixMillis,
    interval: Duration,
    verdict: Verdict,
) -> Verdict {
    if !has_passed(interval.saturating_mul(2), read_at, now) {
        return verdict;
    }
    let message = format!("parts of the VM's replica have not been read back for verification since {}", Utc(read_at));
    let remedy = "if Landfall was just upgraded, wait; otherwise raise scrub_rate or scrub_interval with `landfall \
         settings set`, and stop any test failovers, which pause verification";
    verdict.with([Problem::warning(codes::READ_BACK_OVERDUE, vm, message, remedy).try_first("landfall settings show")])
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Root;
    use landfall_proto::message::point::Consistency;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn one_recovery_point_is_retained_per_interval_even_if_half_a_replication_cycle_early() {
        let stays = |since: u64, frequency: u64| {
            should_retain(Some(Duration::from_secs(since)), HOUR, Duration::from_secs(frequency))
        };
        assert!(should_retain(None, HOUR, HOUR), "the first one");
        assert!(!stays(3570, 30) && stays(3585, 30) && stays(3600, 30));
        assert!(!stays(2700, 900) && stays(3599, 900), "the fourth of four, even if it comes a moment early");
        let small = Duration::from_millis(1);
        assert!(should_retain(Some(small), small, Duration::from_secs(30)));
        assert!(!should_retain(Some(Duration::ZERO), small, Duration::from_secs(30)));
        assert!(should_retain(Some(Duration::ZERO), Duration::ZERO, Duration::from_secs(30)));
    }

    fn point(sequence: u64, state: PointState) -> Point {
        Point {
            sequence,
            taken_at: UnixMillis(sequence * 60_000),
            consistency: Consistency::Crash,
            bytes: 0,
            root: Root([1; 32]),
            copies: Vec::new(),
            state,
            stays: true,
            verified_at: None,
            is_uncompared: Default::default(),
        }
    }

    #[test]
    fn host_has_intact_copy_of_a_recovery_point_only_if_it_lists_the_same_hash_undamaged() {
        let (damaged, listed) = (PointState::Damaged, PointState::Listed);
        let other_content = Point { root: Root([2; 32]), ..point(3, listed) };
        let copies = [
            vec![point(2, listed), point(3, damaged)],
            vec![point(3, listed)],
            vec![other_content],
            vec![point(3, PointState::Unreachable)],
            vec![],
            vec![point(3, listed), point(4, damaged)],
        ];
        let copies = (1..).map(MemberId::from_number).zip(copies.iter().map(Vec::as_slice));
        assert_eq!(nodes_with_intact(&point(3, damaged), copies), [2, 6].map(MemberId::from_number));
    }

    #[test]
    fn rpo_is_measured_from_newest_undamaged_and_reachable_recovery_point() {
        let lost = |states: &[PointState]| {
            let points: Vec<Point> = (1..).zip(states).map(|(sequence, state)| point(sequence, *state)).collect();
            recoverable_rpo(&points, UnixMillis(200_000))
        };
        let (listed, damaged) = (PointState::Listed, PointState::Damaged);
        assert_eq!(lost(&[listed, listed, listed]), Some(20));
        assert_eq!(lost(&[listed, damaged, PointState::Unreachable]), Some(140));
        assert_eq!([lost(&[damaged, damaged]), lost(&[])], [None, None]);
    }

    #[test]
    fn estimated_recovery_point_age_is_clamped_between_zero_and_retention_interval() {
        let at = |seconds: u64| UnixMillis(seconds * 1000);
        assert_eq!(estimated_age(at(5000), at(4000), HOUR), Duration::from_secs(1000));
        assert_eq!(estimated_age(at(50_000), at(4000), HOUR), HOUR);
        assert_eq!(estimated_age(at(3000), at(4000), HOUR), Duration::ZERO, "a clock that was set back");
    }

    #[test]
    fn replica_integrity_check_is_due_after_one_interval_and_overdue_after_two() {
        let (vm, hours) = (|number| VmId(uuid::Uuid::from_u128(number)), |hours: u64| UnixMillis(hours * 3_600_000));
        let read = [(1, 9), (2, 5), (3, 10), (4, 99)].map(|(number, at)| (vm(number), hours(at)));
        assert_eq!(due_for_verification(read.into_iter(), hours(10), HOUR), [vm(2), vm(1)]);
        let codes = |at| {
            let well = Verdict::new(landfall_api::shapes::vm::ReplicationState::Replicating, []);
            let details = with_verification_warning(vm(1), hours(at), hours(10), HOUR, well).details;
            details.into_iter().map(|detail| detail.code).collect::<Vec<_>>()
        };
        assert_eq!((codes(9), codes(8)), (vec![], vec!["read_back_overdue".to_owned()]));
    }
}
