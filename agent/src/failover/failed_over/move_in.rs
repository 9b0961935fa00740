//! Moves a VM that was failed over to its own home site out of the replica folder and into its original images.
//!
//! The VM is shut down and a final recovery point is taken. A new failover starts from that point, which `failback`
//! writes into the original images. Until that is committed, the VM can restart as it was. Its previous images are
//! deleted only after the new failover has its own.

use std::sync::Arc;

use landfall_api::shapes::values::Step;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{FailoverId, HistoryStep};
use landfall_vm::service::{STOP_DEADLINE, VmState};

use crate::decide::failover::next_task::Task;
use crate::decide::replica_host::arrival_times::point_name;
use crate::decide::vms::verb::history_command;
use crate::failover::context::call_within;
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::instances::InstanceSpec;
use crate::node::replication::assignment;
use crate::replica_host::replicas::SharedStore;

impl FailedOverVms {
    /// Stops `run` and takes a recovery point from which the VM continues as the failover `next`. Idempotent.
    pub(in crate::failover) async fn move_in(&self, run: &InstanceSpec, next: FailoverId) -> Result<(), Refusal> {
        let (vm, service) = (run.replica.vm.id, self.node.vms.service()?);
        self.tasks.set_step(vm, Step::Stopping, Some(vm));
        let (folder, report) = self.failbacks.check_movable(&run.replica, run.id, run.point).await?;
        if report.state == VmState::Running {
            // Clear the start record, so that the VM restarts if the move fails.
            folder.forget_start()?;
            if !self.local.commit_pending_start(vm).await? {
                return Ok(());
            }
            call_within(STOP_DEADLINE, "stop a VM", service.shut_down(vm)).await?;
        }
        // Stopping also saves the VM's definition and firmware state next to its images.
        self.stop_vm(service.as_ref(), vm).await?;
        let (folder, _) = self.failbacks.check_movable(&run.replica, run.id, run.point).await?;
        self.tasks.set_step(vm, Step::Returning, Some(vm));
        self.tasks.set_error(vm, Task::MoveIn, None);
        // Holding `final_point` keeps it the newest recovery point until the move is committed.
        let final_point = if self.can_send_final_cycle(vm) { Some(self.send_last_writes(run).await?) } else { None };
        let sent_point = final_point.as_ref().map(|final_point| point_name(&final_point.point));
        let epochs = assignment::local_sender_epochs(&self.node.state(), &run.replica)?;
        let clock = Arc::clone(&self.node.outside.clock);
        let recording = self.replicas.change_store(&run.replica, move |store| match sent_point {
            Some(point) => store.record_instance_taken(&folder, next).map(|()| point),
            None => store.take_in_instance(&folder, next, &epochs, clock.as_ref()),
        });
        let point = recording.await?;
        // Wait for a fresh report, or the site run would mistake an old one for the VM's next start.
        self.node.vms.wait_for_power_state(vm, false).await;
        self.node.proposer.commit(history_command(vm, HistoryStep::MoveIn(point))).await.map(drop)
    }

    /// Returns true if a regular replication cycle can capture the final writes of `vm`, which avoids a full disk read.
    fn can_send_final_cycle(&self, vm: VmId) -> bool {
        let status = self.senders.sender_status(vm).filter(|_| self.node.state().vm(vm).makes_own_points());
        status.is_some_and(|sender| sender.fault.is_none() && sender.reading.0.left_out.is_none())
            && self.senders.ensure_not_paused(vm).is_ok()
    }

    /// Deletes the images of the previous failover, if `run` is the result of moving the VM into its original images.
    pub(super) async fn close_previous_instance(&self, run: &InstanceSpec, store: &SharedStore) -> Result<(), Refusal> {
        let Some((previous_run, end)) = store.lock().await.moved_out_for(run.id)? else { return Ok(()) };
        self.register_vm(run, run.replica.vm.clone(), None, &self.local.start_terms(&run.replica).await?).await?;
        let keep_reason = self.close_instance(&run.replica, previous_run, end).await?;
        keep_reason.iter().for_each(|why| self.report_kept_branch(&run.replica, previous_run, why));
        Ok(())
    }
}
