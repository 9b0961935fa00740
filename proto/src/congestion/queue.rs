//! Limits bufferbloat on a slow link, to keep latency low for the other machines that share the link.
//!
//! A router may queue seconds of packets before dropping any. Such a queue shows as round-trip times (RTTs) that stay
//! above the link's base RTT. The window is then limited to the bytes that the link delivers in its base RTT plus
//! [`TARGET_DELAY`], which still saturates the link.

use std::time::{Duration, Instant};

/// The target queueing delay. An ACK is *late* if its RTT exceeds the base RTT by more than half of this. That
/// threshold is above the receiver's maximum ACK delay (25 ms).
const TARGET_DELAY: Duration = Duration::from_millis(80);

/// The minimum interval over which the delivery rate is measured.
const RATE_INTERVAL: Duration = Duration::from_millis(100);

/// The base RTT is the minimum over only the last one to two such periods, because routes change.
const BASE_RTT_PERIOD: Duration = Duration::from_secs(10);

/// The minimum window, so that replication continues while other traffic fills the queue.
const WINDOW_MIN: u64 = 16 * 1024;

/// The minimum window while the queue is being drained: four packets.
const DRAIN_WINDOW_MIN: u64 = 6000;

/// A limit on the congestion window, derived from the queueing delay.
#[derive(Clone, Debug)]
pub(super) struct QueueLimit {
    /// The limit in bytes, or `None` until a queue is detected.
    limit: Option<u64>,
    /// The minimum RTT in the current and the previous period.
    min_rtts: [Duration; 2],
    period_start: Instant,
    interval_start: Instant,
    /// Bytes that were acknowledged in this interval.
    delivered: u64,
    /// The peak bytes in flight in this interval.
    peak_in_flight: u64,
    /// The start of the current unbroken series of late ACKs.
    late_since: Option<Instant>,
    /// Whether a packet sent after `late_since` was also late. This distinguishes a queue from a CPU stall, which only
    /// delays packets already in flight.
    is_queued: bool,
    /// The end of the drain phase, which sends below the link rate to keep self-induced delay out of the base RTT.
    drains_until: Option<Instant>,
}

impl QueueLimit {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            limit: None,
            min_rtts: [Duration::MAX; 2],
            period_start: now,
            interval_start: now,
            delivered: 0,
            peak_in_flight: 0,
            late_since: None,
            is_queued: false,
            drains_until: None,
        }
    }

    /// Returns the maximum number of bytes in flight.
    pub(super) fn window(&self) -> u64 {
        let Some(limit) = self.limit else { return u64::MAX };
        match self.drains_until {
            Some(_) => {
                scale_bytes(limit, self.base_rtt() * 3 / 4, self.base_rtt() + TARGET_DELAY).max(DRAIN_WINDOW_MIN)
            }
            None => limit,
        }
    }

    /// Records the ACK of a packet of `bytes` that was sent at `sent`.
    pub(super) fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64) {
        let round_trip = now.saturating_duration_since(sent);
        self.min_rtts[0] = self.min_rtts[0].min(round_trip);
        self.delivered += bytes;
        if round_trip > self.base_rtt() + TARGET_DELAY / 2 {
            self.is_queued |= sent > *self.late_since.get_or_insert(now);
        } else {
            (self.late_since, self.is_queued) = (None, false);
        }
    }

    /// Updates the limit after a batch of ACKs. `in_flight` is the number of bytes in flight before the batch.
    pub(super) fn on_end_acks(&mut self, now: Instant, in_flight: u64) {
        self.peak_in_flight = self.peak_in_flight.max(in_flight);
        self.drains_until = self.drains_until.filter(|until| now < *until);
        let elapsed = now.saturating_duration_since(self.interval_start);
        if elapsed < RATE_INTERVAL.max(self.base_rtt()) {
            return;
        }
        if self.drains_until.is_none() {
            self.limit = self.next_limit(elapsed);
        }
        // Extend the period until it has an RTT sample, or the base RTT would be lost.
        if now.saturating_duration_since(self.period_start) > BASE_RTT_PERIOD && self.min_rtts[0] < Duration::MAX {
            self.drains_until = self.is_queued.then(|| now + 2 * (self.base_rtt() + TARGET_DELAY));
            (self.min_rtts, self.period_start) = ([Duration::MAX, self.min_rtts[0]], now);
        }
        (self.interval_start, self.delivered, self.peak_in_flight) = (now, 0, 0);
    }

    fn next_limit(&self, elapsed: Duration) -> Option<u64> {
        match self.late_since {
            // The measured rate is only valid if the link was saturated for the whole interval.
            Some(since) if self.is_queued && since <= self.interval_start && self.peak_in_flight > WINDOW_MIN / 2 => {
                let target = scale_bytes(self.delivered, self.base_rtt() + TARGET_DELAY, elapsed);
                Some(target.max(self.limit.unwrap_or(0) / 2).max(WINDOW_MIN))
            }
            Some(_) => self.limit,
            None => self.limit.map(|limit| if self.peak_in_flight > limit / 2 { limit + limit / 4 } else { limit }),
        }
    }

    /// Returns the link's RTT without queueing delay.
    fn base_rtt(&self) -> Duration {
        self.min_rtts[0].min(self.min_rtts[1])
    }
}

/// Returns `bytes * time / per`.
fn scale_bytes(bytes: u64, time: Duration, per: Duration) -> u64 {
    (bytes as f64 * time.div_duration_f64(per)) as u64
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const PACKET: u64 = 1250;

    /// Simulates a sender with a 2 MB window on a link with an unbounded queue. Times are in milliseconds.
    struct SimulatedLink {
        limit: QueueLimit,
        zero: Instant,
        now: u64,
        megabits: f64,
        round_trip: f64,
        free_at: f64,
        /// When each packet was sent, and when its acknowledgement arrives.
        in_flight: VecDeque<(u64, f64)>,
    }

    impl SimulatedLink {
        fn new(megabits: f64, round_trip: f64) -> Self {
            let (zero, in_flight) = (Instant::now(), VecDeque::new());
            Self { limit: QueueLimit::new(zero), zero, now: 0, megabits, round_trip, free_at: 0.0, in_flight }
        }

        /// Runs for `millis`. Returns the link utilization and the longest queueing delay.
        fn run(&mut self, millis: u64) -> (f64, f64) {
            let (each, zero) = (PACKET as f64 * 8e-3 / self.megabits, self.zero);
            let (mut packets, mut queue) = (0.0, 0.0_f64);
            let at = |millis| zero + Duration::from_millis(millis);
            for now in self.now..self.now + millis {
                let before = self.in_flight.len();
                while let Some(&(sent, _)) = self.in_flight.front().filter(|(_, arrives)| *arrives <= now as f64) {
                    self.in_flight.pop_front();
                    self.limit.on_ack(at(now), at(sent), PACKET);
                    packets += 1.0;
                }
                if self.in_flight.len() < before {
                    self.limit.on_end_acks(at(now), before as u64 * PACKET);
                }
                while (self.in_flight.len() as u64) < self.limit.window().min(2_000_000) / PACKET {
                    self.free_at = self.free_at.max(now as f64) + each;
                    self.in_flight.push_back((now, self.free_at + self.round_trip));
                }
                queue = queue.max(self.free_at - now as f64);
            }
            self.now += millis;
            (packets * each / millis as f64, queue)
        }
    }

    #[test]
    fn slow_link_stays_saturated_with_low_queueing_delay() {
        for (megabits, round_trip) in [(2.0, 10.0), (5.0, 30.0), (20.0, 150.0)] {
            let mut link = SimulatedLink::new(megabits, round_trip);
            link.run(20_000);
            let (share, queue) = link.run(120_000);
            assert!(share > 0.97 && queue < 160.0, "{megabits} Mbit/s: {share} of the line, {queue} ms");
        }
    }

    #[test]
    fn link_is_saturated_again_after_bandwidth_or_rtt_increases() {
        for (megabits, round_trip) in [(50.0, 30.0), (5.0, 300.0)] {
            let mut link = SimulatedLink::new(5.0, 30.0);
            link.run(15_000);
            (link.megabits, link.round_trip) = (megabits, round_trip);
            link.run(25_000);
            let (share, _) = link.run(10_000);
            assert!(share > 0.9, "{megabits} Mbit/s, {round_trip} ms: {share} of the line");
        }
    }

    #[test]
    fn process_stalls_do_not_limit_congestion_window() {
        let mut link = SimulatedLink::new(1000.0, 0.2);
        for pause in [50, 120, 300, 1000, 120, 120] {
            link.run(150);
            link.now += pause;
        }
        link.run(150);
        assert_eq!(link.limit.window(), u64::MAX);
    }

    #[test]
    fn periods_without_acks_keep_base_rtt_and_window_limit() {
        let mut link = SimulatedLink::new(10.0, 40.0);
        link.run(5000);
        let round_trip = link.limit.base_rtt();
        for periods in 1..=2 {
            link.limit.on_end_acks(link.zero + 2 * periods * BASE_RTT_PERIOD, 0);
        }
        assert_eq!(link.limit.base_rtt(), round_trip);
        assert_eq!(Some(link.limit.window()), link.limit.limit);
    }
}
