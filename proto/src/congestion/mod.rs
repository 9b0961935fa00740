//! Congestion control for the data port: BBR, with the window capped near the connection's recent usage.
//!
//! Links between sites lose packets even without congestion. Cubic, quinn's default, slows down at each loss, while BBR
//! sends as fast as the receiver acknowledges. But until quinn's BBR has found the link's bandwidth, its window grows
//! with each acknowledged byte, and a connection that rarely saturates the link never finds the bandwidth. Without a
//! cap, the next large change set would be sent in one burst. BBR also overestimates slow links and fills their
//! buffers, which [`queue`] prevents.

mod queue;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Bbr, BbrConfig, Controller, ControllerFactory, ControllerMetrics};
use quinn_proto::RttEstimator;

use queue::QueueLimit;

/// The window is capped at this multiple of the recent peak of bytes in flight. Matches slow start's growth rate.
const WINDOW_GROWTH: u64 = 2;

/// A peak of bytes in flight is remembered for one to two such periods, so a short pause causes no new slow start.
const PEAK_PERIOD: Duration = Duration::from_secs(10);

/// Creates the congestion controller of each data connection.
#[derive(Debug, Default)]
pub(crate) struct BoundedBbr(Arc<BbrConfig>);

impl ControllerFactory for BoundedBbr {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let bbr = Bbr::new(Arc::clone(&self.0), current_mtu);
        Box::new(BoundedController {
            bbr,
            queue: QueueLimit::new(now),
            acknowledged: 0,
            peaks: [0; 2],
            period_start: now,
        })
    }
}

#[derive(Clone, Debug)]
struct BoundedController {
    bbr: Bbr,
    queue: QueueLimit,
    /// The bytes acknowledged by the current batch of ACKs.
    acknowledged: u64,
    /// The peak bytes in flight in the current and the previous period.
    peaks: [u64; 2],
    /// The start of the current period.
    period_start: Instant,
}

impl BoundedController {
    fn record_in_flight(&mut self, now: Instant, bytes: u64) {
        if now.saturating_duration_since(self.period_start) > PEAK_PERIOD {
            self.peaks = [0, self.peaks[0]];
            self.period_start = now;
        }
        self.peaks[0] = self.peaks[0].max(bytes);
    }
}

impl Controller for BoundedController {
    fn on_sent(&mut self, now: Instant, bytes: u64, last_packet_number: u64) {
        self.bbr.on_sent(now, bytes, last_packet_number);
    }

    fn on_ack(&mut self, now: Instant, sent: Instant, bytes: u64, app_limited: bool, rtt: &RttEstimator) {
        self.acknowledged += bytes;
        self.queue.on_ack(now, sent, bytes);
        self.bbr.on_ack(now, sent, bytes, app_limited, rtt);
    }

    fn on_end_acks(&mut self, now: Instant, in_flight: u64, app_limited: bool, largest: Option<u64>) {
        let acknowledged = std::mem::take(&mut self.acknowledged);
        self.record_in_flight(now, in_flight + acknowledged);
        self.queue.on_end_acks(now, in_flight + acknowledged);
        self.bbr.on_end_acks(now, in_flight, app_limited, largest);
    }

    fn on_congestion_event(&mut self, now: Instant, sent: Instant, is_persistent: bool, lost_bytes: u64) {
        self.bbr.on_congestion_event(now, sent, is_persistent, lost_bytes);
    }

    fn on_mtu_update(&mut self, new_mtu: u16) {
        self.bbr.on_mtu_update(new_mtu);
    }

    fn window(&self) -> u64 {
        let usage_cap = WINDOW_GROWTH * self.peaks[0].max(self.peaks[1]);
        self.bbr.window().min(usage_cap.max(self.bbr.initial_window())).min(self.queue.window())
    }

    fn metrics(&self) -> ControllerMetrics {
        let mut metrics = self.bbr.metrics();
        metrics.congestion_window = self.window();
        metrics
    }

    fn clone_box(&self) -> Box<dyn Controller> {
        Box::new(self.clone())
    }

    fn initial_window(&self) -> u64 {
        self.bbr.initial_window()
    }

    fn into_any(self: Box<Self>) -> Box<dyn Any> {
        self
    }
}
