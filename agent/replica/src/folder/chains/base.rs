//! The base image of a backing chain: a qcow2 file whose cluster tables are all preallocated.
//!
//! Writes bypass the image library and go directly to the file offsets in those tables, so no table is ever rewritten.
//! When a disk grows, `growth` adds new tables. All functions perform blocking I/O.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::message::data::{Content, Extent};
use rustix::fs::{FallocateFlags, fallocate};

use super::chain::{damaged_error, image_bytes};
use crate::image::durable::{self, WriteBack, fault};
use crate::image::qcow2::clusters::{ClusterMap, Mapping};
use crate::image::source::{Readable, Stretch};
use crate::image::{extent, file_system::holes, qcow2};

/// A base image, opened for reading and writing its data clusters.
#[derive(Debug)]
pub struct Base {
    file: File,
    path: PathBuf,
    bytes: u64,
    tables: ClusterMap,
    write_back: WriteBack,
}

impl Base {
    /// Opens the base image of a disk of size `bytes`. Fails if a cluster table is missing.
    pub fn open(path: &Path, bytes: u64) -> Result<Self, Refusal> {
        Self::open_with(path, bytes, true)
    }

    /// Like [`Base::open`], but needs no permission to write.
    pub(in crate::folder) fn open_read_only(path: &Path, bytes: u64) -> Result<Self, Refusal> {
        Self::open_with(path, bytes, false)
    }

    fn open_with(path: &Path, bytes: u64, write: bool) -> Result<Self, Refusal> {
        let layer = qcow2::inspect(path)?;
        if layer.backing.is_some() || layer.bytes != image_bytes(bytes) {
            return Err(damaged_error(path, &format!("is not a base image for a disk of {bytes} bytes")));
        }
        let tables = ClusterMap::open(layer)?;
        if !tables.has_all_tables() {
            return Err(damaged_error(path, "is missing a qcow2 cluster table"));
        }
        let file = File::options().read(true).write(write).open(path).map_err(|error| fault("open", path, &error))?;
        Ok(Self { file, path: path.to_owned(), bytes, tables, write_back: WriteBack::default() })
    }

    /// Maps the disk `offset` to a file offset and the contiguous length from there, at most `max`.
    fn map_offset(&self, offset: u64, max: u64) -> Result<(u64, u64), Refusal> {
        match self.tables.map_range(offset, max)? {
            (Mapping::Here(file_offset), length) if offset < self.tables.layer.bytes => {
                Ok((file_offset, length.min(self.tables.layer.bytes - offset)))
            }
            _ => Err(damaged_error(&self.path, &format!("has no allocated cluster for disk offset {offset}"))),
        }
    }

    /// Splits a disk range into stretches that are contiguous in the file. Calls `visit` with the file offset, the
    /// offset within the range and the length of each. `action` is the verb for error messages.
    fn for_each_range(
        &self,
        action: &str,
        offset: u64,
        length: u64,
        mut visit: impl FnMut(u64, usize, u64) -> io::Result<()>,
    ) -> Result<(), Refusal> {
        let (mut at, end) = (offset, offset + length);
        while at < end {
            let (file_offset, run_length) = self.map_offset(at, end - at)?;
            visit(file_offset, (at - offset) as usize, run_length)
                .map_err(|error| fault(action, &self.path, &error))?;
            at += run_length;
        }
        Ok(())
    }

    /// Writes `data` at `offset` of the disk.
    pub fn write(&self, offset: u64, data: &[u8]) -> Result<(), Refusal> {
        self.for_each_range("write", offset, data.len() as u64, |file_offset, from, length| {
            durable::step("write base")?;
            self.file.write_all_at(&data[from..from + length as usize], file_offset)?;
            self.write_back.record_write(&self.file, file_offset, length);
            Ok(())
        })
    }

    /// Zeroes `length` bytes at the disk `offset`, freeing the space if the file system supports holes.
    pub fn zero(&self, offset: u64, length: u64) -> Result<(), Refusal> {
        self.for_each_range("write", offset, length, |file_offset, _, length| {
            durable::step("zero base")?;
            holes::punch(&self.file, file_offset, length)
        })
    }

    /// Writes an extent that the caller has validated.
    pub fn apply(&self, extent: &Extent) -> Result<(), Refusal> {
        match &extent.content {
            Content::Data(data, _) => self.write(extent.offset, data),
            Content::Zero(length) => self.zero(extent.offset, *length),
        }
    }

    /// Preallocates disk space for the data of a validated extent, without changing the image's content.
    pub(in crate::folder) fn reserve(&self, extent: &Extent) -> Result<(), Refusal> {
        self.for_each_range(
            "reserve disk space for",
            extent.offset,
            extent::data_length(extent),
            |file_offset, _, length| {
                durable::step("reserve base")?;
                Ok(fallocate(&self.file, FallocateFlags::KEEP_SIZE, file_offset, length)?)
            },
        )
    }

    /// Returns the bytes of guest data allocated in the file. Unwritten and zeroed ranges take no space.
    pub fn stored_bytes(&self) -> Result<u64, Refusal> {
        if self.has_hidden_holes() {
            let metadata = self.file.metadata().map_err(|error| fault("inspect", &self.path, &error))?;
            return Ok(self.bytes.min(512 * metadata.blocks()));
        }
        let (mut stored, mut at) = (0, 0);
        while at < self.bytes {
            let run = self.span_at(at, self.bytes - at)?;
            stored += if run.hole { 0 } else { run.length };
            at += run.length;
        }
        Ok(stored)
    }

    /// Returns true if the image has holes that [`Readable::span_at`] reports as data.
    pub(super) fn has_hidden_holes(&self) -> bool {
        holes::has_hidden_holes(&self.file)
    }

    /// Syncs the image to disk and evicts the written data from the page cache.
    pub fn sync(&self) -> Result<(), Refusal> {
        durable::sync(&self.file, &self.path).map(|()| self.write_back.uncache(&self.file))
    }
}

impl Readable for Base {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        let (file_offset, length) = self.map_offset(offset, max)?;
        holes::stretch_at(&self.file, &self.path, file_offset, length)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        let length = buffer.len() as u64;
        self.for_each_range("read", offset, length, |file_offset, from, length| {
            self.file.read_exact_at(&mut buffer[from..from + length as usize], file_offset)
        })
    }
}
