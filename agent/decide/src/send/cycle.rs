//! Schedules a sender's replication cycles and its retries after failures.

use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::seam::Time;

/// Attempts at the same node before the replica site's client access point (CAP) is asked for the replica's location.
/// Hyper-V retries "a few times". The first attempt after an outage often hits the dead connection, and the second
/// reaches the node.
pub const ATTEMPTS_BEFORE_LOOKUP: u32 = 3;

/// Attempts before the CAP is asked if the node is unreachable. Fewer, because each waits for a handshake timeout.
pub const UNREACHABLE_ATTEMPTS_MAX: u32 = 2;

/// Maximum delay between attempts.
const BACK_OFF_MAX: Duration = Duration::from_secs(30);

/// The delay after the first failure.
const BACK_OFF_FIRST: Duration = Duration::from_millis(200);

/// Maximum period over which the VMs' cycles are staggered: one second per VM on a full host.
const SPREAD_MAX: Duration = Duration::from_secs(60);

/// The schedule of one sender: one cycle per interval, never overlapping.
#[derive(Clone, Debug)]
pub struct CycleSchedule {
    interval: Duration,
    due: Time,
    missed: u64,
    /// How much earlier the schedule moves after the first cycle.
    shift: Duration,
}

impl CycleSchedule {
    /// Creates a schedule whose first cycle is due immediately.
    pub fn new(now: Time, interval: Duration) -> Self {
        Self { interval, due: now, missed: 0, shift: Duration::ZERO }
    }

    /// Adds a per-VM offset after the first cycle, so that senders which start together do not stay synchronized.
    pub fn staggered(self, vm: VmId) -> Self {
        // Hashed, because the ids of cloned VMs may differ in one digit.
        let [high, low, ..] = *blake3::hash(vm.0.as_bytes()).as_bytes();
        Self { shift: self.interval.min(SPREAD_MAX) * u32::from(u16::from_be_bytes([high, low])) / (1 << 16), ..self }
    }

    /// Returns when the next cycle is due.
    pub fn due(&self) -> Time {
        self.due
    }

    /// Returns the number of cycles that were skipped because the previous one was still running.
    pub fn missed(&self) -> u64 {
        self.missed
    }

    /// Records the end of a cycle and schedules the next. Start times that have already passed are skipped and counted
    /// as missed, so cycles never overlap or bunch up.
    pub fn record_end(&mut self, now: Time) {
        let elapsed = now.since(self.due);
        let missed_cycles = u64::try_from(elapsed.as_nanos() / self.interval.as_nanos().max(1)).unwrap_or(u64::MAX);
        self.missed = self.missed.saturating_add(missed_cycles);
        let steps = u32::try_from(missed_cycles.saturating_add(1)).unwrap_or(u32::MAX);
        self.due = self.due.after(self.interval.saturating_mul(steps));
        let shifted = Time(self.due.0.saturating_sub(std::mem::take(&mut self.shift)));
        self.due = if shifted > now { shifted } else { shifted.after(self.interval) };
    }
}

/// How to retry after a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPlan {
    /// The delay before the retry.
    pub delay: Duration,
    /// Whether to ask the CAP for the replica's location instead of retrying the same node.
    pub ask_cap: bool,
}

/// Where an attempt to send failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// The node could not be reached, or has stalled.
    NoNode,
    /// The node was reached, and then something went wrong.
    AtNode,
    /// The sender itself failed, which says nothing about where the replica is.
    Here,
}

/// Plans the retry after `failures` consecutive failures, with exponential backoff. `jitter` staggers a site's senders.
/// A node that is unreachable twice has probably died, so the CAP is asked instead of a third attempt.
pub fn plan_retry(failures: u32, kind: Failure, jitter: u8) -> RetryPlan {
    let doubled = BACK_OFF_FIRST.saturating_mul(1 << failures.saturating_sub(1).min(16));
    let wait = doubled.min(BACK_OFF_MAX);
    let delay = wait / 2 + wait / 2 * u32::from(jitter) / 255;
    let attempts_max = if kind == Failure::NoNode { UNREACHABLE_ATTEMPTS_MAX } else { ATTEMPTS_BEFORE_LOOKUP };
    RetryPlan { delay, ask_cap: kind != Failure::Here && failures >= attempts_max }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn local_send_failure_does_not_trigger_replica_host_lookup() {
        let asks = |how| (1..100).any(|failures| plan_retry(failures, how, 0).ask_cap);
        assert_eq!([Failure::NoNode, Failure::AtNode, Failure::Here].map(asks), [true, true, false]);
    }

    #[test]
    fn overlong_replication_cycle_counts_skipped_cycles_as_missed_and_never_overlaps_the_next() {
        let second = Duration::from_secs(1);
        let mut cycle = CycleSchedule::new(Time::default(), second);
        cycle.record_end(Time(Duration::from_millis(300)));
        assert_eq!((cycle.due(), cycle.missed()), (Time(second), 0));
        cycle.record_end(Time(Duration::from_millis(4_500)));
        assert_eq!((cycle.due(), cycle.missed()), (Time(second * 5), 3));
    }

    #[test]
    fn replication_cycles_of_vms_started_together_are_staggered_and_none_is_missed() {
        let (interval, ended) = (Duration::from_secs(5), Time(Duration::from_secs(2)));
        let mut in_second = [0; 5];
        for number in 0..100 {
            let mut cycle =
                CycleSchedule::new(Time::default(), interval).staggered(VmId(uuid::Uuid::from_u128(number)));
            assert_eq!(cycle.due(), Time::default(), "the first cycle does not wait");
            cycle.record_end(ended);
            let second = cycle.due();
            assert!(second > ended && second <= ended.after(interval));
            cycle.record_end(second.after(Duration::from_secs(4)));
            assert_eq!((cycle.due(), cycle.missed()), (second.after(interval), 0));
            in_second[second.0.as_secs() as usize % 5] += 1;
        }
        assert!(in_second.iter().all(|vms| (10..=30).contains(vms)), "{in_second:?}");
    }

    proptest! {
        #[test]
        fn replication_retry_delay_is_bounded_and_repeated_failures_trigger_replica_host_lookup(failures in 1u32..1_000, jitter in any::<u8>()) {
            let at_node = plan_retry(failures, Failure::AtNode, jitter);
            let no_node = plan_retry(failures, Failure::NoNode, jitter);
            prop_assert_eq!(at_node.delay, no_node.delay);
            prop_assert!(at_node.delay >= BACK_OFF_FIRST / 2 && at_node.delay <= BACK_OFF_MAX);
            prop_assert_eq!(at_node.ask_cap, failures >= ATTEMPTS_BEFORE_LOOKUP);
            prop_assert_eq!(no_node.ask_cap, failures >= UNREACHABLE_ATTEMPTS_MAX);
        }

        #[test]
        fn next_replication_cycle_is_never_scheduled_in_the_past(interval in 1u64..10_000, took in 0u64..1_000_000) {
            let mut cycle = CycleSchedule::new(Time::default(), Duration::from_millis(interval));
            let now = Time(Duration::from_millis(took));
            cycle.record_end(now);
            prop_assert!(cycle.due() > now || cycle.due() == now.after(Duration::ZERO) && interval == 0);
        }
    }
}
