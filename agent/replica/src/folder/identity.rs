//! Notices when the path of an open replica leads to another directory, as it does after a file system is mounted there.
//!
//! A store keeps its manifest in memory and opens files by path. In another directory it would replace the manifest,
//! and then delete the recovery points there as unused files.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use landfall_proto::Refusal;
use landfall_proto::refusal::{Class, quoted};

use crate::codes;
use crate::image::durable::fault;

/// The directory in which a store was opened. The store's open lock file keeps the inode number from being reused.
#[derive(Clone, Debug)]
pub struct FolderIdentity {
    path: PathBuf,
    device_and_inode: (u64, u64),
    is_retired: Arc<AtomicBool>,
}

fn device_and_inode(path: &Path) -> std::io::Result<(u64, u64)> {
    fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()))
}

impl FolderIdentity {
    pub(super) fn read(path: &Path) -> Result<Self, Refusal> {
        let device_and_inode = device_and_inode(path).map_err(|error| fault("inspect", path, &error))?;
        Ok(Self { path: path.to_owned(), device_and_inode, is_retired: Arc::default() })
    }

    /// Returns true if the directory is gone or was replaced. The store then accepts no more changes, even if the
    /// directory returns, so that its users release it for the store that the caller opens. Performs blocking I/O.
    pub fn retire_if_changed(&self) -> bool {
        let has_changed = match device_and_inode(&self.path) {
            Ok(found) => found != self.device_and_inode,
            Err(error) => error.kind() == ErrorKind::NotFound,
        };
        self.is_retired.fetch_or(has_changed, Ordering::Relaxed) || has_changed
    }

    /// Fails if a write would reach another directory. A missing directory passes, because the write fails by itself.
    pub(super) fn ensure_unchanged(&self) -> Result<(), Refusal> {
        let is_other = device_and_inode(&self.path).is_ok_and(|found| found != self.device_and_inode);
        if !is_other && !self.is_retired.load(Ordering::Relaxed) {
            return Ok(());
        }
        let path = quoted(&self.path.to_string_lossy());
        let message = format!("the replica's directory {path} was unmounted or replaced while it was open");
        Err(Refusal::new(Class::Unreachable, codes::REPLICA_REPLACED, message).field("storage").remedy(
            "wait a few seconds for Landfall to open it again; if the error remains, run `systemctl restart landfall` \
             on the replica host",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::super::test_primary::{VM, check_points, listed, setup, stage};
    use super::*;
    use crate::folder::opening::folder_identity;
    use crate::folder::store::ReplicaStore;

    #[test]
    fn open_replica_refuses_writes_after_its_directory_is_replaced() {
        let (old_root, old_primary, old_store) = setup(&[200_000], 3);
        let old_points = listed(&old_store);
        drop(old_store);
        // Both replicas use the same point numbers, and so the same file names.
        let (root, mut primary, mut store) = setup(&[300_000], 1);
        primary.write();
        let (set, extents) = primary.next_set(store.state().newest);
        stage(&mut store, &set, &extents).unwrap();
        let folder = store.folder().to_owned();
        fs::rename(&folder, root.path().join("hidden")).unwrap();
        fs::rename(old_root.path().join("r"), &folder).unwrap();

        assert_eq!(store.commit().unwrap_err().code, "replica_replaced");
        assert_eq!(store.set_recovery_points(0).unwrap_err().code, "replica_replaced");
        assert_eq!(store.merge_some(&|| true).unwrap_err().code, "replica_replaced");
        assert_eq!(primary.replicate(&mut store).unwrap_err().code, "replica_replaced");
        let reopened = ReplicaStore::open(&folder, VM).unwrap();
        assert_eq!(listed(&reopened), old_points);
        check_points(&reopened, &old_primary.history);
    }

    #[test]
    fn open_replica_whose_directory_vanished_still_refuses_writes_after_the_directory_returns() {
        let (root, mut primary, mut store) = setup(&[200_000], 1);
        let identity = folder_identity(&store);
        assert!(!identity.retire_if_changed());
        let away = root.path().join("away");
        fs::rename(store.folder(), &away).unwrap();
        assert!(identity.retire_if_changed());
        fs::rename(&away, store.folder()).unwrap();
        primary.write();
        assert_eq!(primary.replicate(&mut store).unwrap_err().code, "replica_replaced");
    }
}
