//! Stores the results of hook scripts ("steps") for recent site runs. A `Moment` is the event that triggers them.

use landfall_proto::model::{Moment, StepOutcome};

use crate::limits;
use crate::state::runs::Runs;

impl Runs {
    /// Returns the hook script results of `run`, ordered by event.
    pub fn hook_results(&self, run: u64) -> impl Iterator<Item = (Moment, &[StepOutcome])> {
        self.steps
            .range((run, Moment::Begin)..=(run, Moment::End))
            .map(|((_, moment), outcomes)| (*moment, &outcomes[..]))
    }

    /// Returns true if the hook scripts of `run` have run for `moment`.
    pub fn has_stepped(&self, run: u64, moment: Moment) -> bool {
        self.steps.contains(&(run, moment))
    }

    /// Returns true if the `Begin` hooks of `run` have run and its `End` hooks have not.
    pub fn awaits_steps(&self, run: u64) -> bool {
        self.has_stepped(run, Moment::Begin) && !self.has_stepped(run, Moment::End)
    }

    pub(crate) fn forget_hook_results(&mut self, run: u64) {
        self.steps.remove_where(|(number, _), _| *number == run);
    }

    /// Records the hook results of site run `number` for `moment`, ignoring repeats. A failed script becomes the error
    /// of its VM or of the run.
    pub(crate) fn record_hook_results(&mut self, number: u64, moment: Moment, outcomes: &[StepOutcome]) {
        if !self.contains(&number) || self.has_stepped(number, moment) {
            return;
        }
        let mut outcomes: Vec<StepOutcome> = outcomes.iter().take(StepOutcome::STEPS_MAX).cloned().collect();
        let output_limit = StepOutcome::OUTPUT_MAX / outcomes.len().max(1);
        outcomes.iter_mut().for_each(|outcome| outcome.shorten(output_limit));
        let fault = outcomes.iter().find_map(|outcome| outcome.fault(moment));
        let run = self.by_number.edit(&number).filter(|run| run.ended_at.is_none() && !run.cancelled);
        let error_slot = run.and_then(|run| match moment {
            Moment::VmReady(vm) => run.vms.iter_mut().find(|row| row.vm == vm).map(|row| &mut row.progress.fault),
            Moment::Begin | Moment::End => Some(&mut run.fault),
        });
        if let Some(error_slot) = error_slot {
            *error_slot = error_slot.take().or(fault);
        }
        self.steps.put((number, moment), outcomes);
        if self.steps.len() > limits::STEP_MOMENTS {
            let has_ended = |run: &u64| self.get(run).is_none_or(|run| run.ended_at.is_some());
            let oldest = self.steps.keys().map(|(run, _)| *run).find(has_ended);
            oldest.into_iter().for_each(|oldest| self.forget_hook_results(oldest));
        }
    }
}
