//! Decides when to freeze the guest for an application-consistent recovery point, and reports the result.

use std::time::Duration;

use landfall_proto::message::control::Consistency;
use landfall_proto::message::reading::{GUEST_FREEZES_MAX, GuestFreeze};
use landfall_vm::instant::Instant;
use landfall_vm::service::FreezeMethod;

use crate::send::source::SourceReader;
use crate::send::spool::Spool;

impl SourceReader {
    /// Returns the interval between application-consistent points. Returns `None` if they are disabled or the VM
    /// retains no older points, since the next cycle would then replace each one.
    fn freeze_interval(&self) -> Option<Duration> {
        self.node.state().resolved_settings().application_points.filter(|_| self.primary.recovery_points > 0)
    }

    /// Returns true if the guest's file systems should be frozen for the next capture.
    pub(super) async fn should_freeze_guest(&mut self, spool: &Spool) -> bool {
        if self.is_freeze_requested {
            return self.node.vms.abilities().await.is_ok_and(|abilities| abilities.application_points);
        }
        let Some(interval) = self.freeze_interval() else {
            self.freeze_history.failed = None;
            self.reporter.status.send_modify(|status| status.reading.0.application_overdue = None);
            return false;
        };
        let newest =
            spool.record.known_points().into_iter().rfind(|point| point.consistency == Consistency::Application);
        self.freeze_history.last_success = newest.map(|point| point.taken_at).or(self.freeze_history.last_success);
        self.freeze_history.is_due(interval, self.interval, self.node.outside.clock.wall())
            && self.node.vms.abilities().await.is_ok_and(|abilities| abilities.application_points)
    }

    /// Records the outcome of a capture for which a guest freeze was requested.
    pub(super) fn record_requested_freeze(&mut self, instant: &Instant) {
        if instant.frozen.method == FreezeMethod::Off {
            self.freeze_history.failed = None;
            self.reporter.status.send_modify(|status| status.reading.0.application_overdue = None);
        } else {
            self.record_freeze(instant.at_rest_micros, instant.not_at_rest.clone());
        }
    }

    fn record_freeze(&mut self, micros: u64, failure: Option<String>) {
        let at = self.node.outside.clock.wall();
        self.freeze_history.record_attempt(failure.is_none(), at);
        let overdue = self.freeze_interval().is_some_and(|interval| self.freeze_history.is_overdue(interval, at));
        self.reporter.status.send_modify(|status| {
            let reading = &mut status.reading.0;
            reading.frozen_micros += micros;
            reading.application_overdue = failure.clone().filter(|_| overdue);
            // A repeated failure is recorded once, with its latest time.
            reading.guest_freezes.pop_if(|last| failure.is_some() && last.failure == failure);
            reading.guest_freezes.push(GuestFreeze { at, micros, failure });
            reading.guest_freezes.drain(..reading.guest_freezes.len().saturating_sub(GUEST_FREEZES_MAX));
        });
    }
}
