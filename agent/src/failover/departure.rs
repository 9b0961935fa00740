//! Carries out a planned failover on the host that sends the VM: shuts the VM down, sends its final change set,
//! releases the right to run it, and asks the other site to take it over.

use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::values::Step;
use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::message::site::{SiteAnswer, SiteRequest};
use landfall_proto::model::{Action, Departure, DepartureState, DiskSpec, FailoverStep, PointName, Primary};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};

use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{VmReport, VmState};
use tokio::time::{Instant, sleep, timeout};

use crate::codes;
use crate::decide::failover::next_task::Task;
use crate::decide::failover::{final_point, handover_request, is_release_blocked, pending_start, step_after_response};
use crate::decide::site::space_check;
use crate::failover::admission::peer;
use crate::failover::admission::remote_state::{RemoteState, query_remote_state};
use crate::failover::context::{FailoverContext, VmTasks};
use crate::failover::hosts::{LocalVms, pending_starts};
use crate::failover::own_disks::OwnImages;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, network::peers, network::rpc};
use crate::send::senders::Senders;
use crate::send::source::unsupported_disks;
use crate::send::spool::record::SenderRecord;

/// How often the sender's statistics are polled.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for one wait for the final change set. The wait is then retried, and the sender is not interrupted.
const FINAL_SYNC_TIMEOUT: Duration = Duration::from_secs(600);

/// Minutes that a backlog or a failing final change set may delay the failover before it is cancelled.
const MAX_DELAY_MINUTES: u64 = 5;

/// How often the other site is polled for the state of a VM that it has taken over.
const REMOTE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// How long the two sites may take to check the disk space for a VM.
const SPACE_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

fn not_acknowledged_error(primary: &Primary, vm: &str) -> Refusal {
    let message = format!("the other site has not confirmed receiving the final changes of {} yet", primary.vm.name);
    Refusal::new(Class::Failed, codes::NOT_SENT, message).field("vm").remedy(format!(
        "run `landfall vm show {vm}` to see the reason, or {} to cancel the failover",
        Action::Cancel.of(vm)
    ))
}

/// Stops VMs of this host and hands them to the other site.
pub(super) struct Departures {
    node: Node,
    senders: Senders,
    tasks: Arc<VmTasks>,
    local: Arc<LocalVms>,
    disks: Arc<OwnImages>,
}

impl Departures {
    pub(super) fn new(context: &FailoverContext, local: Arc<LocalVms>, disks: Arc<OwnImages>) -> Arc<Self> {
        let FailoverContext { node, senders, tasks, .. } = context.clone();
        Arc::new(Self { node, senders, tasks, local, disks })
    }

    pub(super) async fn advance_departure(
        &self,
        vm: VmId,
        departure: Departure,
        primary: Primary,
    ) -> Result<(), Refusal> {
        // Lock first, in every state: this host may have rebooted and be about to start the VM.
        self.local.lock(vm, true).await?;
        match departure.state {
            DepartureState::Preparing => match self.ensure_can_finish(vm) {
                Ok(()) => self.stop_and_release(vm, &departure, &primary).await,
                Err(why) => self.cancel_departure(vm, &departure, why).await,
            },
            state => {
                let step = match state {
                    DepartureState::Departed(_) => Step::Departed,
                    DepartureState::Recalling(_) => Step::Recalling,
                    _ => Step::Released,
                };
                self.tasks.set_step(vm, step, None);
                self.local.stop_primary(vm).await?;
                if matches!(state, DepartureState::Departed(_)) {
                    let mut states = self.node.consensus.watch_state();
                    let changed = states.wait_for(|state| state.vm(vm).departure() != Some(&departure));
                    if timeout(REMOTE_POLL_INTERVAL, changed).await.is_ok() {
                        return Ok(());
                    }
                }
                self.request_handover(vm, &departure, &primary).await?;
                match state {
                    DepartureState::Departed(_) => self.check_remote_start(&primary).await,
                    _ => Ok(()),
                }
            }
        }
    }

    /// Fails if there is no point in waiting: replication of `vm` is paused, or the VM has been off past its deadline.
    fn ensure_can_finish(&self, vm: VmId) -> Result<(), Refusal> {
        self.senders.ensure_not_paused(vm)?;
        pending_start::overdue_error(&self.node.state(), vm, pending_starts::now(&self.node)).map_or(Ok(()), Err)
    }

    /// Cancels a planned failover that cannot finish, so that the VM does not stay off. If the VM is part of a site
    /// run, returns `why` instead, and the run rolls back all its VMs.
    async fn cancel_departure(&self, vm: VmId, departure: &Departure, why: Refusal) -> Result<(), Refusal> {
        if self.node.state().runs.run_of(vm).is_some() {
            return Err(why);
        }
        self.tasks.commit_step(vm, FailoverStep::Recall { id: departure.id }).await?;
        let message = format!(
            "the planned failover of VM {vm} was cancelled because {}; \
             the VM stays at this site, so fix the cause and repeat the failover",
            why.message
        );
        self.node.events.record(Happening::warning("failover_cancelled", message).vm(vm).node(&self.node.name));
        Ok(())
    }

    /// Clears the VM's pending start once the other site runs it. Fails with any error that keeps the VM from running
    /// there, so that this site reports the error too.
    async fn check_remote_start(&self, primary: &Primary) -> Result<(), Refusal> {
        match query_remote_state(&self.node, &self.node.state(), primary).await {
            RemoteState::Kept(refusal) => Err(refusal),
            // Keep waiting only for a VM with a launch command. Other VMs are started manually.
            RemoteState::Off if !primary.vm.launch.command.is_empty() => Ok(()),
            RemoteState::Runs | RemoteState::Off | RemoteState::Untold => {
                pending_starts::clear_pending_start(&self.node, primary.vm.id).await
            }
            RemoteState::Silent => Ok(()),
        }
    }

    /// Stops the VM, waits until its final changes are acknowledged, and releases the right to run it.
    async fn stop_and_release(&self, vm: VmId, departure: &Departure, primary: &Primary) -> Result<(), Refusal> {
        let last_step = self.node.failover_progress.lock().get(&vm).and_then(|status| Step::of(&status.step));
        self.tasks.set_step(vm, Step::Stopping, None);
        // The plan checked this too, but possibly on another host, and the VM may have changed since.
        if let Some(obstacle) = self.local.obstacle_to_stop(&primary.vm).await? {
            let remedy = obstacle.remedy.clone().unwrap_or_default();
            let cancel = self.node.state().vm(vm).advise(Action::Cancel);
            return Err(obstacle.remedy(format!("run {cancel} to cancel this failover; {remedy}")));
        }
        if let Some(report) = self.node.vms.vm(vm) {
            self.replicated_disks(&report)?;
            if self.backlog_if_running(vm).is_some() {
                return self.wait_for_backlog(vm, departure).await;
            }
            if let Some(fault) = self.sender_error(vm).filter(|_| report.state == VmState::Running) {
                // Keep the VM running. Otherwise it would be off for as long as the sender fails.
                self.senders.trigger_cycle(vm);
                return Err(fault);
            }
            if report.state == VmState::Running && !self.recheck_admission(departure, primary).await? {
                return Ok(());
            }
        }
        self.local.stop_primary(vm).await?;
        let stopped_report = self.local.wait_until_stopped(vm).await?;
        if let Some(obstacle) = self.local.obstacle_to_stop(&primary.vm).await? {
            // The VM was saved, as `libvirt-guests` does at host shutdown. Moving it would lose its memory state.
            return self.cancel_departure(vm, departure, obstacle).await;
        }
        let disks = self.replicated_disks(&stopped_report)?;
        if last_step == Some(Step::Stopping) {
            // Clear the previous attempt's error, or the site run would give up during the final transfer.
            self.tasks.set_error(vm, Task::Depart, None);
        }
        self.tasks.set_step(vm, Step::Sending, None);
        let point =
            match timeout(FINAL_SYNC_TIMEOUT, self.wait_for_final_point(&stopped_report, departure, &disks)).await {
                Ok(Ok(point)) => point,
                Ok(Err(why)) => return self.cancel_departure(vm, departure, why).await,
                Err(_) => return Err(not_acknowledged_error(primary, &self.node.state().vm(vm).argument())),
            };
        let Some(point) = point else { return Ok(()) };
        if is_release_blocked(&self.node.state(), vm) {
            self.tasks.set_step(vm, Step::Held, None);
            self.tasks.set_error(vm, Task::Depart, None);
            let mut states = self.node.consensus.watch_state();
            drop(
                states
                    .wait_for(|state| !is_release_blocked(state, vm) || state.vm(vm).departure() != Some(departure))
                    .await,
            );
        }
        if self.node.state().vm(vm).departure() != Some(departure) {
            return Ok(());
        }
        if self.local.wait_until_stopped(vm).await?.run != stopped_report.run {
            let message = format!("the disks of {} may have changed since it was stopped", primary.vm.name);
            return Err(Refusal::new(Class::Failed, codes::DISKS_CHANGED, message)
                .remedy("do not start the VM; Landfall retries automatically")
                .field("vm"));
        }
        self.tasks.commit_step(vm, FailoverStep::Release { id: departure.id, point }).await?;
        let message =
            format!("{} was handed over to {} at recovery point {}", primary.vm.name, primary.to, point.sequence);
        self.node.events.record(Happening::info("failover_released", message).vm(vm).node(&self.node.name));
        Ok(())
    }

    /// Repeats the preflight and disk space checks, and returns true if the VM may be stopped. The plan may be hours
    /// old, or date from when the other site was unreachable.
    async fn recheck_admission(&self, departure: &Departure, primary: &Primary) -> Result<bool, Refusal> {
        let vm = primary.vm.id;
        let state = self.node.state();
        // Skip memory and disk space for a site run, which sums its VMs at the other site.
        let is_in_run = state.runs.run_of(vm).is_some();
        let overcommit = is_in_run || state.vm(vm).overcommitted() == Some(&departure.id);
        let mut admission = Box::pin(peer::request_admission(&self.node, &state, primary, overcommit)).await;
        if !overcommit && admission.pending.is_none() {
            let shortage = timeout(SPACE_CHECK_TIMEOUT, Box::pin(self.no_space_error(primary))).await;
            admission.obstacles.extend(shortage.ok().flatten());
        }
        if self.node.state().vm(vm).departure() != Some(departure) {
            return Ok(false);
        }
        match admission.obstacles.into_iter().next() {
            Some(why) => self.cancel_departure(vm, departure, why).await.map(|()| false),
            None => admission.pending.map_or(Ok(true), Err),
        }
    }

    /// Returns an error if the other site reports too little disk space for the VM. As in the plan, a check that fails
    /// does not block the failover.
    async fn no_space_error(&self, primary: &Primary) -> Option<Refusal> {
        let (mut load, _) = self.disks.space_for_departure(primary.vm.id, primary.to.clone()).await.ok()?;
        let state = self.node.state();
        space_check::omit_home_images(&state, &mut load);
        let (peer, request) = (state.peers.get(&primary.to)?, rpc::site(SiteRequest::Needs(vec![load])));
        let reply = peers::ask_peer_within(&self.node, peer, &request, SPACE_CHECK_TIMEOUT).await;
        let Ok(Ok(SiteAnswer::Needs(needs))) = reply else { return None };
        let why = space_check::no_space_error(&space_check::shortages(&primary.to, needs))?;
        Some(Refusal { message: format!("there is {}", why.message), ..why })
    }

    /// Returns the sender's backlog error, but only while `vm` is still running.
    fn backlog_if_running(&self, vm: VmId) -> Option<Refusal> {
        self.senders
            .backlog_error(vm)
            .filter(|_| self.node.vms.vm(vm).is_some_and(|report| report.state == VmState::Running))
    }

    /// Waits a few minutes for the backlog of `vm` to drain, and otherwise cancels the failover: an operator would not
    /// expect a shutdown days later.
    async fn wait_for_backlog(&self, vm: VmId, departure: &Departure) -> Result<(), Refusal> {
        let until = Instant::now() + Duration::from_millis(MAX_DELAY_MINUTES * self.node.config.testing.minute_ms());
        while let Some(backlog) = self.backlog_if_running(vm)
            && self.node.state().vm(vm).departure() == Some(departure)
        {
            if Instant::now() >= until {
                return self.cancel_departure(vm, departure, backlog).await;
            }
            self.tasks.set_error(vm, Task::Depart, Some(backlog));
            sleep(CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits for a recovery point with the final content of all `disks` of the stopped VM.
    ///
    /// Returns `None` if the failover has changed or this host is no longer the sender. Fails if replication is paused
    /// or keeps failing.
    async fn wait_for_final_point(
        &self,
        stopped_report: &VmReport,
        departure: &Departure,
        disks: &[DiskTarget],
    ) -> Result<Option<PointName>, Refusal> {
        let vm = stopped_report.vm.id;
        let error_timeout = Duration::from_millis(MAX_DELAY_MINUTES * self.node.config.testing.minute_ms());
        let acknowledged = || self.senders.peer_sender_status(vm).and_then(|status| status.acknowledged);
        let previous_sequence = acknowledged().map_or(0, |point| point.sequence);
        let mut last_healthy = Instant::now();
        loop {
            if let Some(point) = acknowledged().filter(|_| planted::is(Bug::ReleasedBeforeLastWrites)) {
                return Ok(Some(PointName { sequence: point.sequence, root: point.root }));
            }
            self.senders.trigger_cycle(vm);
            let off_since = self.senders.sender_folder(vm).off_since(stopped_report.run);
            if let Some(point) = final_point(previous_sequence, off_since, acknowledged().as_ref())
                && self.point_has_disks(vm, point, disks).await
            {
                return Ok(Some(point));
            }
            let state = self.node.state();
            let is_sender = state.vm(vm).primary().is_some_and(|primary| primary.sender == Some(self.node.me));
            if state.vm(vm).departure() != Some(departure) || !is_sender {
                return Ok(None);
            }
            self.ensure_can_finish(vm)?;
            let fault = self.sender_error(vm);
            // The VM is off, so say what it waits for. A site run would give up at the first error instead.
            if state.runs.run_of(vm).is_none() {
                self.tasks.set_error(vm, Task::Depart, fault.clone());
            }
            match fault {
                Some(fault) if last_healthy.elapsed() >= error_timeout => return Err(fault),
                Some(_) => {}
                None => last_healthy = Instant::now(),
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn sender_error(&self, vm: VmId) -> Option<Refusal> {
        self.senders.peer_sender_status(vm)?.fault
    }

    /// Returns the guest disks that are not excluded. Fails while any of them is not replicated at its full size,
    /// because the VM would arrive without that data.
    fn replicated_disks(&self, report: &VmReport) -> Result<Vec<DiskTarget>, Refusal> {
        let (state, vm) = (self.node.state(), report.vm.id);
        let primary = state.vm(vm).primary().ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
        let must_be_replicated =
            |disk: &&DiskSpec| is_disk_of_guest(disk.target.as_str()) && !primary.excluded.contains(&disk.target);
        let is_sent = |disk: &DiskSpec| {
            primary.vm.disks.iter().any(|sent| sent.target == disk.target && sent.bytes >= disk.bytes)
        };
        if let Some(reason) = self.senders.peer_sender_status(vm).and_then(|status| status.reading.0.left_out) {
            return Err(unsupported_disks::move_blocked_error(primary, &reason));
        }
        let required_disks = || report.vm.disks.iter().filter(must_be_replicated);
        let Some(disk) = required_disks().find(|disk| !is_sent(disk)) else {
            return Ok(required_disks().map(|disk| disk.target.clone()).collect());
        };
        let message =
            format!("disk {} of {} is new or has grown, and is not replicated yet", disk.target, primary.vm.name);
        let vm = state.vm(vm).argument();
        Err(Refusal::new(Class::Failed, codes::NOT_SENT, message).field("vm").remedy(format!(
            "the failover continues automatically once the disk is replicated; run `landfall vm show {vm}` to \
             check progress, or {} to cancel",
            Action::Cancel.of(&vm)
        )))
    }

    /// Returns true if `point` includes all `disks`. Points omit an added disk until its initial replication is done.
    async fn point_has_disks(&self, vm: VmId, point: PointName, disks: &[DiskTarget]) -> bool {
        let folder = self.senders.folder_path(vm);
        let record = blocking(move || Ok(SenderRecord::read(&folder))).await;
        record_shows_disks(record.ok().flatten(), point, disks)
    }

    /// Asks the other site to take over or decline the VM, and commits the answer.
    async fn request_handover(&self, vm: VmId, departure: &Departure, primary: &Primary) -> Result<(), Refusal> {
        let state = self.node.state();
        let request = handover_request(&state.vm(vm), departure);
        let (Some(request), Some(point)) = (request, departure.state.released()) else { return Ok(()) };
        let peer = state.peers.get(&primary.to).ok_or_else(|| Refusal::not_found("peer", primary.to.as_str()))?;
        let (id, order) = (departure.id, departure.order);
        let answer = peers::ask_peer(&self.node, peer, &rpc::release(vm, id, order, point, request)).await??;
        let Some(step) = step_after_response(id, departure.state, answer) else { return Ok(()) };
        let message = match &step {
            FailoverStep::Departed { .. } => format!("{} has taken over {}", primary.to, primary.vm.name),
            _ => format!("{} did not take over {}, so the VM stays at this site", primary.to, primary.vm.name),
        };
        self.tasks.commit_step(vm, step).await?;
        self.node.events.record(Happening::info("failover_handed", message).vm(vm).node(&self.node.name));
        Ok(())
    }
}

/// Returns true if the sender's `record` shows that `point` includes all `disks`.
///
/// A record that is unreadable, or that a resync has cleared, shows nothing. The next acknowledged point rewrites it.
fn record_shows_disks(record: Option<SenderRecord>, point: PointName, disks: &[DiskTarget]) -> bool {
    record.and_then(|record| record.acknowledged).is_some_and(|content| {
        let is_in_point = content.tip.sequence <= point.sequence || content.tip.root == point.root;
        is_in_point && disks.iter().all(|disk| content.disks.iter().any(|(target, _)| target == disk))
    })
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Root;
    use landfall_proto::message::data::Tip;

    use super::*;
    use crate::send::spool::record::PointContent;

    #[test]
    fn recovery_point_counts_as_complete_only_if_sender_state_lists_every_vm_disk() {
        let point = PointName { sequence: 7, root: Root([7; 32]) };
        let disks: Vec<DiskTarget> = vec!["vda".parse().unwrap(), "vdb".parse().unwrap()];
        let record_with = |disks: &[DiskTarget]| {
            let tip = Tip { sequence: point.sequence, root: point.root };
            let disks = disks.iter().map(|disk| (disk.clone(), Root([1; 32]))).collect();
            Some(SenderRecord { acknowledged: Some(PointContent { tip, disks }), ..SenderRecord::default() })
        };
        assert!(record_shows_disks(record_with(&disks), point, &disks));
        assert!(!record_shows_disks(record_with(&disks[..1]), point, &disks));
        assert!(!record_shows_disks(None, point, &disks), "the record is unreadable");
        assert!(!record_shows_disks(Some(SenderRecord::default()), point, &disks), "a resync has cleared the content");
    }
}
