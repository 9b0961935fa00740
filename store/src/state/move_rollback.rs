//! Rolls back a planned move: a VM that fails to start on its new host returns to the host or site that it came from.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{FailoverKind, Progress, PromotionId, PromotionState, RunStep, SiteRun};

use super::forks::failover_changed_error;
use super::{Entry, State};
use crate::state::introduced;

impl State {
    /// Returns true if the move of the failed-over `vm` can be rolled back without loss, provided that it never
    /// started.
    pub fn may_give_back(&self, vm: VmId) -> bool {
        let Some(promotion) = self.promotions.get(&vm).filter(|promotion| !promotion.state.is_over()) else {
            return false;
        };
        let has_origin = match self.site.restarts.get(&vm) {
            // Roll back only once, or two failing hosts would pass the VM back and forth.
            Some(run) => {
                let has_copy = |host| self.replicas.get(&vm).is_some_and(|replica| replica.in_sync.contains(&host));
                run.handed_over_by.is_some_and(has_copy) && self.given_back(vm).is_none()
            }
            None => {
                let was_taken = promotion.kind == FailoverKind::Planned && promotion.order.is_some();
                was_taken && promotion.state == PromotionState::Running
            }
        };
        self.level >= introduced::ENDED_RUNS && has_origin && !self.has_forked(vm) && !self.is_right_unknown(vm)
    }

    pub(super) fn roll_back_move(&mut self, entry: Entry, vm: VmId, why: &Refusal) -> Result<(), Refusal> {
        let running = self.running(vm).filter(|_| self.may_give_back(vm)).ok_or_else(|| failover_changed_error(vm))?;
        let Some(former_host) = running.handed_over_by else {
            self.fail_in_site_run(entry, vm, why);
            return self.set_promotion(vm, PromotionState::Withdrawing).map(drop);
        };
        // The ID only has to differ from those of the VM's earlier runs.
        let next_run = PromotionId(running.id.0.rotate_left(64).wrapping_add(1));
        self.move_run(entry, vm, next_run, former_host, true)?;
        if let Some(record) = self.edit_failed_over(vm) {
            record.given_back = Some(why.clone());
        }
        Ok(())
    }

    pub(super) fn fail_in_site_run(&mut self, entry: Entry, vm: VmId, why: &Refusal) {
        let is_open = |run: &SiteRun| run.arrives && run.row(vm).is_some_and(|row| !row.progress.step.is_over());
        let number = self.site.active().find(|(_, run)| is_open(run)).map(|(number, _)| number);
        let rows = number.and_then(|number| self.site.runs.edit(&number)).into_iter().flat_map(|run| &mut run.vms);
        for row in rows.filter(|row| row.vm == vm) {
            let failed = Progress { fault: Some(why.clone()), ..row.progress.at(RunStep::Failed, entry.wall) };
            row.progress = failed.bounded(SiteRun::TEXT_MAX);
        }
    }
}
