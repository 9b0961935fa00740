//! The scheduling stage: decides when a cycle runs, drives the other stages through it, and retries after failures.

mod attempt;
pub(crate) mod demand;
mod forwarding;
mod holds;
mod next_destination;
mod retries;

use std::sync::Arc;
use std::time::Duration;

use landfall_api::shapes::values::Activity;
use landfall_proto::model::Primary;
use tokio::sync::{Notify, mpsc};
use tokio::time::sleep;

use self::demand::PointRequest;
use crate::decide::send::cycle::CycleSchedule;
use crate::node::Node;
use crate::send::context::SenderContext;
use crate::send::source::SourceReader;
use crate::send::spool::Spool;
use crate::send::statistics::Reporter;
use crate::send::transport::Transport;

/// The time that a comparison gets after each cycle, even if the next one is due, so that it ends on a busy VM too.
const COMPARISON_TIME_MIN: Duration = Duration::from_secs(3);

/// The signals that wake a sender early.
pub(crate) struct Triggers {
    /// Starts the next cycle immediately.
    pub cycle_now: Arc<Notify>,
    /// Requests for an immediate recovery point.
    pub point_requests: mpsc::Receiver<PointRequest>,
    /// Ends the wait before a retry, because the cause of the failure is gone.
    pub retry_now: Arc<Notify>,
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
        self.spool.publish_points();
        self.spool.apply_resync_request().await;
        self.wait_until_allowed().await;
        let mut schedule =
            CycleSchedule::new(self.node.outside.clock.now(), self.interval).staggered(self.primary.vm.id);
        loop {
            let mut pause = schedule.due().since(self.node.outside.clock.now());
            if self.source.can_compare(&self.spool) {
                pause = pause.max(COMPARISON_TIME_MIN);
            }
            let wake = async {
                tokio::select! {
                    () = sleep(pause) => Some(None),
                    () = self.triggers.cycle_now.notified() => Some(None),
                    Some(request) = self.triggers.point_requests.recv() => Some(Some(request)),
                    () = self.transport.yield_idle_session() => None,
                }
            };
            let Some(request) = self.source.compare_until(&self.spool, wake).await else { continue };
            let cycle_start = self.reporter.start_cycle(&schedule, self.spool.record.points.is_empty());
            match request {
                Some(request) => self.serve_point_request(request).await,
                None => self.run_cycle().await,
            }
            schedule.record_end(self.node.outside.clock.now());
            self.activate_cascade().await;
            self.reporter.record_cycle(cycle_start, &schedule).await;
            self.transport.measure_clock_skew().await;
            self.reporter.status.send_modify(|status| {
                status.missed_cycles = schedule.missed();
                status.activity = Activity::Waiting.word().to_owned();
            });
        }
    }
}
