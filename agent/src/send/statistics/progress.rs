//! Reports the progress of a backlog round, a resync or a reversal.

use std::sync::Arc;

use landfall_proto::message::control::SenderFigures;
use landfall_proto::message::reading::CopyProgress;
use landfall_proto::seam::{Clock, Time};
use tokio::sync::watch;

use super::Reporter;

/// Publishes progress in the sender's status until it is dropped.
pub(crate) struct Progress {
    status: watch::Sender<SenderFigures>,
    clock: Arc<dyn Clock>,
    started_at: Time,
    total_bytes: u64,
    /// The bytes that were already done when this tracker was created.
    earlier_bytes: u64,
}

impl Progress {
    /// Creates a tracker with none of `total_bytes` done.
    pub(crate) fn new(reporter: &Reporter, total_bytes: u64) -> Self {
        let clock = Arc::clone(&reporter.node.outside.clock);
        Self { status: reporter.status.clone(), started_at: clock.now(), clock, total_bytes, earlier_bytes: 0 }
    }

    /// Counts `bytes` as done already. They do not count towards the transfer rate.
    pub(crate) fn starting_at(mut self, bytes: u64) -> Self {
        self.earlier_bytes = bytes;
        self
    }

    /// Returns the expected total.
    pub(crate) fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Adds `bytes` to the progress, and updates the transfer rate.
    pub(crate) fn advance(&self, bytes: u64) {
        let seconds = self.clock.now().since(self.started_at).as_secs_f64().max(1.0);
        self.status.send_modify(|status| {
            let done_bytes = status.reading.0.copy.map_or(self.earlier_bytes, |copy| copy.done_bytes) + bytes;
            let total_bytes = self.total_bytes.max(done_bytes);
            let bytes_per_second = (done_bytes.saturating_sub(self.earlier_bytes) as f64 / seconds) as u64;
            status.reading.0.copy = Some(CopyProgress { done_bytes, total_bytes, bytes_per_second });
        });
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.status.send_modify(|status| status.reading.0.copy = None);
    }
}
