//! Scans this node's storage locations for replica folders, including those that the cluster no longer knows, and
//! protects the folders of other installations. The functions that take a path perform blocking I/O.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use landfall_proto::id::{StorageName, UnixMillis, VmId};
use landfall_proto::refusal::quoted;
use landfall_proto::replica_record::ReplicaRecord;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::Manifest;
use landfall_replica::folder::branch::branches_in;
use landfall_replica::folder::foreign::{disown_start, take_folder};
use landfall_replica::folder::journal::Journal;
use landfall_replica::folder::layout::MANIFEST;
use landfall_replica::folder::leftover::manifest_of;
use landfall_replica::folder::record::{read_former_name, read_record, write_record};
use landfall_replica::folder::removal::VmFolder;
use landfall_replica::image::durable::fault;
use landfall_store::State;
use landfall_vm::config::StorageConfig;

use crate::codes;
use crate::decide::replica_host::folder_origin::{has_trace, is_foreign, is_own, predates_replica};
use crate::node::Node;

/// The name prefix of the folders that contain a failed-over VM's writable images.
const RUN_PREFIX: &str = "run-";

/// The unit of `st_blocks`, in bytes.
pub(super) const STAT_BLOCK: u64 = 512;

/// A summary of one replica folder on this node.
#[derive(Clone, Debug)]
pub struct ReplicaFolder {
    /// The VM's id.
    pub vm: VmId,
    /// The VM's name, if the folder records it.
    pub name: Option<String>,
    /// The folder's record, or `None` if it has no readable one.
    pub record: Option<ReplicaRecord>,
    /// The storage location.
    pub storage: StorageName,
    /// The path of the replica's folder.
    pub folder: PathBuf,
    /// The folder's disk usage.
    pub bytes: u64,
    /// When the replica last changed.
    pub changed_at: Option<UnixMillis>,
    /// When the folder last changed, if it has recovery points but no record.
    pub unrecorded_at: Option<UnixMillis>,
    /// The replica's manifest, or `None` if it cannot be read.
    pub manifest: Option<Manifest>,
    /// True if the folder contains a branch.
    pub has_branches: bool,
    /// True if the folder contains images that a failed-over VM wrote to.
    pub has_failover_writes: bool,
}

impl ReplicaFolder {
    /// Returns true if the folder has points of another installation that were not imported.
    pub fn is_foreign(&self, state: &State) -> bool {
        let newest = self.manifest.as_ref().and_then(|manifest| Some(manifest.newest()?.sequence));
        self.record.as_ref().is_some_and(|record| is_foreign(state, record, newest))
            || self.unrecorded_at.is_some_and(|at| predates_replica(state, self.vm, at))
    }
}

/// Returns the replica folders in `location`, by VM.
pub(in crate::replica_host) fn list_folders(location: &StorageConfig) -> Result<BTreeMap<VmId, PathBuf>, Refusal> {
    let listed = fs::read_dir(&location.path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = listed.map_err(|error| fault("list", &location.path, &error))?;
    let named = entries.iter().filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())));
    Ok(named.filter(|(_, folder)| folder.is_dir()).collect())
}

/// Returns a summary of every replica folder in those `locations` that can be listed.
pub fn scan_locations(locations: &[StorageConfig]) -> Vec<ReplicaFolder> {
    let scan = |location: &StorageConfig| {
        let folders = list_folders(location).unwrap_or_default();
        folders.into_iter().map(|(vm, folder)| scan_folder(vm, folder, location.name.clone())).collect::<Vec<_>>()
    };
    locations.iter().flat_map(scan).collect()
}

/// Returns when the manifest in `folder` was last written.
fn changed_at(folder: &Path) -> Option<UnixMillis> {
    let modified = fs::metadata(folder.join(MANIFEST)).and_then(|metadata| metadata.modified()).ok()?;
    u64::try_from(modified.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok().map(UnixMillis)
}

/// Returns when `folder` last changed, if it has recovery points but no record. Takes the later of the two sites'
/// times, so that one slow clock cannot make the current replica look like an earlier one.
fn unrecorded_at(folder: &Path, vm: VmId) -> Option<UnixMillis> {
    let manifest = VmFolder::lacks_record(folder, vm).then(|| manifest_of(folder, vm)).flatten()?;
    Some(manifest.newest()?.taken_at.max(changed_at(folder)?))
}

/// Returns true if `folder` has no record, and has the points of an earlier replica of `vm`.
fn is_earlier_folder(state: &State, folder: &Path, vm: VmId) -> bool {
    unrecorded_at(folder, vm).is_some_and(|at| predates_replica(state, vm, at))
}

pub(super) fn scan_folder(vm: VmId, folder: PathBuf, storage: StorageName) -> ReplicaFolder {
    let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
    let has_failover_writes =
        entries.filter_map(|entry| entry.file_name().into_string().ok()).any(|name| name.starts_with(RUN_PREFIX));
    let record = read_record(&folder, vm).ok().flatten();
    ReplicaFolder {
        vm,
        name: record.as_ref().map(|record| record.vm.name.to_string()).or_else(|| read_former_name(&folder)),
        record,
        storage,
        bytes: size_of(&folder),
        changed_at: changed_at(&folder),
        unrecorded_at: unrecorded_at(&folder, vm),
        manifest: manifest_of(&folder, vm),
        has_branches: !branches_in(&folder).is_empty(),
        has_failover_writes,
        folder,
    }
}

/// Returns the disk usage of `folder`, including its subfolders.
pub(crate) fn size_of(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let size = |entry: fs::DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => {
            Journal::bytes_of_logs(&entry.path()).unwrap_or_else(|| size_of(&entry.path()))
        }
        Ok(metadata) => metadata.blocks() * STAT_BLOCK,
        Err(_) => 0,
    };
    entries.map(size).fold(0, u64::saturating_add)
}

/// Returns true if `folder` has points of another installation that were not imported. Performs blocking I/O.
pub(crate) fn is_foreign_folder(state: &State, folder: &Path, vm: VmId) -> bool {
    let record = read_record(folder, vm).ok().flatten().filter(|record| !is_own(state, record));
    let Some(record) = record else { return is_earlier_folder(state, folder, vm) };
    // An unreadable manifest may hide any number of points.
    let newest = manifest_of(folder, vm).map_or(Some(0), |manifest| manifest.newest().map(|point| point.sequence));
    is_foreign(state, &record, newest)
}

/// Returns true if this installation is known to have written `folder`. Performs blocking I/O.
pub(crate) fn is_own_folder(state: &State, folder: &Path, vm: VmId) -> bool {
    read_record(folder, vm).ok().flatten().map_or_else(|| has_trace(state, vm), |record| is_own(state, &record))
}

/// Fails if `folder` must not be written or replaced, because it is [foreign](is_foreign_folder).
pub(crate) fn refuse_foreign(state: &State, folder: &Path, vm: VmId) -> Result<(), Refusal> {
    if !is_foreign_folder(state, folder, vm) {
        return Ok(());
    }
    let message = format!("{} has recovery points from an earlier installation", quoted(&folder.to_string_lossy()));
    Err(Refusal::new(Class::Failed, codes::NOT_IMPORTED, message).field("storage").remedy(format!(
        "at the replica site, run `landfall storage import {vm}` to use them, or move that directory elsewhere"
    )))
}

/// Frees the path `folder` for the current replica of `vm`, by renaming an earlier replica that has no record. Fails if
/// the folder's record is another installation's. Performs blocking I/O.
pub(crate) fn make_way(state: &State, folder: &Path, vm: VmId) -> Result<(), Refusal> {
    if is_earlier_folder(state, folder, vm) {
        let renamed = VmFolder::rename_earlier(folder, vm)?;
        tracing::warn!(%vm, to = %renamed.display(), "renamed the directory of an earlier replica of the VM");
    }
    refuse_foreign(state, folder, vm)
}

/// Prepares the `folder` of a replica before its store is opened, in case another installation wrote it. Performs
/// blocking I/O.
pub(super) fn take_imported(node: &Node, folder: &Path, vm: VmId) -> Result<(), Refusal> {
    let state = node.state();
    let Some(replica) = state.vm(vm).replica() else { return Ok(()) };
    make_way(&state, folder, vm)?;
    if !must_take(&state, folder, vm) || !folder.join(MANIFEST).exists() {
        return Ok(());
    }
    take_folder(folder, replica.epoch)?;
    state.vm(vm).running().map_or(Ok(()), |run| disown_start(folder, run.id))?;
    // Under the old record, the next point would look like one of the other installation that was not imported.
    current_record(node, &state, vm).map_or(Ok(()), |record| write_record(folder, &record))
}

pub(super) fn current_record(node: &Node, state: &State, vm: VmId) -> Option<ReplicaRecord> {
    state.vm(vm).replica_record(node.retention_clock.now(), node.config.testing.day_ms())
}

pub(super) fn must_take(state: &State, folder: &Path, vm: VmId) -> bool {
    match read_record(folder, vm).ok().flatten() {
        Some(record) => !is_own(state, &record),
        None => state.vm(vm).imported().is_some() || is_earlier_folder(state, folder, vm),
    }
}
