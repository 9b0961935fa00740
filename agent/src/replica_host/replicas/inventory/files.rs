//! Lists the VM files on this node (replicas, images in use and stale images), and reports the size of each replica.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::control::{FilesUse, LocalImage, StoredFiles, VmFiles};
use landfall_proto::model::{Command, DiskSpec};
use landfall_replica::folder::removal::VmFolder;
use landfall_store::State;
use landfall_vm::retired::retired_images;
use landfall_vm::service::{Image, VmReport};
use serde::Serialize;

use super::Inventory;
use super::image_sizes::{allocated_bytes, estimate_data_bytes};
use crate::decide::replica_host::leftover;
use crate::decide::replica_host::leftover::{FileStatus, FileUses, ReplicaFiles};
use crate::decide::replica_host::placement::is_size_outdated;
use crate::latest::Latest;
use crate::node::network::answers::count_fitting;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::stored::{ReplicaFolder, scan_folder, scan_locations, size_of};
use crate::replica_host::replicas::stores::Stores;

/// The name prefix of a VM definition that was archived when the VM left its folder. The failover id follows.
const ARCHIVED_PREFIX: &str = "vm.toml.";

/// The size limit for reading an archived VM definition, the same as for `vm.toml`.
const DEFINITION_BYTES_MAX: u64 = 256 << 10;

impl Inventory {
    /// Returns the replica folders on this node, each with its usage status.
    pub async fn list_stored(&self) -> Result<Vec<(ReplicaFolder, FileStatus)>, Refusal> {
        let (this, vms) = (self.clone(), self.node.vms.vms());
        blocking(move || {
            let folders = scan_locations(&this.node.config.storage);
            let with_status = |stored: ReplicaFolder| {
                let used_by_vm = is_used_by_vm(&stored, vms.as_deref());
                let status = this.file_status(&this.node.state(), &stored, vms.is_some(), used_by_vm);
                (stored, status)
            };
            Ok(folders.into_iter().map(with_status).collect())
        })
        .await
    }

    /// Returns the folders of earlier replicas that were renamed to make room for the current ones.
    pub(crate) async fn list_renamed(&self) -> Result<Vec<ReplicaFolder>, Refusal> {
        let node = self.node.clone();
        blocking(move || {
            let mut folders = Vec::new();
            for location in &node.config.storage {
                let renamed = VmFolder::earlier_in(&location.path).into_iter();
                folders.extend(renamed.map(|(vm, folder)| scan_folder(vm, folder, location.name.clone())));
            }
            Ok(folders)
        })
        .await
    }

    /// Returns the status of `stored` once an operator has discarded its branches and failover images. The caller must
    /// check that no other VM uses its images.
    pub(crate) fn status_if_discarded(&self, state: &State, stored: &ReplicaFolder) -> FileStatus {
        let vms = self.node.vms.vms();
        let is_defined = vms.as_deref().unwrap_or_default().iter().any(|report| report.vm.id == stored.vm);
        let stored = ReplicaFolder { has_branches: false, has_failover_writes: false, ..stored.clone() };
        self.file_status(state, &stored, vms.is_some(), is_defined)
    }

    fn file_status(&self, state: &State, stored: &ReplicaFolder, vms_known: bool, used_by_vm: bool) -> FileStatus {
        let (node, vm) = (&self.node, stored.vm);
        let files = stored.manifest.as_ref().map(|manifest| ReplicaFiles {
            epoch: manifest.epoch,
            registered: !vms_known || used_by_vm || node.registered.latest().contains_key(&vm),
            in_use: self.stores.has_readers(vm),
            has_branches: stored.has_branches,
        });
        leftover::file_status(
            // The epoch of another installation's files says nothing about this site's replica.
            state.vm(vm).replica().filter(|_| !stored.is_foreign(state)),
            node.me,
            files,
            FileUses { vms_reported: vms_known, by_vm: used_by_vm, written: stored.has_failover_writes },
        )
    }

    /// Returns one page of this node's replica folders, starting after the VM `after`, and whether more pages follow.
    pub async fn list_stored_page(&self, after: Option<VmId>) -> Result<(Vec<StoredFiles>, bool), Refusal> {
        let files = |(stored, status): (ReplicaFolder, FileStatus)| StoredFiles {
            vm: stored.vm,
            name: stored.name,
            storage: stored.storage,
            path: stored.folder.to_string_lossy().into_owned(),
            bytes: stored.bytes,
            changed: stored.changed_at,
            usage: match status {
                FileStatus::Used(why) => FilesUse::Needed(why.to_owned()),
                FileStatus::Superseded => FilesUse::Superseded,
                FileStatus::Ended => FilesUse::Ended,
            },
        };
        let (mut folders, renamed) = (self.list_stored().await?, self.list_renamed().await?);
        let why = "it has recovery points from an earlier installation";
        folders.extend(renamed.into_iter().map(|folder| (folder, FileStatus::Used(why))));
        Ok(paginate(folders.into_iter().map(files).collect(), after))
    }

    /// Returns the images, replica folder and stale images of `vm` on this node.
    pub async fn list_vm_files(&self, vm: VmId) -> VmFiles {
        let node = &self.node;
        let vms = node.vms.vms();
        let state = node.state();
        let replica = state.vm(vm).replica();
        let spec = replica.map(|replica| &replica.vm).or(state.vm(vm).primary().map(|primary| &primary.vm));
        let disks = spec.map(|spec| spec.disks.clone());
        let replica = replica.filter(|replica| replica.is_kept_at(node.me));
        let replica = replica.and_then(|replica| self.stores.folder(&replica.storage, vm).ok());
        let path = node.config.vm_service.as_ref().map(|service| service.path.clone());
        let data_dir = node.config.data_dir.clone();
        let image_scan = blocking(move || {
            let Some(vms) = vms else { return Ok((Vec::new(), Vec::new())) };
            let used: BTreeSet<&Path> =
                vms.iter().flat_map(|report| &report.images).map(|image| image.path.as_path()).collect();
            let images = vms.iter().filter(|report| report.vm.id == vm).flat_map(|report| &report.images);
            let leftovers = path.map(|path| leftover_images(&path, vm, disks.as_deref())).unwrap_or_default();
            let unsent = super::unreplicated_images::read(&data_dir, vm);
            let stale =
                leftovers.into_iter().filter(|image| !used.contains(image.as_path()) && !unsent.contains(image));
            let stale = stale.map(|image| image.to_string_lossy().into_owned());
            Ok((images.filter_map(|image| local_image(image, allocated_bytes(image))).collect(), stale.collect()))
        });
        let (images, stale) = image_scan.await.unwrap_or_default();
        VmFiles {
            images: truncate_to_fit(images),
            replica: replica.map(|folder| folder.to_string_lossy().into_owned()),
            stale: truncate_to_fit(stale),
        }
    }

    /// Returns the images of `vm` on this node, each with the disk space that its replica would need.
    pub(crate) async fn estimate_images(&self, vm: VmId) -> Result<Vec<LocalImage>, Refusal> {
        let images = self.node.vms.vm(vm).map(|report| report.images).unwrap_or_default();
        let estimate = |image: &Image| local_image(image, estimate_data_bytes(image));
        blocking(move || Ok(truncate_to_fit(images.iter().filter_map(estimate).collect()))).await
    }
}

/// How often replica sizes are measured. A gigabit link can add some tens of GiB in this time.
const MEASURE_INTERVAL: Duration = Duration::from_secs(300);

/// Starts the worker that commits the disk usage of each replica hosted on this node.
pub fn start(stores: &Arc<Stores>) {
    stores.node().start_worker("replica-sizes", Wake::every(MEASURE_INTERVAL), stores, |stores, ()| {
        Box::pin(commit_sizes(stores))
    });
}

async fn commit_sizes(stores: &Stores) {
    let node = stores.node();
    let state = node.state();
    let hosted = state.vms.replicas.values().filter(|replica| replica.receiver() == node.me && replica.acknowledged);
    for replica in hosted {
        let (vm, epoch) = (replica.vm.id, replica.epoch);
        let Ok(folder) = stores.folder(&replica.storage, vm) else { continue };
        let Ok(bytes) = blocking(move || Ok(size_of(&folder))).await else { continue };
        if !is_size_outdated(replica.allocated.0, bytes) {
            continue;
        }
        if let Err(refusal) = node.proposer.commit(Command::Measured { vm, epoch, bytes }).await {
            tracing::debug!(%vm, %refusal, "the size of a replica is not committed yet");
        }
    }
}

/// Returns true if any of `vms` is the replica's VM or has an image in the replica's folder. Performs blocking I/O.
fn is_used_by_vm(stored: &ReplicaFolder, vms: Option<&[VmReport]>) -> bool {
    let canonical = |path: &PathBuf| path.canonicalize().unwrap_or_else(|_| path.clone());
    let folder = canonical(&stored.folder);
    let has_image_inside = |vm: &VmReport| vm.images.iter().any(|image| canonical(&image.path).starts_with(&folder));
    vms.unwrap_or_default().iter().any(|vm| vm.vm.id == stored.vm || has_image_inside(vm))
}

fn truncate_to_fit<T: Serialize>(mut all: Vec<T>) -> Vec<T> {
    all.truncate(count_fitting(&all));
    all
}

/// Returns the entries after the VM `after` that fit into one message, sorted by VM, and whether more follow. Keeps the
/// entries of one VM on the same page.
fn paginate(mut all: Vec<StoredFiles>, after: Option<VmId>) -> (Vec<StoredFiles>, bool) {
    all.retain(|files| after.is_none_or(|after| files.vm > after));
    all.sort_by(|a, b| (a.vm, &a.storage).cmp(&(b.vm, &b.storage)));
    let fitting_count = count_fitting(&all);
    let Some(next) = all.get(fitting_count).map(|files| files.vm) else { return (all, false) };
    let page_len =
        all.iter().position(|files| files.vm == next).filter(|page_len| *page_len > 0).unwrap_or(fitting_count.max(1));
    all.truncate(page_len);
    (all, true)
}

fn local_image(image: &Image, allocated: Option<u64>) -> Option<LocalImage> {
    let format = image.format.word().parse().ok()?;
    let path = image.path.to_string_lossy().into_owned();
    Some(LocalImage { target: image.target.clone(), path, format, allocated })
}

/// Returns the existing images that archived definitions of `vm` under `path` refer to. Performs blocking I/O.
///
/// If the replicated `disks` are known, other disks are omitted, because the image is their only copy.
fn leftover_images(path: &Path, vm: VmId, disks: Option<&[DiskSpec]>) -> Vec<PathBuf> {
    let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    let is_archived =
        |name: &str| name.strip_prefix(ARCHIVED_PREFIX).is_some_and(|id| u128::from_str_radix(id, 16).is_ok());
    let mut images = retired_images(path, vm);
    for folder in entries(path).map(|entry| entry.path()).filter(|folder| folder.is_dir()) {
        let files = entries(&folder).filter(|entry| entry.file_name().to_str().is_some_and(is_archived));
        images.extend(files.flat_map(|file| definition_images(&folder, &file.path(), vm)));
    }
    let was_replicated =
        |target: &str| disks.is_none_or(|disks| disks.iter().any(|disk| disk.target.as_str() == target));
    let leftovers = images.into_iter().filter(|(target, image)| was_replicated(target) && image.is_file());
    leftovers.map(|(_, image)| image).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns the target and image path of each disk in the VM definition `file`, or nothing if it defines another VM.
fn definition_images(folder: &Path, file: &Path, vm: VmId) -> Vec<(String, PathBuf)> {
    let is_within_limit = fs::metadata(file).is_ok_and(|metadata| metadata.len() <= DEFINITION_BYTES_MAX);
    let text = is_within_limit.then(|| fs::read_to_string(file).ok()).flatten().unwrap_or_default();
    let Ok(table) = text.parse::<toml::Table>() else { return Vec::new() };
    let id = table.get("uuid").and_then(toml::Value::as_str).and_then(|id| id.parse::<VmId>().ok());
    if id != Some(vm) {
        return Vec::new();
    }
    let disks = table.get("disk").and_then(toml::Value::as_array).into_iter().flatten();
    let text = |disk: &toml::Value, key: &str| disk.get(key)?.as_str().map(str::to_owned);
    disks.filter_map(|disk| Some((text(disk, "target")?, folder.join(text(disk, "path")?)))).collect()
}

#[cfg(test)]
mod tests {
    use landfall_proto::codec;

    use super::*;
    use crate::node::network::answers::LIST_BYTES_MAX;

    fn id(number: u128) -> VmId {
        VmId(uuid::Uuid::from_u128(number))
    }

    #[test]
    fn leftover_disks_are_found_through_vm_definition_set_aside_by_failover() {
        let root = tempfile::tempdir().unwrap();
        let (vm, other) = (id(7), id(8));
        let describe = |folder: &str, name: &str, vm: VmId| {
            let folder = root.path().join(folder);
            fs::create_dir_all(&folder).unwrap();
            let disks =
                "[[disk]]\ntarget = \"vda\"\npath = \"disk.raw\"\n[[disk]]\ntarget = \"vdb\"\npath = \"gone.raw\"\n";
            fs::write(folder.join(name), format!("uuid = \"{vm}\"\nname = \"web\"\n{disks}")).unwrap();
            fs::write(folder.join("disk.raw"), b"x").unwrap();
            folder.join("disk.raw")
        };
        let left = describe("web", &format!("vm.toml.{}", "0f".repeat(16)), vm);
        describe("elsewhere", &format!("vm.toml.{}", "0f".repeat(16)), other);
        describe("runs", "vm.toml", vm);
        describe("own", "vm.toml.backup", vm);
        assert_eq!(
            leftover_images(root.path(), vm, None),
            std::slice::from_ref(&left),
            "only what is there, and what a failover set aside"
        );
        let with = |target: &str| {
            leftover_images(root.path(), vm, Some(&[DiskSpec { target: target.parse().unwrap(), bytes: 1 }]))
        };
        assert_eq!([with("vda"), with("vdb")], [vec![left], vec![]], "a disk that did not come along is still needed");
    }

    #[test]
    fn long_file_list_is_paginated_without_gaps() {
        let files = |vm: u128, storage: &str| StoredFiles {
            vm: id(vm),
            name: Some("n".repeat(100)),
            storage: storage.parse().unwrap(),
            path: format!("/{}", "p".repeat(100)),
            bytes: 1 << 40,
            changed: None,
            usage: FilesUse::Ended,
        };
        let all: Vec<StoredFiles> = (0..500).flat_map(|vm| [files(vm, "fast"), files(vm, "slow")]).rev().collect();
        let (mut seen, mut after, mut parts) = (Vec::new(), None, 0);
        loop {
            let (part, more) = paginate(all.clone(), after);
            assert!(codec::encode(&part).unwrap().len() <= LIST_BYTES_MAX);
            after = part.last().map(|files| files.vm);
            seen.extend(part);
            parts += 1;
            if !more {
                break;
            }
        }
        let mut expected = all;
        expected.reverse();
        assert!(parts > 1 && seen == expected, "{parts} parts with {} of {}", seen.len(), expected.len());
        assert_eq!(paginate(Vec::new(), None), (Vec::new(), false));
    }
}
