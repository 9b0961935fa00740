//! The move-in step of a failback. VMs that were failed over to their home site are written into their own images, and
//! are then replicated again.
//!
//! No other site takes part. A VM that cannot move in keeps running from its replica's files and is replicated from
//! there.

use landfall_proto::model::{FailoverState, Progress, RunStep, RunVm};

use super::{
    ERROR_TIMEOUT_MINUTES, NO_TIMEOUT, RunAction, RunContext, UNREACHABLE_MINUTES, advance, failover_ended_error,
    host_unreachable_error,
};

impl RunContext<'_> {
    /// Returns the next action for a VM that moves in, until its node has a recovery point with all its writes.
    pub(super) fn handle_move_in(&self, row: &RunVm) -> Option<RunAction> {
        let skip_move_in =
            |note| advance(row, Progress { note, stays_off: false, ..self.progress_at(row, RunStep::Finishing) }, None);
        let failover = self.state.vm(row.vm).failover().filter(|failover| Some(failover.id) == row.progress.failover);
        match failover.map(|failover| failover.state) {
            Some(FailoverState::Running | FailoverState::Completed) => {}
            Some(FailoverState::Reversing) => return skip_move_in(None),
            _ => return self.fail(row, failover_ended_error(row)),
        }
        if let Some(overdue) = self.overdue_error(row) {
            return skip_move_in(Some(runs_from_replica_note(&overdue)));
        }
        let Some(signs) = self.signs.get(&row.vm) else {
            return self.block_on(row, &host_unreachable_error(row), UNREACHABLE_MINUTES);
        };
        match (row.progress.step, &signs.fault, &row.progress.obstacle) {
            (RunStep::Waiting, ..) => advance(row, self.progress_at(row, RunStep::Writing), None),
            (RunStep::Writing, ..) if signs.note.is_some() => skip_move_in(signs.note.clone()),
            (RunStep::Writing, ..) => self.handle_writing(row),
            (RunStep::Prepared, ..) if self.may_stop_for_move_in(row) => {
                advance(row, Progress { stays_off: !signs.running?, ..self.progress_at(row, RunStep::Stopping) }, None)
            }
            (RunStep::Stopping, Some(fault), Some((_, since))) if self.has_passed(*since, ERROR_TIMEOUT_MINUTES) => {
                skip_move_in(Some(runs_from_replica_note(fault)))
            }
            (_, fault, _) => self.update_obstacle(row, fault.as_ref(), NO_TIMEOUT),
        }
    }

    /// Returns true if the VM may shut down. VMs stop in reverse boot order, once all their images are written.
    fn may_stop_for_move_in(&self, row: &RunVm) -> bool {
        let required_step =
            |other: &RunVm| if other.boot.order > row.boot.order { RunStep::Released } else { RunStep::Prepared };
        self.run.options.start_at.is_none_or(|start| self.now >= start)
            && self.run.taking_part().all(|other| other.progress.step >= required_step(other))
    }
}

/// Returns the note for a VM that keeps running from its replica's files instead of its own images.
pub fn runs_from_replica_note(why: &landfall_proto::Refusal) -> String {
    format!("the VM runs from its replica's directory instead of its own images: {}", why.message)
}
