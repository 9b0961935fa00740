//! Reads the folders of the VM path: what each `vm.toml` says.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;

use super::unreadable;
use super::vm_file::VmFile;
use crate::foreign::FileId;

/// The most VM folders of a path: a status that names them all must fit one body.
const FOLDERS_MAX: usize = 4096;

/// A folder with a `vm.toml`.
pub(super) struct Found {
    /// What that says.
    pub file: VmFile,
    /// What is wrong with it.
    pub fault: Option<Refusal>,
    /// The folder itself, whatever it is called.
    pub place: Option<FileId>,
}

/// Every folder of `path` with a `vm.toml`. Those that are `known` are read however many there are.
pub(super) fn read_all(path: &Path, known: &BTreeSet<PathBuf>) -> Result<BTreeMap<PathBuf, Found>, Refusal> {
    let found = read_once(path, known)?;
    // A folder that is renamed meanwhile is found under neither name, and its VM would be ended.
    if known.iter().all(|folder| found.contains_key(folder)) { Ok(found) } else { read_once(path, known) }
}

fn read_once(path: &Path, known: &BTreeSet<PathBuf>) -> Result<BTreeMap<PathBuf, Found>, Refusal> {
    let unusable = |error: &std::io::Error| unreadable(&path.display().to_string(), error);
    let mut found = BTreeMap::new();
    let mut room = FOLDERS_MAX.saturating_sub(known.len());
    for entry in fs::read_dir(path).map_err(|error| unusable(&error))? {
        let entry = entry.map_err(|error| unusable(&error))?;
        let folder = entry.path();
        if entry.file_name().as_encoded_bytes().starts_with(b".") || !folder.is_dir() {
            continue;
        }
        let Some(vm) = read(&folder) else { continue };
        if !known.contains(&folder) {
            if room == 0 {
                tracing::error!(folder = %folder.display(), most = FOLDERS_MAX, "skipping a VM directory, because the limit on their number is reached");
                continue;
            }
            room -= 1;
        }
        found.insert(folder, vm);
    }
    Ok(found)
}

/// What the folder's file says; `None` where it has none.
pub(super) fn read(folder: &Path) -> Option<Found> {
    let place = fs::metadata(folder).ok().as_ref().map(FileId::from);
    let (file, faults) = VmFile::load(folder)?;
    Some(Found { file, fault: faults.map(Refusal::from), place })
}
