//! Exports a recovery point as raw images, or just verifies it. All data is verified as it is read.
//!
//! A leaf hash mismatch is an error that names the point, disk and byte range. Exported files get their final names
//! only after every disk has passed. If the leaf hashes are damaged, the disk is verified against its root hash.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::message::data::Tip;
use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};

use super::read_back::{self, BadLeaf, open_valid_leaves};
use crate::codes;
use crate::folder::chains::chain::PointDisk;
use crate::folder::layout::Layout;
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::pins::{Pin, Shared};
use crate::image::Readable;
use crate::image::durable::{self, fault};
use crate::image::source::pieces::Piece;
use crate::image::tree::{self, LEAF_BYTES};

/// The result of an export.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportReport {
    /// The images, in the order of the VM's disks.
    pub files: Vec<PathBuf>,
    /// The total size of the disks.
    pub bytes: u64,
    /// The bytes actually written, which excludes zero ranges.
    pub data_bytes: u64,
}

/// A callback that receives progress in bytes and can abort with an error. A fold restarts the count for each disk.
pub type Progress<'a> = &'a mut dyn FnMut(u64) -> Result<(), Refusal>;

/// A recovery point that remains listed while this value exists.
///
/// Methods perform blocking I/O and may run concurrently with the store.
#[derive(Debug)]
pub struct PinnedPoint {
    pin: Pin,
    vm: VmId,
    entry: PointEntry,
}

impl PinnedPoint {
    pub(in crate::folder) fn new(pin: Pin, vm: VmId, entry: PointEntry) -> Self {
        Self { pin, vm, entry }
    }

    /// Returns the id of the point's VM.
    pub fn vm(&self) -> VmId {
        self.vm
    }

    /// Returns the point's manifest entry.
    pub fn entry(&self) -> &PointEntry {
        &self.entry
    }

    /// Returns the point's sequence number and root hash.
    pub fn tip(&self) -> Tip {
        self.entry.tip()
    }

    pub(in crate::folder) fn shared(&self) -> &Shared {
        self.pin.shared()
    }

    pub(in crate::folder) fn layout(&self) -> &Layout {
        &self.pin.shared().layout
    }

    /// Returns a disk's read-only qcow2 file, to back a temporary overlay. The path is valid while `self` exists.
    pub fn disk_file(&self, target: &DiskTarget) -> Result<PathBuf, Refusal> {
        let entry = self.entry.disk(target).ok_or_else(|| Refusal::not_found("disk", target.as_str()))?;
        Ok(self.layout().path(&entry.file))
    }

    /// Opens a disk without verification. The caller must check the data against the disk's root hash.
    pub fn open_unverified(&self, target: &DiskTarget) -> Result<Box<dyn Readable>, Refusal> {
        let entry = self.entry.disk(target).ok_or_else(|| Refusal::not_found("disk", target.as_str()))?;
        Ok(Box::new(self.open_disk(entry)?))
    }

    pub(in crate::folder) fn open_disk(&self, entry: &DiskEntry) -> Result<PointDisk, Refusal> {
        let _open_guard = self.pin.shared().lock_for_open();
        PointDisk::open(self.layout(), &entry.file, entry.bytes)
    }

    /// Reads and verifies every disk. Performs blocking I/O.
    pub fn verify(&self, progress: Progress<'_>) -> Result<(), Refusal> {
        let mut done = 0;
        for entry in &self.entry.disks {
            self.read_disk(entry, &mut |offset, _| progress(done + offset))?;
            done += entry.bytes;
        }
        Ok(())
    }

    /// Writes each disk as a sparse raw image, such as `vda.raw`, into `folder`. Fails if a file already exists.
    /// Performs blocking I/O.
    pub fn export(&self, folder: &Path, progress: Progress<'_>) -> Result<ExportReport, Refusal> {
        fs::create_dir_all(folder).map_err(|error| fault("create", folder, &error))?;
        let files: Vec<PathBuf> =
            self.entry.disks.iter().map(|disk| folder.join(format!("{}.raw", disk.target))).collect();
        ensure_absent(&files)?;
        let written = self.write_disks(&files, progress).and_then(|report| {
            // The export may have been cancelled during the last sync.
            progress(report.bytes)?;
            for file in &files {
                durable::rename(&durable::temporary(file), file)?;
            }
            durable::sync_folder(folder)?;
            Ok(report)
        });
        if written.is_err() {
            for file in &files {
                // If this fails, the next export overwrites the file.
                let _ = durable::remove(&durable::temporary(file));
            }
        }
        written
    }

    fn write_disks(&self, files: &[PathBuf], progress: Progress<'_>) -> Result<ExportReport, Refusal> {
        let mut report = ExportReport { files: files.to_vec(), bytes: 0, data_bytes: 0 };
        for (entry, file) in self.entry.disks.iter().zip(files) {
            let before = report.bytes;
            report.data_bytes += self.write_disk(entry, &durable::temporary(file), &mut |at| progress(before + at))?;
            report.bytes += entry.bytes;
        }
        Ok(report)
    }

    /// Verifies one disk while writing it to `path`, and syncs the file. Returns the data bytes written.
    fn write_disk(&self, entry: &DiskEntry, path: &Path, progress: Progress<'_>) -> Result<u64, Refusal> {
        let image = durable::create_anew(path)?;
        image.set_len(entry.bytes).map_err(|error| fault("write", path, &error))?;
        let mut written = 0;
        self.read_disk(entry, &mut |offset, data| {
            if let Some(data) = data {
                written += write_sparse(&image, offset, data).map_err(|error| fault("write", path, &error))?;
            }
            progress(offset)
        })?;
        durable::sync(&image, path)?;
        Ok(written)
    }

    /// Verifies one disk while writing it to `path` as a raw image, and syncs the file. Performs blocking I/O.
    pub fn write_raw(&self, target: &DiskTarget, path: &Path, progress: Progress<'_>) -> Result<(), Refusal> {
        let entry = self.entry.disk(target).ok_or_else(|| Refusal::not_found("disk", target.as_str()))?;
        self.write_disk(entry, path, progress).map(drop)
    }

    fn read_disk(&self, entry: &DiskEntry, sink: ChunkSink<'_>) -> Result<(), Refusal> {
        let content =
            self.open_disk(entry).map_err(|refusal| self.damaged_error(entry, 0..entry.bytes, &refusal.message))?;
        let mut on_piece = |piece: &Piece<'_>, mismatches: Vec<BadLeaf>| match mismatches.into_iter().next() {
            Some((range, why)) => Err(self.damaged_error(entry, range, &why)),
            None => sink(piece.offset, piece.data),
        };
        if let Some(leaves) = open_valid_leaves(self.layout(), entry) {
            return read_back::verify_range(&content, 0..entry.bytes, &leaves, &mut on_piece);
        }
        if read_back::compute_root(&content, &mut on_piece)? != Some(entry.root.0) {
            let why = "the data does not match the disk's checksum, and the block hashes are lost";
            return Err(self.damaged_error(entry, 0..entry.bytes, why));
        }
        Ok(())
    }

    pub(in crate::folder) fn damaged_error(
        &self,
        entry: &DiskEntry,
        range: std::ops::Range<u64>,
        why: &str,
    ) -> Refusal {
        let (point, disk) = (self.entry.sequence, &entry.target);
        let message = format!("point {point} is damaged: disk {disk}, bytes {} to {} ({why})", range.start, range.end);
        Refusal::new(Class::Failed, Code::Damaged.word(), message).field("point").remedy(
            "run `landfall point list`, then choose another recovery point, or export this one from another host \
             that has a copy",
        )
    }
}

pub(in crate::folder) fn ensure_absent(files: &[PathBuf]) -> Result<(), Refusal> {
    let Some(existing) = files.iter().find(|file| file.exists()) else { return Ok(()) };
    let message = format!("{} already exists", quoted(&existing.to_string_lossy()));
    Err(Refusal::new(Class::Refused, codes::FILE_EXISTS, message)
        .field("dir")
        .remedy("export to another directory, or move the existing file away"))
}

/// Receives the offset and data of a verified chunk. `None` stands for zeroes.
type ChunkSink<'a> = &'a mut dyn FnMut(u64, Option<&[u8]>) -> Result<(), Refusal>;

/// Writes the non-zero leaves of `data` and returns the bytes written.
pub(in crate::folder) fn write_sparse(image: &File, offset: u64, data: &[u8]) -> std::io::Result<u64> {
    let mut written = 0;
    for (at, leaf) in data.chunks(LEAF_BYTES as usize).enumerate() {
        if !tree::is_zero(leaf) {
            durable::step("write export")?;
            image.write_all_at(leaf, offset + at as u64 * LEAF_BYTES)?;
            written += leaf.len() as u64;
        }
    }
    Ok(written)
}
