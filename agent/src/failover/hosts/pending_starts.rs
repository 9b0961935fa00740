//! Restarts VMs that were stopped for a move, failback or restore that did not complete.
//!
//! Before a host shuts such a VM down, it commits a *pending start*, so that the restart survives a crash.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::Utc;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, SiteChange};
use landfall_store::State;
use landfall_store::state::PendingStart;
use landfall_vm::instant::Note;
use landfall_vm::service::{MIGRATED_AWAY, VmReport, VmRole, VmState};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::codes;
use crate::decide::failover::pending_start::{self, DeadlineClock, ObservedPower, StartAction};
use crate::failover::hosts::LocalVms;
use crate::node::{Node, vm_service::vm_locations};

/// Delay before a failed start is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The in-memory state of each VM that has a pending start.
pub(in crate::failover) type ShutdownRequests = Arc<Mutex<BTreeMap<VmId, ShutdownRequest>>>;

pub(in crate::failover) struct ShutdownRequest {
    /// The value of [`VmReport::run`] when the guest was asked to shut down.
    run: u64,
    /// The time and error of the last failed start.
    failure: Option<(Instant, Refusal)>,
}

pub(crate) fn now(node: &Node) -> DeadlineClock {
    DeadlineClock { time: node.outside.clock.wall(), minute_ms: node.config.testing.minute_ms() }
}

/// Clears the pending start of `vm`, if it has one.
pub(crate) async fn clear_pending_start(node: &Node, vm: VmId) -> Result<(), Refusal> {
    let Some(operation) = node.state().vm(vm).pending_start().map(|pending| pending.by) else { return Ok(()) };
    node.proposer.commit_change(SiteChange::Settle(vm, operation)).await
}

impl LocalVms {
    pub(in crate::failover) fn prune_shutdown_requests(&self, state: &State) {
        self.shutdown_requests
            .lock()
            .retain(|vm, _| state.vms.pending_starts.contains(vm) || state.vm(*vm).awaits_shutdown().is_some());
    }

    /// Commits a pending start for a running `vm` that is about to be shut down. Returns true if a move or restore is
    /// still waiting for the shutdown.
    pub(in crate::failover) async fn commit_pending_start(&self, vm: VmId) -> Result<bool, Refusal> {
        let state = self.node.state();
        let Some(operation) = state.vm(vm).awaits_shutdown() else { return Ok(false) };
        let recorded = state.vm(vm).pending_start().map(|pending| pending.by);
        let running = self.node.vms.vm(vm).filter(|report| report.state == VmState::Running);
        if let Some(report) = &running {
            self.shutdown_requests.lock().insert(vm, ShutdownRequest { run: report.run, failure: None });
        }
        if recorded != Some(operation) && (running.is_some() || recorded.is_some()) {
            let change = SiteChange::Owe { host: self.node.me, vm, operation };
            self.node.proposer.commit_change(change).await?;
        }
        Ok(true)
    }

    /// Restarts a VM that was stopped here, from the current content of its disks. Fails if it runs on another host.
    pub(in crate::failover) async fn restart_vm(&self, vm: VmId) -> Result<(), Refusal> {
        vm_locations::refuse_running_elsewhere(&self.node, vm, Duration::ZERO).await?;
        self.node.vms.set_power(vm, true).await
    }

    fn start_action(&self, pending: &PendingStart, report: &VmReport) -> StartAction {
        let mut requests = self.shutdown_requests.lock();
        let request = requests.entry(report.vm.id).or_insert(ShutdownRequest { run: report.run, failure: None });
        let power = match report.state {
            VmState::Stopped if request.failure.as_ref().is_some_and(|(at, _)| at.elapsed() < RETRY_PAUSE) => {
                return StartAction::Wait;
            }
            VmState::Stopped => ObservedPower::Off,
            VmState::Running if report.run == request.run => ObservedPower::StillRuns,
            VmState::Running => ObservedPower::RunsAgain,
        };
        pending_start::start_action(pending, power, now(&self.node))
    }

    /// Returns true if this host is responsible for a pending start of the VM, and can act on it now.
    pub(in crate::failover) fn is_start_due(&self, state: &State, report: &VmReport) -> bool {
        let vm = report.vm.id;
        let Some(pending) = state.vm(vm).pending_start().filter(|_| report.role != VmRole::Replica) else {
            return false;
        };
        pending_start::starting_host(state, vm, pending) == self.node.me
            && pending_start::is_due(state, vm)
            && self.start_action(pending, report) != StartAction::Wait
    }

    async fn has_migrated_away(&self, vm: VmId) -> Result<bool, Refusal> {
        Ok(self.node.vms.service()?.obstacles(vm).await?.iter().any(|note| note.code == MIGRATED_AWAY))
    }

    pub(in crate::failover) async fn run_pending_start(&self, vm: VmId) -> Result<(), Refusal> {
        // Catch up first: a host that replays the consensus log sees pending starts that were completed long ago.
        self.node.proposer.commit(Command::Probe).await?;
        let state = self.node.state();
        let is_due = |pending: &&PendingStart| {
            pending_start::starting_host(&state, vm, pending) == self.node.me && pending_start::is_due(&state, vm)
        };
        let Some(pending) = state.vm(vm).pending_start().filter(is_due) else { return Ok(()) };
        let reports = self.node.vms.service()?.list_vm(vm).await?;
        let Some(report) = reports.first() else { return Ok(()) };
        match self.start_action(pending, report) {
            StartAction::Wait => return Ok(()),
            StartAction::Settle => {}
            // The VM is still running elsewhere, possibly on a host whose agent is down.
            StartAction::Start if self.has_migrated_away(vm).await? => {}
            StartAction::Start => {
                if let Err(why) = self.restart_vm(vm).await {
                    self.shutdown_requests
                        .lock()
                        .entry(vm)
                        .and_modify(|request| request.failure = Some((Instant::now(), why)));
                    return Ok(());
                }
                let message = format!(
                    "{} was started again because its planned failover, failback or restore did not complete",
                    report.vm.name
                );
                self.node.events.record(Happening::info("vm_power", message).vm(vm).node(&self.node.name));
            }
        }
        clear_pending_start(&self.node, vm).await
    }

    /// Returns alerts for the local VMs that are still off after their deadline, or that fail to start.
    pub(in crate::failover) fn overdue_starts(&self, state: &State) -> Vec<Note> {
        let overdue = |(&vm, pending): (&VmId, &PendingStart)| {
            let is_off = self.node.vms.vm(vm).is_some_and(|report| report.state == VmState::Stopped);
            let failure = self.shutdown_requests.lock().get(&vm).and_then(|request| request.failure.clone());
            let is_late = now(&self.node).is_overdue(pending) || failure.is_some();
            let why = failure.map(|(_, why)| format!(": {}", why.message)).unwrap_or_default();
            (is_off && is_late && pending_start::starting_host(state, vm, pending) == self.node.me).then(|| Note {
                vm,
                code: codes::START_OVERDUE.to_owned(),
                message: format!(
                    "the VM was shut down at {} for a planned failover, a failback or a restore, and has not \
                     started since{why}",
                    Utc(pending.since)
                ),
                remedy: format!(
                    "run `landfall status` to see what is delaying the start; to keep the VM off, run `landfall \
                     vm stop {vm}`"
                ),
            })
        };
        state.vms.pending_starts.iter().filter_map(overdue).collect()
    }
}
