//! The thresholds at which replication statistics cause a health warning.
//!
//! The rules follow Hyper-V Replica, which defined them for its original five-minute interval. Where Hyper-V does not
//! specify other intervals, each function documents how the rule is scaled.

use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::id::UnixMillis;
use landfall_proto::message::control::{SenderFigures, Statistics};
use landfall_proto::model::Frequency;

/// Age at which the newest point is late, whatever the interval (Hyper-V: one hour since the last replica).
const POINT_AGE_MAX: Duration = Duration::from_secs(3600);

/// Number of intervals after which the newest point is late, if that is less than an hour.
const LATE_INTERVALS: u32 = 5;

/// Highest percentage of missed cycles that is still normal.
const MISSED_PERCENT_MAX: u64 = 20;

/// Minimum number of due cycles for the missed percentage to apply. With fewer, a single miss would exceed it.
const DUE_CYCLES_MIN: u64 = 5;

/// Average latency that is acceptable at any interval, because no recovery is faster than this anyway.
const LATENCY_THRESHOLD_MIN: Duration = Duration::from_secs(10);

/// How long a cycle may pause a VM. Users and network connections notice more than a second.
const VM_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Maximum clock difference between two sites. No decision uses the other site's clock, but skew makes the displayed
/// ages and event times misleading.
pub const CLOCK_SKEW_MAX: Duration = Duration::from_secs(10);

/// Returns the milliseconds from `then` until `now`, or `None` if `then` is clearly later, so that a clock is wrong.
pub fn known_age_ms(then: UnixMillis, now: UnixMillis) -> Option<u64> {
    skew_from_point(then, now).is_none().then(|| now.0.saturating_sub(then.0))
}

/// Returns the age of the newest point if it exceeds one hour or five intervals, whichever is shorter. With a 30 s
/// interval, the expected protection is lost long before Hyper-V's hour has passed.
pub fn age_if_late(taken_at: UnixMillis, interval: Duration, now: UnixMillis) -> Option<Duration> {
    let age = Duration::from_millis(now.0.saturating_sub(taken_at.0));
    (age > late_after(interval)).then_some(age)
}

/// Returns how much one hop with this `interval` may add to the age of a point.
pub fn late_after(interval: Duration) -> Duration {
    POINT_AGE_MAX.min(interval.saturating_mul(LATE_INTERVALS))
}

/// Returns how often a VM with this replication `interval` is forwarded to its third site.
pub fn forwarding_interval(interval: Duration) -> Duration {
    interval.max(Duration::from_secs(u32::from(Frequency::FiveMinutes).into()))
}

/// Returns true if a forwarded point is older than both of its hops allow.
pub fn is_late_after_two_hops(taken_at: UnixMillis, interval: Duration, now: UnixMillis) -> bool {
    let age = Duration::from_millis(now.0.saturating_sub(taken_at.0));
    age > late_after(interval) + late_after(forwarding_interval(interval))
}

/// Returns the numbers of missed and of due cycles if more than a fifth were missed in the monitoring window.
pub fn excessive_misses(statistics: &Statistics) -> Option<(u64, u64)> {
    let due = statistics.cycles.saturating_add(statistics.missed);
    let is_excessive = u128::from(statistics.missed) * 100 > u128::from(due) * u128::from(MISSED_PERCENT_MAX);
    (due >= DUE_CYCLES_MIN && is_excessive).then_some((statistics.missed, due))
}

/// Returns the average latency if it exceeds one interval, so that change sets typically arrive after the next is due.
/// This generalizes Hyper-V's limit of five minutes.
pub fn excessive_latency(statistics: &Statistics, interval: Duration) -> Option<Duration> {
    let average = Duration::from_millis(average(statistics.latency_ms, statistics.cycles)?);
    (average > interval.max(LATENCY_THRESHOLD_MIN)).then_some(average)
}

/// Returns `total / count`, or `None` if `count` is zero.
pub fn average(total: u64, count: u64) -> Option<u64> {
    total.checked_div(count)
}

/// Returns how long the VM was paused for the last change set, if users would notice.
pub fn excessive_pause(sender: &SenderFigures) -> Option<Duration> {
    let pause = Duration::from_micros(sender.frozen_micros);
    // Ignore a VM that was off: its pause is only the time for which it was kept off while its disks were read.
    (pause > VM_PAUSE_MAX && sender.freeze.as_deref() != Some("off")).then_some(pause)
}

/// Returns `ahead_ms`, the offset of another clock, if it exceeds the limit in either direction.
pub fn excessive_skew(ahead_ms: i64) -> Option<i64> {
    (u128::from(ahead_ms.unsigned_abs()) > CLOCK_SKEW_MAX.as_millis()).then_some(ahead_ms)
}

/// Says that `clock` is `ahead_ms` ahead of `reference`, and what follows from that.
pub fn describe_skew(clock: &str, ahead_ms: i64, reference: &str) -> String {
    let (skew, word) =
        (format_duration(ahead_ms.unsigned_abs() / 1000), if ahead_ms < 0 { "behind" } else { "ahead of" });
    format!("{clock} is {skew} {word} {reference}, so the times and ages of recovery points are inaccurate")
}

/// Returns the sender's clock offset in milliseconds if `taken_at` is too far in the future. A slow clock cannot be
/// detected this way, because the point may have spent a long time in transit.
pub fn skew_from_point(taken_at: UnixMillis, now: UnixMillis) -> Option<i64> {
    excessive_skew(i64::try_from(taken_at.0.saturating_sub(now.0)).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const NOW: UnixMillis = UnixMillis(100_000_000_000);

    fn seconds(count: u64) -> Duration {
        Duration::from_secs(count)
    }

    #[test]
    fn recovery_point_is_late_after_five_replication_intervals_or_at_most_an_hour() {
        let age = |age: u64, interval| age_if_late(UnixMillis(NOW.0 - age * 1000), seconds(interval), NOW).is_some();
        for (interval, limit) in [(5, 25), (30, 150), (300, 1500), (900, 3600)] {
            assert!(!age(limit, interval) && age(limit + 1, interval), "{interval} s");
        }
    }

    #[test]
    fn missing_more_than_a_fifth_of_replication_cycles_is_flagged_as_excessive() {
        let of = |cycles, misses| excessive_misses(&Statistics { cycles, missed: misses, ..Statistics::default() });
        assert_eq!((of(8, 2), of(7, 2)), (None, Some((2, 9))));
        assert_eq!((of(1, 1), of(0, 4), of(0, 5)), (None, None, Some((5, 5))), "few cycles say nothing");
    }

    #[test]
    fn average_replication_latency_above_the_replication_interval_is_flagged_as_excessive() {
        let of = |latency_s: u64, interval| {
            let statistics = Statistics { cycles: 2, latency_ms: latency_s * 2000, ..Statistics::default() };
            excessive_latency(&statistics, interval).is_some()
        };
        for interval in [30, 300, 900] {
            assert!(!of(interval, seconds(interval)) && of(interval + 1, seconds(interval)), "{interval} s");
        }
        assert!(!of(10, Duration::from_millis(200)) && of(11, Duration::from_millis(200)));
        assert_eq!(excessive_latency(&Statistics::default(), seconds(30)), None);
    }

    #[test]
    fn vm_pause_longer_than_one_second_is_excessive() {
        let of = |frozen_micros, freeze: &str| {
            excessive_pause(&SenderFigures {
                frozen_micros,
                freeze: Some(freeze.to_owned()),
                ..SenderFigures::default()
            })
        };
        assert_eq!((of(1_000_000, "stopped"), of(1_000_001, "off")), (None, None));
        assert_eq!(of(2_500_000, "cloned"), Some(Duration::from_millis(2_500)));
    }

    #[test]
    fn clock_skew_above_ten_seconds_is_excessive() {
        assert_eq!([-10_001, -10_000, 10_000, 10_001].map(excessive_skew), [Some(-10_001), None, None, Some(10_001)]);
        assert_eq!(skew_from_point(UnixMillis(NOW.0 + 11_000), NOW), Some(11_000));
        assert_eq!(skew_from_point(UnixMillis(NOW.0 - 3_600_000), NOW), None, "a point may be old for other reasons");
    }

    proptest! {
        #[test]
        fn worse_statistics_never_clear_a_health_warning(
            cycles in 0u64..1_000, misses in 0u64..1_000, latency_ms in 0u64..1_000_000_000, more in 0u64..1_000,
        ) {
            prop_assert_eq!(excessive_misses(&Statistics::default()), None);
            let now = Statistics { cycles, missed: misses, latency_ms, ..Statistics::default() };
            let worse = Statistics { missed: misses + more, latency_ms: latency_ms + more, ..now };
            prop_assert!(excessive_misses(&now).is_none() || excessive_misses(&worse).is_some());
            prop_assert!(excessive_latency(&now, seconds(30)).is_none() || excessive_latency(&worse, seconds(30)).is_some());
        }
    }
}
