//! The progress of a first copy or of a reversal.

use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::message::control::SenderFigures;
use landfall_proto::message::reading::CopyProgress;
use landfall_proto::seam::{Clock, Time};
use landfall_vm::service::Image;
use tokio::sync::watch;

use super::Sender;
use crate::keep::replicas::files::allocated;
use crate::node::blocking::blocking;

/// Shows the progress in its sender's figures, as long as it lives.
pub(super) struct Progress {
    figures: watch::Sender<SenderFigures>,
    clock: Arc<dyn Clock>,
    began: Time,
    total_bytes: u64,
}

impl Progress {
    /// Nothing of `images` is sent yet.
    pub(super) async fn begin(sender: &Sender, images: &[Image]) -> Result<Self, Refusal> {
        let images: Vec<Image> =
            images.iter().filter(|image| !sender.primary.excluded.contains(&image.target)).cloned().collect();
        let held = |image: &Image| allocated(image).map_or(image.bytes, |bytes| bytes.min(image.bytes));
        let total_bytes = blocking(move || Ok(images.iter().map(held).sum())).await?;
        Ok(Self::of(sender, total_bytes))
    }

    /// None of `total_bytes` is sent yet.
    pub(super) fn of(sender: &Sender, total_bytes: u64) -> Self {
        let clock = Arc::clone(&sender.node.outside.clock);
        Self { figures: sender.figures.clone(), began: clock.now(), clock, total_bytes }
    }

    /// `bytes` more were sent.
    pub(super) fn sent(&self, bytes: u64) {
        let seconds = self.clock.now().since(self.began).as_secs_f64().max(1.0);
        self.figures.send_modify(|figures| {
            let done_bytes = figures.reading.0.copy.map_or(0, |copy| copy.done_bytes) + bytes;
            let (total_bytes, bytes_per_second) =
                (self.total_bytes.max(done_bytes), (done_bytes as f64 / seconds) as u64);
            figures.reading.0.copy = Some(CopyProgress { done_bytes, total_bytes, bytes_per_second });
        });
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.figures.send_modify(|figures| figures.reading.0.copy = None);
    }
}
