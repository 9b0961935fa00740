//! The move-in step of a failback. VMs that were failed over to their home site are written into their own images, and
//! are then replicated again.
//!
//! No other site takes part. A VM that cannot move in keeps running from its replica's files and is replicated from
//! there.

use landfall_proto::model::{Progress, PromotionState, RunStep, RunVm};

use super::{FAULT_MINUTES, FOR_EVER, Order, SILENT_MINUTES, Situation, advance, ended_otherwise, node_silent};

impl Situation<'_> {
    /// Returns the next action for a VM that moves in, until its node has a recovery point with all its writes.
    pub(super) fn moving_in(&self, row: &RunVm) -> Option<Order> {
        let stays = |note| advance(row, Progress { note, stays_off: false, ..self.at(row, RunStep::Finishing) }, None);
        let promotion = self.state.vm(row.vm).promotion.filter(|one| Some(one.id) == row.progress.failover);
        match promotion.map(|promotion| promotion.state) {
            Some(PromotionState::Running | PromotionState::Completed) => {}
            Some(PromotionState::Reversing) => return stays(None),
            _ => return self.fail(row, ended_otherwise(row)),
        }
        if let Some(overdue) = self.overdue(row) {
            return stays(Some(from_replica(&overdue)));
        }
        let Some(signs) = self.signs.get(&row.vm) else { return self.held_up(row, &node_silent(row), SILENT_MINUTES) };
        match (row.progress.step, &signs.fault, &row.progress.obstacle) {
            (RunStep::Waiting, ..) => advance(row, self.at(row, RunStep::Writing), None),
            (RunStep::Writing, ..) if signs.note.is_some() => stays(signs.note.clone()),
            (RunStep::Writing, ..) => self.writing(row),
            (RunStep::Prepared, ..) if self.may_stop_here(row) => {
                advance(row, Progress { stays_off: !signs.running?, ..self.at(row, RunStep::Stopping) }, None)
            }
            (RunStep::Stopping, Some(fault), Some((_, since))) if self.has_passed(*since, FAULT_MINUTES) => {
                stays(Some(from_replica(fault)))
            }
            (_, fault, _) => self.unless(row, fault.as_ref(), FOR_EVER),
        }
    }

    /// Returns true if the VM may shut down. VMs stop in reverse boot order, once all their images are written.
    fn may_stop_here(&self, row: &RunVm) -> bool {
        let due = |other: &RunVm| if other.boot.order > row.boot.order { RunStep::Released } else { RunStep::Prepared };
        self.run.options.start_at.is_none_or(|start| self.now >= start)
            && self.run.taking_part().all(|other| other.progress.step >= due(other))
    }
}

/// Returns the note for a VM that keeps running from its replica's files instead of its own images.
pub fn from_replica(why: &landfall_proto::Refusal) -> String {
    format!("the VM runs from its replica's directory instead of its own images: {}", why.message)
}
