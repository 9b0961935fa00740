//! Handles a reachable host that has lost the images of a failed-over VM. The host reports the loss, and hands the VM
//! to another host at an operator's request.

use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{FailoverId, StayStep};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::check_acknowledged;
use landfall_replica::folder::instance::images_of;
use landfall_replica::image::links;
use tokio::time::timeout;

use crate::codes;
use crate::decide::vms::next_step::lost_images_remedy;
use crate::decide::vms::verb::{no_failover_error, stay_command};
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::instances::InstanceSpec;
use crate::node::workers::blocking::blocking;

/// How long to wait for the VM's current task to finish.
const TASK_WAIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns true if `image` and all its backing files exist. Performs blocking I/O.
fn is_chain_complete(image: &Path) -> bool {
    let is_overlay = image.extension().is_some_and(|end| end == "qcow2");
    image.exists() && (!is_overlay || links::bases(image).is_ok_and(|bases| bases.iter().all(|base| base.exists())))
}

impl FailedOverVms {
    pub(super) async fn has_created_images(&self, run: &InstanceSpec) -> Result<bool, Refusal> {
        let folder = self.replicas.folder(&run.replica.storage, run.replica.vm.id)?;
        let images = images_of(&folder, run.id);
        blocking(move || Ok(images.exists())).await
    }

    /// Returns true if files of the current run of `vm` are missing from this host.
    async fn lacks_images(&self, vm: VmId) -> Result<bool, Refusal> {
        let state = self.node.state();
        let replica = state.vm(vm).replica().ok_or_else(|| no_failover_error(vm))?;
        let Ok(folder) = self.replicas.folder(&replica.storage, vm) else { return Ok(true) };
        let images = images_of(&folder, state.vm(vm).running().ok_or_else(|| no_failover_error(vm))?.id);
        let were_created = state.vm(vm).has_forked();
        // Check single images only if the VM reports an error: an operator may have detached and deleted one on
        // purpose.
        let sending =
            state.vm(vm).sending().filter(|_| self.node.vms.vm(vm).is_some_and(|report| report.fault.is_some()));
        let image_paths =
            sending.into_iter().flat_map(|sending| sending.vm.launch.images).map(|image| PathBuf::from(image.path));
        blocking(move || {
            let has_all_chains =
                image_paths.filter(|image| image.starts_with(&images)).all(|image| is_chain_complete(&image));
            Ok(check_acknowledged(&folder).is_err() || (were_created && !images.exists()) || !has_all_chains)
        })
        .await
    }

    /// Fails if the images of `vm` are lost. Recreating them would revert the VM to a point that may be weeks old.
    pub(super) async fn ensure_images_exist(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.lacks_images(vm).await? || planted::is(Bug::LostImagesMadeAnew) {
            return Ok(());
        }
        let message = format!("the VM's disk images are missing on {}", self.node.name);
        Err(Refusal::new(Class::Failed, codes::RUN_LOST, message).remedy(lost_images_remedy(&self.node.state(), vm)))
    }

    /// Locks and stops `vm`, whose images an operator has declared lost, and reassigns it to the host `to`. If `to` is
    /// `None`, only checks that the images are missing.
    pub(crate) async fn abandon_lost_instance(&self, vm: VmId, to: Option<MemberId>) -> Result<(), Refusal> {
        let state = self.node.state();
        let replica = state
            .vm(vm)
            .replica()
            .filter(|replica| replica.host == self.node.me)
            .ok_or_else(|| no_failover_error(vm))?;
        if !self.lacks_images(vm).await? {
            let host = &self.node.name;
            let message = format!("{host} is still reachable and still has the disk images of {}", replica.vm.name);
            return Err(Refusal::new(Class::Refused, codes::NODE_ANSWERS, message).field("host").remedy(format!(
                "run `landfall node drain {host} --restart` to move its VMs without data loss; if that fails, \
                 power off {host} and repeat this command"
            )));
        }
        let is_running = self.local.is_running_now(vm).await?;
        let Some(to) = to else { return Ok(()) };
        let busy_error = |_| {
            Refusal::new(
                Class::Failed,
                codes::VM_BUSY,
                "an earlier operation on the VM is stuck; check the host's storage and try again",
            )
        };
        let _guard = timeout(TASK_WAIT_TIMEOUT, self.tasks.acquire(vm)).await.map_err(busy_error)?;
        self.local.lock(vm, true).await?;
        if is_running {
            // Stopping fails when it saves the definition next to the lost images. Rely on the check below instead.
            drop(self.stop_vm(self.node.vms.service()?.as_ref(), vm).await);
        }
        if self.local.is_running_now(vm).await? {
            return Err(Refusal::new(
                Class::Failed,
                codes::STILL_RUNNING,
                "the VM did not stop; power it off with `virsh destroy` and try again",
            ));
        }
        let step = StayStep::Restart { epoch: replica.epoch, id: FailoverId(self.node.outside.random.u128()), to };
        self.node.proposer.commit(stay_command(vm, step)).await.map(drop)
    }
}
