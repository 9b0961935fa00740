//! Inspects a folder that another installation wrote, before it is imported, and then claims it.
//!
//! Such a folder is untrusted (R14): nothing in it may lead to a file outside it. Only [`take_folder`] and
//! [`disown_start`] write. All functions perform blocking I/O.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use landfall_proto::id::{Epoch, UnixMillis};
use landfall_proto::model::FailoverId;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Code, Refusal};

use super::branches::instance::{
    IMAGES_FOLDER, STARTED_FILE, instance_name, list_files, list_instances, read_base_point,
};
use super::branches::own_disks::read_own_disks;
use super::damage::overwritten::read_marked;
use super::failovers::old_images::RECORD_FILE;
use super::layout::{LOCK, Layout, MANIFEST, is_plain};
use super::manifest::Manifest;
use super::pins::FolderLock;
use crate::codes;
use crate::image::durable::{self, fault};
use crate::image::{links, qcow2};

/// The deepest file is `run-<id>/images/<disk>`. The rest is a margin for what an operator has put there.
const DEPTH_MAX: usize = 8;

/// The images of a failover in a replica's folder.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredInstance {
    /// The run's ID.
    pub id: FailoverId,
    /// The point that backs the images, or `None` if they are raw copies.
    pub base: Option<u64>,
    /// When the VM was last started from them.
    pub started_at: Option<UnixMillis>,
    /// The names of the files in the run's `images` directory.
    pub images: Vec<String>,
    /// Whether the VM last wrote to other files: its own images outside the folder, or the overlay of a snapshot.
    pub is_superseded: bool,
}

/// Returns the failovers that have images in `folder`, the last one started last.
pub fn stored_instances(folder: &Path) -> Result<Vec<StoredInstance>, Refusal> {
    let mut runs = Vec::new();
    for (id, _) in list_instances(folder)?.into_iter().filter(|(_, is_test)| !is_test) {
        let run = folder.join(instance_name(id, false));
        let started = fs::metadata(run.join(STARTED_FILE)).and_then(|started| started.modified()).ok();
        let started = started.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let images = list_files(&run.join(IMAGES_FOLDER))?;
        let uses_own_disks = read_own_disks(&run)?.is_some_and(|own| !own.disks.is_empty() || !own.new.is_empty());
        runs.push(StoredInstance {
            id,
            base: read_base_point(&run)?,
            started_at: started.map(|at| UnixMillis(at.as_millis() as u64)),
            images: images.iter().filter_map(|image| Some(image.file_name()?.to_str()?.to_owned())).collect(),
            is_superseded: uses_own_disks || images.iter().any(|image| is_active_overlay(image)),
        });
    }
    runs.retain(|run| !run.images.is_empty());
    runs.sort_by_key(|run| run.started_at);
    Ok(runs)
}

/// Returns true if `image` is backed by another file of its directory, and is not older than that file. The overlay
/// that a block commit leaves behind is older.
fn is_active_overlay(image: &Path) -> bool {
    let modified = |file: &Path| fs::metadata(file).and_then(|metadata| metadata.modified()).ok();
    // libvirt writes absolute paths, which are outdated if the storage is mounted elsewhere now.
    let is_image = |base: &PathBuf| durable::folder_of(base).ends_with(IMAGES_FOLDER);
    let base = may_be_qcow2(image).then(|| links::bases(image).ok()?.into_iter().next()).flatten().filter(is_image);
    let base = base.and_then(|base| modified(&image.with_file_name(base.file_name()?)));
    base.is_some_and(|base| modified(image) >= Some(base))
}

/// A guest controls the header of a raw image.
fn may_be_qcow2(image: &Path) -> bool {
    image.extension() != Some("raw".as_ref())
}

fn escape_error(file: &Path, why: &str) -> Refusal {
    Refusal::new(Class::Refused, codes::LEAVES_FOLDER, format!("{} {why}", quoted(&file.to_string_lossy()))).remedy(
        "an imported replica may refer only to its own files; move that file out of the replica's directory, and \
         repeat the command",
    )
}

/// Fails if a running agent has `folder` open, or if anything in it refers to a file outside it.
pub fn check_foreign_folder(folder: &Path) -> Result<(), Refusal> {
    let root = fs::canonicalize(folder).map_err(|error| fault("find", folder, &error))?;
    let mut files = Vec::new();
    list_contained(&root, 0, &mut files)?;
    if root.join(LOCK).exists() {
        let remedy = "stop the agent that uses this storage, and repeat the command";
        let explain = |why: Refusal| if why.code == Code::ReplicaInUse.word() { why.remedy(remedy) } else { why };
        FolderLock::acquire(&Layout::new(&root)).map_err(explain)?;
    }
    if let Some(name) = read_marked(&root)?.into_iter().find(|name| !is_plain(name)) {
        return Err(escape_error(folder, &format!("marks {} as written by a VM", quoted(&name))));
    }
    // The chains of recovery points are checked whenever they are opened. A guest controls the header of a raw image.
    let is_overlay = |file: &&PathBuf| durable::folder_of(file) != root && file.extension() == Some("qcow2".as_ref());
    files.iter().filter(is_overlay).try_for_each(|image| check_references(&root, image))
}

/// Appends the files below `folder`. Fails on any that is not a regular file, apart from the link of a branch.
fn list_contained(folder: &Path, depth: usize, files: &mut Vec<PathBuf>) -> Result<(), Refusal> {
    let list_error = |error| fault("list", folder, &error);
    for entry in durable::read_folder(folder).map_err(list_error)? {
        let entry = entry.map_err(list_error)?;
        let (path, kind) = (entry.path(), entry.file_type().map_err(list_error)?);
        let is_branch_link = || {
            let is_branch = depth == 0 && entry.file_name().to_string_lossy().starts_with("branch-");
            is_branch && fs::read_link(&path).is_ok_and(|target| target.to_str().is_some_and(is_plain))
        };
        if kind.is_dir() && depth < DEPTH_MAX {
            list_contained(&path, depth + 1, files)?;
        } else if kind.is_file() {
            files.push(path);
        } else if !is_branch_link() {
            return Err(escape_error(&path, "is a symbolic link or a special file"));
        }
    }
    Ok(())
}

/// Fails unless the backing chain of `image` stays below `root`. A file that is missing there, or has no qcow2 header,
/// leads nowhere. That damage is reported when the image is used.
fn check_references(root: &Path, image: &Path) -> Result<(), Refusal> {
    let is_inside = |file: &Path| {
        fs::canonicalize(durable::folder_of(file)).is_ok_and(|parent| parent.starts_with(root))
            && file.file_name().and_then(|name| name.to_str()).is_some_and(is_plain)
    };
    let unclear = |why: Refusal| escape_error(image, &format!("may refer to any file: {}", why.message));
    let mut current = image.to_owned();
    for _ in 0..qcow2::CHAIN_MAX {
        let Some(file) = durable::open_if_there(&current)? else { return Ok(()) };
        if !qcow2::is_qcow2(&current)? || !qcow2::names_other_file(&file) {
            return Ok(());
        }
        let layer = qcow2::header(&file, &current).map_err(unclear)?;
        let Some(base) = layer.backing_path().map_err(unclear)? else { return Ok(()) };
        if !is_inside(&base) {
            return Err(escape_error(image, &format!("refers to {}", quoted(&base.to_string_lossy()))));
        }
        match layer.backing_format.as_deref() {
            Some("raw") => return Ok(()),
            Some("qcow2") | None => current = base,
            Some(other) => return Err(escape_error(image, &format!("has a backing file of format {}", quoted(other)))),
        }
    }
    Err(escape_error(image, "has an endless backing chain"))
}

/// Records that the VM of `run`, if it has started, did so in no boot of this host. It then starts as after a reboot,
/// even if only Landfall's state was lost.
pub fn disown_start(folder: &Path, run: FailoverId) -> Result<(), Refusal> {
    let started = folder.join(instance_name(run, false)).join(STARTED_FILE);
    if started.exists() { durable::replace(&started, b"imported") } else { Ok(()) }
}

/// Makes an imported `folder` usable by this installation, whose replica is at `epoch`. Idempotent. The folder's store
/// must be closed.
pub fn take_folder(folder: &Path, epoch: Epoch) -> Result<(), Refusal> {
    let path = folder.join(MANIFEST);
    if !path.exists() {
        return Ok(());
    }
    let _lock = FolderLock::acquire(&Layout::new(folder))?;
    // That file names images on the other installation's host, which a failback would overwrite.
    durable::remove(&folder.join(RECORD_FILE))?;
    match Manifest::load(&path)? {
        // The epoch is a position in another log, and would make every sender look outdated.
        Some(manifest) if manifest.epoch > epoch => Manifest { epoch, ..manifest }.save(&path),
        _ => durable::sync_folder(folder),
    }
}
