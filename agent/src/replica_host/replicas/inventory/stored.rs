//! Scans this node's storage locations for replica folders, including those that the cluster no longer knows.
//!
//! Each folder also stores its VM's name, because the committed state forgets a removed replica and operators do not
//! recognize a UUID. The synchronous scan functions perform blocking I/O.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use landfall_proto::id::{StorageName, UnixMillis, VmId};
use landfall_proto::model::Replica;
use landfall_replica::folder::Manifest;
use landfall_replica::folder::branch::branches_in;
use landfall_replica::folder::layout::MANIFEST;
use landfall_replica::folder::leftover::manifest_of;
use landfall_replica::folder::trail::Trail;
use landfall_replica::image::durable;
use landfall_vm::config::StorageConfig;
use tokio::time::Instant;

use crate::node::blocking::blocking;
use crate::node::workers::Wake;
use crate::replica_host::replicas::Replicas;

/// The file in a replica's folder that contains the VM's name.
const NAME_FILE: &str = "vm-name";

/// The size limit of the name file: 100 characters of four bytes each.
const NAME_BYTES_MAX: u64 = 400;

/// The name prefix of the folders that contain a failed-over VM's writable images.
const RUN_PREFIX: &str = "run-";

/// The unit of `st_blocks`, in bytes.
pub(in crate::replica_host::replicas) const STAT_BLOCK: u64 = 512;

/// How often an existing name file is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// How often writing the name file is retried while the replica has no files yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// A summary of one replica folder on this node.
#[derive(Clone, Debug)]
pub struct ReplicaFolder {
    /// The VM's id.
    pub vm: VmId,
    /// The VM's name, if the folder has a name file.
    pub name: Option<String>,
    /// The storage location.
    pub storage: StorageName,
    /// The path of the replica's folder.
    pub folder: PathBuf,
    /// The folder's disk usage.
    pub bytes: u64,
    /// When the replica last changed.
    pub changed_at: Option<UnixMillis>,
    /// The replica's manifest, or `None` if it cannot be read.
    pub manifest: Option<Manifest>,
    /// True if the folder contains a branch.
    pub has_branches: bool,
    /// True if the folder contains images that a failed-over VM wrote to.
    pub has_failover_writes: bool,
}

/// Returns a summary of every replica folder in `locations`.
pub fn scan_locations(locations: &[StorageConfig]) -> Vec<ReplicaFolder> {
    let scan = |location: &StorageConfig| {
        let entries = fs::read_dir(&location.path).into_iter().flatten().flatten();
        let named = entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse::<VmId>().ok()?, entry.path())));
        let folders: BTreeMap<VmId, PathBuf> = named.filter(|(_, folder)| folder.is_dir()).collect();
        folders.into_iter().map(|(vm, folder)| scan_folder(vm, folder, location.name.clone())).collect::<Vec<_>>()
    };
    locations.iter().flat_map(scan).collect()
}

fn scan_folder(vm: VmId, folder: PathBuf, storage: StorageName) -> ReplicaFolder {
    let changed = fs::metadata(folder.join(MANIFEST)).and_then(|metadata| metadata.modified()).ok();
    let changed = changed.and_then(|at| u64::try_from(at.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok());
    let entries = fs::read_dir(&folder).into_iter().flatten().flatten();
    let has_failover_writes =
        entries.filter_map(|entry| entry.file_name().into_string().ok()).any(|name| name.starts_with(RUN_PREFIX));
    ReplicaFolder {
        vm,
        name: read_name(&folder),
        storage,
        bytes: size_of(&folder),
        changed_at: changed.map(UnixMillis),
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
            Trail::bytes_of_logs(&entry.path()).unwrap_or_else(|| size_of(&entry.path()))
        }
        Ok(metadata) => metadata.blocks() * STAT_BLOCK,
        Err(_) => 0,
    };
    entries.map(size).fold(0, u64::saturating_add)
}

fn read_name(folder: &Path) -> Option<String> {
    let file = folder.join(NAME_FILE);
    let is_within_limit = fs::metadata(&file).is_ok_and(|metadata| metadata.len() <= NAME_BYTES_MAX);
    is_within_limit.then(|| fs::read_to_string(file).ok()).flatten()
}

/// Starts the worker that writes each VM's name into its replica folder.
pub fn start(replicas: &Replicas) {
    let wake = Wake::on_commit(RETRY_INTERVAL).only_if(|state| !state.replicas.is_empty());
    replicas
        .node()
        .start_worker("replica-names", wake, replicas, |replicas, written| Box::pin(write_names(replicas, written)));
}

async fn write_names(replicas: &Replicas, written_names: &mut BTreeMap<VmId, (String, Instant)>) {
    let node = replicas.node();
    let state = node.state();
    // Recheck periodically: a fresh copy without a name file may have replaced the folder.
    written_names.retain(|vm, (_, at)| state.replicas.contains(vm) && at.elapsed() < CHECK_INTERVAL);
    for replica in state.replicas.values().filter(|replica| replica.is_kept_at(node.me)) {
        let name = replica.vm.name.as_str();
        let is_current = written_names.get(&replica.vm.id).is_some_and(|(old_name, _)| old_name == name);
        if !is_current && write_name(replicas, replica).await {
            written_names.insert(replica.vm.id, (name.to_owned(), Instant::now()));
        }
    }
}

/// Writes the name file if needed. Returns false if that fails or the replica has no files yet.
async fn write_name(replicas: &Replicas, replica: &Replica) -> bool {
    let Ok(folder) = replicas.folder(&replica.storage, replica.vm.id) else { return false };
    let name = replica.vm.name.to_string();
    let write_task = blocking(move || {
        if read_name(&folder).as_deref() == Some(&name) {
            return Ok(true);
        }
        // Wait for the manifest: a folder with only a name file would be mistaken for a replica.
        if !folder.join(MANIFEST).exists() {
            return Ok(false);
        }
        durable::replace(&folder.join(NAME_FILE), name.as_bytes()).map(|()| true)
    });
    write_task.await.unwrap_or_else(|refusal| {
        tracing::debug!(vm = %replica.vm.id, %refusal, "the VM's name was not written beside its replica");
        false
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_folders_of_vms_are_listed_with_their_size_and_name() {
        let root = tempfile::tempdir().unwrap();
        let vm = VmId(uuid::Uuid::from_u128(7));
        let folder = root.path().join(vm.to_string());
        fs::create_dir_all(folder.join("run-0f/images")).unwrap();
        fs::create_dir(root.path().join("lost+found")).unwrap();
        fs::write(root.path().join(VmId(uuid::Uuid::from_u128(8)).to_string()), b"no folder").unwrap();
        fs::write(folder.join(NAME_FILE), "web").unwrap();
        fs::write(folder.join("run-0f/images/vda.raw"), vec![1; 200_000]).unwrap();
        let location = StorageConfig { name: "default".parse().unwrap(), path: root.path().to_owned() };
        let found = scan_locations(&[location]);
        let [one] = found.as_slice() else { panic!("{found:?}") };
        assert_eq!((one.vm, one.name.as_deref(), one.has_failover_writes), (vm, Some("web"), true));
        assert!(one.bytes >= 200_000 && one.manifest.is_none() && one.changed_at.is_none(), "{one:?}");
    }
}
