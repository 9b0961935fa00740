//! Continues a failover that another installation began. Its VM is defined again, and stays off until an operator starts
//! it: unlike after a reboot, the home site cannot be asked whether it runs the VM.

use std::path::PathBuf;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_replica::folder::InstanceDir;
use landfall_replica::image::durable;
use landfall_vm::launching::MACHINE_DISK;
use landfall_vm::service::StartupImage;

use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::instances::InstanceSpec;
use crate::node::workers::blocking::blocking;

/// The file among an instance's images into which the VM's newest definition and TPM state are extracted.
const NEWEST_MACHINE_FILE: &str = "machine.newest.raw";

impl FailedOverVms {
    /// Returns true if `run` was left off at its import, and an operator has started it since.
    pub(super) fn is_released(&self, run: &InstanceSpec) -> bool {
        self.held_runs.lock().contains(&run.id) && self.node.state().vm(run.replica.vm.id).awaits_start().is_none()
    }

    /// Returns true if `run` waits for an operator, and remembers it for [`Self::is_released`].
    pub(super) fn hold_if_imported(&self, run: &InstanceSpec) -> bool {
        let is_waiting = !run.test && self.node.state().vm(run.replica.vm.id).awaits_start().is_some();
        if is_waiting {
            self.held_runs.lock().insert(run.id);
        }
        is_waiting
    }

    /// Replaces the `machine` disk among `images` with that of the VM's newest own point, if the VM has run before.
    ///
    /// The instance's own `machine` disk is as old as the failover. The definition and TPM state that the VM has had
    /// since were on the host's system disk.
    pub(super) async fn use_newest_definition(
        &self,
        run: &InstanceSpec,
        folder: &InstanceDir,
        images: &mut [StartupImage],
    ) -> Result<(), Refusal> {
        let (state, vm) = (self.node.state(), run.replica.vm.id);
        let fork =
            state.vm(vm).fork().filter(|_| !run.test && state.vm(vm).has_forked() && folder.started_in().is_some());
        let machine = images.iter_mut().find(|image| image.target.as_str() == MACHINE_DISK);
        let Some((fork, machine)) = fork.zip(machine) else { return Ok(()) };
        // A VM that is defined on these images is not defined again.
        let directory = durable::folder_of(&machine.path).to_owned();
        let reports = self.node.vms.service()?.list_vm(vm).await?;
        if reports.iter().flat_map(|report| &report.images).any(|image| image.path.starts_with(&directory)) {
            return Ok(());
        }
        let newest = self.replicas.store(&run.replica).await?.lock().await.pin(None)?;
        let target: DiskTarget = machine.target.clone();
        if newest.entry().sequence <= fork.number || newest.entry().disk(&target).is_none() {
            return Ok(());
        }
        let path: PathBuf = directory.join(NEWEST_MACHINE_FILE);
        let extracted = blocking(move || {
            durable::remove(&path)?;
            newest.write_raw(&target, &path, &mut |_| Ok(())).map(|()| path)
        });
        match extracted.await {
            Ok(path) => machine.path = path,
            // A damaged point must not keep the VM from starting (R22).
            Err(why) => self.report_old_definition(run, &why),
        }
        Ok(())
    }

    fn report_old_definition(&self, run: &InstanceSpec, why: &Refusal) {
        let message = format!(
            "{} starts with the definition and TPM state from the start of its failover, because the newer ones cannot \
             be read: {}",
            run.replica.vm.name, why.message
        );
        let event = Happening::warning("failover", message);
        self.node.events.record(event.vm(run.replica.vm.id).node(&self.node.name));
    }
}
