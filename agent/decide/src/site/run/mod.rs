//! The state machine of a run: a site operation such as a failover, drill, move, failback or restore.
//!
//! A run has one row per VM, and the leader derives its next actions from the rows. All progress is committed, so a new
//! leader can continue the run. This file starts VMs in boot order. `planned_move` has the earlier steps of runs in
//! which both sites take part.

mod cancellation;
pub mod cpu_proof;
pub mod move_in;
pub mod obstacles;
mod planned_move;
pub mod repeated_commands;
pub mod restore;
mod rounds;

use std::collections::{BTreeMap, BTreeSet};

use landfall_api::shapes::values::Step;
use landfall_proto::display::format_duration;
use landfall_proto::id::{MemberId, UnixMillis, VmId};
use landfall_proto::level::Since;
use landfall_proto::message::site::{GuestSigns, Signs};
use landfall_proto::model::{FailoverState, FailoverStep, Goal, Moment, Progress, RunStep, RunVm, SiteRun};
use landfall_proto::{Class, Refusal, feature};
use landfall_store::State;
use landfall_store::state::departure_in;
use landfall_vm::site::ADDRESSES_NOT_SET;

use crate::codes;
use crate::failover::pending_start;
use crate::vms::reason::CHECK_LOG_REMEDY;
use crate::vms::verb::newer_data_error;

/// How long a VM may keep failing to start or stop. Its node retries every second.
const ERROR_TIMEOUT_MINUTES: u64 = 1;
/// How long to wait for the previous boot group, a retryable error, or a guest that is not expected to respond.
const STEP_TIMEOUT_MINUTES: u64 = 5;
/// How long a guest, a node or the other site may remain unresponsive.
const UNREACHABLE_MINUTES: u64 = 15;
/// The timeout for obstacles that delay a VM but never fail it.
const NO_TIMEOUT: u64 = u64::MAX;
/// Number of recovery points that a drill verifies concurrently. More would only cause disk seeks.
const VERIFICATIONS_MAX: usize = 2;

/// The other site's record (half) of a run in which both sites take part.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerRun {
    /// The other site's current record.
    Half(Box<SiteRun>),
    /// The other site has no record of the run.
    Missing,
    /// The other site has been unreachable for this many milliseconds.
    Silent(u64),
}

/// An action that the leader must perform for a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RunAction {
    /// Commit a VM's progress, optionally together with a failover step.
    Advance(VmId, Box<Progress>, Option<FailoverStep>),
    /// Make the given node the VM's replica host.
    HandOver(VmId, MemberId),
    /// Start the failed-over VM on the given node, because its current host is lost.
    Restart(VmId, MemberId),
    /// Check the VM's recovery point, and start its failover or test failover.
    Start(VmId),
    /// Verify the VM's recovery point by reading it back.
    Verify(VmId),
    /// Ask the other site to give up its old copy, and reverse the replication.
    Reverse(VmId),
    /// Make the other site the VM's replication target and home.
    Reroute(VmId),
    /// Run the hook scripts.
    Steps(Moment),
    /// Hand all VMs over to the other site.
    Release,
    /// Cancel the run, with the error that caused it, if any.
    Cancel(Option<Refusal>),
    /// End the run.
    End,
}

impl RunAction {
    /// Returns the VM that the action concerns, or `None` if it concerns the whole run.
    pub fn vm(&self) -> Option<VmId> {
        match self {
            Self::Advance(vm, ..)
            | Self::HandOver(vm, _)
            | Self::Restart(vm, _)
            | Self::Start(vm)
            | Self::Verify(vm)
            | Self::Reverse(vm)
            | Self::Steps(Moment::VmReady(vm))
            | Self::Reroute(vm) => Some(*vm),
            Self::Steps(_) | Self::Release | Self::Cancel(_) | Self::End => None,
        }
    }
}

/// A run and all the inputs that determine its next actions.
#[derive(Clone, Copy, Debug)]
pub struct RunContext<'a> {
    /// The committed state.
    pub state: &'a State,
    /// The run, as committed in `state`.
    pub run: &'a SiteRun,
    /// The status of each VM as observed by its node. VMs on unreachable nodes are absent.
    pub signs: &'a BTreeMap<VmId, Signs>,
    /// The other site's record of the run, for a move or failback.
    pub peer_run: &'a PeerRun,
    /// The nodes that are up.
    pub live: &'a BTreeSet<MemberId>,
    /// The current time.
    pub now: UnixMillis,
    /// The length of a minute in milliseconds.
    pub minute_ms: u64,
}

/// Returns the node to query for the status of a VM in `run`.
pub fn node_to_query(state: &State, run: &SiteRun, row: &RunVm) -> Option<MemberId> {
    let vm = state.vm(row.vm);
    let test_host = vm.test().filter(|_| run.goal == Goal::Drill).map(|test| test.node);
    let running_host = vm.failover().map(|failover| failover.host).or_else(|| vm.primary()?.sender);
    let planned_host = || Some(state.cluster.member_named(row.progress.node.as_ref()?)?.id);
    if run.goal == Goal::Restore {
        return planned_host();
    }
    let writing_host = state.vm(row.vm).inbound_step().and_then(|_| state.vm(row.vm).inbound_host());
    test_host.or(writing_host).or(running_host).or(vm.replica().map(|replica| replica.host)).or_else(planned_host)
}

fn advance(row: &RunVm, progress: Progress, step: Option<FailoverStep>) -> Option<RunAction> {
    (progress != row.progress || step.is_some()).then(|| RunAction::Advance(row.vm, Box::new(progress), step))
}

fn run_error(code: &str, message: impl Into<String>, remedy: impl Into<String>) -> Refusal {
    Refusal::new(Class::Failed, code, message).remedy(remedy)
}

fn status_remedy(row: &RunVm) -> String {
    format!("run `landfall failover status {}` to see the next step", row.vm)
}

fn host_unreachable_error(row: &RunVm) -> Refusal {
    run_error(codes::NODE_SILENT, "the VM's host does not answer", format!("start that host; {}", status_remedy(row)))
}

fn failover_ended_error(row: &RunVm) -> Refusal {
    run_error(codes::TAKEN_BACK, "another command ended the VM's failover", status_remedy(row))
}

impl RunContext<'_> {
    /// Returns the actions that are due now.
    pub fn due_actions(&self) -> Vec<RunAction> {
        if self.run.cancelled {
            return self.cancel_actions();
        }
        if let Some(action) = self.cancel_or_release() {
            return vec![action];
        }
        let mut open_rows = self.run.vms.iter().filter(|row| !row.progress.step.is_over()).peekable();
        if open_rows.peek().is_none() {
            let is_kept =
                self.run.goal == Goal::Drill && self.run.options.keep && !self.has_passed(self.run.begun_at, 24 * 60);
            return if is_kept { Vec::new() } else { vec![RunAction::End] };
        }
        open_rows.filter_map(|row| self.next_action(row)).collect()
    }

    /// Decides how to continue after an action for `row` failed with `refusal`.
    pub fn handle_refusal(&self, row: &RunVm, refusal: &Refusal) -> Option<RunAction> {
        match refusal.code.as_str() {
            codes::RUN_MOVED_ON => None,
            // The VM's host is back and has its images, so starting there loses nothing.
            codes::NODE_ANSWERS => self.start_on_replica_host(row),
            // The VM's recovery point is still being read.
            codes::TIMED_OUT => self.block_on(row, refusal, NO_TIMEOUT),
            // The VM's old copy is shutting down.
            codes::NOT_YIELDED | codes::PRIMARY_RUNS | codes::PRIMARY_UNKNOWN if !self.run.arrives => {
                self.block_on(row, refusal, NO_TIMEOUT)
            }
            codes::STALE_EPOCH | codes::MOVING | codes::SEEDING | codes::NOT_REPLICATING => {
                self.block_on(row, refusal, STEP_TIMEOUT_MINUTES)
            }
            _ if refusal.is_retryable() => self.block_on(row, refusal, STEP_TIMEOUT_MINUTES),
            _ => self.fail(row, refusal.clone()),
        }
    }

    fn next_action(&self, row: &RunVm) -> Option<RunAction> {
        let (step, is_move) = (row.progress.step, self.run.goal.has_two_halves());
        let unreversed = self.state.vm(row.vm).failover().filter(|failover| {
            matches!(failover.state, FailoverState::Running | FailoverState::Completed)
                && Some(failover.id) == row.progress.failover
        });
        match (step, unreversed) {
            _ if self.run.goal == Goal::Restore => self.handle_restore(row),
            _ if !self.run.arrives => self.handle_departure(row),
            _ if self.state.vm(row.vm).inbound_step().is_some() => self.handle_failback(row),
            _ if self.run.is_moving_in(row) => self.handle_move_in(row),
            _ if is_move && step < RunStep::Starting => self.handle_arrival(row),
            (RunStep::Starting, _) => self.handle_starting(row),
            // The VM was already failed over to its home, so the run only restores its replication.
            (_, Some(failover)) if is_move && failover.order.is_none() => match failover.state {
                FailoverState::Running if !self.state.vm(row.vm).keeps_earlier_points() => {
                    advance(row, row.progress.clone(), Some(FailoverStep::Complete { id: failover.id }))
                }
                _ => Some(RunAction::Reverse(row.vm)),
            },
            // Reverse replication while the VM boots, because the wait for an unresponsive guest is long.
            (_, Some(failover)) if self.needs_reprotection(row) => {
                advance(row, row.progress.clone(), Some(FailoverStep::Reverse { id: failover.id }))
            }
            (RunStep::Booting, _) => self.handle_booting(row),
            (RunStep::Booted, _) => self.handle_booted(row),
            (RunStep::Finishing, _) if self.needs_reprotection(row) => self.await_reprotection(row),
            (RunStep::Finishing, _) => Some(RunAction::Verify(row.vm)),
            _ => self.handle_waiting(row),
        }
    }

    /// Returns true if the run must wait until the other site has a recovery point of the VM.
    fn needs_reprotection(&self, row: &RunVm) -> bool {
        let was_sent = self.state.vm(row.vm).rewound_under().is_some() || self.state.vm(row.vm).primary().is_some();
        let replicates_back = self.run.goal.has_two_halves() && !self.state.runs.stays_failed_over(row.vm);
        replicates_back || (self.run.goal == Goal::Rewind && was_sent)
    }

    fn has_passed(&self, since: UnixMillis, minutes: u64) -> bool {
        self.now.0.saturating_sub(since.0) >= minutes.saturating_mul(self.minute_ms)
    }

    /// Returns an error if the VM of `row` has been shutting down or off for too long.
    fn overdue_error(&self, row: &RunVm) -> Option<Refusal> {
        pending_start::overdue_error(
            self.state,
            row.vm,
            pending_start::DeadlineClock { time: self.now, minute_ms: self.minute_ms },
        )
    }

    fn progress_at(&self, row: &RunVm, step: RunStep) -> Progress {
        Progress { copied_bytes: self.copied_bytes(row), ..row.progress.at(step, self.now) }
    }

    /// Returns the progress of `row` at `percent`. The amount is updated only with that, or it would fill the log.
    fn progress_by(&self, row: &RunVm, percent: Option<u8>) -> Progress {
        let copied_bytes =
            if percent == row.progress.percent { row.progress.copied_bytes } else { self.copied_bytes(row) };
        Progress { percent, obstacle: None, copied_bytes, ..row.progress.clone() }
    }

    /// Returns the largest amount that has been reported, since a host forgets its count when it restarts.
    fn copied_bytes(&self, row: &RunVm) -> Since<10, u64> {
        let here = self.signs.get(&row.vm).map(|signs| signs.copied_bytes);
        let reported = here.max(self.peer_progress(row).map(|remote| remote.copied_bytes));
        let is_recorded = self.state.level_with(&self.run.peer) >= feature::COPIED_BYTES;
        reported.filter(|_| is_recorded).unwrap_or_default().max(row.progress.copied_bytes)
    }

    fn fail(&self, row: &RunVm, fault: Refusal) -> Option<RunAction> {
        advance(row, Progress { fault: Some(fault), ..self.progress_at(row, RunStep::Failed) }, None)
    }

    /// Returns true if all VMs in earlier boot groups are ready or have timed out.
    fn is_boot_turn(&self, row: &RunVm) -> bool {
        let is_settled = |Progress { step, since, obstacle, .. }: &Progress| match step {
            RunStep::Starting | RunStep::Booting => self.has_passed(*since, STEP_TIMEOUT_MINUTES),
            RunStep::Stopped => self.has_passed(row.progress.since, STEP_TIMEOUT_MINUTES),
            _ => {
                *step >= RunStep::Booted
                    || obstacle.as_ref().is_some_and(|(_, at)| self.has_passed(*at, STEP_TIMEOUT_MINUTES))
            }
        };
        self.run.vms.iter().filter(|other| other.boot.order < row.boot.order).all(|other| is_settled(&other.progress))
    }

    /// Returns the action that changes the replica host if the plan chose a second copy's node for its free memory.
    fn switch_host(&self, row: &RunVm) -> Option<RunAction> {
        let (replica, to) =
            (self.state.vm(row.vm).replica()?, self.state.cluster.member_named(row.progress.node.as_ref()?)?.id);
        let is_due = to != replica.host && replica.in_sync.contains(&to) && self.live.contains(&to);
        is_due.then_some(RunAction::HandOver(row.vm, to))
    }

    fn handle_waiting(&self, row: &RunVm) -> Option<RunAction> {
        if let Some(failover) = self.state.vm(row.vm).failover().filter(|_| self.run.goal == Goal::Failover) {
            if row.progress.failover == Some(failover.id) {
                return self.restart_on_planned_host(row, failover.host);
            }
            // The primary site may have handed the VM over since the plan was made.
            let planned = row.progress.point.map(|point| point.sequence);
            if self.run.options.before.is_some() && planned.is_none_or(|planned| planned < failover.point.sequence) {
                if planned.is_some() && repeated_commands::may_rewind(self.state, self.run, row.vm) {
                    return self.is_boot_turn(row).then_some(RunAction::Start(row.vm));
                }
                return self.fail(
                    row,
                    planned.map_or_else(|| failover_ended_error(row), |at| newer_data_error(self.state, row.vm, at)),
                );
            }
            if self.state.vm(row.vm).awaits_start().is_some() && !self.is_boot_turn(row) {
                return None;
            }
            let node = self.state.cluster.members.get(&failover.host).map(|member| member.node.clone());
            let (failover, point) = (Some(failover.id), Some(failover.point));
            return advance(row, Progress { failover, point, node, ..self.progress_at(row, RunStep::Starting) }, None);
        }
        self.is_boot_turn(row).then(|| self.switch_host(row).unwrap_or(RunAction::Start(row.vm)))
    }

    /// Restarts a failed-over VM on the host that the plan chose, unless that is the current `host`.
    fn restart_on_planned_host(&self, row: &RunVm, host: MemberId) -> Option<RunAction> {
        let to = self.state.cluster.member_named(row.progress.node.as_ref()?)?.id;
        if to == host {
            self.start_on_replica_host(row)
        } else {
            self.is_boot_turn(row).then_some(RunAction::Restart(row.vm, to))
        }
    }

    /// Advances a failed-over VM to `Starting` on its current host.
    fn start_on_replica_host(&self, row: &RunVm) -> Option<RunAction> {
        let host = self.state.vm(row.vm).failover()?.host;
        let node = self.state.cluster.members.get(&host).map(|member| member.node.clone());
        advance(row, Progress { node, ..self.progress_at(row, RunStep::Starting) }, None)
    }

    /// Returns true if the VM is still being stopped in order to restart from the run's recovery point.
    fn is_rewinding(&self, row: &RunVm) -> bool {
        row.progress.failover.is_some()
            && self.state.vm(row.vm).rewinds_to().is_some_and(|to| Some(to) == row.progress.point)
    }

    fn handle_starting(&self, row: &RunVm) -> Option<RunAction> {
        if self.is_rewinding(row) {
            let Some(signs) = self.signs.get(&row.vm) else {
                return self.block_on(row, &host_unreachable_error(row), UNREACHABLE_MINUTES);
            };
            return self.update_obstacle(row, signs.fault.as_ref(), UNREACHABLE_MINUTES);
        }
        let vm = self.state.vm(row.vm);
        let failover_id = vm.failover().filter(|failover| !failover.state.is_over()).map(|failover| failover.id);
        let failback_id = vm.primary().map(|_| departure_in(self.run, row.vm));
        if ![failover_id, vm.test().map(|test| test.id), vm.lineage(), failback_id].contains(&row.progress.failover) {
            return self.fail(row, failover_ended_error(row));
        }
        let Some(signs) = self.signs.get(&row.vm) else {
            return self.block_on(row, &host_unreachable_error(row), UNREACHABLE_MINUTES);
        };
        // libvirt lists a VM as running while it tries to start it.
        if signs.running == Some(true) && Step::of(&signs.step) != Some(Step::Starting) {
            let started_at = Some(self.now);
            let note = signs.note.clone().or_else(|| row.progress.note.clone());
            return advance(
                row,
                Progress { started_at, note, stays_off: false, ..self.progress_at(row, RunStep::Booting) },
                None,
            );
        }
        // Once this site is the VM's primary site, the VM's node no longer reports a failover step.
        let is_off = vm.primary().is_some() && signs.running == Some(false);
        if Step::of(&signs.step) != Some(Step::Stopped) && !is_off {
            // Nothing can end a write that hangs, and the VM starts as soon as it completes.
            let is_writing = signs.fault.as_ref().is_some_and(|fault| fault.code == codes::WRITE_STALLED);
            let minutes = if is_writing { NO_TIMEOUT } else { ERROR_TIMEOUT_MINUTES };
            return self.update_obstacle(row, signs.fault.as_ref(), minutes);
        }
        let has_command = vm.spec().is_some_and(|spec| !spec.launch.command.is_empty());
        if has_command && !row.progress.stays_off && !self.state.vm(row.vm).stays_off() {
            return self.handle_unexpected_stop(row, signs);
        }
        let note = (!has_command).then(|| "the VM has no start command, so only its images are prepared".to_owned());
        let note = signs.note.clone().or(note).or_else(|| row.progress.note.clone());
        advance(row, Progress { stays_off: true, note, ..self.progress_at(row, RunStep::Booted) }, None)
    }

    fn handle_unexpected_stop(&self, row: &RunVm, signs: &Signs) -> Option<RunAction> {
        let stopped = run_error(
            codes::VM_STOPPED,
            "the VM has stopped",
            CHECK_LOG_REMEDY.replace("status VM", &format!("status {}", row.vm)),
        );
        self.block_on(row, signs.fault.as_ref().unwrap_or(&stopped), ERROR_TIMEOUT_MINUTES)
    }

    fn handle_booting(&self, row: &RunVm) -> Option<RunAction> {
        let Some(signs) = self.signs.get(&row.vm) else {
            return self.block_on(row, &host_unreachable_error(row), UNREACHABLE_MINUTES);
        };
        let note = match (&row.progress.note, &signs.note) {
            (Some(recorded), Some(new)) if !recorded.contains(new) => Some(format!("{new}; {recorded}")),
            (recorded, new) => recorded.clone().or(new.clone()),
        };
        let booted = Progress { note, ..self.progress_at(row, RunStep::Booted) };
        let since = row.progress.since;
        let (is_drill, proven) = (self.run.goal == Goal::Drill, self.state.vm(row.vm).proven());
        let verdict = match &signs.guest {
            GuestSigns::Answers(proof) => {
                let fault =
                    signs.fault.clone().filter(|fault| fault.code == ADDRESSES_NOT_SET).or(booted.fault.clone());
                Some(Progress { proof: Some((self.now, proof.clone())), fault, ..booted })
            }
            _ if signs.running == Some(false) => return self.handle_unexpected_stop(row, signs),
            GuestSigns::Silent(what) => {
                // A drill may have confirmed the boot through a port that is unreachable on the production network.
                let is_port = row.boot.port.is_some_and(|port| signs.guest == GuestSigns::of_port(port, false));
                let is_expected = is_port || (is_drill && proven.is_some());
                let minutes = if is_expected || is_drill { UNREACHABLE_MINUTES } else { STEP_TIMEOUT_MINUTES };
                let message =
                    format!("no response from {what} for {}", format_duration(minutes * self.minute_ms / 1000));
                let remedy = "run `landfall site report > report.html` and check the VM's screenshot in the report";
                self.has_passed(since, minutes).then(|| match is_expected {
                    true => Progress { fault: Some(run_error(codes::NOT_READY, message, remedy)), ..booted },
                    false => Progress { note: booted.note.clone().or(Some(message)), ..booted },
                })
            }
            GuestSigns::Unaskable => {
                let is_awaited =
                    row.boot.port.is_some() || self.run.taking_part().any(|other| other.boot.order > row.boot.order);
                let wait_ms = proven.map_or(self.minute_ms, |proven| proven.after_ms);
                (!is_awaited || self.now.0.saturating_sub(since.0) >= wait_ms).then_some(booted)
            }
            GuestSigns::Unknown => self.has_passed(since, UNREACHABLE_MINUTES).then_some(booted),
        };
        verdict.map_or_else(|| self.update_obstacle(row, None, NO_TIMEOUT), |progress| advance(row, progress, None))
    }

    fn handle_booted(&self, row: &RunVm) -> Option<RunAction> {
        let rows_at = |step| self.run.vms.iter().filter(move |other| other.progress.step == step);
        if self.run.goal == Goal::Drill && !self.run.options.skip_verify {
            // Wait for all VMs, because verification would slow down those whose boot is being timed.
            let all_are_ready = self.run.vms.iter().all(|other| other.progress.step >= RunStep::Booted);
            let mut next =
                rows_at(RunStep::Booted).take(VERIFICATIONS_MAX.saturating_sub(rows_at(RunStep::Finishing).count()));
            let is_next = all_are_ready && next.any(|other| other.vm == row.vm);
            return advance(row, self.progress_at(row, RunStep::Finishing), None).filter(|_| is_next);
        }
        let next = if self.needs_reprotection(row) { RunStep::Finishing } else { terminal_step(&row.progress) };
        advance(row, self.progress_at(row, next), None)
    }
}

/// Returns the terminal step of a VM that has nothing left to do: `Failed` if it has an error, otherwise `Done`.
pub fn terminal_step(progress: &Progress) -> RunStep {
    if progress.fault.is_some() { RunStep::Failed } else { RunStep::Done }
}

#[cfg(test)]
mod halves_tests;
#[cfg(test)]
mod operator_tests;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod world_tests;
