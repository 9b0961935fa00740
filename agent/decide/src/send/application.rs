//! Decides when to freeze a guest's file systems for an application-consistent recovery point.

use std::time::Duration;

use landfall_proto::id::UnixMillis;

use crate::replica_host::points;

/// Number of cycles to wait after a failed freeze, which also stalls the guest. `RETRY_DELAY_MAX` caps the delay.
const RETRY_CYCLES: u32 = 10;
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// A sender's record of attempts to create application-consistent points.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FreezeHistory {
    /// The time of the newest acknowledged application-consistent point.
    pub last_success: Option<UnixMillis>,
    /// The times of the first and the latest failure since the last success.
    pub failed: Option<(UnixMillis, UnixMillis)>,
}

/// Returns the absolute time difference, so that setting the clock back does not suppress points.
fn time_between(then: UnixMillis, now: UnixMillis) -> Duration {
    Duration::from_millis(now.0.abs_diff(then.0))
}

impl FreezeHistory {
    /// Returns true if this cycle should freeze the guest. Uses the replica host's rule for retaining points, so that
    /// the two schedules coincide.
    pub fn is_due(&self, interval: Duration, frequency: Duration, now: UnixMillis) -> bool {
        let pause = RETRY_DELAY_MAX.min(frequency * RETRY_CYCLES);
        points::should_retain(self.last_success.map(|made_at| time_between(made_at, now)), interval, frequency)
            && self.failed.is_none_or(|(_, last)| time_between(last, now) >= pause)
    }

    /// Records the outcome of a freeze attempt.
    pub fn record_attempt(&mut self, succeeded: bool, now: UnixMillis) {
        self.failed = (!succeeded).then(|| (self.failed.map_or(now, |(first, _)| first), now));
    }

    /// Returns true if freezes have been failing for a whole interval, so that two consecutive points are missing.
    pub fn is_overdue(&self, interval: Duration, now: UnixMillis) -> bool {
        self.failed.is_some_and(|(first, _)| time_between(first, now) >= interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// Simulates three hours. Returns the minutes with a freeze attempt, and those in which a point is overdue.
    fn run(answers: impl Fn(u64) -> bool) -> (Vec<u64>, Vec<u64>) {
        let (mut history, mut asked, mut overdue) = (FreezeHistory::default(), Vec::new(), Vec::new());
        for minute in 0..180 {
            let now = UnixMillis(minute * 60_000);
            if history.is_due(HOUR, Duration::from_secs(60), now) {
                asked.push(minute);
                history.record_attempt(answers(minute), now);
                history.last_success = history.last_success.max(answers(minute).then_some(now));
            }
            overdue.extend(history.is_overdue(HOUR, now).then_some(minute));
        }
        (asked, overdue)
    }

    #[test]
    fn guest_freeze_is_attempted_once_per_interval_and_retried_soon_on_failure() {
        assert_eq!(run(|_| true), (vec![0, 60, 120], vec![]));
        assert_eq!(run(|minute| !(60..68).contains(&minute)), (vec![0, 60, 65, 70, 130], vec![]));
    }

    #[test]
    fn application_consistent_point_is_overdue_from_second_miss_until_success() {
        assert_eq!(run(|minute| !(60..123).contains(&minute)).1, [120, 121, 122, 123, 124]);
    }
}
