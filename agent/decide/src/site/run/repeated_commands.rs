//! Relates a site command to earlier runs: whether it repeats one in progress, and which run `site cancel` cancels.

use landfall_api::shapes::Utc;
use landfall_proto::id::{Fqdn, UnixMillis, VmId};
use landfall_proto::model::{Action, Advice, Failover, FailoverState, Goal, RunOptions, RunStep, RunVm, SiteRun};
use landfall_proto::planted::{self, Bug};
use landfall_proto::selftest::is_selftest;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::vms::selection::refuse_several;

/// The error code recorded for a VM that was excluded on request.
pub const EXCEPTED: &str = "excepted";

/// The options and VM selection of a site command.
#[derive(Clone, Copy, Debug)]
pub struct RunSelection<'a> {
    /// The options for the run.
    pub options: RunOptions,
    /// Whether to start VMs even if memory is insufficient.
    pub overcommit: bool,
    /// The VMs to include. An empty list means all VMs.
    pub only: &'a [VmId],
    /// The VMs to exclude.
    pub except: &'a [VmId],
}

impl RunSelection<'_> {
    fn includes(&self, vm: VmId) -> bool {
        !self.except.contains(&vm) && (self.only.is_empty() || self.only.contains(&vm))
    }
}

fn has_fault(row: &RunVm, code: &str) -> bool {
    row.progress.fault.as_ref().is_some_and(|fault| fault.code == code)
}

/// Describes how `run` differs from `request` with a verb phrase, such as "has no --before".
fn describe_difference(state: &State, run: &SiteRun, request: &RunSelection<'_>, now: UnixMillis) -> Option<String> {
    let (active, wanted) = (run.options, request.options);
    let time = |option, active: Option<UnixMillis>, wanted| {
        (active != wanted)
            .then(|| active.map_or(format!("has no --{option}"), |at| format!("has --{option} {}", Utc(at))))
    };
    let flag = |option, active, wanted| {
        (active != wanted).then(|| format!("has {}--{option}", if active { "" } else { "no " }))
    };
    let lacks_memory = run.vms.iter().any(|row| has_fault(row, codes::NO_MEMORY));
    let options = time("before", active.before, wanted.before)
        .or(time("start", active.start_at.filter(|start| *start > now), wanted.start_at))
        .or(flag(if run.goal.has_two_halves() { "overcommit" } else { "force" }, active.force, wanted.force))
        .or(flag("skip-verify", active.skip_verify, wanted.skip_verify))
        .or(flag("keep", active.keep && run.goal == Goal::Drill, wanted.keep))
        .or(flag("overcommit", false, request.overcommit && lacks_memory));
    // The destination site's record has no rows for the VMs that were left behind.
    let is_away = |vm: &VmId| {
        let vm = state.vm(*vm);
        let would_come = vm.replica().is_some() || vm.is_leaving_or_branched();
        run.goal == Goal::Failback && run.arrives && vm.is_home() && vm.peer() == Some(&run.peer) && would_come
    };
    let away = state
        .vms
        .primaries
        .keys()
        .chain(state.vms.replicas.keys())
        .copied()
        .filter(|vm| is_away(vm) && !is_selftest(*vm));
    let mut affected_vms = run.vms.iter().map(|row| row.vm).chain(away).chain(request.only.iter().copied());
    let vms = affected_vms.find_map(|vm| {
        let name = state.vm(vm).spec().map_or_else(|| vm.to_string(), |spec| spec.name.to_string());
        match (run.row(vm), request.includes(vm)) {
            (Some(row), false) if row.progress.step != RunStep::LeftOut => Some(format!("includes {name}")),
            (row, true) if row.is_none_or(|row| has_fault(row, EXCEPTED)) => Some(format!("excludes {name}")),
            _ => None,
        }
    });
    vms.or(options)
}

/// Fails if `request` differs from run `number`, which is in progress with the same goal.
pub fn check_same_request(
    state: &State,
    (number, run): (u64, &SiteRun),
    request: &RunSelection<'_>,
    now: UnixMillis,
) -> Result<(), Refusal> {
    let Some(why) = describe_difference(state, run, request, now).filter(|_| !planted::is(Bug::OtherOptionsWatched))
    else {
        return Ok(());
    };
    let message =
        format!("a {} with different options is already under way (run {number}, which {why})", run.goal.word());
    let remedy = match state.vm_records().refuse_released(run) {
        Ok(()) => format!(
            "wait for it to finish, or cancel it with {}; then repeat this command",
            Action::SiteCancel.of(number)
        ),
        Err(_) => format!(
            "it is too late for {}; wait for that run to finish, then repeat this command",
            Action::SiteCancel.bare()
        ),
    };
    Err(Refusal::new(Class::Refused, codes::OTHER_OPTIONS, message).remedy(remedy))
}

/// Returns the VM's current failover if `run` started it. A run also tracks failovers that existed before it.
pub fn failover_started_by<'a>(state: &'a State, run: &SiteRun, row: &RunVm) -> Option<&'a Failover> {
    let is_own = |entry: &&Failover| Some(entry.id) == row.progress.failover && entry.started_at >= run.begun_at;
    state.vm(row.vm).failover().filter(is_own)
}

/// Returns true if `run` may stop `vm`, which was already at this site, and restart it from the `--before` time.
///
/// A VM that was already recovered requires `--force`, so that repeating a command does not undo the work done since.
pub fn may_rewind(state: &State, run: &SiteRun, vm: VmId) -> bool {
    let record = state.vm(vm);
    let is_final = |entry: &&Failover| matches!(entry.state, FailoverState::Completed | FailoverState::Reversing);
    let since = record
        .failover()
        .filter(is_final)
        .map(|entry| entry.started_at)
        .or(record.primary().map(|entry| entry.created_at));
    let is_requested = run.goal == Goal::Failover && run.options.before.is_some();
    is_requested
        && since.is_some_and(|since| since <= run.begun_at)
        && (state.runs.choices_of(run).may_run_twice || !state.vm(vm).is_recovered())
}

/// Returns an error if a VM was already failed over to this site at the `--before` time of `run`.
///
/// A site failover does not use the points that such a VM has made here, so the run would report success while the VM
/// kept its bad data.
pub fn already_failed_over_error(state: &State, run: &SiteRun) -> Option<Refusal> {
    let before = run.options.before.filter(|before| run.goal == Goal::Failover && *before <= run.begun_at)?;
    let ran_here = |row: &&RunVm| state.vm(row.vm).failover().is_some_and(|entry| entry.started_at < before);
    let RunVm { vm, name, .. } = run.taking_part().find(ran_here)?;
    let before = Utc(before);
    let message =
        format!("{name} was already failed over at {before}, so this failover would not undo its later writes");
    let remedy =
        format!("run `landfall vm restore {vm} --before {before}` to roll the VM back, or skip the VM with --except");
    Some(Refusal::new(Class::Refused, codes::FAILED_OVER, message).field("before").remedy(remedy))
}

/// Returns the command that cancels the failover of `vm`.
pub fn cancel_command(state: &State, vm: VmId) -> Advice {
    let has_begun = |run: &SiteRun| {
        run.goal == Goal::Failover && run.row(vm).is_some_and(|row| failover_started_by(state, run, row).is_some())
    };
    match state.runs.iter().find(|(_, run)| has_begun(run)) {
        Some((number, _)) => Action::SiteCancel.of(number),
        None => state.vm(vm).advise(Action::Cancel).wait(),
    }
}

/// Returns true if `run` is in progress, or has started a failover that is not final.
fn has_open_work(state: &State, run: &SiteRun) -> bool {
    let is_open = |row| failover_started_by(state, run, row).is_some_and(|entry| entry.state == FailoverState::Running);
    run.ended_at.is_none() || (run.goal == Goal::Failover && run.vms.iter().any(is_open))
}

/// Returns true if this site would accept `site cancel` for `run`, and is not already cancelling it.
pub fn can_cancel(state: &State, run: &SiteRun) -> bool {
    let is_cancelling = run.cancelled && run.ended_at.is_none();
    !is_cancelling && has_open_work(state, run) && state.vm_records().refuse_released(run).is_ok()
}

/// Fails if this site has runs with several sites, so that a command which changes "the last run" would be a guess.
pub fn refuse_unnamed_run(state: &State) -> Result<(), Refusal> {
    let known_sites = state.vm_records().known_sites();
    let runs = state.runs.iter().map(|(_, run)| run).filter(|run| !state.vm_records().is_selftest_run(run));
    let runs = runs.filter(|run| known_sites.contains(&&run.peer) || has_open_work(state, run));
    refuse_several(runs.map(|run| &run.peer))
}

/// Returns the run that `site cancel` cancels. Without a `number`, only the latest real run with `peer` is considered.
pub fn run_to_cancel<'a>(
    state: &'a State,
    number: Option<u64>,
    peer: Option<&Fqdn>,
) -> Result<(u64, &'a SiteRun), Refusal> {
    let is_cancellable = |run: &SiteRun| has_open_work(state, run);
    let is_with_peer = |run: &SiteRun| peer.is_none_or(|peer| run.peer == *peer);
    let all = || state.runs.iter().map(|(number, run)| (*number, run)).filter(|(_, run)| is_with_peer(run));
    let runs = || all().filter(|(_, run)| !state.vm_records().is_selftest_run(run));
    if number.is_none() && peer.is_none() && runs().any(|(_, run)| is_cancellable(run)) {
        refuse_unnamed_run(state)?;
    }
    // Skip finished drills, which may have been scheduled since and leave nothing to cancel.
    let last = || runs().filter(|(_, run)| run.goal != Goal::Drill).last();
    let target = number.map_or_else(
        || state.vm_records().active_real_runs().filter(|(_, run)| is_with_peer(run)).last().or_else(last),
        |number| all().find(|(at, _)| *at == number),
    );
    target.filter(|(_, run)| is_cancellable(run)).ok_or_else(|| {
        let nothing_to_cancel = |message: String| Refusal::new(Class::NotFound, codes::NOTHING_TO_CANCEL, message);
        match (target, runs().filter(|(_, run)| is_cancellable(run)).last()) {
            (Some((target, _)), Some((other, run))) => {
                nothing_to_cancel(format!("run {target} made no changes that can be cancelled")).remedy(format!(
                    "to cancel the {} of {}, run {}",
                    run.goal.word(),
                    Utc(run.begun_at),
                    Action::SiteCancel.of(other)
                ))
            }
            _ if state.failovers().any(|vm| vm.is_failed_over() && state.vm(vm.id).imported().is_some()) => {
                let cancel = Action::Cancel.of("VM");
                nothing_to_cancel("no site operation is under way, and an imported failover belongs to none".to_owned())
                    .remedy(format!("to stop a VM and set its writes since the failover aside, run {cancel}"))
            }
            _ => {
                let with = peer.map(|peer| format!(" with {peer}")).unwrap_or_default();
                nothing_to_cancel(format!("no site operation{with} is under way, and there is no failover to cancel"))
                    .remedy("run `landfall site status` to see the next step")
            }
        }
    })
}
