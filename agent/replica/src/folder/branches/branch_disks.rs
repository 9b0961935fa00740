//! Exports the disks of a branch, or starts a failover or test from a copy of them. The branch is never modified.
//!
//! No hashes cover what a VM wrote into a branch, so nothing here is verified. All functions perform blocking I/O.

use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::id::DiskTarget;
use landfall_proto::model::{Action, FailoverId};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use super::Branches;
use super::branch::{Branch, described_in};
use super::instance::IMAGES_FOLDER;
use crate::codes;
use crate::folder::core::Core;
use crate::folder::layout::Layout;
use crate::folder::reading::export::{Progress, ensure_absent, write_sparse};
use crate::image::durable::{self, fault};
use crate::image::{Image, ImageFormat, LEAF_BYTES, Readable, Source, links, qcow2};

/// The size of each read when copying an image.
const COPY_CHUNK_BYTES: u64 = 16 * LEAF_BYTES;

/// Returns the path of the file that names the branch from whose disks the run `id` starts.
pub(in crate::folder) fn origin_file(layout: &Layout, id: FailoverId) -> PathBuf {
    layout.path(&format!("origin-{id}"))
}

fn image_name<'a>(folder: &Path, file: &'a Path) -> &'a str {
    file.strip_prefix(folder.join(IMAGES_FOLDER)).ok().and_then(Path::to_str).unwrap_or_default()
}

pub(super) fn is_internal_disk(folder: &Path, file: &Path, own_disks: &[&str]) -> bool {
    image_name(folder, file).split_once('.').is_some_and(|(disk, _)| own_disks.contains(&disk))
}

fn unusable_branch_error(branch: FailoverId, why: &str) -> Refusal {
    Refusal::new(Class::Refused, codes::BRANCH_UNUSABLE, format!("branch {branch} {why}"))
        .field("branch")
        .remedy("run `landfall failover status VM` to list the branch's files, and read them with `qemu-img`")
}

impl Branch {
    /// Returns the image of each disk, skipping the files of Landfall's internal `own_disks`. Fails on any unrecognized
    /// file, which could be a snapshot on top of an image.
    pub fn disks(&self, own_disks: &[&str]) -> Result<Vec<Image>, Refusal> {
        let mut disks = Vec::new();
        for path in self.files.iter().filter(|path| !is_internal_disk(&self.folder, path, own_disks)) {
            let file_bytes =
                || fs::metadata(path).map(|file| file.len()).map_err(|error| fault("inspect", path, &error));
            let (target, format, bytes) = match image_name(&self.folder, path).rsplit_once('.') {
                Some((target, "qcow2")) => (target, ImageFormat::Qcow2, qcow2::inspect(path)?.bytes),
                Some((target, "raw")) => (target, ImageFormat::Raw, file_bytes()?),
                _ => {
                    let why = format!("contains an unexpected file, {}", quoted(&path.to_string_lossy()));
                    return Err(unusable_branch_error(self.id, &why));
                }
            };
            disks.push(Image { target: target.parse()?, path: path.clone(), format, bytes });
        }
        Ok(disks)
    }

    /// Exports each disk as a raw image into `folder` and returns the paths. Fails if a file already exists.
    pub fn export(&self, own_disks: &[&str], folder: &Path) -> Result<Vec<PathBuf>, Refusal> {
        self.export_with(own_disks, folder, &mut |_| Ok(()))
    }

    /// Like `export`, but reports the bytes covered across all disks to `progress`.
    pub fn export_with(
        &self,
        own_disks: &[&str],
        folder: &Path,
        progress: Progress<'_>,
    ) -> Result<Vec<PathBuf>, Refusal> {
        let disks = self.disks(own_disks)?;
        fs::create_dir_all(folder).map_err(|error| fault("create", folder, &error))?;
        let files: Vec<PathBuf> = disks.iter().map(|disk| folder.join(format!("{}.raw", disk.target))).collect();
        ensure_absent(&files)?;
        let mut done_bytes = 0;
        let written = disks.iter().zip(&files).try_for_each(|(disk, file)| {
            copy_as_raw(disk, &durable::temporary(file), &mut |at| progress(done_bytes + at))?;
            done_bytes += disk.bytes;
            progress(done_bytes)
        });
        if written.is_err() {
            files.iter().for_each(|file| _ = durable::remove(&durable::temporary(file)));
        }
        written?;
        files.iter().try_for_each(|file| durable::rename(&durable::temporary(file), file))?;
        durable::sync_folder(folder).map(|()| files)
    }

    /// Copies the disk `target` to the run image `path`. Returns false without copying if the branch never wrote to it.
    pub(super) fn copy_disk(&self, target: &DiskTarget, path: &Path, progress: Progress<'_>) -> Result<bool, Refusal> {
        let images = self.folder.join(IMAGES_FOLDER);
        let source = images.join(path.file_name().unwrap_or_default());
        if links::is_empty(&images.join(format!("{target}.qcow2"))) {
            return Ok(false);
        }
        let bytes = fs::metadata(&source)
            .map_err(|_| unusable_branch_error(self.id, &format!("has no image of disk {target}")))?
            .len();
        // Copy the file verbatim, so that an overlay remains an overlay. Its backing path is valid from both folders.
        copy_as_raw(&Image { target: target.clone(), path: source, format: ImageFormat::Raw, bytes }, path, progress)?;
        Ok(true)
    }
}

/// Writes the content of `image` to `path` as a sparse raw file, and syncs it.
fn copy_as_raw(image: &Image, path: &Path, progress: Progress<'_>) -> Result<(), Refusal> {
    let source = Source::open(image)?;
    let file = durable::create_anew(path)?;
    file.set_len(image.bytes).map_err(|error| fault("write", path, &error))?;
    let mut buffer = vec![0; COPY_CHUNK_BYTES as usize];
    let mut offset = 0;
    while offset < image.bytes {
        let run = source.span_at(offset, image.bytes - offset)?;
        let end = offset + run.length;
        while !run.hole && offset < end {
            let piece = &mut buffer[..COPY_CHUNK_BYTES.min(end - offset) as usize];
            source.read_at(offset, piece)?;
            write_sparse(&file, offset, piece).map_err(|error| fault("write", path, &error))?;
            offset += piece.len() as u64;
            progress(offset)?;
        }
        offset = end;
    }
    durable::sync(&file, path)
}

/// Returns the branch from whose disks the run `id` starts, if any.
pub(super) fn origin_branch(layout: &Layout, id: FailoverId) -> Result<Option<Branch>, Refusal> {
    let path = origin_file(layout, id);
    let Some(file) = durable::open_if_there(&path)? else { return Ok(None) };
    let branch_id: FailoverId = std::io::read_to_string(file).map_err(|error| fault("read", &path, &error))?.parse()?;
    let branch = described_in(layout.folder()).into_iter().find(|branch| branch.id == branch_id);
    branch.map(Some).ok_or_else(|| {
        unusable_branch_error(branch_id, "no longer exists").remedy(format!(
            "run {} to cancel the failover, or use `test --stop` for a test failover",
            Action::Cancel.of("VM")
        ))
    })
}

impl Branches {
    pub(in crate::folder) fn begin_from(
        &self,
        core: &Core,
        id: FailoverId,
        branch: &Branch,
        own_disks: &[&str],
    ) -> Result<(), Refusal> {
        if !self.saved.contains_key(&branch.id) {
            let remedy =
                format!("run `landfall point export VM DIR --branch {}` to export the branch's disks", branch.id);
            let why = "belongs to an earlier copy of the replica, which has been replaced";
            return Err(unusable_branch_error(branch.id, why).remedy(remedy));
        }
        branch.disks(own_disks)?;
        durable::replace(&origin_file(core.layout(), id), branch.id.to_string().as_bytes())
    }
}
