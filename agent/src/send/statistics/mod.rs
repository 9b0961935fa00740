//! The statistics stage: a sender's current status, its progress and its counters. All other stages report to it.

pub(super) mod counters;
pub(super) mod progress;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::values::Activity;
use landfall_proto::id::{DiskTarget, NodeName};
use landfall_proto::message::broker::Location;
use landfall_proto::message::control::{Compared, Point, SenderFigures, Traffic};
use landfall_proto::model::Primary;
use landfall_proto::seam::Time;
use tokio::sync::watch;

use self::counters::Counters;
use crate::decide::send::cycle::CycleSchedule;
use crate::decide::send::monitoring_window::CompletedCycle;
use crate::node::{Node, history};
use crate::send::context::SenderContext;

/// Publishes the status and the counters of one sender. Clones share both.
#[derive(Clone)]
pub(crate) struct Reporter {
    node: Node,
    primary: Arc<Primary>,
    /// The folder in which the counters are saved.
    folder: PathBuf,
    /// The current status, as the API shows it.
    pub status: watch::Sender<SenderFigures>,
    /// The counters, which survive a restart.
    pub counters: Counters,
}

/// A snapshot of the schedule and the counters at the start of a cycle.
pub(crate) struct CycleStart {
    due: Time,
    missed: u64,
    sent_bytes: u64,
    is_initial: bool,
}

impl Reporter {
    pub(super) fn new(
        context: &SenderContext,
        status: watch::Sender<SenderFigures>,
        counters: Counters,
        folder: PathBuf,
    ) -> Self {
        Self { node: context.node.clone(), primary: Arc::clone(&context.primary), folder, status, counters }
    }

    /// Restores the counters that were saved before the agent restarted.
    pub(super) async fn load_counters(&self) {
        self.counters.load(&self.folder).await;
    }

    /// Saves the counters for the agent's next start.
    pub(super) async fn save_counters(&self) {
        self.counters.save(&self.folder).await;
    }

    pub(super) fn set_activity(&self, activity: Activity) {
        self.status.send_modify(|status| activity.word().clone_into(&mut status.activity));
    }

    pub(super) fn set_receiver(&self, location: &Location) {
        let receiver: NodeName = location.node.clone();
        self.status.send_modify(|status| {
            status.receiver = Some(receiver);
            status.assignment = Some(location.epoch);
        });
    }

    /// Publishes the `newest` confirmed point, and any `unconfirmed` point after it.
    pub(super) fn set_points(&self, newest: Option<&Point>, unconfirmed: Option<&Point>) {
        history::rpo::observe_acknowledged(&self.node, &self.primary, newest);
        self.status.send_modify(|status| {
            status.acknowledged = newest.cloned();
            status.unconfirmed = unconfirmed.cloned();
        });
    }

    pub(super) fn report_point_delivered(&self, point: u64, elapsed: Duration, traffic: Traffic, failures: u32) {
        self.status.send_modify(|status| status.fault = None);
        let (vm, took_us) = (&self.primary.vm.name, elapsed.as_micros());
        let Traffic { sent_bytes, wire_bytes } = traffic;
        tracing::debug!(%vm, point, sent_bytes, wire_bytes, took_us, failures, "point acknowledged");
    }

    /// Publishes how this cycle finds the changes: "initial", "compare" (a resync) or "index".
    pub(super) fn set_source(&self, source: &str) {
        self.status.send_modify(|status| status.source = Some(source.to_owned()));
    }

    pub(super) fn warn_missed_writes(&self, disk: &DiskTarget, bytes: u64, follows_cold_start: bool) {
        let finding = match follows_cold_start {
            true => format!(
                "{bytes} of its bytes were changed while the VM was off, by another host or a snapshot. The recovery \
                 points since then are marked as damaged"
            ),
            false => format!(
                "the weekly check found {bytes} changed bytes that change tracking had missed. Its earlier recovery \
                 points may lack such changes"
            ),
        };
        let message = format!("disk {disk} of {} is being resynced, because {finding}", self.primary.vm.name);
        self.record_full_scan("tracking_lost", message.clone());
        self.node.events.record(Happening::warning("tracking_wrong", message).vm(self.primary.vm.id));
    }

    pub(super) fn record_full_scan(&self, code: &str, message: String) {
        let full_scan = Compared { code: code.to_owned(), message, at: self.node.outside.clock.wall() };
        self.status.send_modify(|status| status.reading.0.read_whole = Some(full_scan));
    }

    pub(super) fn start_cycle(&self, schedule: &CycleSchedule, is_first: bool) -> CycleStart {
        let sent_bytes = self.counters.traffic().sent_bytes;
        CycleStart { due: schedule.due(), missed: schedule.missed(), sent_bytes, is_initial: is_first }
    }

    /// Records a finished cycle. Initial replication is left out of the cycle statistics, as it may take arbitrarily
    /// long.
    pub(super) async fn record_cycle(&self, start: CycleStart, schedule: &CycleSchedule) {
        // The shortened interval of a test or the demo is not a target, so missing it does not count.
        let counts_misses = self.node.config.testing.interval.is_none();
        let missed = if counts_misses { schedule.missed().saturating_sub(start.missed) } else { 0 };
        let bytes = self.counters.traffic().sent_bytes.saturating_sub(start.sent_bytes);
        let latency = self.node.outside.clock.now().since(start.due);
        if !start.is_initial {
            self.counters.record_cycle(&CompletedCycle { missed, bytes, latency });
        }
        self.counters.record_resync_done(self.primary.resync);
        self.save_counters().await;
    }
}
