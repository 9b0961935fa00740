//! Repeats attempts until a cycle has delivered its point, and decides how long to wait after each failure.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::words::Activity;
use tokio::time::sleep;

use super::attempt::Landed;
use super::{Sender, holds};
use crate::decide::send::cycle;
use crate::decide::send::patience::lasting;
use crate::send::source::disk::busy_wait;
use crate::send::transport::session::SessionError;

/// The number of redirects to follow without backing off. A replica cannot really move more often in that time.
const REDIRECTS: u32 = 4;

impl Sender {
    /// Delivers one recovery point to the replica host, retrying until it succeeds.
    pub(super) async fn one_cycle(&mut self) {
        let mut failures = 0;
        let mut redirects = 0;
        let mut logged = None;
        let began = self.node.outside.clock.now();
        let before = self.reporter.tally.traffic();
        let mut progressed = began;
        loop {
            let error = match Box::pin(self.attempt()).await {
                Ok(Landed::Part) => {
                    failures = 0;
                    redirects = 0;
                    progressed = self.node.outside.clock.now();
                    self.reporter.save_counters().await;
                    continue;
                }
                Ok(Landed::Point) => {
                    let took = self.node.outside.clock.now().since(began);
                    let point = self.spool.record.points.last().map_or(0, |point| point.sequence);
                    return self.reporter.end_cycle(point, took, self.reporter.tally.traffic().since(before), failures);
                }
                Err(error) => error,
            };
            self.transport.drop_session();
            self.source.failed(&error);
            self.reporter.save_counters().await;
            if logged.replace(error.refusal()) != Some(error.refusal()) {
                tracing::info!(vm = %self.primary.vm.name, failures, "sending failed: {}", error.refusal());
            }
            match error {
                SessionError::Moved(to) if redirects < REDIRECTS => {
                    redirects += 1;
                    self.transport.follow(*to);
                    continue;
                }
                SessionError::NotHere => self.transport.forget_location(),
                _ => {}
            }

            let is_early = self.node.outside.clock.now().since(progressed) < self.source.quiet_while_busy();
            if self.show_wait(&error, is_early) {
                sleep(busy_wait::PAUSE).await;
                continue;
            }
            let held = holds::is_held(&error);
            failures += 1;
            if !held {
                self.reporter.tally.failed(error.is_of_network());
            }
            let mut jitter = [0];
            self.node.outside.random.fill(&mut jitter);
            let how = error.failure();
            self.transport.record_failure(how);
            let again = cycle::again(failures, how, jitter[0]);
            // Only the replica host reports a pause, so there is no need to locate the replica again.
            if again.ask_cap && !held {
                self.transport.forget_location();
            }
            let fault = if is_early { error.refusal() } else { lasting(error.refusal()) };
            self.reporter.figures.send_modify(|figures| {
                figures.activity = Activity::Retrying.word().to_owned();
                figures.fault = Some(fault);
                figures.reading.0.failures += u64::from(!held);
            });
            self.back_off(again.after).await;
            if failures == 1 {
                let message = format!("sending {} failed: {}", self.primary.vm.name, error.refusal());
                self.node.events.record(Happening::warning("sending_failed", message).vm(self.primary.vm.id));
            }
        }
    }

    /// Sleeps before the next attempt. Wakes early on a notice that the replica has moved or was resumed.
    async fn back_off(&mut self, pause: Duration) {
        tokio::select! {
            () = sleep(pause) => {}
            () = self.transport.wait_for_notice() => {}
            () = self.triggers.nudge.notified() => {}
        }
    }
}
