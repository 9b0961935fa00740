//! A restore is a run of one VM at its own site. The VM's node commits how far it is, and the owner watches.
//!
//! From `Stopping` to `Released` the VM is locked. From `Stopped` on nothing is sent, so that half written disks never
//! become a point. `Released` allows the first write, and ends the right to cancel.

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{Goal, Progress, RunStep, RunVm, SiteRun};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use super::{Entry, SiteState, State};
use crate::limits;

impl SiteState {
    /// The restores that have work left: the number of each run, the run, and its VM.
    pub fn restores(&self) -> impl Iterator<Item = (u64, &SiteRun, &RunVm)> {
        let runs = self.active().filter(|(_, run)| run.goal == Goal::Restore);
        runs.filter_map(|(number, run)| {
            Some((number, run, run.vms.first().filter(|row| !row.progress.step.is_over())?))
        })
    }

    /// The one of `vm`.
    pub fn restore_of(&self, vm: VmId) -> Option<(u64, &SiteRun, &RunVm)> {
        self.restores().find(|(.., row)| row.vm == vm)
    }

    fn restore_is_past(&self, vm: VmId, first: RunStep) -> bool {
        self.restore_of(vm).is_some_and(|(.., row)| (first..=RunStep::Released).contains(&row.progress.step))
    }

    /// Whether a restore keeps `vm` from starting.
    pub(super) fn is_locked_for_restore(&self, vm: VmId) -> bool {
        self.restore_is_past(vm, RunStep::Stopping)
    }

    /// Whether the disks of `vm` belong to a restore, so that nothing is sent of them.
    pub fn is_being_restored(&self, vm: VmId) -> bool {
        self.restore_is_past(vm, RunStep::Stopped) && !planted::is(Bug::HalfRestoredSent)
    }

    /// Refuses what must wait until `vm` is restored.
    pub(super) fn refuse_restoring(&self, vm: VmId) -> Result<(), Refusal> {
        let Some((number, _, row)) = self.restore_of(vm) else { return Ok(()) };
        let remedy = format!("repeat this once it has ended; `landfall site status {number}` shows how far it is");
        Err(Refusal::new(Class::Refused, "site_run", format!("{} is being restored", row.name)).remedy(remedy))
    }
}

impl State {
    /// Why a restore of `vm` cannot begin.
    pub fn refuse_restore(&self, vm: VmId) -> Result<(), Refusal> {
        let (primary, record) = (self.require_primary(vm)?, self.vm(vm));
        self.refuse_unknown(vm)?;
        self.refuse_departing(vm)?;
        self.refuse_branched(vm)?;
        let refused = |code, why: &str, remedy: String| {
            Err(Refusal::new(Class::Refused, code, format!("{} {why}", primary.vm.name)).field("vm").remedy(remedy))
        };
        if self.site.run_of(vm).is_some() {
            return refused("site_run", "takes part in a site run", "`landfall site status` shows it".to_owned());
        }
        if primary.paused.is_some() {
            let why = "is paused, so its present state cannot be kept";
            return refused("not_replicating", why, format!("resume it first: `landfall vm resume {vm}`"));
        }
        if !record.is_sent() {
            return refused("not_replicating", "is sent by no node", format!("`landfall vm show {vm}` shows why"));
        }
        Self::room(self.site.restores().count(), limits::SITE_RUNS / 4, "restores at a time")
    }

    /// The node `by` moves the restore `number` on from the step `from`.
    pub(super) fn advance_restore(
        &mut self,
        entry: Entry,
        (by, number, from): (MemberId, u64, RunStep),
        progress: &Progress,
    ) -> Result<(), Refusal> {
        let is_its = |row: &RunVm| row.progress.node.as_ref() == self.members.get(&by).map(|member| &member.node);
        let row = self.site.restores().find(|(at, _, row)| *at == number && is_its(row));
        let vm = row.map(|(.., row)| row.vm).ok_or_else(|| super::run::overtaken(number))?;
        if progress.step == RunStep::Released {
            self.refuse_branched(vm)?;
        }
        self.advance(entry, (number, vm, from), progress, None)
    }
}

#[cfg(test)]
#[path = "restore_tests.rs"]
mod tests;
