//! Creates and checks a replica's folder before its store is opened.

use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::refusal::{Class, quoted};

use super::layout::{FILES_MAX, LOGS, Layout, MANIFEST, is_point_name};
use super::manifest::{self, Manifest};
use crate::codes;
use crate::image::durable::{self, fault, none_if_missing};

/// Creates a replica's folder if it is missing. The folder is durable only once its store has been opened.
///
/// Only the owner can enter a new folder, because the files of points are readable by everyone who reaches them. A VM
/// service that runs VMs as another user must give that user access.
///
/// Never creates the parent storage location, because a missing location is probably not mounted.
pub fn make_folder(folder: &Path) -> Result<(), Refusal> {
    match fs::DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(fault("create", folder, &error)),
        _ => Ok(()),
    }
}

/// Checks the folder of a replica that has acknowledged data, and fails if it has neither points nor logs.
///
/// The file system is then unmounted or the folder was deleted, and starting an empty replica would lose every point.
/// Creates nothing.
pub fn check_acknowledged(folder: &Path) -> Result<(), Refusal> {
    let layout = Layout::new(folder);
    let has_points = match Manifest::load(&layout.path(MANIFEST))? {
        Some(manifest) => !manifest.points.is_empty(),
        // Point files without a manifest are a different error, which opening the store reports.
        None => folder.is_dir() && list_folder(&layout)?.iter().any(|name| is_point_name(name)),
    };
    if has_points || LOGS.iter().any(|log| layout.path(log).exists()) {
        return Ok(());
    }
    let message = format!("the replica's directory {} holds no recovery point", quoted(&folder.to_string_lossy()));
    Err(Refusal::new(Class::Failed, codes::REPLICA_MISSING, message).field("storage").remedy(
        "mount the storage location's file system. If the files are lost, run `landfall storage rebuild` at the \
         replica site",
    ))
}

pub(super) fn load_manifest(layout: &Layout, vm: VmId) -> Result<Manifest, Refusal> {
    let path = layout.path(MANIFEST);
    match Manifest::load(&path)? {
        Some(manifest) if manifest.vm == vm => Ok(manifest),
        Some(manifest) => Err(manifest::bad(&path, &format!("belongs to VM {}, not {vm}", manifest.vm))),
        // Point files without a manifest still contain guest data, and must not be deleted as leftovers.
        None if list_folder(layout)?.iter().any(|name| is_point_name(name)) => {
            Err(manifest::bad(&path, "is missing, although the directory contains recovery point files"))
        }
        None => Ok(Manifest::empty(vm)),
    }
}

/// Returns the names in `folder`, or none if it does not exist.
pub(super) fn list_names(folder: &Path) -> Result<Vec<String>, Refusal> {
    let listed = durable::read_folder(folder).and_then(|entries| entries.collect::<Result<Vec<_>, _>>());
    let entries = none_if_missing("list", folder, listed)?.unwrap_or_default();
    Ok(entries.into_iter().filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// Returns the file names in a replica's folder.
pub(super) fn list_folder(layout: &Layout) -> Result<Vec<String>, Refusal> {
    let list_error = |error: io::Error| fault("list", layout.folder(), &error);
    let mut names = Vec::new();
    for entry in fs::read_dir(layout.folder()).map_err(list_error)? {
        if let Ok(name) = entry.map_err(list_error)?.file_name().into_string() {
            names.push(name);
        }
        if names.len() > FILES_MAX {
            return Err(list_error(io::Error::other(format!("the directory has more than {FILES_MAX} files"))));
        }
    }
    Ok(names)
}
