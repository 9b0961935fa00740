//! The base of a chain: a qcow2 file whose tables are all preallocated.
//!
//! It is written past the image library, at the places where the tables say that the clusters are, so that no table is
//! ever written twice. A disk that grows gets new ones (`growth`). Everything blocks.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::message::data::{Content, Extent};
use rustix::fs::{FallocateFlags, fallocate};

use super::chain::{damaged, image_bytes};
use crate::image::clusters::{Clusters, Place};
use crate::image::durable::{self, WriteBack, fault};
use crate::image::source::{Readable, Stretch};
use crate::image::{extent, holes, qcow2};

/// A base, open for reading or changing its data clusters.
#[derive(Debug)]
pub struct Base {
    file: File,
    path: PathBuf,
    bytes: u64,
    tables: Clusters,
    write_back: WriteBack,
}

impl Base {
    /// Opens the base of a disk of `bytes`; refuses one whose tables are not all there.
    pub fn open(path: &Path, bytes: u64) -> Result<Self, Refusal> {
        let layer = qcow2::inspect(path)?;
        if layer.backing.is_some() || layer.bytes != image_bytes(bytes) {
            return Err(damaged(path, &format!("is not a base image for a disk of {bytes} bytes")));
        }
        let tables = Clusters::open(layer)?;
        if !tables.has_all_tables() {
            return Err(damaged(path, "is missing a qcow2 cluster table"));
        }
        let file = File::options().read(true).write(true).open(path).map_err(|error| fault("open", path, &error))?;
        Ok(Self { file, path: path.to_owned(), bytes, tables, write_back: WriteBack::default() })
    }

    /// Where the bytes from `offset` of the disk on are in the file, and how many of them, at most `max`.
    fn part(&self, offset: u64, max: u64) -> Result<(u64, u64), Refusal> {
        match self.tables.find(offset, max)? {
            (Place::Here(host), length) if offset < self.tables.layer.bytes => {
                Ok((host, length.min(self.tables.layer.bytes - offset)))
            }
            _ => Err(damaged(&self.path, &format!("has no allocated cluster for disk offset {offset}"))),
        }
    }

    /// Calls `each` with the parts of a range: offset in the file, offset in the range, length.
    fn parts(
        &self,
        action: &str,
        offset: u64,
        length: u64,
        mut each: impl FnMut(u64, usize, u64) -> io::Result<()>,
    ) -> Result<(), Refusal> {
        let (mut at, end) = (offset, offset + length);
        while at < end {
            let (host, now) = self.part(at, end - at)?;
            each(host, (at - offset) as usize, now).map_err(|error| fault(action, &self.path, &error))?;
            at += now;
        }
        Ok(())
    }

    /// Writes `data` at `offset` of the disk.
    pub fn write(&self, offset: u64, data: &[u8]) -> Result<(), Refusal> {
        self.parts("write", offset, data.len() as u64, |host, from, length| {
            durable::step("write base")?;
            self.file.write_all_at(&data[from..from + length as usize], host)?;
            self.write_back.written(&self.file, host, length);
            Ok(())
        })
    }

    /// Zeroes `length` bytes from `offset` of the disk, giving the room back where the file system can.
    pub fn zero(&self, offset: u64, length: u64) -> Result<(), Refusal> {
        self.parts("write", offset, length, |host, _, length| {
            durable::step("zero base")?;
            holes::punch(&self.file, host, length)
        })
    }

    /// Writes a checked extent.
    pub fn apply(&self, extent: &Extent) -> Result<(), Refusal> {
        match &extent.content {
            Content::Data(data, _) => self.write(extent.offset, data),
            Content::Zero(length) => self.zero(extent.offset, *length),
        }
    }

    /// Has the file system set room aside for the data of a checked extent. The content stays as it is.
    pub(in crate::folder) fn reserve(&self, extent: &Extent) -> Result<(), Refusal> {
        self.parts("reserve disk space for", extent.offset, extent::data_length(extent), |host, _, length| {
            durable::step("reserve base")?;
            Ok(fallocate(&self.file, FallocateFlags::KEEP_SIZE, host, length)?)
        })
    }

    /// Bytes of the disk that the file system keeps for it: what was never written, or zeroed, takes no room.
    pub fn stored_bytes(&self) -> Result<u64, Refusal> {
        let (mut stored, mut at) = (0, 0);
        while at < self.bytes {
            let run = self.run_at(at, self.bytes - at)?;
            stored += if run.hole { 0 } else { run.length };
            at += run.length;
        }
        Ok(stored)
    }

    /// Syncs what was written.
    pub fn sync(&self) -> Result<(), Refusal> {
        durable::sync(&self.file, &self.path).map(|()| self.write_back.uncache(&self.file))
    }
}

impl Readable for Base {
    fn bytes(&self) -> u64 {
        self.bytes
    }

    fn run_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        let (host, length) = self.part(offset, max)?;
        holes::run_at(&self.file, &self.path, host, length)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        let length = buffer.len() as u64;
        self.parts("read", offset, length, |host, from, length| {
            self.file.read_exact_at(&mut buffer[from..from + length as usize], host)
        })
    }
}
