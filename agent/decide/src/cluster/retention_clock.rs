//! Computes *retention time*, by which recovery points, holds and branches expire.
//!
//! It equals the wall clock while that is plausible. After a jump, it keeps running with the monotonic clock, and only
//! changes its speed to meet the wall clock again. A site that was off cannot be told from a clock that jumped during a
//! reboot, so it catches up in the same way.

use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::UnixMillis;
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;
use landfall_store::limits::CLOCK_STEP_MAX;
use landfall_vm::instant::Note;

use crate::codes;

/// The speed while the wall clock is ahead. No wrong clock can therefore cost more than half of a retention period.
const CATCH_UP_FACTOR: u32 = 2;
/// While the wall clock is behind, retention time loses one part in this many. Daily points thus continue.
const SLOWDOWN_DIVISOR: u32 = 10;
/// How long a jump is reported. Long enough for an alert, even if the clock is corrected at once.
const JUMP_REPORT_PERIOD: Duration = Duration::from_secs(3600);
/// How long a remaining difference is reported. Catching up can take weeks, and needs no action.
const DIFFERENCE_REPORT_PERIOD: Duration = Duration::from_secs(24 * 3600);
/// A wall clock that is ahead by less than this, without having jumped, is ordinary downtime.
const USUAL_DOWNTIME: Duration = Duration::from_secs(24 * 3600);

/// A reading of a host's two clocks.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    /// The monotonic time.
    pub now: Time,
    /// The wall clock time.
    pub wall: UnixMillis,
}

/// One host's retention time.
#[derive(Clone, Debug)]
pub struct RetentionTime {
    /// The time at `last`, since the Unix epoch. Milliseconds would lose the short intervals between readings.
    time: Duration,
    last: Reading,
    /// When the wall clock last jumped, and by how many milliseconds.
    jump: Option<(Time, i128)>,
    /// Since when the wall clock has differed enough to be reported.
    differs_since: Option<Time>,
    /// Whether the last committed time was accepted.
    is_in_step: bool,
}

fn since_epoch(time: UnixMillis) -> Duration {
    Duration::from_millis(time.0)
}

impl RetentionTime {
    /// Starts at `recorded`, the last time that the host has stored, or else at the wall clock.
    pub fn new(recorded: Option<UnixMillis>, reading: Reading) -> Self {
        let time = since_epoch(recorded.unwrap_or(reading.wall));
        Self { time, last: reading, jump: None, differs_since: None, is_in_step: false }
    }

    /// Advances to `reading`, and returns the retention time. `committed` is a time that another leader has committed
    /// since the last call. It replaces this host's own, which is wrong if the host was off or joined with a bad clock.
    pub fn advance(&mut self, reading: Reading, committed: Option<UnixMillis>) -> UnixMillis {
        let (elapsed, wall) = (reading.now.since(self.last.now), since_epoch(reading.wall));
        let step = i128::from(reading.wall.0) - (since_epoch(self.last.wall) + elapsed).as_millis() as i128;
        if step.unsigned_abs() > CLOCK_STEP_MAX.as_millis() {
            self.jump = Some((reading.now, step));
        }
        // The last proposal before a loss of quorum is committed late, so one early time proves nothing.
        let is_late = |time: &UnixMillis| self.is_in_step && since_epoch(*time) + CLOCK_STEP_MAX < self.time;
        let accepted = committed.filter(|time| !is_late(time));
        self.is_in_step = committed.map_or(self.is_in_step, |_| accepted.is_some());
        let (from, elapsed) = accepted.map_or((self.time, elapsed), |time| (since_epoch(time), Duration::ZERO));
        self.time = if wall.abs_diff(from + elapsed) <= CLOCK_STEP_MAX || planted::is(Bug::ClockJumpFollowed) {
            wall
        } else if wall > from + elapsed {
            wall.min(from + elapsed * CATCH_UP_FACTOR)
        } else {
            wall.max(from + elapsed - elapsed / SLOWDOWN_DIVISOR)
        };
        self.last = reading;
        let differs = wall < self.time || wall > self.time + USUAL_DOWNTIME;
        self.differs_since = differs.then(|| self.differs_since.unwrap_or(reading.now));
        UnixMillis(u64::try_from(self.time.as_millis()).unwrap_or(u64::MAX))
    }

    /// Returns the finding about this host's clock as of the last reading, if it has jumped recently.
    pub fn note(&self) -> Option<Note> {
        let (wall, is_within) = (since_epoch(self.last.wall), |at, period| self.last.now.since(at) < period);
        let message = if self.differs_since.is_some_and(|since| is_within(since, DIFFERENCE_REPORT_PERIOD)) {
            let difference = format_duration(wall.abs_diff(self.time).as_secs());
            if wall > self.time {
                format!("the clock is {difference} later than expected: it has jumped, or the site was off that long")
            } else {
                format!("the clock is {difference} earlier than expected, so ages and data loss may be understated")
            }
        } else {
            let (_, step) = self.jump.filter(|(at, _)| is_within(*at, JUMP_REPORT_PERIOD))?;
            let size = format_duration(u64::try_from(step.unsigned_abs() / 1000).unwrap_or(u64::MAX));
            format!("the clock has jumped {} by {size} within the last hour", if step < 0 { "back" } else { "ahead" })
        };
        let remedy = "check the time and its source with `timedatectl status` on the host. No recovery point, hold or \
                      branch expires because of the jump; if the time is right, retention adjusts gradually";
        Some(Note { vm: Note::HOST, code: codes::CLOCK_JUMPED.to_owned(), message, remedy: remedy.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;
    const DAY: u64 = 24 * 60 * MINUTE;
    const START: u64 = 20_000 * DAY;

    /// Reads the clocks `elapsed` milliseconds after the start, with the wall clock off by `error`.
    fn reading(elapsed: u64, error: i64) -> Reading {
        let wall = UnixMillis((START + elapsed).saturating_add_signed(error));
        Reading { now: Time(Duration::from_millis(elapsed)), wall }
    }

    #[test]
    fn retention_time_follows_small_steps_but_no_jump_in_either_direction() {
        for (error, expected) in [(90_000, 120_000), (365 * DAY as i64, 60_000), (-3650 * DAY as i64, 27_000)] {
            let mut time = RetentionTime::new(None, reading(0, 0));
            assert_eq!(time.advance(reading(30_000, error), None).0, START + expected, "a jump is followed");
            assert_eq!(time.advance(reading(MINUTE, 0), None).0, START + MINUTE);
            assert_eq!(time.note().is_some(), error != 90_000);
            time.advance(reading(62 * MINUTE, 0), None);
            assert_eq!(time.note(), None);
        }
    }

    #[test]
    fn site_that_was_off_for_a_month_catches_up_in_a_month_and_reports_it_for_a_day() {
        let mut time = RetentionTime::new(Some(UnixMillis(START - 30 * DAY)), reading(0, 0));
        for day in 0..=31 {
            let lag = START + day * DAY - time.advance(reading(day * DAY, 0), None).0;
            assert_eq!((lag, time.note().is_some()), (30_u64.saturating_sub(day) * DAY, day == 0));
        }
    }

    #[test]
    fn night_without_power_is_not_reported() {
        let mut time = RetentionTime::new(Some(UnixMillis(START - DAY / 2)), reading(0, 0));
        time.advance(reading(0, 0), None);
        assert_eq!(time.note(), None);
    }

    #[test]
    fn host_that_joins_with_a_wrong_clock_takes_the_time_of_the_site() {
        for error in [365 * DAY as i64, -365 * DAY as i64] {
            let mut time = RetentionTime::new(None, reading(0, error));
            assert_eq!(time.advance(reading(1000, error), Some(UnixMillis(START))).0, START);
            assert!(time.note().is_some());
        }
    }

    #[test]
    fn time_that_is_committed_late_sets_the_host_back_only_if_the_leader_continues_from_it() {
        let mut time = RetentionTime::new(None, reading(0, 0));
        time.advance(reading(0, 0), Some(UnixMillis(START)));
        time.advance(reading(DAY, 0), None);
        assert_eq!(time.advance(reading(DAY, 0), Some(UnixMillis(START + 1))).0, START + DAY);
        assert_eq!(time.advance(reading(DAY, 0), Some(UnixMillis(START + 2))).0, START + 2);
    }

    #[test]
    fn retention_time_keeps_running_if_it_is_read_more_often_than_each_millisecond() {
        let (mut time, wall) = (RetentionTime::new(None, reading(0, 0)), UnixMillis(0));
        let mut read = |micros| time.advance(Reading { now: Time(Duration::from_micros(micros)), wall }, None);
        assert_eq!((1..=10_000).map(|count| read(100 * count)).max(), Some(UnixMillis(START + 900)));
    }
}
