//! Keeps the history of site runs within its limits.

use landfall_proto::model::SiteRun;

use crate::limits;
use crate::state::State;
use crate::state::introduced;
use crate::state::selftest::is_selftest_run;

impl State {
    /// Deletes the oldest finished runs, beginning with those of self-tests, until `run` fits within the limits.
    pub(super) fn prune_runs_for(&mut self, run: &SiteRun) {
        let rows = |state: &Self| state.site.runs.values().map(|old| old.vms.len()).sum::<usize>() + run.vms.len();
        let mut is_full = self.site.runs.len() >= limits::SITE_RUNS;
        while is_full || (self.level >= introduced::LARGE_RUNS && rows(self) > limits::RUN_ROWS) {
            // A peer with many runs loses its own first, so that it cannot evict another peer's history.
            let sizes = || self.site.runs_with(&run.peer).map(|(_, old)| old.vms.len());
            let has_many =
                sizes().count() > limits::SITE_RUNS / 4 || (!is_full && sizes().sum::<usize>() > limits::RUN_ROWS / 4);
            let is_prunable = |old: &SiteRun| old.ended_at.is_some() && (!has_many || old.peer == run.peer);
            let selftest = self.site.runs.iter().find(|(_, old)| old.ended_at.is_some() && is_selftest_run(self, old));
            let oldest = selftest.or_else(|| self.site.runs.iter().find(|(_, old)| is_prunable(old)));
            let oldest = oldest.map(|(number, _)| *number);
            oldest.into_iter().for_each(|oldest| self.site.forget_hook_results(oldest));
            let Some(pruned) = oldest.and_then(|oldest| self.site.runs.take(&oldest)) else { return };
            pruned
                .vms
                .iter()
                .filter_map(|row| Some((oldest?, row.vm)))
                .for_each(|row| _ = self.site.shutdowns.take(&row));
            if self.level >= introduced::LARGE_RUNS {
                self.retain_recovered(&pruned);
            }
            is_full = false;
        }
    }
}
