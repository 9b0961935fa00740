//! Plans a legacy restore, and matches disks for a replica site that records no disk identities.

use landfall_proto::Refusal;
use landfall_proto::id::{Root, VmId};
use landfall_proto::model::{DiskSpec, ImageName, RunChoices, SameDisk};
use landfall_replica::image::restore::RestoredDisk;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::Image;
use tokio::time::timeout;

use crate::decide::failover::own_disks::Plan;
use crate::failover::own_disks::restore::Restores;
use crate::failover::own_disks::restore::planning::{DiskMapping, POINT_DEADLINE, not_replicated_error};
use crate::node::workers::blocking::blocking;
use crate::send::spool::record::{PointContent, SenderRecord};

impl DiskMapping<'_> {
    /// Returns true if the newest recovery point was read from the VM's current images.
    fn is_current(&self) -> bool {
        let matches_image = |pair: &SameDisk, image: &Image| {
            image.target == pair.now && pair.image.is_none_or(|name| name == ImageName::of(&image.path, image.bytes))
        };
        let has_image = |pair: &SameDisk| self.images.iter().any(|image| matches_image(pair, image));
        self.matches.iter().all(has_image) && self.images.iter().all(|image| self.is_replicated_or_excluded(image))
    }

    /// Returns the disks that `plan` writes, in log order.
    pub(super) fn disks_to_write(&self, plan: &Plan) -> Vec<RestoredDisk> {
        let paired = plan.overwritten_images().filter_map(|image| self.content_for(image));
        (0..).zip(paired).map(|(number, (disk, _))| RestoredDisk { number, ..disk }).collect()
    }
}

impl Restores {
    /// Describes a legacy restore (below level 8) of `vm` to the `wanted` disks, or fails if it is not possible. Used
    /// by both the dry run and the restore.
    pub async fn describe_legacy_restore(&self, vm: VmId, wanted: &[(DiskSpec, Root)]) -> Result<Vec<String>, Refusal> {
        let state = self.node.state();
        let primary = state.primaries.get(&vm).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
        let report = self.local.primary_report(vm).await?;
        self.senders.ensure_not_paused(vm)?;
        self.local.obstacle_to_stop(&primary.vm).await?.map_or(Ok(()), Err)?;
        let folder = self.senders.folder_path(vm);
        let mapping =
            match blocking(move || Ok(SenderRecord::read(&folder).and_then(|record| record.acknowledged))).await? {
                Some(present) => Some(self.match_disks(primary, &report, present, wanted).await?),
                None => None,
            };
        let mapping = match mapping.filter(DiskMapping::is_current) {
            Some(mapping) => mapping,
            None => {
                let timed_out =
                    |_| not_replicated_error("no recovery point includes all of the VM's current disks yet");
                let new_point =
                    timeout(POINT_DEADLINE, self.senders.create_point(vm, false)).await.map_err(timed_out)??;
                self.match_disks(primary, &report, new_point.content.clone(), wanted).await?
            }
        };
        let plan = self.plan_mapped_disks(&mapping, &RunChoices::default()).await?;
        Ok([plan.notes(), self.restore_warnings(&report, &plan).await?].concat())
    }
}

/// Matches disks by target name, which is the only identity that a site of version 0.3.0 knows.
pub(in crate::failover::own_disks::restore) fn match_by_name(
    present: &PointContent,
    wanted: &[(DiskSpec, Root)],
) -> Vec<SameDisk> {
    let targets = wanted.iter().map(|(disk, _)| &disk.target).filter(|target| is_disk_of_guest(target.as_str()));
    let common_targets = targets.filter(|target| present.disks.iter().any(|(disk, _)| disk == *target));
    common_targets
        .map(|target| SameDisk { then: target.clone(), now: target.clone(), image: None, overlap: None })
        .collect()
}
