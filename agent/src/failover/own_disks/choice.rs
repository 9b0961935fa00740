//! Which images a VM has for itself at its home, and what each is to get when the VM comes home.

use std::collections::BTreeSet;
use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::internal::RunChoices;
use landfall_proto::model::{DiskSpec, Replica, VmSpec};
use landfall_replica::folder::old_images::OldImages;
use landfall_replica::image::{Image, durable};
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::retired::has_disk;

use super::survey::{Objections, Request};
use crate::decide::failover::own_disks::{Change, Content, Disk, Purpose};
use crate::failover::own_disks::OwnImages;
use crate::node::blocking::blocking;
use crate::replica_host::replicas::inventory::unreplicated_images;

/// What is said of excluded `disks` that a VM gets back, and of the `branch` with the disks that it had instead.
pub(super) fn regained(disks: &[DiskTarget], branch: &str) -> String {
    let disks = disks.iter().map(DiskTarget::as_str).collect::<Vec<_>>().join(", ");
    format!(
        "the VM's excluded disk {disks} uses its original image again, and the temporary disk from the other \
         site is kept as {branch}"
    )
}

/// The disks that `vm` does not send from here, or did not before it left.
pub(super) fn excluded(state: &State, vm: VmId) -> &[DiskTarget] {
    state.primaries.get(&vm).map_or(state.site.excluded(vm), |primary| &primary.excluded)
}

impl OwnImages {
    /// The `images` of a VM that has left, without the excluded ones. The other site may have given their targets to new disks.
    pub(in crate::failover) async fn without_excluded(
        &self,
        vm: VmId,
        images: Vec<Image>,
    ) -> Result<Vec<Image>, Refusal> {
        let state = self.node.state();
        let is_sent = |image: &Image| {
            let has_disk =
                state.vm(vm).spec().is_some_and(|spec| spec.disks.iter().any(|disk| disk.target == image.target));
            has_disk && !excluded(&state, vm).contains(&image.target)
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

    /// Those of `images` that `vm` has for itself at its home. What lies in the replica's folder was made by a failover.
    pub(in crate::failover) fn own_images(&self, vm: VmId, images: &[Image]) -> Vec<Image> {
        let (state, folders) = (self.node.state(), self.replicas.folders(vm));
        let is_own = |image: &&Image| {
            let is_sent = is_disk_of_guest(image.target.as_str()) && !excluded(&state, vm).contains(&image.target);
            is_sent && !folders.iter().any(|folder| durable::folder_of(&image.path).starts_with(folder))
        };
        images.iter().filter(|_| state.homes.contains(&vm)).filter(is_own).cloned().collect()
    }

    /// Asks that `vm` gets the `wanted` disks in its `old` images. The `regained` ones stay as they are.
    pub(super) async fn homecoming(
        &self,
        vm: &VmSpec,
        old: &[Image],
        wanted: &[DiskSpec],
        regained: &[DiskTarget],
    ) -> Result<Request, Refusal> {
        let is_command = !self.node.vms.defines_vms().await?;
        let has_disk = |target: &DiskTarget| is_command || is_disk_of_guest(target.as_str());
        let coming = wanted.iter().filter(|disk| has_disk(&disk.target)).map(|disk| Disk {
            target: disk.target.clone(),
            is_excluded: regained.contains(&disk.target),
            wanted: Some(Content { bytes: disk.bytes, change: Change::Unknown }),
            image: old.iter().find(|image| image.target == disk.target).cloned(),
        });
        let left_over = old.iter().filter(|image| wanted.iter().all(|disk| disk.target != image.target));
        let left_over = left_over.map(|image| Disk {
            target: image.target.clone(),
            is_excluded: false,
            wanted: None,
            image: Some(image.clone()),
        });
        Ok(Request {
            vm: vm.clone(),
            purpose: if is_command { Purpose::HomecomingOfCommand } else { Purpose::Homecoming },
            disks: coming.chain(left_over).collect(),
            objections: Objections::new(),
            mount_points: Vec::new(),
            choices: RunChoices::default(),
        })
    }

    /// The excluded disks that are still here, and for which the VM `has` another one.
    pub(super) async fn regained_disks(
        &self,
        replica: &Replica,
        has: impl Fn(&DiskTarget) -> bool,
    ) -> Result<Vec<DiskTarget>, Refusal> {
        let mut disks = excluded(&self.node.state(), replica.vm.id).to_vec();
        disks.retain(has);
        if disks.is_empty() || !self.node.vms.defines_vms().await? {
            return Ok(disks);
        }
        let terms = self.local.terms(replica).await?;
        let retired = terms.retired.filter(|_| terms.left_from_here).unwrap_or_default();
        blocking(move || Ok(disks.into_iter().filter(|disk| has_disk(&retired, disk.as_str())).collect())).await
    }

    /// The record of the images with which `vm` has left this node.
    pub(in crate::failover) async fn old_images(&self, vm: VmId) -> Result<Option<OldImages>, Refusal> {
        let folders = self.replicas.folders(vm);
        blocking(move || Ok(folders.iter().find_map(|folder| OldImages::read(folder)))).await
    }
}
