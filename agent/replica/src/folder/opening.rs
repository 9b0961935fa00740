//! What is checked of a replica's folder before its store is opened.

use std::fs;
use std::io;
use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::refusal::{Class, quoted};

use super::layout::{FILES_MAX, LOGS, Layout, MANIFEST, is_point_name};
use super::manifest::{self, Manifest};
use crate::codes;
use crate::image::durable::fault;

/// Makes the folder of a replica where it is missing; until its store is opened a power cut may take it away again. The
/// storage location that it lies in is never made: one that is missing is not mounted.
pub fn make_folder(folder: &Path) -> Result<(), Refusal> {
    match fs::create_dir(folder) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(fault("create", folder, &error)),
        _ => Ok(()),
    }
}

/// Refuses a folder that holds nothing that can have been acknowledged, though something was: its file system is not
/// mounted, or it was removed, and an empty replica in its place would cost every point. Nothing is created.
pub fn check_acknowledged(folder: &Path) -> Result<(), Refusal> {
    let layout = Layout::new(folder);
    let listed = match Manifest::load(&layout.path(MANIFEST))? {
        Some(manifest) => !manifest.points.is_empty(),
        // Files of points without a manifest are another fault, which opening names.
        None => folder.is_dir() && list(&layout)?.iter().any(|name| is_point_name(name)),
    };
    if listed || LOGS.iter().any(|log| layout.path(log).exists()) {
        return Ok(());
    }
    let message = format!("the replica's directory {} holds no recovery point", quoted(&folder.to_string_lossy()));
    Err(Refusal::new(Class::Failed, codes::REPLICA_MISSING, message).field("storage").remedy(
        "mount the storage location's file system. If the files are lost, Landfall replicates to another host \
         after `rehome_without_copy_after`; to start over now, run `landfall vm disable`, then `landfall vm \
         enable`, at the primary site",
    ))
}

pub(super) fn load_manifest(layout: &Layout, vm: VmId) -> Result<Manifest, Refusal> {
    let path = layout.path(MANIFEST);
    match Manifest::load(&path)? {
        Some(manifest) if manifest.vm == vm => Ok(manifest),
        Some(manifest) => Err(manifest::bad(&path, &format!("belongs to VM {}, not {vm}", manifest.vm))),
        // Points without a manifest are somebody's data: nothing here may take them for leftovers.
        None if list(layout)?.iter().any(|name| is_point_name(name)) => {
            Err(manifest::bad(&path, "is missing, although the directory contains recovery point files"))
        }
        None => Ok(Manifest::empty(vm)),
    }
}

/// The plain names of the files in a folder.
pub(super) fn list(layout: &Layout) -> Result<Vec<String>, Refusal> {
    let failed = |error: io::Error| fault("list", layout.folder(), &error);
    let mut names = Vec::new();
    for entry in fs::read_dir(layout.folder()).map_err(failed)? {
        if let Ok(name) = entry.map_err(failed)?.file_name().into_string() {
            names.push(name);
        }
        if names.len() > FILES_MAX {
            return Err(failed(io::Error::other(format!("the directory has more than {FILES_MAX} files"))));
        }
    }
    Ok(names)
}
