//! When a guest is asked to freeze its file systems for an application-consistent point.

use std::time::Duration;

use landfall_proto::id::UnixMillis;

use crate::replica_host::points;

/// The pause after a failure, in cycles and at most in time: a failed freeze stalls the guest too.
const RETRY_CYCLES: u32 = 10;
const RETRY_MOST: Duration = Duration::from_secs(300);

/// What a sender knows of such points.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct History {
    /// The newest one that was acknowledged.
    pub made: Option<UnixMillis>,
    /// The first and the last failure since.
    pub failed: Option<(UnixMillis, UnixMillis)>,
}

/// Also if the clock was set back: a time in the future must not hold points off.
fn apart(then: UnixMillis, now: UnixMillis) -> Duration {
    Duration::from_millis(now.0.abs_diff(then.0))
}

impl History {
    /// Whether the cycle at `now` is to make one. By the holder's rule for older points, so that both fall together.
    pub fn is_due(&self, every: Duration, frequency: Duration, now: UnixMillis) -> bool {
        let pause = RETRY_MOST.min(frequency * RETRY_CYCLES);
        points::stays(self.made.map(|made| apart(made, now)), every, frequency)
            && self.failed.is_none_or(|(_, last)| apart(last, now) >= pause)
    }

    /// Records a try.
    pub fn tried(&mut self, succeeded: bool, now: UnixMillis) {
        self.failed = (!succeeded).then(|| (self.failed.map_or(now, |(first, _)| first), now));
    }

    /// Whether two in a row are missing.
    pub fn is_overdue(&self, every: Duration, now: UnixMillis) -> bool {
        self.failed.is_some_and(|(first, _)| apart(first, now) >= every)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    /// The minutes of three hours at which a guest is asked, and those at which a point is overdue.
    fn run(answers: impl Fn(u64) -> bool) -> (Vec<u64>, Vec<u64>) {
        let (mut history, mut asked, mut overdue) = (History::default(), Vec::new(), Vec::new());
        for minute in 0..180 {
            let now = UnixMillis(minute * 60_000);
            if history.is_due(HOUR, Duration::from_secs(60), now) {
                asked.push(minute);
                history.tried(answers(minute), now);
                history.made = history.made.max(answers(minute).then_some(now));
            }
            overdue.extend(history.is_overdue(HOUR, now).then_some(minute));
        }
        (asked, overdue)
    }

    #[test]
    fn a_guest_is_asked_once_an_interval_and_again_soon_after_a_failure() {
        assert_eq!(run(|_| true), (vec![0, 60, 120], vec![]));
        assert_eq!(run(|minute| !(60..68).contains(&minute)), (vec![0, 60, 65, 70, 130], vec![]));
    }

    #[test]
    fn it_is_overdue_from_the_second_missing_point_until_one_succeeds() {
        assert_eq!(run(|minute| !(60..123).contains(&minute)).1, [120, 121, 122, 123, 124]);
    }
}
