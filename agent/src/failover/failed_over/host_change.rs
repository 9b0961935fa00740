//! Moves a failed-over VM off its host by way of recovery points, either to the host of its second copy or to its home
//! site.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::values::Step;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, FailbackStep, FailoverId, PointName, Replica, StayChange, StayStep};
use landfall_proto::{Class, Refusal};
use landfall_store::state::PlannedRestart;
use landfall_vm::service::{STOP_DEADLINE, VmReport, VmState};

use crate::codes;
use crate::decide::failover::next_task::Task;
use crate::decide::failover::pending_start;
use crate::decide::replica_host::arrival_times::point_name;
use crate::decide::vms::verb::{failback_command, stay_command};
use crate::failover::context::call_within;
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::instances::InstanceSpec;
use crate::failover::hosts::pending_starts;
use crate::node::vm_service::vm_locations;
use crate::replica_host::receive::live::LiveRounds;
use crate::send::schedule::demand::RequestedPoint;

/// Maximum attempts at a final recovery point. The VM service may notice the last writes only after the VM stops.
const FINAL_POINT_ATTEMPTS: u32 = 3;

impl FailedOverVms {
    /// Commits the recovery point from which the VM restarts. Runs on the new host.
    pub(in crate::failover) async fn commit_restart_point(&self, replica: &Replica) -> Result<(), Refusal> {
        let vm = replica.vm.id;
        self.tasks.set_step(vm, Step::Preparing, Some(vm));
        let Some(running) = self.node.state().vm(vm).running() else { return Ok(()) };
        self.ensure_images_exist(vm).await?;
        let store = self.replicas.lock_with_fork(replica).await?;
        // A fully staged change set may have been acknowledged. The new replica host lists it shortly, so retry then.
        if store.state().staged_whole {
            return Ok(());
        }
        let newest = store.manifest().newest().ok_or_else(|| Refusal::not_found("point", "newest"))?;
        let point = PointName { sequence: newest.sequence, root: newest.root };
        self.node.proposer.commit(stay_command(vm, StayStep::RestartFrom(running.id, point))).await.map(drop)
    }

    /// Shuts the VM down, sends its final writes and hands it to the new host. On failure, the VM restarts on this
    /// host.
    pub(in crate::failover) async fn hand_to_other_host(
        &self,
        run: &InstanceSpec,
        planned: PlannedRestart,
    ) -> Result<(), Refusal> {
        let vm = run.replica.vm.id;
        let why = match self.prepare_handover(run).await? {
            Ok(()) => {
                let step = StayStep::Change(run.id, StayChange::HandOver(planned.id));
                let Err(why) = self.node.proposer.commit(stay_command(vm, step)).await else { return Ok(()) };
                why
            }
            Err(why) => why,
        };
        self.node.proposer.commit(stay_command(vm, StayStep::RecallRestart(planned.id))).await?;
        let message = format!(
            "{} was not moved and stays on {}, because {}; \
             fix the cause, then repeat the move",
            run.replica.vm.name, self.node.name, why.message
        );
        self.node.events.record(Happening::warning("restart_given_up", message).vm(vm).node(&self.node.name));
        Ok(())
    }

    /// Stops the VM and captures all its writes in a recovery point. The inner error cancels the move, while the outer
    /// error is retried.
    async fn prepare_handover(&self, run: &InstanceSpec) -> Result<Result<(), Refusal>, Refusal> {
        let vm = run.replica.vm.id;
        if let Err(why) = self.ensure_images_exist(vm).await.and_then(|()| self.senders.ensure_not_paused(vm)) {
            return Ok(Err(why));
        }
        if !self.node.state().vm(vm).has_forked() {
            let started_error =
                Refusal::new(Class::Refused, codes::STILL_RUNNING, "the VM has already started on this host");
            return Ok(if self.lock_if_unstarted(run).await? { Ok(()) } else { Err(started_error) });
        }
        if let Some(obstacle) = self.stop_for_restart(run).await? {
            return Ok(Err(obstacle));
        }
        self.tasks.set_step(vm, Step::Sending, Some(vm));
        Ok(self.send_last_writes(run).await.map(drop))
    }

    /// Takes a recovery point and offers it to the failback `token`. For the final point, shuts the VM down first.
    pub(in crate::failover) async fn offer_failback_point(
        &self,
        run: &InstanceSpec,
        token: FailoverId,
    ) -> Result<(), Refusal> {
        let vm = run.replica.vm.id;
        // Catch up first: a host that replays the consensus log sees steps that finished long ago.
        self.node.proposer.commit(Command::Probe).await?;
        let is_last = self.node.state().vm(vm).stops_for_failback().is_some();
        self.ensure_images_exist(vm).await?;
        self.senders.serve_disks_if_full(vm).await?;
        self.senders.ensure_not_paused(vm)?;
        if is_last {
            self.settled_runs.lock().retain(|(id, _)| *id != run.id);
            self.local.lock(vm, true).await?;
            self.stop_for_restart(run).await?.map_or(Ok(()), Err)?;
            vm_locations::refuse_running_elsewhere(&self.node, vm, Duration::ZERO).await?;
            self.tasks.set_step(vm, Step::Sending, Some(vm));
            self.tasks.set_error(vm, Task::OfferHome, None);
        }
        let create_point = async {
            if is_last { self.send_last_writes(run).await } else { self.senders.create_point(vm, false).await }
        };
        let capture = async {
            tokio::select! {
                biased;
                full = self.wait_until_disks_are_served(vm) => full?,
                captured = create_point => return captured.map(|captured| (point_name(&captured.point), Some(captured))),
            }
            self.read_live_disks(run, is_last).await.map(|point| (point, None))
        };
        let mut states = self.node.consensus.watch_state();
        let ended =
            async { _ = states.wait_for(|state| state.vm(vm).outbound().is_none_or(|now| now.token != token)).await };
        let (point, _point_hold) = tokio::select! {
            captured = capture => captured?,
            () = ended => return Ok(()),
        };
        let offer = FailbackStep::Offer { token, point, is_last };
        self.node.proposer.commit(failback_command(vm, offer)).await.map(drop)
    }

    /// Waits until a lack of disk space makes this host serve the VM's disks directly. Space can run out while any
    /// recovery point is being taken.
    async fn wait_until_disks_are_served(&self, vm: VmId) -> Result<(), Refusal> {
        while !self.node.state().vm(vm).serves_disks() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            self.senders.serve_disks_if_full(vm).await?;
        }
        Ok(())
    }

    /// Reads the current state of the VM's disks without storing a point. With `is_last`, verifies that the VM stayed
    /// off.
    async fn read_live_disks(&self, run: &InstanceSpec, is_last: bool) -> Result<PointName, Refusal> {
        let vm = run.replica.vm.id;
        self.tasks.set_error(vm, Task::OfferHome, None);
        if !is_last {
            return self.senders.capture_live_disks(vm).await;
        }
        let run_before = self.stopped_report(run).await?.run;
        let point = self.senders.capture_live_disks(vm).await?;
        let changed_error =
            || Refusal::new(Class::Failed, codes::DISKS_CHANGED, "the VM's disks have changed since it was stopped");
        (self.stopped_report(run).await?.run == run_before).then_some(point).ok_or_else(changed_error)
    }

    /// Shuts the VM down. Returns the obstacle if something prevents restarting it elsewhere.
    async fn stop_for_restart(&self, run: &InstanceSpec) -> Result<Option<Refusal>, Refusal> {
        let (vm, service) = (run.replica.vm.id, self.node.vms.service()?);
        self.tasks.set_step(vm, Step::Stopping, Some(vm));
        let is_running = self.node.vms.vm(vm).is_some_and(|report| report.state == VmState::Running);
        let send_blocker = self.senders.sender_status(vm).and_then(|sender| {
            // With a sender error or backlog, the VM would be off until that clears.
            sender.reading.0.left_out.or(sender.fault.or_else(|| self.senders.backlog_error(vm)).filter(|_| is_running))
        });
        let overdue = pending_start::overdue_error(&self.node.state(), vm, pending_starts::now(&self.node));
        if let Some(obstacle) = overdue.or(send_blocker).or(self.local.obstacle_to_stop(&run.replica.vm).await?) {
            return Ok(Some(obstacle));
        }
        // Skip the shutdown if the move was cancelled in the meantime, because nothing would restart the VM.
        if self.local.commit_pending_start(vm).await? && is_running {
            call_within(STOP_DEADLINE, "stop a VM", service.shut_down(vm)).await?;
        }
        self.stopped_report(run).await?;
        self.local.obstacle_to_stop(&run.replica.vm).await
    }

    async fn stopped_report(&self, run: &InstanceSpec) -> Result<VmReport, Refusal> {
        let reports = self.node.vms.service()?.list_vm(run.replica.vm.id).await?;
        let report = reports.into_iter().find(|entry| entry.state == VmState::Stopped);
        report.ok_or_else(|| Refusal::new(Class::Failed, codes::STILL_RUNNING, "the VM has not stopped"))
    }

    /// Takes a recovery point that includes all writes of the stopped VM.
    pub(super) async fn send_last_writes(&self, run: &InstanceSpec) -> Result<RequestedPoint, Refusal> {
        let vm = run.replica.vm.id;
        let excluded = self.node.state().vm(vm).excluded().to_vec();
        for _ in 0..FINAL_POINT_ATTEMPTS {
            let stopped = self.stopped_report(run).await?;
            let final_point = self.senders.create_point(vm, false).await?;
            let is_sent =
                |disk: &_| excluded.contains(disk) || final_point.content.disks.iter().any(|(sent, _)| sent == disk);
            let has_all_disks = stopped.vm.disks.iter().all(|disk| is_sent(&disk.target));
            if has_all_disks && self.stopped_report(run).await?.run == stopped.run {
                return Ok(final_point);
            }
        }
        Err(Refusal::new(Class::Failed, codes::DISKS_CHANGED, "the VM's disks have changed since it was stopped"))
    }
}
