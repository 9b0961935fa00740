//! In-place restores. A restore is a site run with one VM, whose host commits the progress while the leader monitors.
//!
//! The VM cannot start during the steps `Stopping` to `Released`. Replication stops at `Stopped`, so that
//! half-written disks never become a recovery point. `Released` permits the first write and rules out cancelling. Both
//! blocks then remain until the images are complete, even if the run or the replication ends.

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{Goal, Progress, RunChoices, RunStep, RunVm, SiteRun};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use super::reversal::vm_error;
use super::{Entry, SiteState, State};
use crate::state::introduced;
use crate::{codes, limits};

const IN_SITE_RUN: &str = "is part of a running site failover, failback, drill or restore";
const SITE_RUN_REMEDY: &str = "try again once `landfall site status` shows that the operation has finished";

impl SiteState {
    /// Returns the unfinished restores as `(run number, run, VM row)`.
    pub fn restores(&self) -> impl Iterator<Item = (u64, &SiteRun, &RunVm)> {
        let runs = self.active().filter(|(_, run)| run.goal == Goal::Restore);
        runs.filter_map(|(number, run)| {
            Some((number, run, run.vms.first().filter(|row| !row.progress.step.is_over())?))
        })
    }

    /// Returns the unfinished restore of `vm`, if any.
    pub fn restore_of(&self, vm: VmId) -> Option<(u64, &SiteRun, &RunVm)> {
        self.restores().find(|(.., row)| row.vm == vm)
    }

    fn restore_has_reached(&self, vm: VmId, first: RunStep) -> bool {
        let is_past = |row: &RunVm| (first..=RunStep::Released).contains(&row.progress.step);
        self.inbound.contains(&vm)
            || self.half_restored.contains(&vm)
            || self.restore_of(vm).is_some_and(|(.., row)| is_past(row))
    }

    /// Returns true if a restore or failback blocks `vm` from starting.
    pub(super) fn is_locked_for_restore(&self, vm: VmId) -> bool {
        self.restore_has_reached(vm, RunStep::Stopping)
    }

    /// Returns true if a restore or failback is using the disks of `vm`, which must then not be replicated.
    pub fn is_being_restored(&self, vm: VmId) -> bool {
        self.restore_has_reached(vm, RunStep::Stopped) && !planted::is(Bug::HalfRestoredSent)
    }

    /// Fails if `vm` is being restored.
    pub(super) fn refuse_restoring(&self, vm: VmId) -> Result<(), Refusal> {
        let Some((number, _, row)) = self.restore_of(vm) else { return Ok(()) };
        let remedy = format!(
            "repeat this command once `landfall site status {number}` shows that the restore has finished. If \
             its host is lost permanently, run `landfall node remove` to abort the restore"
        );
        Err(Refusal::new(Class::Refused, codes::SITE_RUN, format!("{} is being restored", row.name)).remedy(remedy))
    }
}

/// Checks that a restore of `vm` with `choices` can begin.
pub fn check_restore(state: &State, vm: VmId, choices: &RunChoices) -> Result<(), Refusal> {
    let (primary, record) = (state.require_primary(vm)?, state.vm(vm));
    state.refuse_unknown(vm)?;
    let superseded_restore = state.restore_that_gives_way(vm);
    if superseded_restore.is_none() {
        state.refuse_departing(vm)?;
    }
    state.refuse_branched(vm)?;
    let refused = |code, why: &str, remedy: &str| Err(vm_error(code, format!("{} {why}", primary.vm.name), remedy));
    if state.site.run_of(vm).is_some() && superseded_restore.is_none() {
        return refused(codes::SITE_RUN, IN_SITE_RUN, SITE_RUN_REMEDY);
    }
    if state.site.half_restored.contains(&vm) || state.site.inbound.contains(&vm) {
        let why = "has disk images that an earlier restore or failback left half written";
        return refused(codes::IMAGE_HALF_WRITTEN, why, "run `landfall doctor` to see the next step");
    }
    if primary.paused.is_some() && !choices.no_undo {
        let why = "has its replication paused, so its current state cannot be saved before the restore";
        let skip = if state.level >= introduced::RECOVERY {
            "; or add --no-undo to restore without saving that state"
        } else {
            ""
        };
        let remedy = format!("first resume replication with `landfall vm resume {vm}`{skip}");
        return refused(codes::NOT_REPLICATING, why, &remedy);
    }
    if !record.is_sent() {
        let remedy = format!("run `landfall vm show {vm}` to see why");
        return refused(codes::NOT_REPLICATING, "is not being replicated by any host", &remedy);
    }
    State::check_limit(state.site.restores().count(), limits::SITE_RUNS / 4, "concurrent restores")
}

impl State {
    /// Returns the restore of `vm` that is only waiting for the guest or for a new point. A new restore, such as an
    /// undo, may supersede it.
    pub fn restore_that_gives_way(&self, vm: VmId) -> Option<u64> {
        let (number, _, row) = self.site.restore_of(vm)?;
        (self.level >= introduced::RESTORE_ANYWHERE && row.progress.step >= RunStep::Booting).then_some(number)
    }

    /// Checks that a restore or rewind of `vm` can begin, and ends the runs that it supersedes.
    pub(super) fn prepare_restore(
        &mut self,
        entry: Entry,
        goal: Goal,
        vm: VmId,
        choices: &RunChoices,
    ) -> Result<(), Refusal> {
        if goal == Goal::Restore { check_restore(self, vm, choices) } else { self.refuse_rewind(vm) }?;
        self.cancel_failback(entry, vm);
        if let Some(number) = self.restore_that_gives_way(vm) {
            for row in self.site.runs.edit(&number).into_iter().flat_map(|run| &mut run.vms) {
                row.progress = row.progress.at(RunStep::Done, entry.wall);
            }
            self.end_run(entry, number);
        }
        Ok(())
    }

    /// Checks that `vm`, which came here by failover, can be restarted from a local recovery point.
    pub fn refuse_rewind(&self, vm: VmId) -> Result<(), Refusal> {
        let refused = |code, why: &str, remedy: &str| Err(vm_error(code, format!("VM {vm} {why}"), remedy));
        if (self.site.run_of(vm).is_some() && self.failback_of(vm).is_none()) || self.rewinds_to(vm).is_some() {
            return refused(codes::SITE_RUN, IN_SITE_RUN, SITE_RUN_REMEDY);
        }
        let Some(promotion) = self.promotions.get(&vm) else { return self.refuse_branched(vm) };
        self.check_may_start(vm, promotion.id)?;
        // The previous site would mistake the end of this failover for a cancel, and start the VM again.
        if promotion.order.is_some() && self.rewound_under(vm).is_none() {
            let remedy = format!(
                "run `landfall failover reverse {vm} --wait` first; if the home site has no disk space for a \
                 replica, run `landfall site failback {vm}` and restore the VM at that site"
            );
            let why = "was moved here by a planned failover and is not replicated back yet";
            return refused(codes::FAILED_OVER, why, &remedy);
        }
        Ok(())
    }

    /// Marks images as half written if `cluster recover` removed their host mid-restore: it may have begun writing.
    pub(super) fn mark_lost_restores_torn(&mut self) {
        self.mark_lost_inbound_torn();
        let may_write = |row: &&RunVm| {
            let has_lost_node = row.progress.node.as_ref().is_none_or(|node| self.member_named(node).is_none());
            has_lost_node && (RunStep::Stopped..=RunStep::Released).contains(&row.progress.step)
        };
        let vms: Vec<VmId> = self.site.restores().map(|(.., row)| row).filter(may_write).map(|row| row.vm).collect();
        if self.level >= introduced::HALF_RESTORED {
            vms.into_iter().for_each(|vm| self.site.half_restored.put(vm, ()));
        }
    }

    /// Advances restore `number` from step `from`. Fails unless `by` is the restoring host.
    pub(super) fn advance_restore(
        &mut self,
        entry: Entry,
        (by, number, from): (MemberId, u64, RunStep),
        progress: &Progress,
    ) -> Result<(), Refusal> {
        let is_on_host = |row: &RunVm| row.progress.node.as_ref() == self.members.get(&by).map(|member| &member.node);
        let row = self.site.restores().find(|(at, _, row)| *at == number && is_on_host(row));
        let vm = row.map(|(.., row)| row.vm).ok_or_else(|| super::run::stale_run_error(number))?;
        if progress.step == RunStep::Released {
            self.refuse_branched(vm)?;
        }
        self.advance_run(entry, (number, vm, from), progress, None)?;
        match progress.step {
            RunStep::Released if self.level >= introduced::HALF_RESTORED => self.site.half_restored.put(vm, ()),
            RunStep::Starting => {
                self.site.half_restored.take(&vm);
                self.site.consents.take(&vm);
            }
            RunStep::Booting => _ = self.site.debts.take(&vm),
            _ => {}
        }
        Ok(())
    }
}

#[cfg(test)]
#[path = "restore_tests.rs"]
mod tests;
