//! *Moving in*: a VM that was failed over to its home site switches back to its original disk images. Its failover
//! ends, and a new one continues from the same data.

use landfall_proto::id::VmId;
use landfall_proto::model::{Answer, Outcome, PointName, Progress, PromotionId, PromotionState, RunStep, SiteRun};
use landfall_proto::{Class, Refusal};

use super::{Entry, State, departure_in};
use crate::codes;
use crate::state::introduced;

impl State {
    /// Returns true if a failback would move `vm`, which is failed over to its home, into its original images.
    pub fn may_move_in(&self, vm: VmId) -> bool {
        let Some(promotion) = self.promotions.get(&vm) else { return false };
        let is_open = matches!(promotion.state, PromotionState::Running | PromotionState::Completed);
        let has_moved_in = |run: &SiteRun| departure_in(run, vm) == promotion.id;
        self.level >= introduced::MOVING_IN
            && is_open
            && promotion.order.is_none()
            && !self.site.runs.values().any(has_moved_in)
    }

    /// Returns the ID of the next failover of `vm`, while a site run waits for it to stop and switch images.
    pub fn moves_in_as(&self, vm: VmId) -> Option<PromotionId> {
        let (run, row) = self.site.run_of(vm).filter(|(run, row)| run.is_moving_in(row))?;
        let promotion = self.promotions.get(&vm).filter(|promotion| promotion.order.is_none())?;
        let is_open = matches!(promotion.state, PromotionState::Running | PromotionState::Completed);
        let is_due = row.progress.step == RunStep::Stopping && row.progress.failover == Some(promotion.id);
        (is_open && is_due).then(|| departure_in(run, vm))
    }

    pub(super) fn move_to_original_images(&mut self, entry: Entry, vm: VmId, point: PointName) -> Answer {
        let Some(id) = self.moves_in_as(vm) else {
            let message = format!("no failback is waiting to move VM {vm} back to its original disk images");
            return Err(Refusal::new(Class::Refused, codes::RUN_MOVED_ON, message).remedy("see `landfall site status`"));
        };
        if self.is_recovered(vm) {
            self.site.recovered.put(vm, id);
        }
        self.continue_stay(entry, vm, point.sequence);
        // The new failover starts the VM.
        self.site.debts.take(&vm);
        self.forget_restarts(vm);
        if let Some(promotion) = self.promotions.edit(&vm) {
            // Make the failover final: the VM's writes are now in `point`, and a cancel would not save them as a
            // branch.
            (promotion.id, promotion.point, promotion.state) = (id, point, PromotionState::Completed);
        }
        let number = self.site.active().find(|(_, run)| departure_in(run, vm) == id).map(|(number, _)| number);
        let rows = number.and_then(|number| self.site.runs.edit(&number)).into_iter().flat_map(|run| &mut run.vms);
        for row in rows.filter(|row| row.vm == vm) {
            row.progress =
                Progress { failover: Some(id), point: Some(point), ..row.progress.at(RunStep::Released, entry.wall) };
        }
        Ok(Outcome::Done)
    }
}
