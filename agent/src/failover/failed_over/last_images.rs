//! Handles *last images*, which a VM leaves behind when it fails back from a site with no disk space for recovery
//! points. They are newer than any local point, and are kept as a branch. See `store/src/state/vms/operation/failback.rs`.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::control::PointState;
use landfall_proto::model::{Action, FailoverId, RecoveryStep};
use landfall_replica::folder::InstanceDir;
use landfall_replica::folder::branch::{Branch, set_expiry};

use crate::decide::failover::last_images::resumed_images;
use crate::failover::branches::branch_expiry;
use crate::failover::context::file_uses;
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::instances::InstanceSpec;
use crate::node::Node;
use crate::node::workers::blocking::blocking;

/// Forgets the last images of `vm` if the failover `id` has taken them over, and will not return them to their branch.
pub(in crate::failover) async fn forget_resumed_images(node: &Node, vm: VmId, id: FailoverId) -> Result<(), Refusal> {
    let images = resumed_images(&node.state(), vm, id);
    match images {
        Some(images) => node.proposer.commit(RecoveryStep::ForgetImages(images.branch).command(vm)).await.map(drop),
        None => Ok(()),
    }
}

impl FailedOverVms {
    /// Moves the VM's last images into `folder` if `run` starts from them. They stay on record for a cancel.
    pub(super) async fn resume_last_images(
        &self,
        run: &InstanceSpec,
        folder: InstanceDir,
    ) -> Result<InstanceDir, Refusal> {
        let vm = run.replica.vm.id;
        let Some(images) = resumed_images(&self.node.state(), vm, run.id) else {
            return Ok(folder);
        };
        blocking(move || folder.resume(images.branch).map(|()| folder)).await.map_err(|why| {
            let vm = self.node.state().vm(vm).argument();
            why.remedy(format!("run {}, and then {}", Action::Cancel.of(&vm), Action::Unplanned.of(&vm).point("N")))
        })
    }

    /// Returns the images of the cancelled `run` to their branch if they are the VM's last images, so that the next
    /// failover starts from them too. Returns that branch if it has the images. The VM must be stopped.
    pub(super) async fn return_last_images(
        &self,
        run: &InstanceSpec,
        has_files: bool,
    ) -> Result<Option<Branch>, Refusal> {
        let (vm, id) = (run.replica.vm.id, run.id);
        let Some(images) = resumed_images(&self.node.state(), vm, id) else { return Ok(None) };
        if has_files {
            let uses = Ok(file_uses(&self.node, vm).await?);
            self.replicas
                .change_store(&run.replica, move |store| store.return_images(id, images.branch, &uses))
                .await?;
        }
        Ok(self.replicas.find_branch(vm, images.branch).await?.filter(|branch| !branch.files.is_empty()))
    }

    /// Lets `branch` expire in a week if it holds the VM's last images and the home site has sent a newer recovery
    /// point.
    pub(super) async fn retire_last_images(&self, vm: VmId, branch: Branch) -> Result<(), Refusal> {
        // A failover that ended without its host, or a restart, leaves the images in a branch with the run's ID.
        forget_resumed_images(&self.node, vm, branch.id).await?;
        let state = self.node.state();
        let is_receiving = !state.vm(vm).is_pinned() && state.vm(vm).first_own_point().is_none();
        let Some(images) = state.vm(vm).last_images().filter(|images| images.branch == branch.id && is_receiving)
        else {
            return Ok(());
        };
        let after = state.vm(vm).fork().map_or(0, |fork| fork.number).max(images.newer_than);
        // A point is listed only once its content has matched its root hash.
        let newest = self.replicas.stats(vm).await.and_then(|mut figures| figures.points.pop());
        if newest.is_some_and(|point| point.sequence > after && point.state == PointState::Listed) {
            self.node.proposer.commit(RecoveryStep::ForgetImages(branch.id).command(vm)).await?;
            // No recovery point includes the temporary disk that replaced an excluded disk, so such a branch never
            // expires.
            let until = state.vm(vm).excluded().is_empty().then(|| branch_expiry(&self.node));
            blocking(move || set_expiry(&branch.folder, until)).await?;
        }
        Ok(())
    }
}
