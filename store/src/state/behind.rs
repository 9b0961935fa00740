//! The replica site's record that a primary has gone back in time. It only raises an alert: the sender does the waiting.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::internal::BehindReport;

use super::State;

/// Returns the primary's last report that the disks of `vm` are older than its replica.
pub fn behind_report(state: &State, vm: VmId) -> Option<BehindReport> {
    state.site.behind.get(&vm).copied()
}

impl State {
    pub(super) fn record_behind(&mut self, vm: VmId, report: Option<BehindReport>) -> Result<(), Refusal> {
        self.require_replica(vm)?;
        match report {
            Some(report) => self.site.behind.put(vm, report),
            None => _ = self.site.behind.take(&vm),
        }
        Ok(())
    }
}
