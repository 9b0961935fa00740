//! Cancels a run by stopping the VMs that it failed over, in reverse boot order.

use landfall_proto::model::{FailoverStep, Progress, PromotionState, RunStep, RunVm};

use super::{ORDER_MINUTES, Order, SILENT_MINUTES, Situation, advance, failure, repeating, see_status};
use crate::codes;

impl Situation<'_> {
    pub(super) fn taking_back(&self) -> Vec<Order> {
        let promotion = |row: &RunVm| repeating::begun_by(self.state, self.run, row);
        let is_going = |row: &RunVm| {
            let stops = promotion(row).is_some_and(|promotion| promotion.state.is_over());
            row.progress.step != RunStep::Cancelled || (stops && row.progress.fault.is_none())
        };
        if !self.run.taking_part().any(is_going) {
            return vec![Order::End];
        }
        let take_back = |row: &RunVm| {
            let cancelled = Progress { fault: None, ..self.at(row, RunStep::Cancelled) };
            let waits = self.run.taking_part().any(|later| later.boot.order > row.boot.order && is_going(later));
            match promotion(row) {
                _ if row.progress.step == RunStep::Cancelled => {
                    let fault = Some(failure(codes::STILL_STOPPING, "the VM has not stopped yet", see_status(row)));
                    let is_late = self.has_passed(row.progress.since, ORDER_MINUTES);
                    advance(row, Progress { fault, ..row.progress.clone() }, None).filter(|_| is_late)
                }
                // The VM's failover has not started yet. It is canceled once it has.
                _ if self.is_going_back(row) => {
                    let fault = Some(failure(
                        codes::STILL_STOPPING,
                        "the VM will still start from the older recovery point",
                        see_status(row),
                    ));
                    let is_late = self.has_passed(row.progress.since, SILENT_MINUTES);
                    advance(row, Progress { fault, ..cancelled }, None).filter(|_| is_late)
                }
                Some(one) if one.state == PromotionState::Running => {
                    advance(row, cancelled, Some(FailoverStep::Withdraw { id: one.id })).filter(|_| !waits)
                }
                Some(one) if !one.state.is_over() => {
                    let fault =
                        failure(codes::COMPLETED, "the VM's failover is final, so it keeps running", see_status(row));
                    advance(row, Progress { fault: Some(fault), ..cancelled }, None)
                }
                None if self.state.vm(row.vm).promotion.is_some_and(|one| !one.state.is_over()) => {
                    let command = repeating::cancel_command(self.state, row.vm);
                    let note = Some(format!(
                        "the VM was failed over by another command, so it keeps running; run {command} to stop it"
                    ));
                    advance(row, Progress { note, ..cancelled }, None)
                }
                _ => advance(row, cancelled, None),
            }
        };
        self.run.taking_part().filter(|row| is_going(row)).filter_map(take_back).collect()
    }
}
