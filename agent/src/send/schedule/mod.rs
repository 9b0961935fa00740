//! The scheduling stage: decides when a cycle runs, drives the other stages through it, and retries after failures.

mod attempt;
pub(crate) mod demand;
mod holds;
mod next_destination;
mod retries;

use std::sync::Arc;
use std::time::Duration;

use landfall_api::shapes::words::Activity;
use landfall_proto::model::Primary;
use tokio::sync::{Notify, mpsc};
use tokio::time::sleep;

use self::demand::Demand;
use crate::decide::send::cycle::Cycle;
use crate::node::Node;
use crate::send::context::SenderContext;
use crate::send::source::SourceReader;
use crate::send::spool::Spool;
use crate::send::statistics::Reporter;
use crate::send::transport::Transport;

/// The signals that wake a sender early.
pub(crate) struct Triggers {
    /// Starts the next cycle immediately.
    pub hurry: Arc<Notify>,
    /// Requests for an immediate recovery point.
    pub demands: mpsc::Receiver<Demand>,
    /// Ends the wait before a retry, because the cause of the failure is gone.
    pub nudge: Arc<Notify>,
}

/// The task that replicates one VM. It owns the other stages of the pipeline.
pub(crate) struct Sender {
    node: Node,
    primary: Arc<Primary>,
    /// The time between two cycles.
    interval: Duration,
    transport: Transport,
    spool: Spool,
    source: SourceReader,
    reporter: Reporter,
    triggers: Triggers,
}

impl Sender {
    pub(super) fn new(
        context: &SenderContext,
        triggers: Triggers,
        source: SourceReader,
        spool: Spool,
        transport: Transport,
        reporter: Reporter,
    ) -> Self {
        Self {
            node: context.node.clone(),
            primary: Arc::clone(&context.primary),
            interval: context.interval,
            transport,
            spool,
            source,
            reporter,
            triggers,
        }
    }

    /// Runs replication cycles until the task is aborted.
    pub(super) async fn run(mut self) {
        self.spool.load().await;
        self.reporter.load_counters().await;
        self.spool.show_points();
        self.spool.forget_if_asked().await;
        self.hold_back().await;
        let mut pace = Cycle::starting(self.node.outside.clock.now(), self.interval).spread(self.primary.vm.id);
        loop {
            let now = self.node.outside.clock.now();
            let demand = tokio::select! {
                () = sleep(pace.due().since(now)) => None,
                () = self.triggers.hurry.notified() => None,
                Some(demand) = self.triggers.demands.recv() => Some(demand),
                () = self.transport.make_room() => continue,
            };
            let begun = self.reporter.begin_count(&pace, self.spool.record.points.is_empty());
            match demand {
                Some(demand) => self.meet(demand).await,
                None => self.one_cycle().await,
            }
            pace.ended(self.node.outside.clock.now());
            self.reporter.count(begun, &pace).await;
            self.transport.compare_clocks().await;
            self.reporter.figures.send_modify(|figures| {
                figures.missed_cycles = pace.missed();
                figures.activity = Activity::Waiting.word().to_owned();
            });
        }
    }
}
