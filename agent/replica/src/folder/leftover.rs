//! Removes a replica's folder atomically, and cleans up after interrupted removals and copies.
//!
//! The folder is first durably renamed to a hidden sibling name, then deleted. A crash in between leaves only that
//! hidden folder, which [`clear`] finds. All functions perform blocking I/O.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;

use super::layout::{Layout, MANIFEST};
use super::manifest::Manifest;
use super::open_check::list_names;
use super::pins::FolderLock;
use crate::image::durable::{self, none_if_missing};

/// Name suffix of a folder that is being removed.
pub const REMOVED: &str = ".removed";
/// Name suffix of a folder into which a copy is being imported.
pub const IMPORT: &str = ".import";
/// The block size in which `stat` counts, in bytes.
const STAT_BLOCK_BYTES: u64 = 512;

/// Returns the path of the hidden sibling of the replica `folder` with the given `suffix`.
pub(super) fn hidden_sibling(folder: &Path, vm: VmId, suffix: &str) -> PathBuf {
    durable::folder_of(folder).join(format!(".{vm}{suffix}"))
}

/// Returns the manifest in `folder`, or `None` if there is no valid manifest of `vm`.
pub fn manifest_of(folder: &Path, vm: VmId) -> Option<Manifest> {
    Manifest::load(&folder.join(MANIFEST)).ok().flatten().filter(|manifest| manifest.vm == vm)
}

pub(super) fn has_points(folder: &Path, vm: VmId) -> bool {
    manifest_of(folder, vm).is_some_and(|manifest| !manifest.points.is_empty())
}

/// Renames the replica `folder` for deletion and returns the new path, to be passed to [`remove`].
///
/// Returns `None` if its manifest is no longer `expected`, for example because a copy replaced it. Fails while the
/// replica is open.
pub fn set_aside(folder: &Path, vm: VmId, expected: &Manifest) -> Result<Option<PathBuf>, Refusal> {
    if manifest_of(folder, vm).as_ref() != Some(expected) {
        return Ok(None);
    }
    let _lock = FolderLock::acquire(&Layout::new(folder))?;
    // Check again under the lock, which an import holds while it replaces the folder.
    if manifest_of(folder, vm).as_ref() != Some(expected) {
        return Ok(None);
    }
    rename_for_removal(folder, vm).map(Some)
}

/// Durably gives a `folder` of `vm` its hidden name for deletion, and returns the new path.
pub(super) fn rename_for_removal(folder: &Path, vm: VmId) -> Result<PathBuf, Refusal> {
    let aside = hidden_sibling(folder, vm, REMOVED);
    remove(&aside)?;
    durable::rename(folder, &aside)?;
    durable::sync_folder(durable::folder_of(folder)).map(|()| aside)
}

/// Deletes a folder and returns the bytes freed. Tolerates a missing folder and concurrent deletion.
pub fn remove(folder: &Path) -> Result<u64, Refusal> {
    let Some(entries) = none_if_missing("list", folder, fs::read_dir(folder))? else { return Ok(0) };
    let mut freed = 0;
    for entry in entries {
        let Some(entry) = none_if_missing("list", folder, entry)? else { break };
        if let Some(file) = none_if_missing("inspect", &entry.path(), entry.metadata())?.filter(Metadata::is_file) {
            durable::remove(&entry.path())?;
            freed += file.blocks() * STAT_BLOCK_BYTES;
        }
    }
    none_if_missing("remove", folder, durable::step("remove folder").and_then(|()| fs::remove_dir_all(folder)))?;
    durable::sync_folder(durable::folder_of(folder))?;
    Ok(freed)
}

/// Deletes every folder named `.<vm><suffix>` in `location`, if that exists, and returns the bytes freed.
pub fn clear(location: &Path, suffix: &str) -> Result<u64, Refusal> {
    hidden_in(location, suffix)?.iter().map(|(_, folder)| remove(folder)).sum()
}

/// Returns the folders named `.<vm><suffix>` in `location`, if that exists, each with its VM.
pub(super) fn hidden_in(location: &Path, suffix: &str) -> Result<Vec<(VmId, PathBuf)>, Refusal> {
    let vm_of = |name: &str| name.strip_prefix('.')?.strip_suffix(suffix)?.parse().ok();
    Ok(list_names(location)?.iter().filter_map(|name| Some((vm_of(name)?, location.join(name)))).collect())
}

#[cfg(test)]
mod tests {
    use super::super::test_primary::{Primary, VM, check_points};
    use super::super::*;
    use super::*;
    use crate::image::durable::faults;

    struct Site {
        root: tempfile::TempDir,
        primary: Primary,
    }

    impl Site {
        fn new() -> Self {
            let root = tempfile::tempdir().unwrap();
            let primary = Primary::new(&root.path().join("scratch"), &[200_000], 5);
            fs::create_dir(root.path().join("storage")).unwrap();
            let mut site = Self { root, primary };
            site.replicate();
            site
        }

        fn storage(&self) -> PathBuf {
            self.root.path().join("storage")
        }

        fn folder(&self) -> PathBuf {
            self.storage().join(VM.to_string())
        }

        fn replicate(&mut self) {
            let mut store = ReplicaStore::open(&self.folder(), VM).unwrap();
            self.primary.write();
            self.primary.replicate(&mut store).unwrap();
        }

        fn names(&self) -> usize {
            fs::read_dir(self.storage()).unwrap().count()
        }
    }

    #[test]
    fn leftover_replica_is_not_removed_if_in_use_or_changed_since_inspection() {
        let mut site = Site::new();
        let folder = site.folder();
        let judged = manifest_of(&folder, VM).unwrap();
        let store = ReplicaStore::open(&folder, VM).unwrap();
        assert_eq!(set_aside(&folder, VM, &judged).unwrap_err().code, "replica_in_use");
        drop(store);
        site.replicate();
        assert_eq!(set_aside(&folder, VM, &judged).unwrap(), None, "a newer copy has replaced the leftover");
        let other = VmId(uuid::Uuid::from_u128(9));
        assert_eq!(manifest_of(&folder, other), None);
        check_points(&ReplicaStore::open(&folder, VM).unwrap(), &site.primary.history);

        let aside = set_aside(&folder, VM, &manifest_of(&folder, VM).unwrap()).unwrap().unwrap();
        assert!(!folder.exists());
        assert!(remove(&aside).unwrap() > 100_000);
        assert_eq!((remove(&aside).unwrap(), site.names()), (0, 0));
        assert_eq!(manifest_of(&folder, VM), None);
    }

    #[test]
    fn interrupted_replica_removal_leaves_replica_intact_or_is_completed_later() {
        let mut site = Site::new();
        let (mut failures, mut halves) = (0, 0);
        for at in 0.. {
            let folder = site.folder();
            if !folder.exists() {
                site.primary.history.clear();
                site.replicate();
            }
            let judged = manifest_of(&folder, VM).unwrap();
            faults::fail_from(Some(at), 5);
            let done = set_aside(&folder, VM, &judged).and_then(|aside| aside.map_or(Ok(0), |aside| remove(&aside)));
            faults::fail_from(None, 0);
            if folder.exists() {
                check_points(&ReplicaStore::open(&folder, VM).unwrap(), &site.primary.history);
            } else if site.names() > 0 {
                halves += 1;
                // The cleanup must not remove a replica that was recreated in the meantime.
                if at % 2 == 0 {
                    site.primary.history.clear();
                    site.replicate();
                }
                clear(&site.storage(), REMOVED).unwrap();
                assert_eq!(site.names(), usize::from(at % 2 == 0), "step {at}");
            }
            if done.is_ok() {
                break;
            }
            failures += 1;
        }
        assert!(failures > 4 && halves > 2, "{failures} steps failed, {halves} of them half way");
    }

    #[test]
    fn replica_folder_has_mode_0700_from_creation_to_removal() {
        let site = Site::new();
        let folder = site.folder();
        let mode = |folder: &Path| fs::metadata(folder).unwrap().mode() & 0o777;
        let files = vec![(MANIFEST.to_owned(), 1)];
        let listing = landfall_proto::message::data::CopyListing { files, damaged: Vec::new() };
        let _import = Import::begin(&folder, VM, listing).unwrap();
        assert_eq!([mode(&folder), mode(&hidden_sibling(&folder, VM, IMPORT))], [0o700; 2]);
        let aside = set_aside(&folder, VM, &manifest_of(&folder, VM).unwrap()).unwrap().unwrap();
        assert_eq!(mode(&aside), 0o700);
    }

    #[test]
    fn cleanup_removes_only_hidden_vm_folders_with_the_given_suffix() {
        let site = Site::new();
        let kept = [".not-a-vm.removed".to_owned(), format!(".{VM}.other"), format!("{VM}.removed")];
        for name in kept.iter().cloned().chain([format!(".{VM}.removed"), format!(".{VM}.import")]) {
            fs::create_dir(site.storage().join(&name)).unwrap();
            fs::write(site.storage().join(name).join("file"), b"x").unwrap();
        }
        clear(&site.storage(), REMOVED).unwrap();
        assert_eq!(site.names(), kept.len() + 2);
        clear(&site.storage(), IMPORT).unwrap();
        assert_eq!(site.names(), kept.len() + 1, "the replica itself stays");
        assert_eq!(clear(&site.root.path().join("nowhere"), REMOVED).unwrap(), 0);
        assert_eq!(manifest_of(&site.folder(), VM).unwrap().points.len(), 1);
    }
}
