//! Reads the `vm.toml` in each subdirectory of `vm_service.path`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;

use super::access_error;
use super::parse_cache::ParseCache;
use super::vm_file::VmFile;
use crate::foreign_writers::FileId;

/// The maximum number of VM directories, so that a status report for all VMs fits into one request body.
const FOLDERS_MAX: usize = 4096;

/// A directory that contains a `vm.toml`.
pub(super) struct VmFolder {
    /// The parsed `vm.toml`.
    pub file: VmFile,
    /// The errors in `vm.toml`, if any.
    pub error: Option<Refusal>,
    /// The directory's device and inode.
    pub folder_id: Option<FileId>,
}

/// Reads every subdirectory of `path` that has a `vm.toml`. Those in `known_paths` are read even above the limit.
pub(super) fn read_all(
    path: &Path,
    known_paths: &BTreeSet<PathBuf>,
    cache: &ParseCache,
) -> Result<BTreeMap<PathBuf, VmFolder>, Refusal> {
    let folders = read_once(path, known_paths, cache)?;
    // Retry if a directory is missing: a concurrent rename can hide both names, which would stop the VM.
    if known_paths.iter().all(|folder| folders.contains_key(folder)) {
        Ok(folders)
    } else {
        read_once(path, known_paths, cache)
    }
}

fn read_once(
    path: &Path,
    known_paths: &BTreeSet<PathBuf>,
    cache: &ParseCache,
) -> Result<BTreeMap<PathBuf, VmFolder>, Refusal> {
    let read_error = |error: &std::io::Error| access_error(&path.display().to_string(), error);
    let (mut folders, mut listed) = (BTreeMap::new(), BTreeSet::new());
    let mut remaining = FOLDERS_MAX.saturating_sub(known_paths.len());
    for entry in fs::read_dir(path).map_err(|error| read_error(&error))? {
        let entry = entry.map_err(|error| read_error(&error))?;
        let folder = entry.path();
        if entry.file_name().as_encoded_bytes().starts_with(b".") || !folder.is_dir() {
            continue;
        }
        listed.insert(folder.clone());
        let Some(vm) = read_folder(&folder, cache) else { continue };
        if !known_paths.contains(&folder) {
            if remaining == 0 {
                tracing::error!(folder = %folder.display(), most = FOLDERS_MAX, "skipping a VM directory, because the limit on their number is reached");
                continue;
            }
            remaining -= 1;
        }
        folders.insert(folder, vm);
    }
    cache.retain(|folder| listed.contains(folder));
    Ok(folders)
}

/// Reads the `vm.toml` in `folder`. Returns `None` if the file does not exist.
pub(super) fn read_folder(folder: &Path, cache: &ParseCache) -> Option<VmFolder> {
    let folder_id = fs::metadata(folder).ok().as_ref().map(FileId::from);
    let (file, faults) = VmFile::load(folder, |text| cache.parse(folder, text))?;
    Some(VmFolder { file, error: faults.map(Refusal::from), folder_id })
}
