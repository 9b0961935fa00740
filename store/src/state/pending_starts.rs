//! Pending starts ("debts"): a VM that was shut down for a move, failback or restore must be started again.
//!
//! The record outlives its site run, because a guest may finish shutting down after the run was cancelled. It is
//! deleted when the other site takes over the VM, the VM starts again, or an operator stops the VM.

use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::model::{DepartureState, PromotionId, RunStep};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::{Entry, State};
use crate::codes;

/// A pending start of a VM that Landfall has shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Debt {
    /// The operation that shut the VM down.
    pub by: PromotionId,
    /// The host that requested the shutdown.
    pub host: MemberId,
    /// When the shutdown was requested.
    pub since: UnixMillis,
}

impl State {
    /// Returns the move, failback or restore that is waiting for `vm` to shut down and can still be cancelled.
    pub fn awaits_shutdown(&self, vm: VmId) -> Option<PromotionId> {
        let departure = self.departures.get(&vm).filter(|departure| departure.state == DepartureState::Preparing);
        let restore = self.site.restore_of(vm).filter(|(.., row)| row.progress.step == RunStep::Stopping);
        departure
            .map(|departure| departure.id)
            .or(restore.map(|(_, run, _)| run.token))
            .or_else(|| self.moves_in_as(vm))
            .or_else(|| Some(self.planned_restart(vm)?.id))
            .or_else(|| Some(self.stops_for_failback(vm)?.token))
    }

    /// Whether a move or a restore is about to stop `vm`, or has stopped it and waits for its last point.
    pub fn awaits_last_point(&self, vm: VmId) -> bool {
        self.departures.contains(&vm)
            || self.planned_restart(vm).is_some()
            || self.stops_for_failback(vm).is_some()
            || self.site.restore_of(vm).is_some()
    }

    pub(super) fn record_pending_start(
        &mut self,
        entry: Entry,
        host: MemberId,
        vm: VmId,
        by: PromotionId,
    ) -> Result<(), Refusal> {
        if self.awaits_shutdown(vm) != Some(by) {
            return Err(Refusal::new(
                Class::Refused,
                codes::RUN_MOVED_ON,
                format!("no move, failback or restore is waiting for VM {vm} to shut down"),
            )
            .remedy("run `landfall site status` to see whether the operation finished or was cancelled"));
        }
        if self.site.debts.get(&vm).is_none_or(|debt| debt.by != by) {
            self.site.debts.put(vm, Debt { by, host, since: entry.wall });
        }
        Ok(())
    }

    /// Clears the pending start of `vm` if it belongs to operation `by`, so a late report cannot clear a newer one.
    pub(super) fn clear_pending_start(&mut self, vm: VmId, by: PromotionId) {
        self.site.debts.take_if(&vm, |debt| debt.by == by);
    }
}
