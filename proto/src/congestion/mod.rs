//! How fast the data port sends: BBR, whose window stays near to what the connection uses.
//!
//! Lines between sites lose packets although no queue is full. Cubic, quinn's default, slows down at each loss; BBR sends
//! as fast as the other end acknowledges. quinn's BBR has one fault: until it has found the bandwidth of the line, its
//! window grows with each acknowledged byte, and a connection that seldom fills the line never finds it. The next large
//! change set would then be sent in one burst. It also overestimates a narrow line and fills its queue, which [`queue`]
//! prevents.

mod queue;

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use quinn::congestion::{Bbr, BbrConfig, Controller, ControllerFactory, ControllerMetrics};
use quinn_proto::RttEstimator;

use queue::QueueLimit;

/// How many times the bytes that were in flight lately may be in flight next: the growth of a slow start.
const GROWTH: u64 = 2;

/// What was in flight counts for one to two such periods, so that a short pause costs no new start.
const LATELY: Duration = Duration::from_secs(10);

/// Makes the controller of each data connection.
#[derive(Debug, Default)]
pub(crate) struct BoundedBbr(Arc<BbrConfig>);

impl ControllerFactory for BoundedBbr {
    fn build(self: Arc<Self>, now: Instant, current_mtu: u16) -> Box<dyn Controller> {
        let bbr = Bbr::new(Arc::clone(&self.0), current_mtu);
        Box::new(Bounded { bbr, queue: QueueLimit::new(now), acknowledged: 0, peaks: [0; 2], period: now })
    }
}

#[derive(Clone, Debug)]
struct Bounded {
    bbr: Bbr,
    queue: QueueLimit,
    /// Bytes of the acknowledgements that are being processed.
    acknowledged: u64,
    /// The most bytes in flight in this period, and in the one before.
    peaks: [u64; 2],
    /// When this period began.
    period: Instant,
}

impl Bounded {
    fn in_flight(&mut self, now: Instant, bytes: u64) {
        if now.saturating_duration_since(self.period) > LATELY {
            self.peaks = [0, self.peaks[0]];
            self.period = now;
        }
        self.peaks[0] = self.peaks[0].max(bytes);
    }
}

impl Controller for Bounded {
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
        self.in_flight(now, in_flight + acknowledged);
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
        let used = GROWTH * self.peaks[0].max(self.peaks[1]);
        self.bbr.window().min(used.max(self.bbr.initial_window())).min(self.queue.window())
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
