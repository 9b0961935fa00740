//! Begins, advances and cancels site runs (failovers, moves, failbacks, drills and restores), as the leader directs.
//!
//! Each failover step is committed in the same entry as the VM's progress. A cancelled run therefore starts or stops no
//! VM, even if a former leader still proposes it.

use std::collections::BTreeSet;

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{
    Action, Answer, DepartureState, FailoverStep, Goal, Progress, Proven, Rewind, RunChoices, RunStep, RunVm, SiteRun,
    StepOutcome,
};

use crate::state::introduced;
use crate::state::runs::{departure_in, run_error, stale_run_error, watch_or_cancel};
use crate::state::table::check_limit;
use crate::state::vms::errors::unreplicated_error;
use crate::state::vms::record::{VmEditor, VmRecord, VmRecords};
use crate::{codes, limits};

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

impl VmRecord<'_> {
    /// Returns when the failed-over VM should start.
    pub fn start(self) -> Start {
        let came_by = |run: &SiteRun| {
            self.failover().is_some_and(|record| record.order.is_some() || record.id == departure_in(run, self.id))
        };
        match self.runs.run_of(self.id).filter(|(run, _)| run.arrives && run.goal.has_two_halves() && came_by(run)) {
            Some((_, row)) if row.progress.stays_off => Start::Never,
            Some((_, row)) if row.progress.step < RunStep::Starting => Start::Later,
            _ if self.restart().is_some() => match self.running() {
                Some(running) if running.stays_off => Start::Never,
                _ => Start::Now,
            },
            None if self.was_off() => Start::Never,
            _ => Start::Now,
        }
    }

    /// Returns true if the VM was off when a run handed it over. The handover may arrive after the local run ended.
    fn was_off(self) -> bool {
        let Some(failover) = self.failover() else { return false };
        let mut runs = self.runs.values().filter(|run| departure_in(run, self.id) == failover.id);
        runs.any(|run| run.row(self.id).is_some_and(|row| row.progress.stays_off))
    }
}

impl<'a> VmRecords<'a> {
    /// Returns the unfinished run with `peer`. Ignores restores and self-tests, which must not block a site failover.
    fn active_with(self, peer: &Fqdn) -> Option<(u64, &'a SiteRun)> {
        self.runs
            .active()
            .find(|(_, run)| run.peer == *peer && !run.goal.is_restore() && !self.yields_to_real_runs(run))
    }

    /// Fails if another run with `peer` blocks `goal`. A failover supersedes a drill or an incoming move.
    pub fn refuse_run(self, peer: &Fqdn, goal: Goal) -> Result<(), Refusal> {
        let may_block = |run: &SiteRun| run.peer == *peer && !self.yields_to_real_runs(run);
        let mut restores = self.runs.restores().filter(|(_, run, _)| goal == Goal::Move && may_block(run));
        restores.try_for_each(|(.., row)| self.runs.refuse_restoring(row.vm))?;
        let rewinds = |(_, run): &(u64, &SiteRun)| run.goal == Goal::Rewind && may_block(run) && goal.has_two_halves();
        let Some((number, other)) = self.runs.active().find(rewinds).or(self.active_with(peer)) else {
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
        let remedy: &str = match self.refuse_released(other) {
            Ok(()) => &watch_or_cancel("it"),
            Err(_) => "repeat this command once `landfall site status` shows that it has ended",
        };
        let message = format!("another operation (site run {number} with {peer}) is still in progress");
        Err(run_error(codes::SITE_RUN, message, remedy))
    }

    /// Fails unless the other site of `run` is paired. A run in which that site takes no part needs only its replicas.
    fn require_site_of(self, run: &SiteRun) -> Result<(), Refusal> {
        let is_local = matches!(run.goal, Goal::Failover | Goal::Drill | Goal::Rewind);
        let may_be_unpaired = is_local && self.site.level >= introduced::STORAGE_IMPORTS;
        match self.site.peers.contains(&run.peer) || (may_be_unpaired && self.known_sites().contains(&&run.peer)) {
            true => Ok(()),
            false => Err(Refusal::not_found("peer", run.peer.as_str())),
        }
    }

    /// Fails if `run` has progressed too far to be cancelled.
    pub fn refuse_released(self, run: &SiteRun) -> Result<(), Refusal> {
        let has_left = |row: &RunVm| {
            let is_taken = self.vm(row.vm).failover().is_some_and(|failover| failover.order.is_some());
            (run.arrives && is_taken && run.goal != Goal::Rewind)
                || (RunStep::Released..=RunStep::Done).contains(&row.progress.step)
        };
        if run.goal == Goal::Restore && run.vms.iter().any(has_left) {
            let remedy = "wait for the restore to finish, then run `landfall site status` to see how to undo it";
            let message = "the restore is already writing the VM's images and cannot be cancelled".to_owned();
            return Err(run_error(codes::RELEASED, message, remedy));
        }
        if run.goal == Goal::Rewind && run.vms.iter().any(has_left) {
            let remedy = "wait for the restore to finish; the VM's previous disks are saved as a branch";
            let message = "the restore is already stopping the VM and cannot be cancelled".to_owned();
            return Err(run_error(codes::RELEASED, message, remedy));
        }
        if !run.goal.has_two_halves() || run.moves_in() || !run.taking_part().any(has_left) {
            return Ok(());
        }
        let back = Action::SiteFailover.of(self.site.cap().filter(|_| run.arrives).unwrap_or(&run.peer));
        let remedy = format!(
            "wait for the move to finish, then run {back} at the VMs' new site to move them back without data loss"
        );
        let message = "the VMs are already handed over, so the move cannot be cancelled".to_owned();
        Err(run_error(codes::RELEASED, message, &remedy))
    }
}

impl VmEditor<'_> {
    /// Records the shutdown time of a run's VM when it first reaches `Stopping` or `Stopped`.
    fn record_shutdown(&mut self, row: (u64, VmId), step: RunStep) {
        let is_down = matches!(step, RunStep::Stopping | RunStep::Stopped);
        if is_down && self.site.level >= introduced::RECOVERY && !self.runs.shutdowns.contains(&row) {
            self.runs.shutdowns.put(row, self.entry.wall);
        }
    }

    /// Applies a failover step outside a site run. Rejects a planned failover of a VM that a run is moving.
    pub(crate) fn apply_standalone_step(&mut self, vm: VmId, step: &FailoverStep) -> Answer {
        if !matches!(step, FailoverStep::Depart { .. }) || !self.runs.holds_release(vm) {
            return self.apply_failover_step(vm, step);
        }
        let message = format!("VM {vm} is already being moved together with its whole site");
        Err(run_error(codes::SITE_RUN, message, &watch_or_cancel("the move")).field("vm"))
    }

    pub(crate) fn begin_run(&mut self, run: &SiteRun, choices: Option<&RunChoices>) -> Result<(), Refusal> {
        if self.runs.half(&run.peer, run.token).is_some() {
            return Ok(());
        }
        self.vm_records().require_site_of(run)?;
        check_limit(run.vms.len().saturating_sub(1), introduced::vms_max(self.site.level), "VMs in one run")?;
        let is_failback = run.goal == Goal::Failback && self.site.level >= introduced::MOVING_IN;
        let mut seen_vms = BTreeSet::new();
        let is_foreign = |row: &&RunVm| {
            // A VM that fails back may currently replicate to a third site.
            let goes_home = is_failback && !run.arrives && self.vm(row.vm).has_vm_itself();
            !seen_vms.insert(row.vm) || (self.vm(row.vm).peer() != Some(&run.peer) && !goes_home)
        };
        if let Some(row) = run.taking_part().find(is_foreign) {
            return Err(unreplicated_error(row.vm));
        }
        self.vm_records().check_selftest_run(run)?;
        if run.goal.is_restore() {
            run.vms
                .iter()
                .try_for_each(|row| self.prepare_restore(run.goal, row.vm, &choices.cloned().unwrap_or_default()))?;
        } else {
            self.vm_records().refuse_run(&run.peer, run.goal)?;
            let other = self.vm_records().active_with(&run.peer).map(|(number, _)| number);
            other.into_iter().for_each(|number| self.abort_run(number, None));
        }
        self.abort_selftest_runs(run);
        let number = self.runs.keys().max().map_or(1, |last| last + 1);
        let mut run = SiteRun { begun_at: self.entry.wall, ended_at: None, cancelled: false, ..run.clone().bounded() };
        run.vms.iter_mut().for_each(|row| row.progress.since = self.entry.wall);
        self.prune_runs_for(&run);
        for vm in run.taking_part().map(|row| row.vm).filter(|_| is_failback && run.arrives) {
            self.forget_home(vm);
            if !self.vms.homes.contains(&vm) {
                self.vms.homes.put(vm, Vec::new());
            }
        }
        self.begin_rounds(&run);
        choices.into_iter().for_each(|choices| self.runs.choices.put(number, choices.clone()));
        self.runs.by_number.put(number, run);
        Ok(())
    }

    /// Records the VMs that `run` fails back in rounds, or starts from their last round.
    fn begin_rounds(&mut self, run: &SiteRun) {
        let knows_rounds = self.site.level >= introduced::ROUNDS;
        for row in run.vms.iter().filter(|row| knows_rounds && row.progress.step == RunStep::Waiting) {
            match run.goal {
                Goal::Failover => self.take_over_inbound(run, row.vm),
                _ if !run.plans_rounds(row) => {}
                _ if run.arrives => self.begin_inbound(run, row.vm),
                _ => self.begin_outbound(row.vm, run.token),
            }
        }
    }

    /// Adds a batch of VM rows at `offset`, and begins the run once it has `total` rows. Skips duplicates, because
    /// a request may have reached two nodes.
    pub(crate) fn add_run_batch(
        &mut self,
        batch: &SiteRun,
        offset: usize,
        total: usize,
        choices: Option<&RunChoices>,
    ) -> Result<(), Refusal> {
        if self.runs.half(&batch.peer, batch.token).is_some() {
            return Ok(());
        }
        self.vm_records().require_site_of(batch)?;
        check_limit(total.saturating_sub(1), introduced::vms_max(self.site.level), "VMs in one run")?;
        let begun = self.runs.beginning.get(&batch.peer).filter(|begun| begun.token == batch.token);
        let mut vms = begun.map(|begun| begun.vms.clone()).unwrap_or_default();
        let Some(repeated) = vms.len().checked_sub(offset) else {
            let message = format!("another failover, failback or drill with {} is starting", batch.peer);
            return Err(run_error(codes::SITE_RUN, message, "run `landfall site status` to see its progress"));
        };
        vms.extend(batch.vms.iter().skip(repeated).cloned());
        let run = SiteRun { vms, ..batch.clone() };
        if run.vms.len() < total {
            self.runs.beginning.put(batch.peer.clone(), run);
            return Ok(());
        }
        self.begin_run(&run, choices)?;
        if !self.vm_records().is_selftest_run(&run) {
            self.runs.beginning.take(&batch.peer);
        }
        Ok(())
    }

    pub(crate) fn advance_run(
        &mut self,
        (number, vm, from): (u64, VmId, RunStep),
        progress: &Progress,
        step: Option<&FailoverStep>,
    ) -> Result<(), Refusal> {
        let run = self.runs.get(&number).filter(|run| run.ended_at.is_none()).ok_or_else(|| stale_run_error(number))?;
        let (is_current, goal) = (run.row(vm).is_some_and(|row| row.progress.step == from), run.goal);
        let is_rollback = matches!(step, None | Some(FailoverStep::Withdraw { .. }));
        if !is_current || progress.step < from || (run.cancelled && !is_rollback) {
            return Err(stale_run_error(number));
        }
        let mut progress = progress.clone().bounded(SiteRun::TEXT_MAX);
        let host = progress.node.as_ref().and_then(|node| self.site.cluster.member_named(node)).map(|member| member.id);
        match (step, host.filter(|_| self.site.level >= introduced::HISTORY && self.vm(vm).has_vm_itself())) {
            (Some(FailoverStep::Test { id, point, .. }), Some(node)) => {
                drop(self.begin_test_on_host(vm, *id, *point, node)?)
            }
            (Some(step), _) => drop(self.apply_failover_step(vm, step)?),
            (None, _) => {}
        }
        match step {
            Some(FailoverStep::Test { id, point, .. } | FailoverStep::Unplanned { id, point, .. }) => {
                (progress.failover, progress.point) = (Some(*id), Some(*point));
            }
            Some(FailoverStep::Depart { id }) => progress.failover = Some(*id),
            _ => {}
        }
        self.record_shutdown((number, vm), progress.step);
        if goal == Goal::Failover && progress.step == RunStep::Starting {
            self.release_imported_start(vm);
        }
        if let (Goal::Drill, Some((at, _)), Some(started)) = (goal, &progress.proof, progress.started_at)
            && self.vms.replicas.contains(&vm)
        {
            self.vms.proven.put(vm, Proven { at: *at, after_ms: at.0.saturating_sub(started.0) });
        }
        if let Some(row) = self.runs.by_number.edit(&number).and_then(|run| run.vms.iter_mut().find(|row| row.vm == vm))
        {
            row.progress = progress;
        }
        Ok(())
    }

    /// Begins a rewind of `vm` and records its progress in the same entry.
    pub(crate) fn rewind_in_run(
        &mut self,
        number: u64,
        vm: VmId,
        progress: &Progress,
        rewind: &Rewind,
    ) -> Result<(), Refusal> {
        let run = self.runs.get(&number).filter(|run| run.ended_at.is_none() && !run.cancelled);
        if run.and_then(|run| run.row(vm)).is_none_or(|row| row.progress.step != RunStep::Waiting) {
            return Err(stale_run_error(number));
        }
        self.begin_rewind(vm, rewind)?;
        let progress = Progress { failover: Some(rewind.id), point: Some(rewind.point), ..progress.clone() };
        self.advance_run((number, vm, RunStep::Waiting), &progress, None)
    }

    pub(crate) fn release_run(&mut self, number: u64) -> Result<(), Refusal> {
        let is_held = |row: &RunVm| {
            let departure = self.vms.departures.get(&row.vm).map(|departure| departure.id);
            let is_at_home = self.vm(row.vm).outbound().is_some_and(|outbound| outbound.is_last);
            row.progress.step == RunStep::Stopped
                && (is_at_home || (departure.is_some() && departure == row.progress.failover))
        };
        let run = self.runs.get(&number).filter(|run| run.ended_at.is_none() && run.taking_part().all(is_held));
        let original = run.ok_or_else(|| stale_run_error(number))?.clone();
        let mut run = original.clone();
        for row in run.vms.iter_mut().filter(|row| row.progress.step == RunStep::Stopped) {
            row.progress = row.progress.at(RunStep::Released, self.entry.wall);
            if self.vm(row.vm).outbound().is_some() {
                // This ID tells the home site about the hand-back, even if the row later fails.
                row.progress.failover = Some(departure_in(&original, row.vm));
                self.hand_back(row.vm);
            }
        }
        self.runs.by_number.put(number, run);
        Ok(())
    }

    pub(crate) fn cancel_run(&mut self, number: u64, why: Option<&Refusal>) -> Result<(), Refusal> {
        let run = self.runs.get(&number).ok_or_else(|| Refusal::not_found("run", &number.to_string()))?;
        if run.goal != Goal::Failover {
            if run.ended_at.is_none() {
                self.vm_records().refuse_released(run)?;
                self.abort_run(number, why);
            }
            return Ok(());
        }
        run.taking_part().try_for_each(|row| self.vm(row.vm).refuse_overwritten())?;
        // A failover is cancelled one VM at a time, even after its run has ended.
        let other = self.vm_records().active_with(&run.peer).filter(|(other, _)| *other != number);
        if let Some((other, _)) = other {
            let remedy = format!("cancel that operation first with {}", Action::SiteCancel.bare());
            let message = format!("another operation (site run {other}) is still in progress");
            return Err(run_error(codes::SITE_RUN, message, &remedy));
        }
        if let Some(run) = self.runs.by_number.edit(&number) {
            (run.cancelled, run.ended_at) = (true, None);
            run.fault.take_if(|fault| fault.code == StepOutcome::FAILED);
        }
        Ok(())
    }

    /// Aborts a run. VMs that it shut down but has not handed over are started again.
    pub(crate) fn abort_run(&mut self, number: u64, why: Option<&Refusal>) {
        let Some(run) = self.runs.by_number.edit(&number) else { return };
        // A finished drill that is only keeping its VMs running does not count as cancelled.
        run.cancelled = run.vms.iter().any(|row| !row.progress.step.is_over()) || why.is_some();
        run.fault = why.cloned().or(run.fault.take().filter(|_| !run.cancelled));
        for row in &mut run.vms {
            self.vms.departures.take_if(&row.vm, |departure| {
                Some(departure.id) == row.progress.failover && departure.state == DepartureState::Preparing
            });
            if !row.progress.step.is_over() {
                row.progress = row.progress.at(RunStep::Cancelled, self.entry.wall);
            }
        }
        self.end_run(number);
    }

    /// Ends a run, including the test failovers of a drill.
    pub(crate) fn end_run(&mut self, number: u64) {
        let Some(run) = self.runs.by_number.edit(&number) else { return };
        run.ended_at.get_or_insert(self.entry.wall);
        self.runs.in_place.take(&run.token);
        self.runs.choices.take(&number);
        for row in &run.vms {
            self.vms.outbound.take_if(&row.vm, |outbound| outbound.token == run.token);
            self.vms.tests.take_if(&row.vm, |test| Some(test.id) == row.progress.failover);
        }
    }

    /// Deletes the oldest finished runs, beginning with those of self-tests, until `run` fits within the limits.
    fn prune_runs_for(&mut self, run: &SiteRun) {
        let rows = |state: &Self| state.runs.values().map(|old| old.vms.len()).sum::<usize>() + run.vms.len();
        let mut is_full = self.runs.len() >= limits::SITE_RUNS;
        while is_full || (self.site.level >= introduced::LARGE_RUNS && rows(self) > limits::RUN_ROWS) {
            // A peer with many runs loses its own first, so that it cannot evict another peer's history.
            let sizes = || self.runs.runs_with(&run.peer).map(|(_, old)| old.vms.len());
            let has_many =
                sizes().count() > limits::SITE_RUNS / 4 || (!is_full && sizes().sum::<usize>() > limits::RUN_ROWS / 4);
            let is_prunable = |old: &SiteRun| old.ended_at.is_some() && (!has_many || old.peer == run.peer);
            let selftest =
                self.runs.iter().find(|(_, old)| old.ended_at.is_some() && self.vm_records().is_selftest_run(old));
            let oldest = selftest.or_else(|| self.runs.iter().find(|(_, old)| is_prunable(old)));
            let oldest = oldest.map(|(number, _)| *number);
            oldest.into_iter().for_each(|oldest| self.runs.forget_hook_results(oldest));
            let Some(pruned) = oldest.and_then(|oldest| self.runs.by_number.take(&oldest)) else { return };
            pruned
                .vms
                .iter()
                .filter_map(|row| Some((oldest?, row.vm)))
                .for_each(|row| _ = self.runs.shutdowns.take(&row));
            if self.site.level >= introduced::LARGE_RUNS {
                self.retain_recovered(&pruned);
            }
            is_full = false;
        }
    }
}
