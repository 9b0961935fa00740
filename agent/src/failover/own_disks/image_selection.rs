//! Identifies the images that a VM owns at its home site, and pairs them with the disks that a failback brings.

use std::collections::BTreeSet;
use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::model::{DiskSpec, Replica, RunChoices, VmSpec};
use landfall_replica::folder::old_images::OldImages;
use landfall_replica::image::{Image, durable};
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::retired::has_disk;

use super::disk_plan::{Objections, PlanRequest};
use crate::decide::failover::own_disks::{Change, Disk, Purpose, TargetContent};
use crate::failover::own_disks::OwnImages;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::inventory::unreplicated_images;

/// Returns the note that the excluded `disks` use their original images again, and that `branch` keeps their temporary
/// replacements.
pub(super) fn regained_disks_note(disks: &[DiskTarget], branch: &str) -> String {
    let disks = disks.iter().map(DiskTarget::as_str).collect::<Vec<_>>().join(", ");
    format!(
        "the VM's excluded disk {disks} uses its original image again, and the temporary disk from the other \
         site is kept as {branch}"
    )
}

/// Returns the disks of `vm` that are excluded from replication, or were when the VM left this site.
pub(super) fn excluded_disks(state: &State, vm: VmId) -> &[DiskTarget] {
    state.vm(vm).primary().map_or(state.vm(vm).excluded(), |primary| &primary.excluded)
}

impl OwnImages {
    /// Returns the replicated `images` of a VM that has left, and records the paths of the others. The other site may
    /// have reused the target name of an excluded disk.
    pub(in crate::failover) async fn without_excluded(
        &self,
        vm: VmId,
        images: Vec<Image>,
    ) -> Result<Vec<Image>, Refusal> {
        let state = self.node.state();
        let is_sent = |image: &Image| {
            let has_disk =
                state.vm(vm).spec().is_some_and(|spec| spec.disks.iter().any(|disk| disk.target == image.target));
            has_disk && !excluded_disks(&state, vm).contains(&image.target)
        };
        let (sent, others): (Vec<Image>, Vec<Image>) = images.into_iter().partition(is_sent);
        let folder = self.node.config.data_dir.clone();
        blocking(move || {
            let mut paths: BTreeSet<PathBuf> = unreplicated_images::read(&folder, vm);
            paths.retain(|path| sent.iter().all(|image| image.path != *path));
            paths.extend(others.into_iter().map(|image| image.path));
            unreplicated_images::write(&folder, vm, &paths).map(|()| sent)
        })
        .await
    }

    /// Returns the replicated `images` that `vm` owns at its home site. Omits images in the replica folder, which a
    /// failover created.
    pub(in crate::failover) fn own_images(&self, vm: VmId, images: &[Image]) -> Vec<Image> {
        let (state, folders) = (self.node.state(), self.replicas.folders(vm));
        let is_own = |image: &&Image| {
            let is_sent =
                is_disk_of_guest(image.target.as_str()) && !excluded_disks(&state, vm).contains(&image.target);
            is_sent && !folders.iter().any(|folder| durable::folder_of(&image.path).starts_with(folder))
        };
        images.iter().filter(|_| state.vm(vm).is_home()).filter(is_own).cloned().collect()
    }

    /// Builds the request to plan writing `wanted_disks` into `old_images`. The `regained` disks are excluded disks
    /// that get their original images back, and are left unchanged.
    pub(super) async fn failback_request(
        &self,
        vm: &VmSpec,
        old_images: &[Image],
        wanted_disks: &[DiskSpec],
        regained: &[DiskTarget],
    ) -> Result<PlanRequest, Refusal> {
        let is_command = !self.node.vms.defines_vms().await?;
        let has_disk = |target: &DiskTarget| is_command || is_disk_of_guest(target.as_str());
        let incoming = wanted_disks.iter().filter(|disk| has_disk(&disk.target)).map(|disk| Disk {
            target: disk.target.clone(),
            is_excluded: regained.contains(&disk.target),
            wanted: Some(TargetContent { bytes: disk.bytes, change: Change::Unknown }),
            image: old_images.iter().find(|image| image.target == disk.target).cloned(),
        });
        let left_over = old_images.iter().filter(|image| wanted_disks.iter().all(|disk| disk.target != image.target));
        let left_over = left_over.map(|image| Disk {
            target: image.target.clone(),
            is_excluded: false,
            wanted: None,
            image: Some(image.clone()),
        });
        Ok(PlanRequest {
            vm: vm.clone(),
            purpose: if is_command { Purpose::HomecomingOfCommand } else { Purpose::Homecoming },
            disks: incoming.chain(left_over).collect(),
            objections: Objections::new(),
            mount_points: Vec::new(),
            choices: RunChoices::default(),
        })
    }

    /// Returns the excluded disks that still exist on this host and for which the VM has a temporary replacement.
    pub(super) async fn regained_disks(
        &self,
        replica: &Replica,
        has_replacement: impl Fn(&DiskTarget) -> bool,
    ) -> Result<Vec<DiskTarget>, Refusal> {
        let mut disks = excluded_disks(&self.node.state(), replica.vm.id).to_vec();
        disks.retain(has_replacement);
        if disks.is_empty() || !self.node.vms.defines_vms().await? {
            return Ok(disks);
        }
        let terms = self.local.start_terms(replica).await?;
        let archived_xml = terms.retired.filter(|_| terms.left_from_here).unwrap_or_default();
        blocking(move || Ok(disks.into_iter().filter(|disk| has_disk(&archived_xml, disk.as_str())).collect())).await
    }

    /// Reads the record of the images that `vm` left behind on this host.
    pub(in crate::failover) async fn old_images(&self, vm: VmId) -> Result<Option<OldImages>, Refusal> {
        let folders = self.replicas.folders(vm);
        blocking(move || Ok(folders.iter().find_map(|folder| OldImages::read(folder)))).await
    }
}
