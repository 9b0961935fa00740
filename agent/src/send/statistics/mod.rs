//! The statistics stage: a sender's current status, its progress and its counters. All other stages report to it.

pub(super) mod progress;
pub(super) mod tally;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::words::Activity;
use landfall_proto::id::{DiskTarget, NodeName};
use landfall_proto::message::broker::Location;
use landfall_proto::message::control::{Compared, SenderFigures, Traffic};
use landfall_proto::model::Primary;
use landfall_proto::seam::Time;
use tokio::sync::watch;

use self::tally::Tally;
use crate::decide::send::cycle::Cycle;
use crate::decide::send::window::Ended;
use crate::node::Node;
use crate::send::context::SenderContext;

/// Publishes the status and the counters of one sender. Clones share both.
#[derive(Clone)]
pub(crate) struct Reporter {
    node: Node,
    primary: Arc<Primary>,
    /// The folder in which the counters are saved.
    folder: PathBuf,
    /// The current status, as the API shows it.
    pub figures: watch::Sender<SenderFigures>,
    /// The counters, which survive a restart.
    pub tally: Tally,
}

/// A snapshot of the schedule and the counters at the start of a cycle.
pub(crate) struct Begun {
    due: Time,
    missed: u64,
    sent_bytes: u64,
    first: bool,
}

impl Reporter {
    pub(super) fn new(
        context: &SenderContext,
        figures: watch::Sender<SenderFigures>,
        tally: Tally,
        folder: PathBuf,
    ) -> Self {
        Self { node: context.node.clone(), primary: Arc::clone(&context.primary), folder, figures, tally }
    }

    /// Restores the counters that were saved before the agent restarted.
    pub(super) async fn load_counters(&self) {
        self.tally.load(&self.folder).await;
    }

    /// Saves the counters for the agent's next start.
    pub(super) async fn save_counters(&self) {
        self.tally.save(&self.folder).await;
    }

    pub(super) fn activity(&self, activity: Activity) {
        self.figures.send_modify(|figures| activity.word().clone_into(&mut figures.activity));
    }

    pub(super) fn received_at(&self, at: &Location) {
        let receiver: NodeName = at.node.clone();
        self.figures.send_modify(|figures| {
            figures.receiver = Some(receiver);
            figures.assignment = Some(at.epoch);
        });
    }

    pub(super) fn end_cycle(&self, point: u64, took: Duration, traffic: Traffic, failures: u32) {
        self.figures.send_modify(|figures| figures.fault = None);
        let (vm, took_us) = (&self.primary.vm.name, took.as_micros());
        let Traffic { sent_bytes, wire_bytes } = traffic;
        tracing::debug!(%vm, point, sent_bytes, wire_bytes, took_us, failures, "point acknowledged");
    }

    pub(super) fn show_source(&self, source: &str) {
        self.figures.send_modify(|figures| figures.source = Some(source.to_owned()));
    }

    pub(super) fn record_missed(&self, disk: &DiskTarget, bytes: u64) {
        let message = format!(
            "change tracking missed {bytes} bytes on disk {disk} of {}; they are being replicated now. Run \
             `landfall vm resync {}` to check all of the VM's disks",
            self.primary.vm.name, self.primary.vm.id
        );
        self.node.events.record(Happening::warning("tracking_wrong", message).vm(self.primary.vm.id));
    }

    pub(super) fn record_whole_reading(&self, code: &str, message: String) {
        let whole = Compared { code: code.to_owned(), message, at: self.node.outside.clock.wall() };
        self.figures.send_modify(|figures| figures.reading.0.read_whole = Some(whole));
    }

    pub(super) fn begin_count(&self, pace: &Cycle, is_first: bool) -> Begun {
        let sent_bytes = self.tally.traffic().sent_bytes;
        Begun { due: pace.due(), missed: pace.missed(), sent_bytes, first: is_first }
    }

    /// Records a finished cycle. Initial replication is left out of the cycle statistics, as it may take arbitrarily
    /// long.
    pub(super) async fn count(&self, begun: Begun, pace: &Cycle) {
        // The shortened interval of a test or the demo is not a target, so missing it does not count.
        let is_promised = self.node.config.testing.interval.is_none();
        let missed = if is_promised { pace.missed().saturating_sub(begun.missed) } else { 0 };
        let bytes = self.tally.traffic().sent_bytes.saturating_sub(begun.sent_bytes);
        let latency = self.node.outside.clock.now().since(begun.due);
        if !begun.first {
            self.tally.ended(&Ended { missed, bytes, latency });
        }
        self.tally.resynced(self.primary.resync);
        self.save_counters().await;
    }
}
