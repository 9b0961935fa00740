//! Which of its own images a VM gets when it comes home. The plan of a failback and the failback itself both ask here.

use std::collections::BTreeSet;
use std::path::PathBuf;

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::model::{DiskSpec, Replica, VmSpec};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::Uses;
use landfall_replica::folder::old_images::{refuse_unfit, with_neighbours};
use landfall_replica::image::unchanged::Volumes;
use landfall_replica::image::{Image, durable};
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::retired::has_disk;
use landfall_vm::service::VmRole;

use super::new_images::{Objections, said};
use crate::decide::site::run::moving_in::from_replica;
use crate::failover::Failover;
use crate::failover::running::ending::uses_of_others;
use crate::keep::replicas::unsent;
use crate::node::Node;
use crate::node::blocking::blocking;

/// Old images that can take the disks of their VM.
pub(in crate::failover) struct Fit {
    pub(in crate::failover) images: Vec<Image>,
    /// Who else uses files of this host.
    pub(in crate::failover) uses: Uses,
    /// Those of them that are volumes, held.
    pub(in crate::failover) volumes: Volumes,
}

pub(super) fn unusable(why: String) -> Refusal {
    Refusal::new(Class::Refused, "old_image_unusable", why)
}

pub(super) fn none_here(node: &Node) -> Refusal {
    unusable(format!("{}, which holds its replica, has none of them", node.name))
}

/// What is said of excluded `disks` that a VM gets back, and of the `branch` with the disks that it had instead.
pub(super) fn regained(disks: &[DiskTarget], branch: &str) -> String {
    let disks = disks.iter().map(DiskTarget::as_str).collect::<Vec<_>>().join(", ");
    format!("its excluded disk {disks} is its own image again, and what stood in for it stays as {branch}")
}

/// The disks that `vm` does not send from here, or did not before it left.
fn excluded(state: &State, vm: VmId) -> &[DiskTarget] {
    state.primaries.get(&vm).map_or(state.site.excluded(vm), |primary| &primary.excluded)
}

impl Failover {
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
            let mut paths: BTreeSet<PathBuf> = unsent::read(&folder, vm);
            paths.retain(|path| sent.iter().all(|image| image.path != *path));
            paths.extend(others.into_iter().map(|image| image.path));
            unsent::write(&folder, vm, &paths).map(|()| sent)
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

    /// Those of the `old` images that take the `disks` which the VM has now; refused unless all of them can.
    pub(super) async fn fit(
        &self,
        vm: &VmSpec,
        old: Vec<Image>,
        disks: Vec<DiskSpec>,
        mut volumes: Volumes,
    ) -> Result<Fit, Refusal> {
        let count = old.len();
        let images: Vec<Image> =
            old.into_iter().filter(|image| disks.iter().any(|disk| disk.target == image.target)).collect();
        if images.is_empty() {
            return Err(none_here(&self.node));
        }
        let state = self.node.state();
        let sent = disks.iter().filter(|disk| !excluded(&state, vm.id).contains(&disk.target)).count();
        // A command names its disks itself, so it cannot take some from elsewhere.
        if !self.node.vms.defines_vms().await? && (images.len() != count || images.len() != sent) {
            return Err(unusable("it has other disks than when it left".to_owned()));
        }
        let uses = uses_of_others(&self.node, vm.id).await;
        blocking(move || {
            let uses = with_neighbours(uses, &images);
            refuse_unfit(&images, &disks, &uses, &mut volumes).map(|()| Fit { images, uses, volumes })
        })
        .await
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
        let terms = self.terms(replica).await?;
        let retired = terms.retired.filter(|_| terms.left_from_here).unwrap_or_default();
        blocking(move || Ok(disks.into_iter().filter(|disk| has_disk(&retired, disk.as_str())).collect())).await
    }

    /// What would become of the images that `vm` has left on this node, if it came home with `disks`.
    pub async fn plan_homecoming(&self, vm: VmId, disks: Vec<DiskSpec>) -> Result<Vec<String>, Refusal> {
        let state = self.node.state();
        let record = state.vm(vm);
        let Some(spec) = record.spec().filter(|_| record.is_home) else { return Ok(Vec::new()) };
        let has = |target: &DiskTarget| disks.iter().any(|disk| disk.target == *target);
        let (old, mut stand_ins) = match self.node.vms.vm(vm).filter(|report| report.role == VmRole::Primary) {
            Some(report) => (self.own_images(vm, &report.images), excluded(&state, vm).to_vec()),
            None => {
                let old = self.old_images(vm).await?.filter(|old| Some(old.left_by) == record.lineage);
                let Some(replica) = record.replica else { return Ok(Vec::new()) };
                (old.map(|old| old.images()).unwrap_or_default(), self.regained_disks(replica, has).await?)
            }
        };
        stand_ins.retain(has);
        let mut wanted = disks.clone();
        wanted.retain(|disk| !stand_ins.contains(&disk.target));
        let defines_vms = self.node.vms.defines_vms().await?;
        let (is_whole, mut notes) = match self.plan_images(spec, old, disks, wanted).await {
            Ok(planned) => planned,
            Err(why) if !defines_vms => return Ok(vec![from_replica(&why)]),
            Err(why) => (false, vec![from_replica(&why)]),
        };
        notes.extend(
            (!is_whole).then(|| "libvirt's snapshots of it, if it had any here, stay with the old images".to_owned()),
        );
        notes.extend((!stand_ins.is_empty()).then(|| regained(&stand_ins, "a branch")));
        Ok(notes)
    }

    /// Whether `vm` keeps all its `old` images, and where its `disks` go. Only the `wanted` ones can get new images.
    async fn plan_images(
        &self,
        vm: &VmSpec,
        mut old: Vec<Image>,
        disks: Vec<DiskSpec>,
        wanted: Vec<DiskSpec>,
    ) -> Result<(bool, Vec<String>), Refusal> {
        let count = old.len();
        let (new, _) = self.renewals(vm, old.clone(), Volumes::default(), wanted, Objections::new()).await?;
        old.retain(|image| new.iter().all(|one| one.disk.target != image.target));
        let (is_whole, mut notes) = (old.len() == count, Vec::new());
        if !old.is_empty() || new.is_empty() {
            let fit = self.fit(vm, old, disks, Volumes::default()).await?;
            let paths: Vec<_> = fit.images.iter().map(|image| image.path.to_string_lossy()).collect();
            notes.push(format!("its disks return to {} on {}", paths.join(", "), self.node.name));
        }
        notes.extend(new.iter().map(|one| said(&one.disk.target, &one.path, &one.why)));
        Ok((is_whole, notes))
    }
}
