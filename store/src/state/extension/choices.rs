//! What Near and Far report about their failovers, and how they give one up. They never obey each other.

use landfall_proto::Refusal;
use landfall_proto::extension::FailoverReport;
use landfall_proto::id::{Position, VmId};
use landfall_proto::model::{OldCopy, PromotionId, PromotionState};

use super::extension;
use crate::codes;
use crate::state::forks::failover_changed_error;
use crate::state::reversal::vm_error;
use crate::state::{Entry, State};

/// Returns the failover by which this site has `vm`, unless it has given the VM up. Home's own claim depends on whether
/// the VM runs, which is not committed.
pub fn committed_claim(state: &State, vm: VmId) -> Option<PromotionId> {
    let record = state.vm(vm);
    match record.promotion {
        Some(failover) => (!failover.state.is_over()).then_some(failover.id),
        None => (record.may_run() || state.is_detached(vm)).then(|| record.lineage.unwrap_or(PromotionId(0))),
    }
}

/// Returns the failover of `vm` for which its Home must stay barred, as far as this site knows.
pub fn reported_failover(state: &State, vm: VmId) -> Option<FailoverReport> {
    let row = extension(state, vm)?;
    let is_at_home = |(other, old): &(VmId, &OldCopy)| *other == vm && old.site == row.chain.home && old.back.branch;
    let old = state.old_copy_at(vm, &row.chain.home).or_else(|| Some(state.old_copies().find(is_at_home)?.1.clone()));
    old.map(|old| FailoverReport { id: old.back.id, parent: old.parent, point: old.back.point }).or(row.yielded)
}

/// Returns true if Home has, at some time, chosen the failover by which this site has `vm`.
pub fn is_chosen(state: &State, vm: VmId) -> bool {
    let fence = extension(state, vm).and_then(|row| row.fence);
    fence.is_some_and(|(winner, _)| committed_claim(state, vm) == Some(winner))
}

impl State {
    /// Stops the failed-over `vm` in any kind of failover, and even if a failback has overwritten Home's disks: Home is
    /// then barred until it has chosen another version.
    fn give_up_failover(&mut self, entry: Entry, vm: VmId) -> Result<(), Refusal> {
        self.cancel_failback(entry, vm);
        self.set_promotion(vm, PromotionState::Abandoning).map(drop)
    }

    pub(super) fn yield_to_replica_site(&mut self, entry: Entry, vm: VmId, id: PromotionId) -> Result<(), Refusal> {
        self.require_extension(vm)?;
        if self.require_promotion(vm, id)?.state == PromotionState::Reversing {
            let message = format!("the replication of VM {vm} is being reversed");
            return Err(vm_error(codes::REVERSING, message, "repeat the command once `landfall status` shows its end"));
        }
        // Home may never have heard of the winner, so this failover must keep it barred.
        let report = reported_failover(self, vm);
        self.edit_extension(vm)?.yielded = report;
        self.give_up_failover(entry, vm)
    }

    pub(super) fn end_losing_failover(
        &mut self,
        entry: Entry,
        vm: VmId,
        id: PromotionId,
        order: Position,
    ) -> Result<(), Refusal> {
        if self.require_extension(vm)?.fence.is_some_and(|(winner, floor)| winner == id && order <= floor) {
            let message = format!("a later choice has kept the version of VM {vm} at {}", self.site_name());
            let remedy = format!("to give that version up, run `landfall site resolve` at {}", self.site_name());
            return Err(vm_error(codes::RESOLVED, message, &remedy));
        }
        if reported_failover(self, vm).is_none_or(|report| report.id != id) {
            return Ok(());
        }
        if self.promotions.contains(&vm) {
            self.refuse_suspect(vm, &format!("site resolve --keep SITE {vm}"))?;
            self.give_up_failover(entry, vm)?;
        } else if committed_claim(self, vm).is_some() {
            let here = self.site_name();
            let message = format!("VM {vm} now belongs to {here}, which no other site can stop");
            return Err(vm_error(codes::OWN_VM, message, &format!("shut the VM down at {here} and unpair the sites")));
        }
        self.forget_yielded(vm);
        Ok(())
    }

    pub(super) fn fence_winner(&mut self, vm: VmId, id: PromotionId, order: Position) -> Result<(), Refusal> {
        if committed_claim(self, vm).is_none() || reported_failover(self, vm).is_none_or(|report| report.id != id) {
            return Err(failover_changed_error(vm));
        }
        let row = self.edit_extension(vm)?;
        let floor = row.fence.filter(|(winner, _)| *winner == id).map_or(order, |(_, floor)| floor.max(order));
        row.fence = Some((id, floor));
        Ok(())
    }

    pub(in crate::state) fn forget_yielded(&mut self, vm: VmId) {
        self.site.extensions.edit(&vm).into_iter().for_each(|row| row.yielded = None);
    }

    /// Updates the row of `vm` for its new failover `id`. Far inherits Near's suspicion of Home.
    pub(in crate::state) fn note_failover(&mut self, vm: VmId, id: PromotionId) {
        self.forget_yielded(vm);
        if extension(self, vm).and_then(|row| row.mark).is_some_and(|mark| mark.is_home_suspect) {
            self.site.recovered.put(vm, id);
        }
    }
}
