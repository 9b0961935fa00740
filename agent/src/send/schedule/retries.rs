//! Repeats attempts until a cycle has delivered its point, and decides how long to wait after each failure.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::values::Activity;
use tokio::time::sleep;

use super::attempt::Delivered;
use super::{Sender, holds};
use crate::decide::send::cycle;
use crate::decide::send::view_timeout::persistent_error;
use crate::send::source::disk::busy_wait;
use crate::send::transport::session::SessionError;

/// The number of redirects to follow without backing off. A replica cannot really move more often in that time.
const MAX_REDIRECTS: u32 = 4;

impl Sender {
    /// Delivers one recovery point to the replica host, retrying until it succeeds.
    pub(super) async fn run_cycle(&mut self) {
        let mut failures = 0;
        let mut redirects = 0;
        let mut last_logged = None;
        let started_at = self.node.outside.clock.now();
        let traffic_before = self.reporter.counters.traffic();
        let mut last_progress = started_at;
        loop {
            let error = match Box::pin(self.attempt_delivery()).await {
                Ok(Delivered::Part) => {
                    failures = 0;
                    redirects = 0;
                    last_progress = self.node.outside.clock.now();
                    self.reporter.save_counters().await;
                    continue;
                }
                Ok(Delivered::Point) => {
                    let elapsed = self.node.outside.clock.now().since(started_at);
                    let point = self.spool.record.points.last().map_or(0, |point| point.sequence);
                    return self.reporter.report_point_delivered(
                        point,
                        elapsed,
                        self.reporter.counters.traffic().since(traffic_before),
                        failures,
                    );
                }
                Err(error) => error,
            };
            self.transport.drop_session();
            self.source.reset_after_failure(&error);
            self.reporter.save_counters().await;
            if last_logged.replace(error.to_refusal()) != Some(error.to_refusal()) {
                tracing::info!(vm = %self.primary.vm.name, failures, "sending failed: {}", error.to_refusal());
            }
            match error {
                SessionError::Moved(to) if redirects < MAX_REDIRECTS => {
                    redirects += 1;
                    self.transport.follow_redirect(*to);
                    continue;
                }
                SessionError::NotHere => self.transport.forget_location(),
                _ => {}
            }

            let in_grace_period = self.node.outside.clock.now().since(last_progress) < self.source.busy_grace_period();
            if self.report_if_waiting(&error, in_grace_period) {
                sleep(busy_wait::RETRY_PAUSE).await;
                continue;
            }
            let on_hold = holds::is_on_hold(&error);
            failures += 1;
            if !on_hold {
                self.reporter.counters.record_failure(error.is_network_error());
            }
            let delay = self.prepare_retry(&error, failures, on_hold);
            let fault = if in_grace_period { error.to_refusal() } else { persistent_error(error.to_refusal()) };
            self.reporter.status.send_modify(|status| {
                status.activity = Activity::Retrying.word().to_owned();
                status.fault = Some(fault);
                status.reading.0.failures += u64::from(!on_hold);
            });
            self.back_off(delay).await;
            if failures == 1 {
                let message =
                    format!("sending {} failed and will be retried: {}", self.primary.vm.name, error.to_refusal());
                self.node.events.record(Happening::warning("sending_failed", message).vm(self.primary.vm.id));
            }
        }
    }

    /// Updates the transport after a failed attempt, and returns the delay before the next attempt.
    fn prepare_retry(&mut self, error: &SessionError, failures: u32, on_hold: bool) -> Duration {
        let mut jitter = [0];
        self.node.outside.random.fill(&mut jitter);
        let failure = error.failure_kind();
        self.transport.record_failure(failure);
        let retry = cycle::plan_retry(failures, failure, jitter[0]);
        // Only the replica host reports a pause, so there is no need to locate the replica again.
        if retry.ask_cap && !on_hold {
            self.transport.forget_location();
        }
        retry.delay
    }

    /// Sleeps before the next attempt. Wakes early on a notice that the replica has moved or was resumed.
    async fn back_off(&mut self, pause: Duration) {
        tokio::select! {
            () = sleep(pause) => {}
            () = self.transport.wait_for_notice() => {}
            () = self.triggers.retry_now.notified() => {}
        }
    }
}
