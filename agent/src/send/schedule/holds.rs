//! The reasons for a sender to wait that are not failures: a pause, a scheduled start, or a busy VM.

use std::time::Duration;

use landfall_api::shapes::values::Activity;
use landfall_proto::{Class, Code};
use tokio::time::sleep;

use super::Sender;
use crate::codes;
use crate::send::transport::session::SessionError;

/// How often a scheduled initial replication checks the wall clock, which may be adjusted during the wait.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns true if replication is waiting for an operator, the resync window or a disk resize. These are not failures.
pub(crate) fn is_on_hold(error: &SessionError) -> bool {
    match error {
        SessionError::Refused(refusal) => Code::of(refusal) == Some(Code::PausedAtReplica),
        SessionError::Here(refusal) if refusal.code == codes::BEHIND_REPLICA => true,
        SessionError::Here(refusal) => matches!(Code::of(refusal), Some(Code::ResyncRequired | Code::DiskGrowing)),
        _ => false,
    }
}

/// Returns true if the VM is temporarily unreadable: it is in use by another program, a replaced sender or a seed
/// export, is shutting down, or has migrated to another node.
pub(crate) fn is_vm_busy(error: &SessionError) -> bool {
    let SessionError::Here(refusal) = error else { return false };
    Code::of(refusal) == Some(Code::VmBusy)
        || [codes::VM_FROZEN, codes::VM_SHUTS_DOWN].contains(&refusal.code.as_str())
        || (refusal.class == Class::NotFound && refusal.code == codes::NOT_FOUND)
}

impl Sender {
    /// Reports `error` as a wait and returns true, unless it is a real failure. A busy VM counts as a wait only while
    /// `in_grace_period` is set.
    pub(super) fn report_if_waiting(&self, error: &SessionError, in_grace_period: bool) -> bool {
        if error.to_refusal().code == codes::ZEROES_PENDING {
            self.reporter.set_activity(Activity::Queued);
            self.reporter.status.send_modify(|status| status.fault = Some(error.to_refusal()));
            return true;
        }
        let is_waiting = self.waits_for_shutdown(error) || (is_vm_busy(error) && in_grace_period);
        if is_waiting {
            self.reporter.set_activity(Activity::Waiting);
        }
        is_waiting
    }

    /// Returns true if `error` is caused by the VM's shutdown, which has its own deadline. Also clears the reported
    /// error, because a site run gives up on a VM whose error persists.
    fn waits_for_shutdown(&self, error: &SessionError) -> bool {
        let has_code = |code: &str| matches!(error, SessionError::Here(refusal) if refusal.code == code);
        let is_leaving = || self.node.state().vm(self.primary.vm.id).awaits_last_point();
        let is_waiting = has_code(codes::VM_SHUTS_DOWN) || (has_code(codes::VM_FROZEN) && is_leaving());
        self.reporter.status.send_if_modified(|status| is_waiting && status.fault.take().is_some());
        is_waiting
    }

    /// Waits while replication is paused or scheduled to start later. If paused, this never returns: resuming changes
    /// the VM's settings, which restarts the sender.
    pub(super) async fn wait_until_allowed(&self) {
        if self.primary.paused.is_some() {
            self.reporter.set_activity(Activity::Paused);
            std::future::pending::<()>().await;
        }
        let is_initial = self.spool.record.points.is_empty();
        let Some(starts_at) = self.primary.starts_at.filter(|_| is_initial) else { return };
        self.reporter.set_activity(Activity::Scheduled);
        while self.node.outside.clock.wall() < starts_at {
            sleep(CLOCK_POLL_INTERVAL).await;
        }
    }
}
