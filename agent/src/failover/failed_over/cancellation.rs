//! Ends a failover that was cancelled, or whose version lost when a split brain was resolved.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::Utc;
use landfall_api::shapes::values::Step;
use landfall_proto::Refusal;
use landfall_proto::model::FailoverStep;
use landfall_proto::planted::{self, Bug};
use landfall_replica::folder::closing::End;

use super::last_images::forget_resumed_images;
use crate::decide::failover::last_images::resumed_images;
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::instances::InstanceSpec;
use crate::node::vm_service::vm_locations;

impl FailedOverVms {
    /// Stops a failed-over VM, registers it as a replica again, saves its writes as a branch, and commits its end.
    /// Without `keep_branch`, a VM that has written nothing leaves no branch.
    pub(in crate::failover) async fn cancel_failover(
        &self,
        run: &InstanceSpec,
        keep_branch: bool,
    ) -> Result<(), Refusal> {
        let (vm, id) = (run.replica.vm.id, run.id);
        self.tasks.set_step(vm, Step::Stopping, Some(vm));

        let has_files = self.stop_failed_over(vm, false).await?;
        // If the VM was migrated, its images must not move until the other host has stopped it.
        if self.was_started(vm, id).await? {
            vm_locations::refuse_running_elsewhere(&self.node, vm, Duration::ZERO).await?;
        }
        self.register_vm(run, run.replica.vm.clone(), None, &self.local.start_terms(&run.replica).await?).await?;
        let returned = if keep_branch { None } else { self.return_last_images(run, has_files).await? };
        // Last images hold writes from before this failover, so they are kept even if the VM has added none.
        let has_last_images = resumed_images(&self.node.state(), vm, id).is_some();
        let end = if keep_branch || has_last_images { End::GaveWay } else { End::Cancelled };
        let end = if planted::is(Bug::CancelDropsWrites) { End::Test(self.node.retention_clock.now()) } else { end };
        if has_files {
            self.close_instance(&run.replica, id, end).await?;
        }
        if returned.is_none() {
            forget_resumed_images(&self.node, vm, run.failover).await?;
        }
        let branch = self.replicas.find_branch(vm, id).await?.or(returned);
        self.senders.remove_failed_over_files(vm).await;
        self.replicas.refresh_branch_notes().await?;
        self.tasks.commit_step(vm, FailoverStep::Withdrawn { id: run.failover }).await?;
        let branch_note = match branch.map(|branch| (branch.id, branch.expires_at)) {
            None => String::new(),
            Some((id, None)) => format!("; the data that the VM wrote is kept as branch {id}"),
            Some((id, Some(until))) => {
                format!("; the data that the VM wrote is kept as branch {id} until {}", Utc(until))
            }
        };
        let message = format!("the failover of {} was cancelled{branch_note}", run.replica.vm.name);
        self.node.events.record(Happening::info("failover_cancelled", message).vm(vm).node(&self.node.name));
        Ok(())
    }
}
