//! Site runs: failovers, moves, failbacks, drills and restores, each with a row for every VM that it concerns.
//!
//! The commands that begin, advance and end a run change its VMs too, and are in `vms::operation::site_runs`.

mod hooks;

use std::ops::Deref;

use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::{
    Action, FailoverId, Goal, Moment, Progress, RunChoices, RunStep, RunVm, SiteRun, StepOutcome,
};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::state::cluster::Entry;
use crate::state::part::{ByValue, Keyed, part};
use crate::state::table::Table;

part! {
    /// The latest runs, with their options and results. Reads as the table of runs.
    pub struct Runs {
        /// The latest runs, by number.
        pub(crate) by_number: Table<u64, SiteRun> = 106,
        /// For each peer, the first rows of a large run that has not begun yet.
        pub(crate) beginning: Table<Fqdn, SiteRun> = 118 as ByValue,
        /// The options of the runs that are under way, by their numbers.
        pub(crate) choices: Table<u64, RunChoices> = 145,
        /// The failbacks that may overwrite a VM's disks directly (`--in-place`), by their run tokens.
        pub in_place: Table<FailoverId, ()> = 140,
        /// The results of hook scripts, by run number and event.
        steps: Table<(u64, Moment), Vec<StepOutcome>> = 123,
        /// When each VM of a run was asked to shut down, by the number of the run.
        pub(crate) shutdowns: Table<(u64, VmId), UnixMillis> = 146,
    }
}

impl Keyed<Fqdn> for SiteRun {
    fn key(&self) -> Fqdn {
        self.peer.clone()
    }
}

impl Deref for Runs {
    type Target = Table<u64, SiteRun>;

    fn deref(&self) -> &Self::Target {
        &self.by_number
    }
}

/// Adds to `choices` the option that the `force` flag of `run` implies. Requests and older sites still use that flag.
pub fn with_force(run: &SiteRun, mut choices: RunChoices) -> RunChoices {
    *match run.goal {
        Goal::Restore => &mut choices.in_place,
        goal if goal.has_two_halves() => &mut choices.overcommit,
        _ => &mut choices.may_run_twice,
    } |= run.options.force;
    choices
}

/// Returns the ID of the planned failover of `vm` in `run`. Both sites derive the same ID.
pub fn departure_in(run: &SiteRun, vm: VmId) -> FailoverId {
    FailoverId(run.token.0 ^ vm.0.as_u128())
}

pub(crate) fn run_error(code: &str, message: String, remedy: &str) -> Refusal {
    Refusal::new(Class::Refused, code, message).remedy(remedy)
}

/// Returns the remedy for a command that a run blocks. `what` names the run.
pub(crate) fn watch_or_cancel(what: &str) -> String {
    format!("run `landfall site status` to see the progress, or {} to cancel {what}", Action::SiteCancel.bare())
}

pub(crate) fn stale_run_error(run: u64) -> Refusal {
    run_error(
        codes::RUN_MOVED_ON,
        format!("site run {run} changed state while this request was being processed"),
        "see `landfall site status`",
    )
}

impl Runs {
    /// Returns the options committed with `run`, or `None` if it began below level 8 or has ended.
    pub fn committed_choices(&self, run: &SiteRun) -> Option<&RunChoices> {
        self.choices.get(&self.half(&run.peer, run.token)?.0)
    }

    /// Returns the effective options of `run`, whichever version began it.
    pub fn choices_of(&self, run: &SiteRun) -> RunChoices {
        let mut choices =
            self.committed_choices(run).cloned().unwrap_or_else(|| with_force(run, RunChoices::default()));
        // The older API sets this option separately, after the run has begun.
        choices.in_place |= self.in_place.contains(&run.token);
        choices
    }

    /// Returns the longest downtime in site run `number`: from a VM's shutdown until its guest responded or, if no
    /// response is recorded, until the VM started.
    pub fn downtime_seconds(&self, number: u64) -> Option<u64> {
        let vm_downtime = |row: &RunVm| {
            let up = row.progress.proof.as_ref().map(|(at, _)| *at).or(row.progress.started_at)?;
            Some(up.0.saturating_sub(self.shutdowns.get(&(number, row.vm))?.0).div_ceil(1000))
        };
        self.get(&number)?.taking_part().filter_map(vm_downtime).max()
    }

    pub(crate) fn record_findings(&mut self, run: u64, findings: &[(String, String)]) {
        if let Some(run) = self.by_number.edit(&run) {
            run.findings = Some(findings.to_vec());
        }
    }

    pub(crate) fn fail_in_site_run(&mut self, entry: Entry, vm: VmId, why: &Refusal) {
        let is_open = |run: &SiteRun| run.arrives && run.row(vm).is_some_and(|row| !row.progress.step.is_over());
        let number = self.active().find(|(_, run)| is_open(run)).map(|(number, _)| number);
        let rows = number.and_then(|number| self.by_number.edit(&number)).into_iter().flat_map(|run| &mut run.vms);
        for row in rows.filter(|row| row.vm == vm) {
            let failed = Progress { fault: Some(why.clone()), ..row.progress.at(RunStep::Failed, entry.wall) };
            row.progress = failed.bounded(SiteRun::TEXT_MAX);
        }
    }

    pub(crate) fn allow_in_place(&mut self, number: u64) -> Result<(), Refusal> {
        let run = self.get(&number).ok_or_else(|| stale_run_error(number))?;
        if !matches!(run.goal, Goal::Failback) {
            return Err(Refusal::invalid("run", &number.to_string(), "name a failback"));
        }
        if run.ended_at.is_none() {
            self.in_place.put(run.token, ());
        }
        Ok(())
    }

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

    /// Fails if `vm` is being restored.
    pub(crate) fn refuse_restoring(&self, vm: VmId) -> Result<(), Refusal> {
        let Some((number, _, row)) = self.restore_of(vm) else { return Ok(()) };
        let remedy = format!(
            "repeat this command once `landfall site status {number}` shows that the restore has finished. If \
             its host is lost permanently, run `landfall node remove` to abort the restore"
        );
        Err(Refusal::new(Class::Refused, codes::SITE_RUN, format!("{} is being restored", row.name)).remedy(remedy))
    }

    /// Returns the unfinished runs: any restores and self-tests, and at most one other run per peer.
    pub fn active(&self) -> impl Iterator<Item = (u64, &SiteRun)> {
        self.iter().filter(|(_, run)| run.ended_at.is_none()).map(|(number, run)| (*number, run))
    }

    /// The runs with `peer`, newest first.
    pub fn runs_with<'a>(&'a self, peer: &Fqdn) -> impl Iterator<Item = (u64, &'a SiteRun)> + use<'a> {
        let runs = self.iter().filter(|(_, run)| run.peer == *peer);
        runs.map(|(number, run)| (*number, run)).collect::<Vec<_>>().into_iter().rev()
    }

    /// Returns this site's half of the run with `peer` that both sites know by the ID `token`.
    pub fn half(&self, peer: &Fqdn, token: FailoverId) -> Option<(u64, &SiteRun)> {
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
