//! The replica site's record that a primary has gone back in time. The sender does the waiting.

use landfall_proto::Refusal;
use landfall_proto::id::{Position, VmId};
use landfall_proto::model::BehindReport;

use super::State;
use crate::state::introduced;

/// Returns the primary's last report that the disks of `vm` are older than its replica.
pub fn behind_report(state: &State, vm: VmId) -> Option<BehindReport> {
    state.site.behind.get(&vm).copied()
}

/// Returns the last resync of the primary `vm` that an operator has requested. The end of a split brain requests one too,
/// which older levels cannot tell apart.
pub fn ordered_resync(state: &State, vm: VmId) -> Option<Position> {
    match state.level >= introduced::BEHIND_REPORTS {
        true => state.site.ordered_resyncs.get(&vm).copied(),
        false => state.primaries.get(&vm)?.resync,
    }
}

impl State {
    pub(super) fn record_behind(&mut self, vm: VmId, report: Option<BehindReport>) -> Result<(), Refusal> {
        self.require_replica(vm)?;
        self.site.behind.set(vm, report);
        self.break_forwarded_history(vm, 0);
        Ok(())
    }
}
