//! Builds the status and summary text of a site run, shared by the command line, the web page and the report.

use landfall_api::shapes::Utc;
use landfall_api::shapes::failure::ErrorBody;
use landfall_api::shapes::run::{RunCounts, RunOutcome, RunResult, RunState, RunStatus, RunVmStatus};
use landfall_proto::display::{format_duration, format_size};
use landfall_proto::id::{Fqdn, UnixMillis};
use landfall_proto::model::{Action, Goal, Progress, RunChoices, RunStep, RunVm, SiteRun, StepOutcome};
use landfall_proto::replica_record::Resumption;
use landfall_proto::{Class, Refusal};
use landfall_store::State;
use landfall_store::state::{VmRecord, departure_in};

use super::run::obstacles;
use super::run::repeated_commands::{EXCEPTED, can_cancel};
use super::summarize_names;
use crate::codes;
use crate::operations::unreachable_peer::loss_if_died;
use crate::vms::health_rules::known_age_ms;

/// The codes whose remedy can be to wait for a retry, although they are not declared as transient.
const RETRIED: [&str; 11] = [
    codes::CONNECTION_LOST,
    codes::DISK_VIEW,
    codes::DISKS_CHANGED,
    codes::MOVED,
    codes::NOT_HERE,
    codes::NOT_ONE_INSTANT,
    codes::NOT_SENT,
    codes::REPLICA_IN_USE,
    codes::RETURNING,
    codes::RUN_MOVED_ON,
    codes::SESSION_ENDED,
];

/// Formats a count as "1 VM" or "N VMs".
pub fn format_vm_count(count: usize) -> String {
    if count == 1 { "1 VM".to_owned() } else { format!("{count} VMs") }
}

fn seconds_between(from: UnixMillis, to: UnixMillis) -> u64 {
    to.0.saturating_sub(from.0).div_ceil(1000)
}

fn has_proven_nothing(run: &SiteRun) -> bool {
    run.goal == Goal::Drill && run.vms.iter().all(|row| row.progress.proof.is_none())
}

/// Returns the state of `run`. A drill that keeps its VMs running has its result before it ends.
pub fn run_state(run: &SiteRun) -> RunState {
    let is_kept = run.goal == Goal::Drill && run.options.keep && run.vms.iter().all(|row| row.progress.step.is_over());
    match run {
        SiteRun { ended_at: None, .. } if !is_kept => RunState::Running,
        SiteRun { cancelled: true, fault: None, .. } => RunState::Cancelled,
        _ if run.has_failed() || has_proven_nothing(run) || unprotected_error(run).is_some() => RunState::Failed,
        _ => RunState::Succeeded,
    }
}

/// Builds the status of run `id`, or of a plan if `id` is `None`. `silent_since` is when the peer became unreachable.
pub fn run_status(state: &State, id: Option<u64>, run: &SiteRun, silent_since: Option<UnixMillis>) -> RunStatus {
    let here = state.cap().unwrap_or(&run.peer).clone();
    let by = initiator(run, &here).to_owned();
    let from = if run.arrives && run.goal != Goal::Rewind { run.peer.clone() } else { here.clone() };
    let to = if run.arrives { here } else { run.peer.clone() };
    let is_peer_down = silent_since.is_some();
    let silent_since = silent_since.filter(|since| run.goal == Goal::Failover && *since <= run.begun_at);
    let unprotected =
        state.peers.unprotected.get(&run.peer).filter(|_| matches!(run.goal, Goal::Failover | Goal::Drill));
    let vms: Vec<RunVmStatus> = run.vms.iter().map(|row| vm_status(state, run, row, silent_since)).collect();
    let failed_row = run.taking_part().find(|row| row.progress.fault.is_some());
    let mut status = RunStatus {
        id,
        // Both restore methods are shown as a restore, because Landfall chooses between them.
        goal: if run.goal.is_restore() { Goal::Restore } else { run.goal },
        state: match id {
            None => RunState::Planned,
            Some(id) if run.ended_at.is_none() && state.runs.awaits_steps(id) => RunState::Running,
            Some(_) => run_state(run),
        },
        from,
        to,
        by,
        begun_at: run.begun_at.into(),
        ended_at: run.ended_at.map(Into::into),
        before: run.options.before.map(Into::into),
        start_at: run.options.start_at.map(Into::into),
        recovery_seconds: recovery_seconds(run),
        summary: String::new(),
        title: id.map_or_else(|| kind(run.goal).to_owned(), |id| format!("{} {id}", kind(run.goal))),
        tally: String::new(),
        outcome: RunOutcome::Plain,
        counts: RunCounts::of(&vms),
        vms,
        unprotected: unprotected.into_iter().flatten().map(ToString::to_string).collect(),
        not_covered: crate::plan::site::not_covered(state, run),
        outline: None,
        memory: Vec::new(),
        warnings: Vec::new(),
        blockers: Vec::new(),
        confirm_with: None,
        fault: run.fault.clone().map(|fault| shown_error(state, run, failed_row, fault)),
        downtime_seconds: id.and_then(|id| state.runs.downtime_seconds(id)),
        cancellable: id.is_some() && can_cancel(state, run),
    };
    if status.state == RunState::Failed && !run.has_failed() {
        let nothing = Refusal::new(Class::Failed, codes::NOTHING_PROVEN, "no VM was confirmed to boot")
            .remedy("install the QEMU guest agent, or set a port to probe with `landfall vm set VM --port PORT`");
        status.fault = Some(unprotected_error(run).unwrap_or(nothing).into());
    }
    if status.state == RunState::Running && !run.cancelled && !run.goal.has_two_halves() {
        explain_waits(&mut status.vms);
    }
    status.outcome = outcome(run, &status);
    status.tally = tally(&status);
    status.summary = match run.vms.first().filter(|_| run.goal.is_restore()) {
        Some(row) => restore_summary(run, row, status.state, state.vm(row.vm), &state.runs.choices_of(run)),
        None => run_summary(state, run, &status, is_peer_down),
    };
    let is_timed = has_downtime(run.goal) && status.state != RunState::Running;
    let downtime = status.downtime_seconds.filter(|_| is_timed);
    let qualifier = if run.taking_part().count() > 1 { "longest " } else { "" };
    status
        .summary
        .extend(downtime.map(|seconds| format!(" The {qualifier}downtime was {}.", format_duration(seconds))));
    status
}

/// Returns who started `run`. A failback that is requested at the home site returns there as a request of the other
/// site, and each site that receives a request appends the sender's name.
fn initiator<'a>(run: &'a SiteRun, here: &Fqdn) -> &'a str {
    let relayed = run.by.strip_suffix(&format!(" of {}", run.peer));
    relayed.filter(|by| by.ends_with(&format!(" of {here}"))).unwrap_or(&run.by)
}

/// Returns the name of a run with this `goal`, to begin a title.
pub(super) fn kind(goal: Goal) -> &'static str {
    match goal {
        Goal::Failover => "Failover",
        Goal::Move => "Planned failover",
        Goal::Failback => "Failback",
        Goal::Drill => "Drill",
        _ => "Restore",
    }
}

/// Says for which boot order each VM waits, unless something else blocks it.
fn explain_waits(vms: &mut [RunVmStatus]) {
    let Some(first) = vms.iter().filter(|vm| vm.result == RunResult::Pending).map(|vm| vm.order).min() else { return };
    for vm in vms.iter_mut().filter(|vm| vm.step == RunStep::Waiting && vm.obstacle.is_none() && vm.order > first) {
        vm.words = format!("waiting for the VMs of boot order {first}");
    }
}

fn outcome(run: &SiteRun, status: &RunStatus) -> RunOutcome {
    let is_unproven = status.counts.unproven > 0;
    match (status.state, run.goal) {
        (RunState::Running, _) if run.cancelled => RunOutcome::Cancelling,
        (RunState::Succeeded, _) if is_unproven => RunOutcome::Unproven,
        (RunState::Failed, Goal::Drill) if is_unproven && !run.has_failed() => RunOutcome::Unproven,
        (RunState::Succeeded, Goal::Drill) => RunOutcome::Passed,
        _ => RunOutcome::Plain,
    }
}

fn tally(status: &RunStatus) -> String {
    let RunCounts { total, booted, unproven, failed, off, cancelled } = status.counts;
    let vms = format_vm_count(total);
    let counts = [
        (booted, "booted"),
        (unproven, "started without proof of boot"),
        (failed, "failed"),
        (off, "left off"),
        (cancelled, "cancelled"),
    ];
    let parts: Vec<String> =
        counts.iter().filter(|(count, _)| *count > 0).map(|(count, words)| format!("{count} {words}")).collect();
    match (status.state, counts.iter().find(|(count, _)| *count == total)) {
        _ if status.outcome == RunOutcome::Cancelling => format!("Being cancelled for {vms}"),
        (RunState::Running, _) => format!("{} of {vms} done", booted + unproven + failed + off + cancelled),
        (RunState::Cancelled, _) => format!("Cancelled for {vms}"),
        _ if parts.is_empty() => format!("{vms}: none started"),
        (_, Some((_, words))) => format!("{vms} {words}"),
        (_, None) => format!("{vms}: {}", parts.join(", ")),
    }
}

/// Converts an error of `run` that concerns the VM of `row`. Its remedy was written where the error arose, perhaps by
/// another version. That of a retried error promises the retry, which a run that is over never makes.
fn shown_error(state: &State, run: &SiteRun, row: Option<&RunVm>, error: Refusal) -> ErrorBody {
    let is_retried = codes::is_transient(&error.code) || RETRIED.contains(&error.code.as_str());
    if !(is_retried && error.is_retryable() && (run.ended_at.is_some() || run.cancelled)) {
        return error.into();
    }
    let check = row.map_or("doctor".to_owned(), |row| format!("vm show {}", state.vm(row.vm).argument()));
    error.remedy(format!("run `landfall {check}` to find the cause, then repeat the command")).into()
}

/// Returns true if a run is measured by its downtime, because it stops VMs in order to restart them. A failover or a
/// drill is measured by its recovery time instead.
pub fn has_downtime(goal: Goal) -> bool {
    !matches!(goal, Goal::Failover | Goal::Drill)
}

/// Returns the summary for the preview of cancelling `run`.
pub fn cancel_summary(run: &SiteRun) -> String {
    match run.goal {
        Goal::Failover => format!("After the cancellation, start the VMs at {} if they are off there.", run.peer),
        Goal::Drill => "The drill would be cancelled, and its test copies deleted.".to_owned(),
        goal => format!("The {} would be cancelled.", goal.word()),
    }
}

/// Returns the warnings of a planned failback: which old images it overwrites, and where it saves them first.
pub fn overwrite_warnings(run: &SiteRun, status: &RunStatus) -> Vec<String> {
    let warning = |in_rounds: bool| {
        let moving = run.taking_part().filter(|row| run.plans_rounds(row) == in_rounds && !stays_here(run, row));
        let names: Vec<String> = moving.map(|row| row.name.to_string()).collect();
        // A failback through a replica stores the branch in that replica, and a VM may be new to its destination.
        let (which, saved_at) = if in_rounds { ("The", &status.from) } else { ("Any", &status.to) };
        (!names.is_empty()).then(|| {
            format!(
                "{which} old disk images of {} at {} will be overwritten. Their present content is saved at \
                 {saved_at} first, as a branch that expires after a week unless it has unreplicated changes.",
                summarize_names(&names),
                status.to
            )
        })
    };
    [true, false].into_iter().filter_map(warning).collect()
}

/// Returns true if the VM of a failback already runs at this site, so that it only needs to be protected again.
pub(super) fn stays_here(run: &SiteRun, row: &RunVm) -> bool {
    run.arrives && row.progress.failover.is_some() && row.progress.point.is_none()
}

/// Returns true if the VM has moved, but a full disk keeps it from replicating back.
fn is_left_unprotected(progress: &Progress) -> bool {
    progress.step == RunStep::Done
        && obstacles::plain_obstacle(progress).is_some_and(|obstacle| obstacle.code == codes::DISK_FULL)
}

/// Returns the error of a move or failback that has left a VM unprotected.
fn unprotected_error(run: &SiteRun) -> Option<Refusal> {
    let row = run.vms.iter().find(|row| run.goal.has_two_halves() && is_left_unprotected(&row.progress))?;
    let full = obstacles::plain_obstacle(&row.progress)?;
    Some(Refusal { message: format!("{} has moved, but is not protected: {}", row.name, full.message), ..full })
}

/// Returns the time until the last VM was ready. For a guest that never responded, its start time is used, because the
/// time spent waiting for it says nothing about its boot.
fn recovery_seconds(run: &SiteRun) -> Option<u64> {
    let rows = || run.taking_part().map(|row| &row.progress);
    let last = rows().filter_map(|row| row.proof.as_ref().map(|(at, _)| *at).or(row.started_at)).max()?;
    let first = if run.goal.has_two_halves() { rows().filter_map(|row| row.started_at).min()? } else { run.begun_at };
    rows().all(|row| row.step >= RunStep::Booted).then(|| seconds_between(first, last))
}

/// Returns the result of a run for one VM.
pub fn vm_result(progress: &Progress) -> RunResult {
    match progress.step {
        RunStep::LeftOut if progress.stays_off => RunResult::Off,
        RunStep::LeftOut => RunResult::LeftOut,
        _ if progress.fault.is_some() => RunResult::Failed,
        RunStep::Cancelled => RunResult::Cancelled,
        step if step < RunStep::Booted => RunResult::Pending,
        _ if progress.proof.is_some() => RunResult::Booted,
        _ if progress.stays_off => RunResult::Off,
        _ => RunResult::Unproven,
    }
}

fn describe_progress(run: &SiteRun, progress: &Progress, ready_seconds: Option<u64>) -> String {
    let fault = progress.fault.as_ref().map_or("", |fault| &fault.message);
    // A failback and a restore count from 0 again for each round and each disk.
    let has_passes = matches!(run.goal, Goal::Failback | Goal::Restore);
    let percent = match progress.percent {
        Some(percent) if has_passes => format!(" in passes (this pass: {percent} %)"),
        Some(percent) => format!(": {percent} %"),
        None => String::new(),
    };
    let description = match (vm_result(progress), &progress.proof) {
        (RunResult::Failed, _) => format!("failed: {fault}"),
        (RunResult::LeftOut, _) => format!("left out: {fault}"),
        (RunResult::Off, _) if !fault.is_empty() => format!("stays off: {fault}"),
        (RunResult::Off, _) => "stays off".to_owned(),
        (RunResult::Cancelled, _) => "cancelled".to_owned(),
        (RunResult::Booted, Some((_, proof))) => {
            format!("ready after {} ({proof})", format_duration(ready_seconds.unwrap_or_default()))
        }
        (RunResult::Booted | RunResult::Unproven, _) => "started, unproven".to_owned(),
        (RunResult::Pending, _) => match progress.step {
            RunStep::Waiting if progress.percent.is_some() => {
                format!("still running; fetching changes{percent}")
            }
            RunStep::Stopped if run.goal == Goal::Restore => format!("off; fetching changes{percent}"),
            RunStep::Released if run.goal == Goal::Restore => format!("writing disk images{percent}"),
            RunStep::Protecting => format!("being protected{percent}"),
            RunStep::Writing | RunStep::Prepared if progress.percent.is_some() => {
                format!("writing disk images{percent}")
            }
            RunStep::Writing => "being prepared".to_owned(),
            RunStep::Prepared => "ready to move".to_owned(),
            RunStep::Stopping => "shutting down".to_owned(),
            RunStep::Stopped => "off; final changes sent".to_owned(),
            RunStep::Released => "handed over".to_owned(),
            RunStep::Starting => "starting".to_owned(),
            RunStep::Booting => "booting".to_owned(),
            _ => "waiting".to_owned(),
        },
    };
    let description = match progress.copied_bytes.0 {
        0 => description,
        bytes => format!("{description}; {} copied", format_size(bytes)),
    };
    match progress.step {
        RunStep::Finishing if run.goal == Goal::Drill => format!("{description}; being verified"),
        RunStep::Finishing => format!("{description}; being protected again"),
        _ => description,
    }
}

/// Returns up to when the VM of `row` has its writes. An imported failover continues with newer data than its point.
fn data_time(state: &State, run: &SiteRun, row: &RunVm) -> Option<UnixMillis> {
    let (vm, is_open) = (state.vm(row.vm), run.goal == Goal::Failover && run.ended_at.is_none());
    let continues = is_open && vm.failover().is_some_and(|failover| Some(failover.point) == row.progress.point);
    match vm.awaits_start().filter(|_| continues) {
        Some(Resumption::Running | Resumption::Images) => Some(run.begun_at),
        Some(Resumption::Point(_, taken_at)) => Some(taken_at),
        None => row.progress.taken_at,
    }
}

fn vm_status(state: &State, run: &SiteRun, row: &RunVm, silent_since: Option<UnixMillis>) -> RunVmStatus {
    let (progress, data_time) = (&row.progress, data_time(state, run, row));
    let ready_seconds =
        progress.started_at.zip(progress.proof.as_ref()).map(|(start, (at, _))| seconds_between(start, *at));
    let if_died = data_time.zip(silent_since).and_then(|(taken_at, since)| loss_if_died(taken_at, since));
    let damage_error =
        progress.fault.as_ref().filter(|fault| fault.code == codes::DISK_DAMAGED && progress.step == RunStep::LeftOut);
    // The run keeps a VM's former result until the cancellation has reached that VM.
    let is_being_undone = run.cancelled
        && run.ended_at.is_none()
        && run.goal == Goal::Failover
        && matches!(vm_result(progress), RunResult::Booted | RunResult::Unproven);
    let obstacle = obstacles::shown_obstacle(state, run, row).filter(|_| !is_left_unprotected(progress));
    RunVmStatus {
        uuid: row.vm,
        name: row.name.to_string(),
        order: row.boot.order,
        step: progress.step,
        since: progress.since.into(),
        result: if is_being_undone { RunResult::Pending } else { vm_result(progress) },
        is_excepted: progress.fault.as_ref().is_some_and(|fault| fault.code == EXCEPTED),
        words: if is_being_undone {
            "being cancelled".to_owned()
        } else {
            describe_progress(run, progress, ready_seconds)
        },
        node: progress.node.clone(),
        memory_bytes: state.vm(row.vm).plan().map(|plan| plan.profile.memory).filter(|bytes| *bytes > 0),
        point: progress
            .point
            .map(|point| point.sequence)
            .filter(|number| *number != landfall_proto::message::rounds::UNSTORED),
        taken_at: progress.taken_at.filter(|_| !run.goal.has_two_halves()).map(Into::into),
        root: progress.point.map(|point| point.root.into()),
        loss_seconds: data_time
            // In a run with two halves, the field only tells that there are writes to save.
            .filter(|taken_at| run.goal.has_two_halves() || known_age_ms(*taken_at, run.begun_at).is_some())
            .map(|taken_at| seconds_between(taken_at, run.begun_at)),
        loss_if_died: if_died.map(Into::into),
        proven_at: state.vm(row.vm).proven().map(|proven| proven.at.into()),
        started_at: progress.started_at.map(Into::into),
        ready_seconds,
        proof: progress.proof.as_ref().map(|(_, proof)| proof.clone()),
        verify_seconds: progress.verified.map(|(_, millis)| millis.div_ceil(1000)),
        branch: progress.branch.map(|branch| branch.to_string()),
        notes: progress.note.iter().cloned().chain(damage_error.and_then(|fault| fault.remedy.clone())).collect(),
        obstacle: obstacle.map(|obstacle| shown_error(state, run, Some(row), obstacle)),
        fault: progress.fault.clone().map(|fault| shown_error(state, run, Some(row), fault)),
    }
}

fn restore_summary(
    run: &SiteRun,
    RunVm { name, progress, .. }: &RunVm,
    state: RunState,
    vm: VmRecord<'_>,
    choices: &RunChoices,
) -> String {
    let (is_rewind, primary) = (run.goal == Goal::Rewind, vm.primary());
    let pause_note = match primary.is_some_and(|primary| primary.paused.is_some()) {
        true => format!(" Its replication is paused until you run {}.", vm.advise(Action::Resume)),
        false => String::new(),
    };
    // A restore that a pause keeps from sending ends at once, and its row keeps the pause as the obstacle.
    let is_unsent = !is_rewind
        && progress.note.is_some()
        && (progress.obstacle.is_some() || progress.fault.as_ref().is_some_and(|why| why.code == codes::CANNOT_SEND));
    let number = progress.point.map_or(0, |point| point.sequence);
    let (point, peer) = (format!("point {number} of {}", Utc(progress.taken_at.unwrap_or_default())), &run.peer);
    match state {
        RunState::Planned if is_rewind => {
            format!(
                "{name} would be powered off and restarted from {point}. Its current disks would be kept at this \
                 site as a branch."
            )
        }
        RunState::Succeeded if is_rewind && primary.is_none() => {
            format!("{name} is restored to {point}. It is still failed over.")
        }
        RunState::Failed if is_rewind && progress.note.is_some() => {
            format!("The restore of {name} to {point} failed after stopping the VM.")
        }
        RunState::Planned => format!("{name} would be restored to {point}."),
        RunState::Running if !is_rewind && progress.step == RunStep::Finishing => {
            format!("{name} is restored to {point}, but its restored disks are not replicated to {peer} yet.")
        }
        RunState::Running => format!("{name} is being restored to {point}."),
        _ if is_unsent => {
            format!("{name} is restored to {point}, but its restored disks were not replicated to {peer}.{pause_note}")
        }
        RunState::Succeeded if !pause_note.is_empty() => format!("{name} is restored to {point}.{pause_note}"),
        RunState::Succeeded => format!("{name} is restored to {point}, and protected by {peer}."),
        // The note, which names the undo point, is set just before the first write.
        _ if progress.note.is_some() => {
            format!("The restore of {name} to {point} failed after writing to its images.")
        }
        _ if choices.discard_damaged => {
            format!("{name} is not restored, and its damaged images may already have been deleted. Repeat the restore.")
        }
        _ => format!("{name} is not restored, and its images are unchanged."),
    }
}

/// Says how many of the `count` VMs that `run` would bring to the site `to` would start there.
fn describe_planned_starts(run: &SiteRun, count: usize, to: &Fqdn) -> String {
    let off = run.taking_part().filter(|row| run.goal.has_two_halves() && row.progress.stays_off);
    let off = Vec::from_iter(off.map(|row| row.name.to_string()));
    let starts = format!("{} would start at {to}.", format_vm_count(count.saturating_sub(off.len())));
    if off.is_empty() { starts } else { format!("{starts} These would move, but stay off: {}.", summarize_names(&off)) }
}

fn run_summary(state: &State, run: &SiteRun, status: &RunStatus, is_peer_down: bool) -> String {
    let (vm_count, operation, to) = (format_vm_count(run.taking_part().count()), run.goal.word(), &status.to);
    let RunCounts { booted, unproven, failed, .. } = status.counts;
    let started = run.taking_part().filter(|row| row.progress.started_at.is_some()).count();
    let succeeded = run.taking_part().count().saturating_sub(failed);
    let report = format!("`landfall site report {} > {operation}.html`", status.id.unwrap_or_default());
    let all_stay_here = run.goal == Goal::Failback && run.arrives && run.taking_part().all(|row| stays_here(run, row));
    // A failed hook script is reported separately, unless it caused the run to be canceled.
    let hook_error = run.fault.as_ref().filter(|fault| fault.code == StepOutcome::FAILED && !run.cancelled);
    let warning_text = start_warnings(run.taking_part().map(|row| (row.name.as_str(), &row.progress)));
    let unprotected: Vec<String> =
        run.vms.iter().filter(|row| is_left_unprotected(&row.progress)).map(|row| row.name.to_string()).collect();
    let sentence = match (status.state, run.goal, run.fault.as_ref().filter(|_| hook_error.is_none())) {
        (RunState::Planned, ..) if all_stay_here => format!("{vm_count} would be protected by {} again.", status.from),
        (RunState::Planned, ..) => describe_planned_starts(run, succeeded, to),
        (RunState::Running, ..) if run.cancelled => format!("The {operation} is being cancelled."),
        (RunState::Running, ..) => format!("The {operation} of {vm_count} is under way."),
        (RunState::Cancelled, ..) => format!("The {operation} was cancelled."),
        (_, Goal::Move | Goal::Failback, Some(fault)) if started > 0 => {
            format!("{started} of {vm_count} started at {to}, but a later step failed: {}.", fault.message)
        }
        (_, _, Some(fault)) => format!("The {operation} was aborted: {}.", fault.message),
        (_, Goal::Drill, _) => {
            let keep_hint = format!(" The VMs keep running until you run {}.", Action::SiteCancel.bare());
            let keep_hint = if run.ended_at.is_none() { keep_hint.as_str() } else { "" };
            format!(
                "{booted} of {vm_count} booted, {unproven} unproven, {failed} failed.{warning_text}{keep_hint} Report: {report}"
            )
        }
        (_, Goal::Failover, _) => {
            let advice = after_failover(state, run, is_peer_down).unwrap_or_default();
            format!("{succeeded} of {vm_count} came up here.{warning_text}{advice}")
        }
        _ if all_stay_here => format!("{succeeded} of {vm_count} at {to} are protected by {} again.", status.from),
        _ if failed > 0 => format!("{succeeded} of {vm_count} moved to {to} without errors."),
        _ if !unprotected.is_empty() => format!(
            "{vm_count} moved to {to}. Replication of {} has not resumed, because a disk is full.",
            summarize_names(&unprotected)
        ),
        (_, Goal::Move, _)
            if run.options.keep && run.taking_part().any(|row| state.vm(row.vm).live_cascade().is_some()) =>
        {
            format!("{vm_count} moved to {to}, which keeps forwarding to the third site. Replication is not reversed.")
        }
        _ => format!("{vm_count} moved to {to}, protected by {}.", status.from),
    };
    hook_error.map(|fault| format!("A hook script failed ({}). ", fault.message)).unwrap_or_default() + &sentence
}

/// Returns the advice at the end of a failover's summary. It follows the VMs' present state, because the run may be
/// long past.
fn after_failover(state: &State, run: &SiteRun, is_peer_down: bool) -> Option<String> {
    let peer = &run.peer;
    let lead = if is_peer_down { format!("Once {peer} is back, run") } else { "Next, run".to_owned() };
    let vms = || run.vms.iter().map(|row| state.vm(row.vm));
    let is_taken_over = |row: &RunVm| {
        row.progress.failover == Some(departure_in(run, row.vm)) && state.vm(row.vm).takeover_here().is_some()
    };
    let can_fail_back = |vm: VmRecord<'_>| match vm.failover() {
        Some(failover) => !failover.state.is_over(),
        None => vm.home().is_some() && vm.primary().is_some() && !vm.is_leaving_or_branched(),
    };
    if vms().any(|vm| vm.awaits_choice()) {
        Some(format!(" {peer} has its own version too (split brain); run `landfall status` to see how to choose one."))
    } else if run.vms.iter().any(is_taken_over) {
        Some(format!(" {lead} `landfall status` to see how to keep this site's version."))
    } else {
        vms().any(can_fail_back).then(|| format!(" {lead} {}.", Action::SiteFailback.bare()))
    }
}

/// Returns a sentence for the summary if VMs started with a note, such as one about an unplugged adapter.
fn start_warnings<'a>(rows: impl Iterator<Item = (&'a str, &'a Progress)>) -> String {
    let started = rows.filter(|(_, progress)| matches!(vm_result(progress), RunResult::Booted | RunResult::Unproven));
    let noted: Vec<(&str, &str)> =
        started.filter_map(|(name, progress)| Some((name, progress.note.as_deref()?))).collect();
    match noted.as_slice() {
        [] => String::new(),
        [(name, note)] => format!(" {name} started with a warning ({note})."),
        _ => {
            let names: Vec<String> = noted.iter().map(|(name, _)| (*name).to_owned()).collect();
            format!(" {} started with warnings; see their notes.", summarize_names(&names))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn site_operation_summary_names_vms_that_started_with_warnings() {
        let well = Progress { step: RunStep::Booted, ..Progress::default() };
        let unplugged = Progress { note: Some("an adapter is not connected".to_owned()), ..well.clone() };
        let waiting = Progress { step: RunStep::Waiting, ..unplugged.clone() };
        assert_eq!(start_warnings([("db", &well), ("web", &waiting)].into_iter()), "");
        assert_eq!(
            start_warnings([("db", &well), ("web", &unplugged)].into_iter()),
            " web started with a warning (an adapter is not connected)."
        );
        assert_eq!(
            start_warnings([("db", &unplugged), ("web", &unplugged)].into_iter()),
            " db, web started with warnings; see their notes."
        );
    }
}
