//! Reports the progress of a backlog round, a resync or a reversal.

use std::sync::Arc;

use landfall_proto::message::control::SenderFigures;
use landfall_proto::message::reading::CopyProgress;
use landfall_proto::seam::{Clock, Time};
use tokio::sync::watch;

use super::Reporter;

/// Publishes progress in the sender's status until it is dropped.
pub(crate) struct Progress {
    figures: watch::Sender<SenderFigures>,
    clock: Arc<dyn Clock>,
    began: Time,
    total_bytes: u64,
    /// The bytes that were already done when this tracker was created.
    earlier_bytes: u64,
}

impl Progress {
    /// Creates a tracker with none of `total_bytes` done.
    pub(crate) fn of(reporter: &Reporter, total_bytes: u64) -> Self {
        let clock = Arc::clone(&reporter.node.outside.clock);
        Self { figures: reporter.figures.clone(), began: clock.now(), clock, total_bytes, earlier_bytes: 0 }
    }

    /// Counts `bytes` as done already. They do not count towards the transfer rate.
    pub(crate) fn starting_at(mut self, bytes: u64) -> Self {
        self.earlier_bytes = bytes;
        self
    }

    /// Adds `bytes` to the progress, and updates the transfer rate.
    pub(crate) fn sent(&self, bytes: u64) {
        let seconds = self.clock.now().since(self.began).as_secs_f64().max(1.0);
        self.figures.send_modify(|figures| {
            let done_bytes = figures.reading.0.copy.map_or(self.earlier_bytes, |copy| copy.done_bytes) + bytes;
            let total_bytes = self.total_bytes.max(done_bytes);
            let bytes_per_second = (done_bytes.saturating_sub(self.earlier_bytes) as f64 / seconds) as u64;
            figures.reading.0.copy = Some(CopyProgress { done_bytes, total_bytes, bytes_per_second });
        });
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.figures.send_modify(|figures| figures.reading.0.copy = None);
    }
}
