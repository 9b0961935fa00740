//! Handles *last images*, which a VM leaves behind when it fails back from a site with no disk space for recovery
//! points. They are newer than any local point, and are kept as a branch. See `store/src/state/last_images.rs`.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::internal::RecoveryStep;
use landfall_proto::message::control::PointState;
use landfall_replica::folder::RunFolder;
use landfall_replica::folder::branch::{Branch, set_expiry};
use landfall_replica::internal::resume_branch;
use landfall_store::internal::last_images;

use super::image_cleanup::branch_expiry;
use super::runs::DesiredRun;
use crate::failover::failed_over::FailedOverVms;
use crate::node::blocking::blocking;

impl FailedOverVms {
    /// Moves the VM's last images into `folder` if `run` starts from them.
    pub(super) async fn resume_last_images(&self, run: &DesiredRun, folder: RunFolder) -> Result<RunFolder, Refusal> {
        let vm = run.replica.vm.id;
        let Some(images) = last_images(&self.node.state(), vm).filter(|images| images.resumed_by == Some(run.id))
        else {
            return Ok(folder);
        };
        let remedy =
            format!("run `landfall failover cancel {vm}`, and then `landfall failover unplanned {vm} --point N`");
        let folder = blocking(move || resume_branch(&folder, images.branch).map(|()| folder))
            .await
            .map_err(|why| why.remedy(remedy))?;
        self.node.proposer.commit(RecoveryStep::ForgetImages(images.branch).command(vm)).await.map(|_| folder)
    }

    /// Lets `branch` expire in a week if it holds the VM's last images and the home site has sent a newer recovery
    /// point.
    pub(super) async fn retire_last_images(&self, vm: VmId, branch: Branch) -> Result<(), Refusal> {
        let state = self.node.state();
        let is_receiving = !state.vm(vm).is_pinned() && state.first_own_point(vm).is_none();
        let Some(images) = last_images(&state, vm).filter(|images| images.branch == branch.id && is_receiving) else {
            return Ok(());
        };
        let after = state.fork_of(vm).map_or(0, |fork| fork.number).max(images.newer_than);
        // A point is listed only once its content has matched its root hash.
        let newest = self.replicas.stats(vm).await.and_then(|mut figures| figures.points.pop());
        if newest.is_some_and(|point| point.sequence > after && point.state == PointState::Listed) {
            self.node.proposer.commit(RecoveryStep::ForgetImages(branch.id).command(vm)).await?;
            // No recovery point includes the temporary disk that replaced an excluded disk, so such a branch never
            // expires.
            let until = state.site.excluded(vm).is_empty().then(|| branch_expiry(&self.node));
            blocking(move || set_expiry(&branch.folder, until)).await?;
        }
        Ok(())
    }
}
