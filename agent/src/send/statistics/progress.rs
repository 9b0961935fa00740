//! The progress of a round of parts, of a comparison or of a reversal.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::message::control::SenderFigures;
use landfall_proto::message::reading::CopyProgress;
use landfall_proto::seam::{Clock, Time};
use landfall_vm::service::Image;
use tokio::sync::watch;

use crate::node::blocking::blocking;
use crate::replica_host::replicas::inventory::files::allocated;
use crate::send::Sender;
use crate::send::spool::backlog::{Backlog, DiskBacklog};

/// Shows the progress in its sender's figures, as long as it lives.
pub(in crate::send) struct Progress {
    figures: watch::Sender<SenderFigures>,
    clock: Arc<dyn Clock>,
    began: Time,
    total_bytes: u64,
    /// What was done when it began.
    earlier_bytes: u64,
}

impl Progress {
    /// That of the round of `backlog`. No more is sent than the images hold.
    pub(in crate::send) async fn of_round(sender: &Sender, backlog: &Backlog) -> Result<Self, Refusal> {
        let Ok(mut images) = sender.report().map(|report| report.images) else {
            // The points of a VM that was migrated away are sent without it.
            let mut progress = Self::of(sender, backlog.sent_bytes + backlog.left_bytes());
            progress.earlier_bytes = backlog.sent_bytes;
            return Ok(progress);
        };
        images.retain(|image| backlog.disks.iter().any(|disk| disk.spec.target == image.target));
        let held = |image: &Image| allocated(image).map_or(image.bytes, |bytes| bytes.min(image.bytes));
        let held: BTreeMap<_, _> =
            blocking(move || Ok(images.iter().map(|image| (image.target.clone(), held(image))).collect())).await?;
        let left = |disk: &DiskBacklog| disk.left.bytes().min(held.get(&disk.spec.target).copied().unwrap_or_default());
        let total_bytes = backlog.sent_bytes + backlog.disks.iter().map(left).sum::<u64>();
        let mut progress = Self::of(sender, total_bytes.min(held.values().sum()));
        progress.earlier_bytes = backlog.sent_bytes;
        Ok(progress)
    }

    /// None of `total_bytes` is sent yet.
    pub(in crate::send) fn of(sender: &Sender, total_bytes: u64) -> Self {
        let clock = Arc::clone(&sender.node.outside.clock);
        Self { figures: sender.figures.clone(), began: clock.now(), clock, total_bytes, earlier_bytes: 0 }
    }

    /// `bytes` more were sent.
    pub(in crate::send) fn sent(&self, bytes: u64) {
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
