//! Starts the registered VM of a failover or test, unless it is to stay off.

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_replica::folder::InstanceDir;

use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::instances::InstanceSpec;

impl FailedOverVms {
    /// Starts the VM of `run` once in each boot of the host. A VM that is not `startable` has no start command.
    pub(super) async fn start_if_due(
        &self,
        run: &InstanceSpec,
        folder: &InstanceDir,
        startable: bool,
    ) -> Result<(), Refusal> {
        let (service, vm) = (self.node.vms.service()?, run.replica.vm.id);
        let (boot, is_held) = (service.boot_id(), self.hold_if_imported(run));
        if !run.test && folder.started_in().is_none() {
            self.start_change_tracking(vm, folder).await;
        }
        if self.local.should_stay_off(run, folder, &boot).await? {
            // Stopping tells the VM service not to start the VM when it becomes a regular VM of this host.
            self.stop_vm(service.as_ref(), run.vm()).await?;
            if !is_held {
                folder.record_start(&boot)?;
            }
        }
        if is_held {
            return Ok(());
        }
        let is_barred = !run.test && self.local.cached_lock_state(vm) == Some(true);
        if startable && !is_barred && folder.started_in().as_ref() != Some(&boot) {
            let is_adopted = !run.test && folder.started_in().is_some() && self.local.is_running_now(vm).await?;
            // The failover may be cancelled while this call is queued.
            let mut is_still_required = false;
            let start = async {
                is_still_required = run.is_current(&self.node.state());
                if is_still_required { service.start(run.vm()).await } else { Ok(()) }
            };
            self.tasks.call_service("start a VM", start).await?;
            if !is_still_required {
                return Ok(());
            }
            folder.record_start(&boot)?;
            let subject = if run.test { "a test copy of" } else { "the failed-over VM" };
            let verb = if is_adopted { "runs" } else { "started" };
            let message = format!(
                "{subject} {} {verb} on this host from recovery point {}",
                run.replica.vm.name, run.point.sequence
            );
            let event = Happening::info("failover_started", message).vm(run.replica.vm.id).node(&self.node.name);
            self.node.events.record(event);
            // Wait for a fresh report. An older one would raise an alert that the VM has stopped.
            self.node.vms.wait_for_power_state(run.vm(), true).await;
        }
        self.held_runs.lock().remove(&run.id);
        Ok(())
    }
}
