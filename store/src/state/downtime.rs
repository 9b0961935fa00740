//! Measures the VM downtime of a move, failback or restore.

use landfall_proto::id::VmId;
use landfall_proto::model::{RunStep, RunVm};

use super::{Entry, State};
use crate::state::introduced;

/// Returns the longest downtime in site run `number`: from a VM's shutdown until its guest responded or, if no
/// response is recorded, until the VM started.
pub fn downtime_seconds(state: &State, number: u64) -> Option<u64> {
    let vm_downtime = |row: &RunVm| {
        let up = row.progress.proof.as_ref().map(|(at, _)| *at).or(row.progress.started_at)?;
        Some(up.0.saturating_sub(state.site.shutdowns.get(&(number, row.vm))?.0).div_ceil(1000))
    };
    state.site.runs.get(&number)?.taking_part().filter_map(vm_downtime).max()
}

impl State {
    /// Records the shutdown time of a run's VM when it first reaches `Stopping` or `Stopped`.
    pub(super) fn record_shutdown(&mut self, entry: Entry, row: (u64, VmId), step: RunStep) {
        let is_down = matches!(step, RunStep::Stopping | RunStep::Stopped);
        if is_down && self.level >= introduced::RECOVERY && !self.site.shutdowns.contains(&row) {
            self.site.shutdowns.put(row, entry.wall);
        }
    }
}
