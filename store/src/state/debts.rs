//! A VM that a move, a failback or a restore has asked to shut down is owed a start at one site.
//!
//! The debt outlasts its run: a guest may finish its shutdown after that was given up. It ends when the other site takes the VM,
//! when the VM has started again, or when a person stops the VM.

use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::model::{DepartureState, PromotionId, RunStep};
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::{Entry, State};
use crate::codes;

/// The start that a VM is owed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Debt {
    /// The move or restore that has stopped it.
    pub by: PromotionId,
    /// The node that has asked its guest.
    pub host: MemberId,
    /// When.
    pub since: UnixMillis,
}

impl State {
    /// The move or restore that waits for `vm` to shut down, and that can still be taken back.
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

    pub(super) fn owe_start(&mut self, entry: Entry, host: MemberId, vm: VmId, by: PromotionId) -> Result<(), Refusal> {
        if self.awaits_shutdown(vm) != Some(by) {
            return Err(Refusal::new(
                Class::Refused,
                codes::RUN_MOVED_ON,
                format!("no move, failback or restore is waiting for VM {vm} to shut down"),
            ));
        }
        if self.site.debts.get(&vm).is_none_or(|debt| debt.by != by) {
            self.site.debts.put(vm, Debt { by, host, since: entry.at });
        }
        Ok(())
    }

    /// A late word about an earlier debt leaves the present one alone.
    pub(super) fn settle_debt(&mut self, vm: VmId, by: PromotionId) {
        if self.site.debts.get(&vm).is_some_and(|debt| debt.by == by) {
            self.site.debts.take(&vm);
        }
    }
}
