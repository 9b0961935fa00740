//! Begins, advances and cancels site runs (failovers, moves, failbacks, drills and restores), as the leader directs.
//!
//! Each failover step is committed in the same entry as the VM's progress. A cancelled run therefore starts or stops no
//! VM, even if a former leader still proposes it.

mod pruning;

use std::collections::BTreeSet;

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{
    Answer, DepartureState, FailoverStep, Goal, Progress, PromotionId, Proven, Rewind, RunChoices, RunStep, RunVm,
    SiteRun, StepOutcome,
};
use landfall_proto::{Class, Refusal};

use super::imports::known_sites;
use super::primary::unreplicated_error;
use super::selftest::{check_selftest_run, is_selftest_run};
use super::{Entry, SiteState, State};
use crate::codes;
use crate::state::introduced;

/// When a VM that was handed over to this cluster starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// As soon as possible.
    Now,
    /// When the run reaches the VM in the boot order.
    Later,
    /// Never, because the VM was off before the handover.
    Never,
}

impl SiteState {
    /// Returns the unfinished runs: any restores and self-tests, and at most one other run per peer.
    pub fn active(&self) -> impl Iterator<Item = (u64, &SiteRun)> {
        self.runs.iter().filter(|(_, run)| run.ended_at.is_none()).map(|(number, run)| (*number, run))
    }

    /// The runs with `peer`, newest first.
    pub fn runs_with<'a>(&'a self, peer: &Fqdn) -> impl Iterator<Item = (u64, &'a SiteRun)> + use<'a> {
        let runs = self.runs.iter().filter(|(_, run)| run.peer == *peer);
        runs.map(|(number, run)| (*number, run)).collect::<Vec<_>>().into_iter().rev()
    }

    /// Returns this site's half of the run with `peer` that both sites know by the ID `token`.
    pub fn half(&self, peer: &Fqdn, token: PromotionId) -> Option<(u64, &SiteRun)> {
        self.runs_with(peer).find(|(_, run)| run.token == token)
    }

    /// Returns the run that is still processing `vm`, and the VM's row in that run.
    pub fn run_of(&self, vm: VmId) -> Option<(&SiteRun, &RunVm)> {
        self.active().find_map(|(_, run)| Some((run, run.row(vm).filter(|row| !row.progress.step.is_over())?)))
    }

    /// Whether a failover of the site will start `vm`, so that its replica takes no more change sets.
    pub fn awaits_start(&self, vm: VmId) -> bool {
        self.run_of(vm).is_some_and(|(run, _)| run.goal == Goal::Failover && !run.cancelled)
    }

    /// Returns true if a move brings `vm` here and leaves it failed over, as its old site lacks space for a replica.
    pub fn stays_failed_over(&self, vm: VmId) -> bool {
        self.run_of(vm).is_some_and(|(run, _)| run.arrives && run.goal == Goal::Move && run.options.keep)
    }

    /// Returns true if `vm` must not be handed over until the other VMs of its run are ready.
    pub fn holds_release(&self, vm: VmId) -> bool {
        self.run_of(vm).is_some_and(|(run, row)| !run.arrives && row.progress.step < RunStep::Released)
    }
}

/// Returns the ID of the planned failover of `vm` in `run`. Both sites derive the same ID.
pub fn departure_in(run: &SiteRun, vm: VmId) -> PromotionId {
    PromotionId(run.token.0 ^ vm.0.as_u128())
}

fn run_error(code: &str, message: String, remedy: &str) -> Refusal {
    Refusal::new(Class::Refused, code, message).remedy(remedy)
}

pub(super) fn stale_run_error(run: u64) -> Refusal {
    run_error(
        codes::RUN_MOVED_ON,
        format!("site run {run} changed state while this request was being processed"),
        "see `landfall site status`",
    )
}

impl State {
    /// Returns when the failed-over `vm` should start.
    pub fn start_of(&self, vm: VmId) -> Start {
        let came_by = |run: &SiteRun| {
            self.promotions.get(&vm).is_some_and(|record| record.order.is_some() || record.id == departure_in(run, vm))
        };
        match self.site.run_of(vm).filter(|(run, _)| run.arrives && run.goal.has_two_halves() && came_by(run)) {
            Some((_, row)) if row.progress.stays_off => Start::Never,
            Some((_, row)) if row.progress.step < RunStep::Starting => Start::Later,
            _ if self.site.restarts.contains(&vm) => match self.running(vm) {
                Some(running) if running.stays_off => Start::Never,
                _ => Start::Now,
            },
            None if self.was_off(vm) => Start::Never,
            _ => Start::Now,
        }
    }

    /// Returns true if `vm` was off when a run handed it over. The handover may arrive after the local run ended.
    fn was_off(&self, vm: VmId) -> bool {
        let Some(promotion) = self.promotions.get(&vm) else { return false };
        let mut runs = self.site.runs.values().filter(|run| departure_in(run, vm) == promotion.id);
        runs.any(|run| run.row(vm).is_some_and(|row| row.progress.stays_off))
    }

    /// Applies a failover step outside a site run. Rejects a planned failover of a VM that a run is moving.
    pub(super) fn apply_standalone_step(&mut self, entry: Entry, vm: VmId, step: &FailoverStep) -> Answer {
        if !matches!(step, FailoverStep::Depart { .. }) || !self.site.holds_release(vm) {
            return self.apply_failover_step(entry, vm, step);
        }
        let remedy = "run `landfall site status` to see the progress, or `landfall site cancel` to cancel the move";
        Err(run_error(codes::SITE_RUN, format!("VM {vm} is already being moved together with its whole site"), remedy)
            .field("vm"))
    }

    /// Returns the unfinished run with `peer`. Ignores restores and self-tests, which must not block a site failover.
    fn active_with(&self, peer: &Fqdn) -> Option<(u64, &SiteRun)> {
        self.site
            .active()
            .find(|(_, run)| run.peer == *peer && !run.goal.is_restore() && !self.yields_to_real_runs(run))
    }

    /// Fails if another run with `peer` blocks `goal`. A failover supersedes a drill or an incoming move.
    pub fn refuse_run(&self, peer: &Fqdn, goal: Goal) -> Result<(), Refusal> {
        let may_block = |run: &SiteRun| run.peer == *peer && !self.yields_to_real_runs(run);
        let mut restores = self.site.restores().filter(|(_, run, _)| goal == Goal::Move && may_block(run));
        restores.try_for_each(|(.., row)| self.site.refuse_restoring(row.vm))?;
        let rewinds = |(_, run): &(u64, &SiteRun)| run.goal == Goal::Rewind && may_block(run) && goal.has_two_halves();
        let Some((number, other)) = self.site.active().find(rewinds).or(self.active_with(peer)) else {
            return Ok(());
        };
        let is_superseded = match other.goal {
            Goal::Drill => goal != Goal::Drill,
            Goal::Move | Goal::Failback => goal == Goal::Failover && other.arrives,
            _ => false,
        };
        if is_superseded {
            return Ok(());
        }
        let remedy = match self.refuse_released(other) {
            Ok(()) => "run `landfall site status` to see its progress, or `landfall site cancel` to cancel it",
            Err(_) => "repeat this command once `landfall site status` shows that it has ended",
        };
        Err(run_error(
            codes::SITE_RUN,
            format!("another operation (site run {number} with {peer}) is still in progress"),
            remedy,
        ))
    }

    /// Fails unless the other site of `run` is paired. A run in which that site takes no part needs only its replicas.
    fn require_site_of(&self, run: &SiteRun) -> Result<(), Refusal> {
        let is_local = matches!(run.goal, Goal::Failover | Goal::Drill | Goal::Rewind);
        let may_be_unpaired = is_local && self.level >= introduced::STORAGE_IMPORTS;
        match self.peers.contains(&run.peer) || (may_be_unpaired && known_sites(self).contains(&&run.peer)) {
            true => Ok(()),
            false => Err(Refusal::not_found("peer", run.peer.as_str())),
        }
    }

    pub(super) fn begin_run(
        &mut self,
        entry: Entry,
        run: &SiteRun,
        choices: Option<&RunChoices>,
    ) -> Result<(), Refusal> {
        if self.site.half(&run.peer, run.token).is_some() {
            return Ok(());
        }
        self.require_site_of(run)?;
        Self::check_limit(run.vms.len().saturating_sub(1), introduced::vms_max(self.level), "VMs in one run")?;
        let is_failback = run.goal == Goal::Failback && self.level >= introduced::MOVING_IN;
        let mut seen_vms = BTreeSet::new();
        let is_foreign = |row: &&RunVm| {
            // A VM that fails back may currently replicate to a third site.
            let goes_home = is_failback && !run.arrives && self.has_vm_itself(row.vm);
            !seen_vms.insert(row.vm) || (self.vm(row.vm).peer() != Some(&run.peer) && !goes_home)
        };
        if let Some(row) = run.taking_part().find(is_foreign) {
            return Err(unreplicated_error(row.vm));
        }
        check_selftest_run(self, run)?;
        if run.goal.is_restore() {
            run.vms.iter().try_for_each(|row| {
                self.prepare_restore(entry, run.goal, row.vm, &choices.cloned().unwrap_or_default())
            })?;
        } else {
            self.refuse_run(&run.peer, run.goal)?;
            let other = self.active_with(&run.peer).map(|(number, _)| number);
            other.into_iter().for_each(|number| self.abort_run(entry, number, None));
        }
        self.abort_selftest_runs(entry, run);
        let number = self.site.runs.keys().max().map_or(1, |last| last + 1);
        let mut run = SiteRun { begun_at: entry.wall, ended_at: None, cancelled: false, ..run.clone().bounded() };
        run.vms.iter_mut().for_each(|row| row.progress.since = entry.wall);
        self.prune_runs_for(&run);
        for vm in run.taking_part().map(|row| row.vm).filter(|_| is_failback && run.arrives) {
            self.forget_home(vm);
            if !self.homes.contains(&vm) {
                self.homes.put(vm, Vec::new());
            }
        }
        self.begin_rounds(entry, &run);
        choices.into_iter().for_each(|choices| self.site.choices.put(number, choices.clone()));
        self.site.runs.put(number, run);
        Ok(())
    }

    /// Records the VMs that `run` fails back in rounds, or starts from their last round.
    fn begin_rounds(&mut self, entry: Entry, run: &SiteRun) {
        let knows_rounds = self.level >= introduced::ROUNDS;
        for row in run.vms.iter().filter(|row| knows_rounds && row.progress.step == RunStep::Waiting) {
            match run.goal {
                Goal::Failover => self.take_over_inbound(entry, run, row.vm),
                _ if !run.plans_rounds(row) => {}
                _ if run.arrives => self.begin_inbound(run, row.vm),
                _ => self.begin_outbound(entry, row.vm, run.token),
            }
        }
    }

    /// Adds a batch of VM rows at `offset`, and begins the run once it has `total` rows. Skips duplicates, because
    /// a request may have reached two nodes.
    pub(super) fn add_run_batch(
        &mut self,
        entry: Entry,
        batch: &SiteRun,
        offset: usize,
        total: usize,
        choices: Option<&RunChoices>,
    ) -> Result<(), Refusal> {
        if self.site.half(&batch.peer, batch.token).is_some() {
            return Ok(());
        }
        self.require_site_of(batch)?;
        Self::check_limit(total.saturating_sub(1), introduced::vms_max(self.level), "VMs in one run")?;
        let begun = self.site.beginning.0.get(&batch.peer).filter(|begun| begun.token == batch.token);
        let mut vms = begun.map(|begun| begun.vms.clone()).unwrap_or_default();
        let Some(repeated) = vms.len().checked_sub(offset) else {
            let message = format!("another failover, failback or drill with {} is starting", batch.peer);
            return Err(run_error(codes::SITE_RUN, message, "run `landfall site status` to see its progress"));
        };
        vms.extend(batch.vms.iter().skip(repeated).cloned());
        let run = SiteRun { vms, ..batch.clone() };
        if run.vms.len() < total {
            self.site.beginning.0.put(batch.peer.clone(), run);
            return Ok(());
        }
        self.begin_run(entry, &run, choices)?;
        if !is_selftest_run(self, &run) {
            self.site.beginning.0.take(&batch.peer);
        }
        Ok(())
    }

    pub(super) fn advance_run(
        &mut self,
        entry: Entry,
        (number, vm, from): (u64, VmId, RunStep),
        progress: &Progress,
        step: Option<&FailoverStep>,
    ) -> Result<(), Refusal> {
        let run =
            self.site.runs.get(&number).filter(|run| run.ended_at.is_none()).ok_or_else(|| stale_run_error(number))?;
        let (is_current, goal) = (run.row(vm).is_some_and(|row| row.progress.step == from), run.goal);
        let is_rollback = matches!(step, None | Some(FailoverStep::Withdraw { .. }));
        if !is_current || progress.step < from || (run.cancelled && !is_rollback) {
            return Err(stale_run_error(number));
        }
        let mut progress = progress.clone().bounded(SiteRun::TEXT_MAX);
        let host = progress.node.as_ref().and_then(|node| self.member_named(node)).map(|member| member.id);
        match (step, host.filter(|_| self.level >= introduced::HISTORY && self.has_vm_itself(vm))) {
            (Some(FailoverStep::Test { id, point, .. }), Some(node)) => {
                drop(self.begin_test_on_host(entry, vm, *id, *point, node)?)
            }
            (Some(step), _) => drop(self.apply_failover_step(entry, vm, step)?),
            (None, _) => {}
        }
        match step {
            Some(FailoverStep::Test { id, point, .. } | FailoverStep::Promote { id, point, .. }) => {
                (progress.failover, progress.point) = (Some(*id), Some(*point));
            }
            Some(FailoverStep::Depart { id }) => progress.failover = Some(*id),
            _ => {}
        }
        self.record_shutdown(entry, (number, vm), progress.step);
        if goal == Goal::Failover && progress.step == RunStep::Starting {
            self.release_imported_start(vm);
        }
        if let (Goal::Drill, Some((at, _)), Some(started)) = (goal, &progress.proof, progress.started_at)
            && self.replicas.contains(&vm)
        {
            self.site.proven.put(vm, Proven { at: *at, after_ms: at.0.saturating_sub(started.0) });
        }
        if let Some(row) = self.site.runs.edit(&number).and_then(|run| run.vms.iter_mut().find(|row| row.vm == vm)) {
            row.progress = progress;
        }
        Ok(())
    }

    /// Begins a rewind of `vm` and records its progress in the same entry.
    pub(super) fn rewind_in_run(
        &mut self,
        entry: Entry,
        number: u64,
        vm: VmId,
        progress: &Progress,
        rewind: &Rewind,
    ) -> Result<(), Refusal> {
        let run = self.site.runs.get(&number).filter(|run| run.ended_at.is_none() && !run.cancelled);
        if run.and_then(|run| run.row(vm)).is_none_or(|row| row.progress.step != RunStep::Waiting) {
            return Err(stale_run_error(number));
        }
        self.begin_rewind(entry, vm, rewind)?;
        let progress = Progress { failover: Some(rewind.id), point: Some(rewind.point), ..progress.clone() };
        self.advance_run(entry, (number, vm, RunStep::Waiting), &progress, None)
    }

    pub(super) fn release_run(&mut self, entry: Entry, number: u64) -> Result<(), Refusal> {
        let is_held = |row: &RunVm| {
            let departure = self.departures.get(&row.vm).map(|departure| departure.id);
            let is_at_home = self.outbound(row.vm).is_some_and(|outbound| outbound.is_last);
            row.progress.step == RunStep::Stopped
                && (is_at_home || (departure.is_some() && departure == row.progress.failover))
        };
        let run = self.site.runs.get(&number).filter(|run| run.ended_at.is_none() && run.taking_part().all(is_held));
        let original = run.ok_or_else(|| stale_run_error(number))?.clone();
        let mut run = original.clone();
        for row in run.vms.iter_mut().filter(|row| row.progress.step == RunStep::Stopped) {
            row.progress = row.progress.at(RunStep::Released, entry.wall);
            if self.outbound(row.vm).is_some() {
                // This ID tells the home site about the hand-back, even if the row later fails.
                row.progress.failover = Some(departure_in(&original, row.vm));
                self.hand_back(entry, row.vm);
            }
        }
        self.site.runs.put(number, run);
        Ok(())
    }

    /// Fails if `run` has progressed too far to be cancelled.
    pub fn refuse_released(&self, run: &SiteRun) -> Result<(), Refusal> {
        let has_left = |row: &RunVm| {
            let is_taken = self.promotions.get(&row.vm).is_some_and(|promotion| promotion.order.is_some());
            (run.arrives && is_taken && run.goal != Goal::Rewind)
                || (RunStep::Released..=RunStep::Done).contains(&row.progress.step)
        };
        if run.goal == Goal::Restore && run.vms.iter().any(has_left) {
            let remedy = "wait for the restore to finish, then run `landfall site status` to see how to undo it";
            return Err(run_error(
                codes::RELEASED,
                "the restore is already writing the VM's images and cannot be cancelled".to_owned(),
                remedy,
            ));
        }
        if run.goal == Goal::Rewind && run.vms.iter().any(has_left) {
            let remedy = "wait for the restore to finish; the VM's previous disks are saved as a branch";
            return Err(run_error(
                codes::RELEASED,
                "the restore is already stopping the VM and cannot be cancelled".to_owned(),
                remedy,
            ));
        }
        if !run.goal.has_two_halves() || run.moves_in() || !run.taking_part().any(has_left) {
            return Ok(());
        }
        let remedy = "wait for the move to finish, then run `landfall site failover SITE` at the VMs' new site to move \
             them back without data loss";
        Err(run_error(
            codes::RELEASED,
            "the VMs are already handed over, so the move cannot be cancelled".to_owned(),
            remedy,
        ))
    }

    pub(super) fn cancel_run(&mut self, entry: Entry, number: u64, why: Option<&Refusal>) -> Result<(), Refusal> {
        let run = self.site.runs.get(&number).ok_or_else(|| Refusal::not_found("run", &number.to_string()))?;
        if run.goal != Goal::Failover {
            if run.ended_at.is_none() {
                self.refuse_released(run)?;
                self.abort_run(entry, number, why);
            }
            return Ok(());
        }
        run.taking_part().try_for_each(|row| self.refuse_overwritten(row.vm))?;
        // A failover is cancelled one VM at a time, even after its run has ended.
        let other = self.active_with(&run.peer).filter(|(other, _)| *other != number);
        if let Some((other, _)) = other {
            let remedy = "cancel that operation first with `landfall site cancel`";
            return Err(run_error(
                codes::SITE_RUN,
                format!("another operation (site run {other}) is still in progress"),
                remedy,
            ));
        }
        if let Some(run) = self.site.runs.edit(&number) {
            (run.cancelled, run.ended_at) = (true, None);
            run.fault.take_if(|fault| fault.code == StepOutcome::FAILED);
        }
        Ok(())
    }

    /// Aborts a run. VMs that it shut down but has not handed over are started again.
    pub(super) fn abort_run(&mut self, entry: Entry, number: u64, why: Option<&Refusal>) {
        let Some(run) = self.site.runs.edit(&number) else { return };
        // A finished drill that is only keeping its VMs running does not count as cancelled.
        run.cancelled = run.vms.iter().any(|row| !row.progress.step.is_over()) || why.is_some();
        run.fault = why.cloned().or(run.fault.take().filter(|_| !run.cancelled));
        for row in &mut run.vms {
            self.departures.take_if(&row.vm, |departure| {
                Some(departure.id) == row.progress.failover && departure.state == DepartureState::Preparing
            });
            if !row.progress.step.is_over() {
                row.progress = row.progress.at(RunStep::Cancelled, entry.wall);
            }
        }
        self.end_run(entry, number);
    }

    /// Ends a run, including the test failovers of a drill.
    pub(super) fn end_run(&mut self, entry: Entry, number: u64) {
        let Some(run) = self.site.runs.edit(&number) else { return };
        run.ended_at.get_or_insert(entry.wall);
        self.site.in_place.take(&run.token);
        self.site.choices.take(&number);
        for row in &run.vms {
            self.site.outbound.take_if(&row.vm, |outbound| outbound.token == run.token);
            self.tests.take_if(&row.vm, |test| Some(test.id) == row.progress.failover);
        }
    }
}

#[cfg(test)]
#[path = "run_tests.rs"]
mod tests;
