//! Cancels a run by stopping the VMs that it failed over, in reverse boot order.

use landfall_proto::model::{FailoverState, FailoverStep, Progress, RunStep, RunVm};

use super::{
    RunAction, RunContext, STEP_TIMEOUT_MINUTES, UNREACHABLE_MINUTES, advance, repeated_commands, run_error,
    status_remedy,
};
use crate::codes;

impl RunContext<'_> {
    pub(super) fn cancel_actions(&self) -> Vec<RunAction> {
        let failover = |row: &RunVm| repeated_commands::failover_started_by(self.state, self.run, row);
        let is_pending = |row: &RunVm| {
            let is_stopping = failover(row).is_some_and(|failover| failover.state.is_over());
            row.progress.step != RunStep::Cancelled || (is_stopping && row.progress.fault.is_none())
        };
        if !self.run.taking_part().any(is_pending) {
            return vec![RunAction::End];
        }
        let cancel_vm = |row: &RunVm| {
            let cancelled = Progress { fault: None, ..self.progress_at(row, RunStep::Cancelled) };
            let must_wait = self.run.taking_part().any(|later| later.boot.order > row.boot.order && is_pending(later));
            match failover(row) {
                _ if row.progress.step == RunStep::Cancelled => {
                    let fault =
                        Some(run_error(codes::STILL_STOPPING, "the VM has not stopped yet", status_remedy(row)));
                    let is_late = self.has_passed(row.progress.since, STEP_TIMEOUT_MINUTES);
                    advance(row, Progress { fault, ..row.progress.clone() }, None).filter(|_| is_late)
                }
                // The VM's failover has not started yet. It is canceled once it has.
                _ if self.is_rewinding(row) => {
                    let fault = Some(run_error(
                        codes::STILL_STOPPING,
                        "the VM will still start from the older recovery point",
                        status_remedy(row),
                    ));
                    let is_late = self.has_passed(row.progress.since, UNREACHABLE_MINUTES);
                    advance(row, Progress { fault, ..cancelled }, None).filter(|_| is_late)
                }
                Some(failover) if failover.state == FailoverState::Running => {
                    advance(row, cancelled, Some(FailoverStep::Withdraw { id: failover.id })).filter(|_| !must_wait)
                }
                Some(failover) if !failover.state.is_over() => {
                    let fault = run_error(
                        codes::COMPLETED,
                        "the VM's failover is final, so it keeps running",
                        status_remedy(row),
                    );
                    advance(row, Progress { fault: Some(fault), ..cancelled }, None)
                }
                None if self.state.vm(row.vm).failover().is_some_and(|failover| !failover.state.is_over()) => {
                    let command = repeated_commands::cancel_command(self.state, row.vm);
                    let note = Some(format!(
                        "the VM was failed over by another command, so it keeps running; run {command} to stop it"
                    ));
                    advance(row, Progress { note, ..cancelled }, None)
                }
                _ => advance(row, cancelled, None),
            }
        };
        self.run.taking_part().filter(|row| is_pending(row)).filter_map(cancel_vm).collect()
    }
}
