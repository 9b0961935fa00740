//! Which change sets stay as recovery points, and which point is read back next.
//!
//! As in Hyper-V the newest point is listed with a number of older ones an hour apart; what changed between them
//! becomes part of the next one. The holder decides it by its own monotonic clock: order and retention go by sequence,
//! the senders' clocks are display.

use std::time::Duration;

use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::message::point::{Point, PointState};

/// Whether a change set that is applied now stays as a point. `since` is how long ago the last one that stays was
/// applied; `None` where there is none. Half a cycle of `frequency` too early is as good as half a cycle too late.
pub fn stays(since: Option<Duration>, interval: Duration, frequency: Duration) -> bool {
    since.is_none_or(|since| since + frequency.min(interval) / 2 >= interval)
}

/// How long the last point that stays counts as applied where the holder did not see it: it has the replica from
/// another node, or was started since. The senders' clocks say what went by until the newest point, at most one
/// interval.
pub fn credited(newest: UnixMillis, last: UnixMillis, interval: Duration) -> Duration {
    Duration::from_millis(newest.0.saturating_sub(last.0)).min(interval)
}

/// How many seconds of a VM would be lost if it were brought up now: the age of the newest of `points`, oldest first,
/// that can be. `None` where none can.
pub fn recoverable_rpo(points: &[Point], now: UnixMillis) -> Option<u64> {
    Some(now.0.saturating_sub(recoverable(points)?.taken_at.0) / 1000)
}

/// The newest of `points`, oldest first, that can be brought up.
pub fn recoverable(points: &[Point]) -> Option<&Point> {
    points.iter().rev().find(|point| point.state == PointState::Listed)
}

/// The nodes whose copies have `point` whole, as far as they know: each lists the same content, and no damage in it.
pub fn whole_at<'a>(point: &Point, copies: impl Iterator<Item = (MemberId, &'a [Point])>) -> Vec<MemberId> {
    let is_whole = |other: &Point| {
        (other.sequence, other.root) == (point.sequence, point.root) && other.state == PointState::Listed
    };
    copies.filter(|(_, points)| points.iter().any(is_whole)).map(|(member, _)| member).collect()
}

/// A point that can be read back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Scrubbable {
    /// Its VM.
    pub vm: VmId,
    /// Its number.
    pub point: u64,
    /// When it was read back last, or else made.
    pub known_good_at: UnixMillis,
    /// Whether its files were touched by somebody else since.
    pub suspect: bool,
}

/// The point to read back next: a suspect one at once, else the one that was not read for longest, once that is
/// `interval` ago. `None` where none is due.
pub fn next_scrub(points: &[Scrubbable], now: UnixMillis, interval: Duration) -> Option<(VmId, u64)> {
    let due = |point: &&Scrubbable| {
        point.suspect || u128::from(now.0.saturating_sub(point.known_good_at.0)) >= interval.as_millis()
    };
    let next =
        points.iter().filter(due).min_by_key(|point| (!point.suspect, point.known_good_at, point.vm, point.point));
    next.map(|point| (point.vm, point.point))
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Root;
    use landfall_proto::message::point::Consistency;

    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[test]
    fn a_point_stays_an_hour_after_the_last_one_to_half_a_cycle() {
        let stays =
            |since: u64, frequency: u64| stays(Some(Duration::from_secs(since)), HOUR, Duration::from_secs(frequency));
        assert!(super::stays(None, HOUR, HOUR), "the first one");
        assert!(!stays(3570, 30) && stays(3585, 30) && stays(3600, 30));
        assert!(!stays(2700, 900) && stays(3599, 900), "the fourth of four, even if it comes a moment early");
        let small = Duration::from_millis(1);
        assert!(super::stays(Some(small), small, Duration::from_secs(30)));
        assert!(!super::stays(Some(Duration::ZERO), small, Duration::from_secs(30)));
        assert!(super::stays(Some(Duration::ZERO), Duration::ZERO, Duration::from_secs(30)));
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
        }
    }

    #[test]
    fn a_copy_has_a_point_whole_where_it_lists_that_content_and_no_damage() {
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
        assert_eq!(whole_at(&point(3, damaged), copies), [2, 6].map(MemberId::from_number));
    }

    #[test]
    fn what_would_be_lost_is_counted_from_the_newest_point_that_can_be_brought_up() {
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
    fn a_new_holder_goes_on_from_what_the_points_say_and_never_waits_for_more_than_an_interval() {
        let at = |seconds: u64| UnixMillis(seconds * 1000);
        assert_eq!(credited(at(5000), at(4000), HOUR), Duration::from_secs(1000));
        assert_eq!(credited(at(50_000), at(4000), HOUR), HOUR);
        assert_eq!(credited(at(3000), at(4000), HOUR), Duration::ZERO, "a clock that was set back");
    }

    #[test]
    fn the_point_that_was_not_read_for_longest_is_next_and_a_suspect_one_before_all() {
        let vm = VmId(uuid::Uuid::from_u128(7));
        let point = |point, good: u64| Scrubbable { vm, point, known_good_at: UnixMillis(good), suspect: false };
        let day = Duration::from_secs(86_400);
        let now = UnixMillis(100_000_000);
        let fresh = [point(1, 99_000_000), point(2, 50_000_000)];
        assert_eq!(next_scrub(&fresh, now, day), None);
        assert_eq!(next_scrub(&[fresh[0], point(3, 13_600_000), point(4, 13_600_001)], now, day), Some((vm, 3)));
        let touched = Scrubbable { suspect: true, ..point(5, 100_000_000) };
        assert_eq!(next_scrub(&[point(3, 0), touched], now, day), Some((vm, 5)));
        assert_eq!(next_scrub(&[point(9, 200_000_000)], now, day), None, "a clock that was set back");
    }
}
