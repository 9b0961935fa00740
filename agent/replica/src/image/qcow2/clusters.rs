//! Maps disk offsets to locations in a single qcow2 file, using its L1 and L2 tables, and decompresses its clusters.
//!
//! The `imago` crate writes replicas, but cannot read every image that QEMU creates. It supports neither zstd, nor
//! subclusters, nor images marked dirty, as any with lazy refcounts is while its VM runs. All functions perform
//! blocking I/O.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use imago::qcow2::Qcow2;
use imago::{DenyImplicitOpenGate, FormatAccess, FormatDriverBuilder};
use landfall_proto::Refusal;
use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};

use super::block_on::block_on;
use super::{Layer, MAGIC, OFFSET_MASK, read_l1_table, read_u64_table};
use crate::image::durable::fault;

/// Bytes of an L2 table to read at a time. A whole table of a large base image is 2 MiB.
const L2_SLICE_BYTES: u64 = 4096;

/// Number of cached L2 slices: the current and the previous slice of each reader thread.
const L2_CACHE_SLICES: usize = 4;
/// L2 entry flag for a compressed cluster.
pub(super) const COMPRESSED_FLAG: u64 = 1 << 62;
/// L2 entry flag for a cluster that reads as zeroes.
const ZERO_FLAG: u64 = 1;
/// Number of subclusters per cluster, with extended L2 entries.
const SUBCLUSTERS: u64 = 32;
/// Maximum number of clusters or subclusters that one lookup spans, since the caller may need only the first.
const MAX_LOOKUP_CLUSTERS: u64 = 2048;
/// The unit of a compressed cluster's length.
const SECTOR_BYTES: u64 = 512;

/// The location of a range of disk bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mapping {
    /// In this file, at the given offset.
    Here(u64),
    /// In the compressed cluster that the given L2 entry describes.
    Packed(u64),
    /// Not stored: the range reads as zeroes.
    Zero,
    /// Unallocated: the range is read from the backing file.
    Below,
}

impl Mapping {
    /// Returns true if `next` is the contiguous continuation of this mapping after `length` bytes.
    fn is_continued_by(self, length: u64, next: Self) -> bool {
        match (self, next) {
            (Self::Here(from), Self::Here(to)) => from.checked_add(length) == Some(to),
            (Self::Packed(_), _) => false,
            (current, other) => current == other,
        }
    }
}

/// An open qcow2 file and its cached mapping tables.
#[derive(Debug)]
pub(crate) struct ClusterMap {
    pub(crate) layer: Layer,
    pub(crate) file: File,
    l1_table: Vec<u64>,
    /// The last observed file length. The image of a running VM can grow.
    length: AtomicU64,
    l2_cache: Mutex<VecDeque<(u64, Arc<Vec<u64>>)>>,
    /// The most recently decompressed cluster, cached because it may be read in several pieces.
    last_decompressed: Mutex<Option<(u64, Arc<Vec<u8>>)>>,
}

impl ClusterMap {
    pub(crate) fn open(layer: Layer) -> Result<Self, Refusal> {
        let file = File::open(&layer.path).map_err(|error| fault("open", &layer.path, &error))?;
        let l1_table = read_l1_table(&file, &layer)?;
        Ok(Self {
            layer,
            file,
            l1_table,
            length: AtomicU64::new(0),
            l2_cache: Mutex::default(),
            last_decompressed: Mutex::default(),
        })
    }

    /// Returns the file's length if it is less than `end`, otherwise `None`.
    pub(super) fn length_if_below(&self, end: u64) -> Result<Option<u64>, Refusal> {
        if end <= self.length.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let file_bytes = self.file.metadata().map_err(|error| fault("inspect", &self.layer.path, &error))?.len();
        self.length.store(file_bytes, Ordering::Relaxed);
        Ok((file_bytes < end).then_some(file_bytes))
    }

    /// Returns the mapping at `offset` and its length, at most `max`. `offset` must be within the disk.
    pub(crate) fn map_range(&self, offset: u64, max: u64) -> Result<(Mapping, u64), Refusal> {
        let cluster = self.layer.cluster_bytes;
        let table_span = cluster * (cluster / self.layer.l2_entry_bytes());
        let (number, mut end) = ((offset / table_span) as usize, (offset / table_span + 1) * table_span);
        let Some(at) = self.l1_table.get(number).copied().filter(|at| *at != 0) else {
            let rest = self.l1_table.get(number + 1..).unwrap_or_default();
            end += rest.iter().take(max.div_ceil(table_span) as usize).take_while(|at| **at == 0).count() as u64
                * table_span;
            return Ok((Mapping::Below, max.min(end - offset)));
        };
        let slice_span = cluster * (self.slice_bytes() / self.layer.l2_entry_bytes());
        let table = self.load_l2_slice(at + offset % table_span / slice_span * self.slice_bytes())?;
        let end = (offset + 1).next_multiple_of(slice_span);
        let unit_bytes = if self.layer.extended_l2 { cluster / SUBCLUSTERS } else { cluster };
        let mapping = self.decode_entry(&table, offset);
        let step = if matches!(mapping, Mapping::Packed(_)) { cluster } else { unit_bytes };
        let (mut length, max_length) =
            (step - offset % step, max.min(end - offset).min(unit_bytes * MAX_LOOKUP_CLUSTERS));
        while length < max_length && mapping.is_continued_by(length, self.decode_entry(&table, offset + length)) {
            length += unit_bytes;
        }
        Ok((mapping, length.min(max_length)))
    }

    /// Returns true if all L2 tables of the disk are allocated.
    pub(crate) fn has_all_tables(&self) -> bool {
        let table_span = self.layer.cluster_bytes * (self.layer.cluster_bytes / self.layer.l2_entry_bytes());
        self.l1_table.iter().take(self.layer.bytes.div_ceil(table_span) as usize).all(|at| *at != 0)
    }

    fn slice_bytes(&self) -> u64 {
        self.layer.cluster_bytes.min(L2_SLICE_BYTES)
    }

    fn decode_entry(&self, table: &[u64], offset: u64) -> Mapping {
        let (cluster, words) = (self.layer.cluster_bytes, self.layer.l2_entry_bytes() / 8);
        let slot = (offset / cluster % (self.slice_bytes() / self.layer.l2_entry_bytes()) * words) as usize;
        let entry = table.get(slot).copied().unwrap_or_default();
        if entry & COMPRESSED_FLAG != 0 {
            return Mapping::Packed(entry);
        }
        let (host_offset, within) = (entry & OFFSET_MASK, offset % cluster);
        if self.layer.extended_l2 {
            let (states, subcluster) =
                (table.get(slot + 1).copied().unwrap_or_default(), within / (cluster / SUBCLUSTERS));
            return match ((states >> (SUBCLUSTERS + subcluster)) & 1, (states >> subcluster) & 1) {
                (1, _) => Mapping::Zero,
                (_, 1) => Mapping::Here(host_offset + within),
                _ => Mapping::Below,
            };
        }
        match (entry & ZERO_FLAG, host_offset) {
            (1, _) => Mapping::Zero,
            (_, 0) => Mapping::Below,
            _ => Mapping::Here(host_offset + within),
        }
    }

    fn load_l2_slice(&self, at: u64) -> Result<Arc<Vec<u64>>, Refusal> {
        if let Some((_, table)) = self.l2_cache.lock().iter().find(|(cached, _)| *cached == at) {
            return Ok(Arc::clone(table));
        }
        let table = Arc::new(read_u64_table(&self.file, &self.layer.path, at, self.slice_bytes())?);
        let mut cached = self.l2_cache.lock();
        cached.truncate(L2_CACHE_SLICES - 1);
        cached.push_front((at, Arc::clone(&table)));
        Ok(table)
    }

    /// Returns the decompressed content of the cluster that the L2 `entry` describes.
    pub(super) fn read_compressed(&self, entry: u64) -> Result<Arc<Vec<u8>>, Refusal> {
        if let Some((_, cluster)) = self.last_decompressed.lock().as_ref().filter(|(cached, _)| *cached == entry) {
            return Ok(Arc::clone(cluster));
        }
        let bits = self.layer.cluster_bytes.trailing_zeros();
        // The low bits hold the file offset and the high bits the sector count. The split depends on the cluster size.
        let split = 62 - (bits - 8);
        let at = entry & ((1 << split) - 1);
        let sectors = (entry & (COMPRESSED_FLAG - 1)) >> split;
        let length = (sectors + 1) * SECTOR_BYTES - at % SECTOR_BYTES;
        let mut packed = vec![0; length as usize];
        let read_error = |error| fault("read", &self.layer.path, &error);
        let bytes_read = read_up_to(&self.file, at, &mut packed).map_err(read_error)?;
        let cluster = Arc::new(decompress_cluster(&packed[..bytes_read], bits, self.layer.zstd).map_err(read_error)?);
        *self.last_decompressed.lock() = Some((entry, Arc::clone(&cluster)));
        Ok(cluster)
    }
}

/// Reads from `offset` until `buffer` is full or the file ends. Returns the number of bytes read.
pub(crate) fn read_up_to(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let mut bytes_read = 0;
    while bytes_read < buffer.len() {
        match file.read_at(&mut buffer[bytes_read..], offset + bytes_read as u64) {
            Ok(0) => break,
            Ok(more) => bytes_read += more,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes_read)
}

/// Decompresses the cluster of `1 << bits` bytes at the start of `packed`. Trailing bytes are ignored.
fn decompress_cluster(packed: &[u8], bits: u32, zstd: bool) -> io::Result<Vec<u8>> {
    if !zstd {
        return inflate(packed, bits);
    }
    let mut cluster = vec![0; 1 << bits];
    zstd::stream::read::Decoder::new(packed)?.single_frame().read_exact(&mut cluster)?;
    Ok(cluster)
}

/// Inflates a cluster by wrapping it in an in-memory qcow2 image, since `imago` exposes its decoder only for images.
fn inflate(packed: &[u8], bits: u32) -> io::Result<Vec<u8>> {
    let cluster = 1_u64 << bits;
    let file = File::from(memfd_create("cluster", MemfdFlags::CLOEXEC)?);
    let write_u64 = |at: u64, word: u64| file.write_all_at(&word.to_be_bytes(), at);
    let (l1_offset, refcount_offset, l2_offset, data_offset) = (cluster, cluster * 2, cluster * 3, cluster * 4);
    file.write_all_at(&MAGIC, 0)?;
    file.write_all_at(&2_u32.to_be_bytes(), 4)?;
    file.write_all_at(&bits.to_be_bytes(), 20)?;
    write_u64(24, cluster)?;
    file.write_all_at(&1_u32.to_be_bytes(), 36)?;
    write_u64(40, l1_offset)?;
    write_u64(48, refcount_offset)?;
    file.write_all_at(&1_u32.to_be_bytes(), 56)?;
    write_u64(l1_offset, l2_offset | (1 << 63))?;
    let sectors = (packed.len() as u64).div_ceil(512).saturating_sub(1);
    write_u64(l2_offset, (1 << 62) | (sectors << (62 - (bits - 8))) | data_offset)?;
    file.write_all_at(packed, data_offset)?;
    file.set_len(data_offset + cluster * 2)?;
    let image = imago::file::File::try_from(file)?;
    let image = Qcow2::<imago::file::File>::builder(image).backing(None);
    let image = FormatAccess::new(block_on(Box::pin(image.open(DenyImplicitOpenGate::default())))?);
    let mut unpacked = vec![0; cluster as usize];
    block_on(Box::pin(image.read(&mut unpacked[..], 0)))?;
    Ok(unpacked)
}
