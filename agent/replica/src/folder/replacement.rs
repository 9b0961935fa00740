//! Replaces a replica's folder with a verified copy, by plain renames: NFS cannot exchange two directories.
//!
//! 1. The old folder gets a hidden name.
//! 2. The copy gets the replica's name, and the storage location is synced.
//! 3. The old folder is kept under another name if it has branches, and is deleted otherwise.
//!
//! After a crash, [`settle`] undoes step 1 or takes step 3, so the replica has either its old points or the new ones.
//! All functions perform blocking I/O.

use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::planted::{self, Bug};

use crate::folder::branches::branch::{ensure_no_vm_images, list_branches, new_former_path};
use crate::folder::failovers::old_images;
use crate::folder::layout::Layout;
use crate::folder::leftover::{self, REMOVED, has_points, hidden_in, hidden_sibling};
use crate::folder::pins::FolderLock;
use crate::image::durable::{self, fault};

/// Name suffix of the old folder between steps 1 and 3.
const REPLACED: &str = ".replaced";

/// Gives the complete and synced `copy` the name `folder`.
pub(super) fn install(copy: &Path, folder: &Path, vm: VmId) -> Result<(), Refusal> {
    let location = durable::folder_of(folder);
    if !exists(folder)? {
        durable::rename(copy, folder)?;
        return durable::sync_folder(location);
    }
    // The lock moves with the old folder, and keeps `settle` from undoing step 1 meanwhile.
    let lock = FolderLock::acquire(&Layout::new(folder))?;
    ensure_no_vm_images(folder)?;
    old_images::copy_record(folder, copy)?;
    durable::rename(folder, &hidden_sibling(folder, vm, REPLACED))?;
    durable::rename(copy, folder)?;
    durable::sync_folder(location)?;
    retire_old_folder(folder, vm)?;
    // NFS keeps a deleted file under another name while it is open, and its directory with it.
    drop(lock);
    if let Err(refusal) = leftover::remove(&hidden_sibling(folder, vm, REMOVED)) {
        tracing::warn!(%vm, %refusal, "failed to delete the files that a copy has replaced; they are deleted later");
    }
    Ok(())
}

/// Finishes or undoes an interrupted replacement of `folder`, if there is one. Fails while one is in progress.
pub(super) fn settle(folder: &Path, vm: VmId) -> Result<(), Refusal> {
    let old = hidden_sibling(folder, vm, REPLACED);
    if !exists(&old)? {
        return Ok(());
    }
    let _lock = FolderLock::acquire(&Layout::new(&old))?;
    if !has_points(folder, vm) && !planted::is(Bug::ReplacedFolderNotRestored) {
        durable::rename(&old, folder)?;
        return durable::sync_folder(durable::folder_of(folder));
    }
    // The process may have ended before it synced step 2.
    durable::sync_folder(durable::folder_of(folder))?;
    retire_old_folder(folder, vm)
}

/// Settles each interrupted replacement in the storage `location`.
pub fn settle_replacements(location: &Path) -> Result<(), Refusal> {
    hidden_in(location, REPLACED)?.into_iter().try_for_each(|(vm, _)| settle(&location.join(vm.to_string()), vm))
}

/// Renames the old folder, either for keeping its branches or for deletion. The caller must hold its lock.
fn retire_old_folder(folder: &Path, vm: VmId) -> Result<(), Refusal> {
    let old = hidden_sibling(folder, vm, REPLACED);
    if list_branches(&old)?.is_empty() {
        return leftover::rename_for_removal(&old, vm).map(drop);
    }
    durable::remove(&old.join(old_images::RECORD_FILE))?;
    durable::sync_folder(&old)?;
    durable::rename(&old, &new_former_path(folder))?;
    durable::sync_folder(durable::folder_of(folder))
}

fn exists(path: &Path) -> Result<bool, Refusal> {
    path.try_exists().map_err(|error| fault("inspect", path, &error))
}
