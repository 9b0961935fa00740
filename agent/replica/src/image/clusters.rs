//! Maps disk offsets to locations in a single qcow2 file, using its L1 and L2 tables.
//!
//! The `imago` crate writes replicas, but cannot read every image that QEMU creates. It supports neither zstd, nor
//! subclusters, nor images marked dirty, as any with lazy refcounts is while its VM runs. All functions perform
//! blocking I/O.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use landfall_proto::Refusal;
use parking_lot::Mutex;

use super::durable::fault;
use super::qcow2::{self, Layer, OFFSET_BITS};
use super::unpack::unpack;

/// Bytes of an L2 table to read at a time. A whole table of a large base image is 2 MiB.
const SLICE_BYTES: u64 = 4096;

/// Number of cached L2 slices: the current and the previous slice of each reader thread.
const TABLES_HELD: usize = 4;
/// L2 entry flag for a compressed cluster.
const PACKED: u64 = 1 << 62;
/// L2 entry flag for a cluster that reads as zeroes.
const ZERO: u64 = 1;
/// Number of subclusters per cluster, with extended L2 entries.
const PARTS: u64 = 32;
/// Maximum number of clusters or subclusters that one lookup spans, since the caller may need only the first.
const RUN_PARTS: u64 = 2048;
/// The unit of a compressed cluster's length.
const SECTOR: u64 = 512;

/// The location of a range of disk bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// In this file, at the given offset.
    Here(u64),
    /// In the compressed cluster that the given L2 entry describes.
    Packed(u64),
    /// Not stored: the range reads as zeroes.
    Zero,
    /// Unallocated: the range is read from the backing file.
    Below,
}

impl Place {
    /// Returns true if `next` is the contiguous continuation of this mapping after `length` bytes.
    fn goes_on(self, length: u64, next: Self) -> bool {
        match (self, next) {
            (Self::Here(from), Self::Here(to)) => from.checked_add(length) == Some(to),
            (Self::Packed(_), _) => false,
            (one, other) => one == other,
        }
    }
}

/// An open qcow2 file and its cached mapping tables.
#[derive(Debug)]
pub(crate) struct Clusters {
    pub(crate) layer: Layer,
    pub(super) file: File,
    first: Vec<u64>,
    /// The last observed file length. The image of a running VM can grow.
    length: AtomicU64,
    held: Mutex<VecDeque<(u64, Arc<Vec<u64>>)>>,
    /// The most recently decompressed cluster, cached because it may be read in several pieces.
    unpacked: Mutex<Option<(u64, Arc<Vec<u8>>)>>,
}

impl Clusters {
    pub(crate) fn open(layer: Layer) -> Result<Self, Refusal> {
        let file = File::open(&layer.path).map_err(|error| fault("open", &layer.path, &error))?;
        let first = qcow2::first_table(&file, &layer)?;
        Ok(Self { layer, file, first, length: AtomicU64::new(0), held: Mutex::default(), unpacked: Mutex::default() })
    }

    /// Returns the file's length if it is less than `end`, otherwise `None`.
    pub(super) fn ends_before(&self, end: u64) -> Result<Option<u64>, Refusal> {
        if end <= self.length.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let found = self.file.metadata().map_err(|error| fault("inspect", &self.layer.path, &error))?.len();
        self.length.store(found, Ordering::Relaxed);
        Ok((found < end).then_some(found))
    }

    /// Returns the mapping at `offset` and its length, at most `max`. `offset` must be within the disk.
    pub(crate) fn find(&self, offset: u64, max: u64) -> Result<(Place, u64), Refusal> {
        let cluster = self.layer.cluster_bytes;
        let reach = cluster * (cluster / self.layer.entry_bytes());
        let (number, mut end) = ((offset / reach) as usize, (offset / reach + 1) * reach);
        let Some(at) = self.first.get(number).copied().filter(|at| *at != 0) else {
            let rest = self.first.get(number + 1..).unwrap_or_default();
            end += rest.iter().take(max.div_ceil(reach) as usize).take_while(|at| **at == 0).count() as u64 * reach;
            return Ok((Place::Below, max.min(end - offset)));
        };
        let slice_reach = cluster * (self.slice_bytes() / self.layer.entry_bytes());
        let table = self.second(at + offset % reach / slice_reach * self.slice_bytes())?;
        let end = (offset + 1).next_multiple_of(slice_reach);
        let part = if self.layer.extended { cluster / PARTS } else { cluster };
        let place = self.place(&table, offset);
        let step = if matches!(place, Place::Packed(_)) { cluster } else { part };
        let (mut length, most) = (step - offset % step, max.min(end - offset).min(part * RUN_PARTS));
        while length < most && place.goes_on(length, self.place(&table, offset + length)) {
            length += part;
        }
        Ok((place, length.min(most)))
    }

    /// Returns true if all L2 tables of the disk are allocated.
    pub(crate) fn has_all_tables(&self) -> bool {
        let reach = self.layer.cluster_bytes * (self.layer.cluster_bytes / self.layer.entry_bytes());
        self.first.iter().take(self.layer.bytes.div_ceil(reach) as usize).all(|at| *at != 0)
    }

    fn slice_bytes(&self) -> u64 {
        self.layer.cluster_bytes.min(SLICE_BYTES)
    }

    fn place(&self, table: &[u64], offset: u64) -> Place {
        let (cluster, words) = (self.layer.cluster_bytes, self.layer.entry_bytes() / 8);
        let slot = (offset / cluster % (self.slice_bytes() / self.layer.entry_bytes()) * words) as usize;
        let entry = table.get(slot).copied().unwrap_or_default();
        if entry & PACKED != 0 {
            return Place::Packed(entry);
        }
        let (host, within) = (entry & OFFSET_BITS, offset % cluster);
        if self.layer.extended {
            let (states, part) = (table.get(slot + 1).copied().unwrap_or_default(), within / (cluster / PARTS));
            return match ((states >> (PARTS + part)) & 1, (states >> part) & 1) {
                (1, _) => Place::Zero,
                (_, 1) => Place::Here(host + within),
                _ => Place::Below,
            };
        }
        match (entry & ZERO, host) {
            (1, _) => Place::Zero,
            (_, 0) => Place::Below,
            _ => Place::Here(host + within),
        }
    }

    fn second(&self, at: u64) -> Result<Arc<Vec<u64>>, Refusal> {
        if let Some((_, table)) = self.held.lock().iter().find(|(held, _)| *held == at) {
            return Ok(Arc::clone(table));
        }
        let table = Arc::new(qcow2::words(&self.file, &self.layer.path, at, self.slice_bytes())?);
        let mut held = self.held.lock();
        held.truncate(TABLES_HELD - 1);
        held.push_front((at, Arc::clone(&table)));
        Ok(table)
    }

    /// Returns the decompressed content of the cluster that the L2 `entry` describes.
    pub(super) fn unpacked(&self, entry: u64) -> Result<Arc<Vec<u8>>, Refusal> {
        if let Some((_, cluster)) = self.unpacked.lock().as_ref().filter(|(held, _)| *held == entry) {
            return Ok(Arc::clone(cluster));
        }
        let bits = self.layer.cluster_bytes.trailing_zeros();
        // The low bits hold the file offset and the high bits the sector count. The split depends on the cluster size.
        let split = 62 - (bits - 8);
        let at = entry & ((1 << split) - 1);
        let sectors = (entry & (PACKED - 1)) >> split;
        let length = (sectors + 1) * SECTOR - at % SECTOR;
        let mut packed = vec![0; length as usize];
        let failed = |error| fault("read", &self.layer.path, &error);
        let got = read_to_end(&self.file, at, &mut packed).map_err(failed)?;
        let cluster = Arc::new(unpack(&packed[..got], bits, self.layer.zstd).map_err(failed)?);
        *self.unpacked.lock() = Some((entry, Arc::clone(&cluster)));
        Ok(cluster)
    }
}

/// Reads from `offset` until `buffer` is full or the file ends. Returns the number of bytes read.
pub(super) fn read_to_end(file: &File, offset: u64, buffer: &mut [u8]) -> std::io::Result<usize> {
    let mut got = 0;
    while got < buffer.len() {
        match file.read_at(&mut buffer[got..], offset + got as u64) {
            Ok(0) => break,
            Ok(more) => got += more,
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(got)
}
