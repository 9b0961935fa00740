//! Monitoring windows: the periods over which replication statistics are accumulated.
//!
//! Windows are aligned to `monitoring_start_time` and last `monitoring_interval`, like Hyper-V's MonitoringStartTime
//! and MonitoringInterval. They use UTC, so that daylight saving time does not change their length.

use std::time::Duration;

use landfall_proto::id::UnixMillis;
use landfall_proto::message::control::Statistics;
use landfall_store::settings::TimeOfDay;

const MINUTE_MS: u64 = 60 * 1000;

/// A monitoring window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Window {
    /// The start of the window (inclusive).
    pub from: UnixMillis,
    /// The end of the window (exclusive).
    pub until: UnixMillis,
}

/// The measurements of one completed replication cycle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompletedCycle {
    /// Number of cycles that were skipped while this one ran.
    pub missed: u64,
    /// Bytes of disk content sent.
    pub bytes: u64,
    /// The time from when the cycle was due until it was acknowledged.
    pub latency: Duration,
}

/// Returns the window that contains `now`. Windows are counted from `start` on 1970-01-01, so all nodes agree even if
/// `interval` does not divide a day.
pub fn window_at(now: UnixMillis, start: TimeOfDay, interval: Duration) -> Window {
    let interval = u64::try_from(interval.as_millis()).unwrap_or(u64::MAX).max(1);
    let start = (u64::from(start.hour) * 60 + u64::from(start.minute)) * MINUTE_MS;
    // If the first start of 1970 is still to come, the window before it applies.
    let offset = start % interval;
    let from = match now.0.checked_sub(offset) {
        Some(since) => now.0 - since % interval,
        None => 0,
    };
    let until = if from < offset { offset } else { from.saturating_add(interval) };
    Window { from: UnixMillis(from), until: UnixMillis(until) }
}

/// Returns empty statistics that start at `now`.
pub fn empty_statistics(now: UnixMillis, window: Window) -> Statistics {
    Statistics { since: now, until: window.until, ..Statistics::default() }
}

/// Returns empty statistics for `window` if `statistics` belong to an earlier window, and `None` otherwise.
pub fn roll_over(statistics: &Statistics, window: Window) -> Option<Statistics> {
    (statistics.since < window.from).then(|| empty_statistics(window.from, window))
}

/// Returns `statistics` with `cycle` added.
pub fn add_cycle(statistics: &Statistics, cycle: &CompletedCycle) -> Statistics {
    let latency = u64::try_from(cycle.latency.as_millis()).unwrap_or(u64::MAX);
    Statistics {
        cycles: statistics.cycles.saturating_add(1),
        missed: statistics.missed.saturating_add(cycle.missed),
        bytes: statistics.bytes.saturating_add(cycle.bytes),
        bytes_max: statistics.bytes_max.max(cycle.bytes),
        latency_ms: statistics.latency_ms.saturating_add(latency),
        latency_max_ms: statistics.latency_max_ms.max(latency),
        ..*statistics
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: u64 = 3_600_000;
    const DAY: u64 = 24 * HOUR;
    /// Midnight of some day.
    const MIDNIGHT: u64 = 20_000 * DAY;

    fn at(hour: u8, minute: u8) -> TimeOfDay {
        TimeOfDay { hour, minute }
    }

    fn hours(count: u64) -> Duration {
        Duration::from_secs(count * 3600)
    }

    #[test]
    fn first_statistics_window_is_partial_and_next_one_resets_counters() {
        let enabled = UnixMillis(MIDNIGHT + 14 * HOUR);
        let first = window_at(enabled, at(6, 0), hours(12));
        let statistics = empty_statistics(enabled, first);
        assert_eq!((statistics.since, statistics.until), (enabled, UnixMillis(MIDNIGHT + 18 * HOUR)));
        let late = UnixMillis(MIDNIGHT + 18 * HOUR - 1);
        assert_eq!(roll_over(&statistics, window_at(late, at(6, 0), hours(12))), None);
        let evening = window_at(UnixMillis(MIDNIGHT + 18 * HOUR), at(6, 0), hours(12));
        let second = roll_over(&Statistics { cycles: 7, ..statistics }, evening).unwrap();
        assert_eq!(second.cycles, 0);
        assert_eq!((second.since.0, second.until.0), (MIDNIGHT + 18 * HOUR, MIDNIGHT + 30 * HOUR));
    }

    #[test]
    fn replication_statistics_track_totals_and_maximums_over_completed_cycles() {
        let cycle = |bytes, seconds| CompletedCycle { missed: 1, bytes, latency: Duration::from_secs(seconds) };
        let counted = [cycle(5, 2), cycle(3, 4)].iter().fold(Statistics::default(), |sum, one| add_cycle(&sum, one));
        let expected = Statistics {
            cycles: 2,
            missed: 2,
            bytes: 8,
            bytes_max: 5,
            latency_ms: 6000,
            latency_max_ms: 4000,
            ..Statistics::default()
        };
        assert_eq!(counted, expected);
    }

    proptest! {
        #[test]
        fn monitoring_windows_are_contiguous_and_contain_their_timestamps(
            now in 0u64..4_000_000_000_000, hour in 0u8..24, minute in 0u8..60, length in 1u64..=168,
        ) {
            let of = |now| window_at(UnixMillis(now), at(hour, minute), hours(length));
            let here = of(now);
            prop_assert!(here.from.0 <= now && now < here.until.0);
            prop_assert!(here.until.0 - here.from.0 <= length * HOUR);
            prop_assert_eq!(of(here.from.0), here);
            prop_assert_eq!(of(here.until.0).from, here.until);
            if 24 % length == 0 && here.from.0 > 0 {
                let into_day = (u64::from(hour) * 60 + u64::from(minute)) * MINUTE_MS;
                prop_assert_eq!((here.from.0 + DAY - into_day) % (length * HOUR), 0, "one begins at the start time");
            }
        }
    }
}
