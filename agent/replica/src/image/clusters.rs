//! Where one qcow2 file has the bytes of its disk.
//!
//! The image library writes what a replica keeps, but does not read every image that QEMU makes: not one that is marked
//! dirty, as each with lazy reference counts is while its VM runs, nor zstd, nor clusters in parts. Reading takes two
//! levels of tables. Everything here blocks.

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

/// What is read of a second-level table at a time. One of a large base has 2 MiB.
const SLICE_BYTES: u64 = 4096;

/// Slices of tables that are held: one for each thread that reads, and as many just left.
const TABLES_HELD: usize = 4;
/// An entry of a compressed cluster.
const PACKED: u64 = 1 << 62;
/// An entry of a cluster of zeroes.
const ZERO: u64 = 1;
/// The parts of a cluster that have a state of their own, where they have.
const PARTS: u64 = 32;
/// The most parts of one answer from a table: a caller may need only the first.
const RUN_PARTS: u64 = 2048;
/// What the length of a compressed cluster is counted in.
const SECTOR: u64 = 512;

/// Where the bytes from an offset of the disk on are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// In the file, from this offset on.
    Here(u64),
    /// Compressed, by this entry of the table.
    Packed(u64),
    /// Nowhere: they are zeroes.
    Zero,
    /// In what the image is based on.
    Below,
}

impl Place {
    /// Whether `next` is what follows after `length` bytes of the same kind.
    fn goes_on(self, length: u64, next: Self) -> bool {
        match (self, next) {
            (Self::Here(from), Self::Here(to)) => from.checked_add(length) == Some(to),
            (Self::Packed(_), _) => false,
            (one, other) => one == other,
        }
    }
}

/// One qcow2 file, open.
#[derive(Debug)]
pub(crate) struct Clusters {
    pub(crate) layer: Layer,
    pub(super) file: File,
    first: Vec<u64>,
    /// How long the file was when it was looked at last: that of a VM that runs grows.
    length: AtomicU64,
    held: Mutex<VecDeque<(u64, Arc<Vec<u64>>)>>,
    /// The compressed cluster that was unpacked last: it may be asked for in parts.
    unpacked: Mutex<Option<(u64, Arc<Vec<u8>>)>>,
}

impl Clusters {
    pub(crate) fn open(layer: Layer) -> Result<Self, Refusal> {
        let file = File::open(&layer.path).map_err(|error| fault("open", &layer.path, &error))?;
        let first = qcow2::first_table(&file, &layer)?;
        Ok(Self { layer, file, first, length: AtomicU64::new(0), held: Mutex::default(), unpacked: Mutex::default() })
    }

    /// How long the file is, where that is less than `end`; what lies before that is in it.
    pub(super) fn ends_before(&self, end: u64) -> Result<Option<u64>, Refusal> {
        if end <= self.length.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let found = self.file.metadata().map_err(|error| fault("inspect", &self.layer.path, &error))?.len();
        self.length.store(found, Ordering::Relaxed);
        Ok((found < end).then_some(found))
    }

    /// Where the bytes from `offset` on are, and how many of them, at most `max`; `offset` is within the disk.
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

    /// Whether every part of the disk has a second-level table.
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

    /// The cluster that `entry` says is compressed.
    pub(super) fn unpacked(&self, entry: u64) -> Result<Arc<Vec<u8>>, Refusal> {
        if let Some((_, cluster)) = self.unpacked.lock().as_ref().filter(|(held, _)| *held == entry) {
            return Ok(Arc::clone(cluster));
        }
        let bits = self.layer.cluster_bytes.trailing_zeros();
        // Below the number of sectors is the offset; the more a cluster has of the former, the less of the latter.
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

/// Fills `buffer` from `offset` on as far as the file goes; how far that is.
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
