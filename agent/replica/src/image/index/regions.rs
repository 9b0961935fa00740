//! The summary tables of a sender's index: the hash of each 4 MiB *region* and, in a leaf index, of each 1 GiB
//! *section*. With them, computing a disk's root hash reads only 40 KiB per TiB.
//!
//! No finer hashes are stored for a region or section that is entirely a hole. Patching a region clears its hash.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use landfall_proto::Refusal;

use super::entry::IndexForm;
use super::{HASH_BYTES, HashIndex, TABLE_OFFSET};
use crate::image::source::Readable;
use crate::image::tree::{BLOCK_BYTES, Hash, LEAF_BYTES};
use crate::image::zeroes;

/// Size of a region: 64 leaves, one for each bit of a `u64`.
pub(crate) const REGION_BYTES: u64 = LEAF_BYTES * 64;
/// Number of blocks in a region.
pub(crate) const REGION_BLOCKS: u64 = REGION_BYTES / BLOCK_BYTES;
/// Size of a section.
pub(crate) const SECTION_BYTES: u64 = 1 << 30;

/// Number of regions in a section.
pub(crate) const SECTION_REGIONS: u64 = SECTION_BYTES / REGION_BYTES;

/// Size of a table entry: the hash and the hole bitmap.
const ENTRY_BYTES: u64 = 40;
/// The table's size is rounded up to a multiple of this.
const PAGE_BYTES: u64 = 4096;

/// The table entry of a region or a section.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Region {
    /// The hash, or all zeroes if unknown. Before index version 3, only holes have a hash.
    hash: Hash,
    /// All bits are set if the whole range is a hole. Earlier versions set one bit for each leaf that was a hole.
    holes: u64,
}

impl Region {
    /// Creates the entry of a region that is entirely a hole.
    pub(crate) fn hole(hash: Hash) -> Self {
        Self { hash, holes: u64::MAX }
    }

    /// Creates the entry of a region whose node hashes are stored in the index.
    pub(super) fn with_data(hash: Hash) -> Self {
        Self { hash, holes: 0 }
    }

    /// Returns the region's hash, if known.
    pub(crate) fn hash(&self) -> Option<Hash> {
        Some(self.hash).filter(|hash| *hash != Hash::default())
    }

    /// Returns the hash if the region is entirely a hole, in which case no node hashes are stored.
    pub(crate) fn hole_hash(&self) -> Option<Hash> {
        self.hash().filter(|_| self.holes == u64::MAX)
    }

    /// Returns the hash if the region is all zeroes, whether a hole or zeroed data. `number` is the region's position.
    pub(crate) fn zero_hash(&self, number: u64) -> Option<Hash> {
        self.hole_hash().or_else(|| self.hash().filter(|hash| *hash == zeroes::region(number)))
    }

    /// Creates the entry of the section that consists of `regions` and has the given `hash`.
    pub(super) fn for_section(regions: &[Self], hash: Hash) -> Self {
        if regions.iter().all(|region| region.hole_hash().is_some()) { Self::hole(hash) } else { Self::with_data(hash) }
    }

    /// Reads `count` table entries from `file`, starting at entry `first`.
    pub(crate) fn read(file: &File, first: u64, count: u64) -> io::Result<Vec<Self>> {
        let mut bytes = vec![0; (count * ENTRY_BYTES) as usize];
        file.read_exact_at(&mut bytes, entry_offset(first))?;
        let entry = |bytes: &[u8]| {
            let (hash, holes) = bytes.split_at(32);
            Self {
                hash: hash.try_into().unwrap_or_default(),
                holes: u64::from_le_bytes(holes.try_into().unwrap_or_default()),
            }
        };
        Ok(bytes.as_chunks::<{ ENTRY_BYTES as usize }>().0.iter().map(|bytes| entry(bytes)).collect())
    }

    /// Encodes the entry for storage.
    pub(crate) fn encode(&self) -> Vec<u8> {
        [&self.hash[..], &self.holes.to_le_bytes()].concat()
    }

    /// Writes this entry to position `number` of the table in `file`.
    pub(crate) fn write(&self, file: &File, number: u64) -> io::Result<()> {
        file.write_all_at(&self.encode(), entry_offset(number))
    }
}

/// Returns the file offset of table entry `number`.
pub(super) const fn entry_offset(number: u64) -> u64 {
    TABLE_OFFSET + number * ENTRY_BYTES
}

/// Returns the number of region entries: one per full region, or none if the disk fits in one region.
pub(crate) const fn count(disk_bytes: u64) -> u64 {
    if disk_bytes > REGION_BYTES { disk_bytes / REGION_BYTES } else { 0 }
}

/// Returns the number of section entries, which follow the region entries: one per full section, or none if one section
/// covers the disk.
pub(crate) const fn sections(disk_bytes: u64) -> u64 {
    if disk_bytes > SECTION_BYTES { disk_bytes / SECTION_BYTES } else { 0 }
}

/// Returns the page-aligned size of a table with the given number of `entries`.
pub(super) const fn entries_bytes(entries: u64) -> u64 {
    (entries * ENTRY_BYTES).next_multiple_of(PAGE_BYTES)
}

/// Returns the size of a disk's region table.
pub(super) const fn table_bytes(disk_bytes: u64) -> u64 {
    entries_bytes(count(disk_bytes))
}

/// Returns the size of a block index for a disk of `disk_bytes` whose non-empty regions total `data_bytes`.
pub const fn index_bytes(disk_bytes: u64, data_bytes: u64) -> u64 {
    TABLE_OFFSET + table_bytes(disk_bytes) + data_bytes.div_ceil(BLOCK_BYTES) * HASH_BYTES
}

/// Returns an offset from which a replica host's `index` records only zeroes, given that it does from `zero_from`.
/// Skips the index's holes, and reads the hashes of a few regions.
pub(crate) fn data_end(index: &HashIndex, zero_from: u64) -> Result<u64, Refusal> {
    /// Zeroes that are stored as data are no holes. Even an empty base image has some.
    const REGIONS_READ_MAX: usize = 64;
    // All regions after `region` are known to be zero. The blocks after the last full region count as one more.
    let mut region = count(index.disk_bytes()).min(zero_from / REGION_BYTES);
    for _ in 0..REGIONS_READ_MAX {
        let first = region * REGION_BLOCKS;
        let hashes = index.read_stored(first, REGION_BLOCKS)?;
        if let Some(last) = (0..hashes.len()).rfind(|at| !index.matches_data(first + *at as u64, hashes[*at], None)) {
            return Ok(index.disk_bytes().min((first + last as u64 + 1) * BLOCK_BYTES));
        }
        let (mut low, mut hole_start) = (0, region);
        while low < hole_start {
            let middle = low.midpoint(hole_start);
            match index.has_only_zeroes(middle * REGION_BLOCKS..first)? {
                true => hole_start = middle,
                false => low = middle + 1,
            }
        }
        let Some(previous) = hole_start.checked_sub(1) else { return Ok(0) };
        region = previous;
    }
    Ok((region + 1) * REGION_BYTES)
}

/// Returns the total size of the regions of `content` that are not entirely holes. Performs blocking I/O to find them.
pub fn data_bytes(content: &dyn Readable) -> Result<u64, Refusal> {
    let (mut at, mut data) = (0, 0);
    while at < content.bytes() {
        let run = content.span_at(at, content.bytes() - at)?;
        let is_hole = run.hole && run.length >= REGION_BYTES;
        let length = if run.hole { (run.length / REGION_BYTES).max(1) } else { run.length.div_ceil(REGION_BYTES) };
        at += length * REGION_BYTES;
        data += if is_hole { 0 } else { length * REGION_BYTES };
    }
    Ok(data.min(content.bytes()))
}

impl HashIndex {
    /// Returns the number of nodes in a region.
    pub(super) fn nodes_per_region(&self) -> u64 {
        (REGION_BYTES / self.node_bytes()).max(1)
    }

    /// Returns the entry of region `number`, or an empty entry if the index has none.
    pub(crate) fn region(&self, number: u64) -> Result<Region, Refusal> {
        Ok(self.regions(number, 1)?.pop().unwrap_or_default())
    }

    /// Reads up to `limit` region entries, starting at region `first`.
    pub(crate) fn regions(&self, mut first: u64, limit: u64) -> Result<Vec<Region>, Refusal> {
        let end = (first + limit).min(if self.has_table() { count(self.disk_bytes()) } else { 0 });
        let mut entries = Vec::new();
        while first < end {
            let stop = end.min((first + 1).next_multiple_of(SECTION_REGIONS));
            match self.sections(first / SECTION_REGIONS, 1)?.pop().unwrap_or_default().hole_hash() {
                Some(_) => entries.extend((first..stop).map(|number| Region::hole(zeroes::region(number)))),
                None => entries.extend(self.read_table(first, stop - first)?),
            }
            first = stop;
        }
        Ok(entries)
    }

    /// Reads up to `limit` section entries, starting at section `first`.
    pub(super) fn sections(&self, first: u64, limit: u64) -> Result<Vec<Region>, Refusal> {
        let section_count = if self.form() == IndexForm::Leaves { sections(self.disk_bytes()) } else { 0 };
        self.read_table(count(self.disk_bytes()) + first, limit.min(section_count.saturating_sub(first)))
    }

    /// Collects a value for up to `limit` nodes from `first`, using `zeroes` in hole regions and `stored` elsewhere.
    pub(super) fn collect_nodes<T>(
        &self,
        mut first: u64,
        limit: u64,
        stored: impl Fn(u64, u64) -> Result<Vec<T>, Refusal>,
        zeroes: impl Fn(u64) -> T,
    ) -> Result<Vec<T>, Refusal> {
        let end = first.saturating_add(limit).min(self.count());
        let mut values = Vec::with_capacity(end.saturating_sub(first) as usize);
        while first < end {
            let stop =
                if self.has_table() { end.min((first + 1).next_multiple_of(self.nodes_per_region())) } else { end };
            match self.region(first / self.nodes_per_region())?.hole_hash() {
                Some(_) => values.extend((first..stop).map(&zeroes)),
                None => values.extend(stored(first, stop - first)?),
            }
            first = stop;
        }
        Ok(values)
    }

    /// Returns the last region before region `end` that may hold data.
    pub(crate) fn last_data_region(&self, mut end: u64) -> Result<Option<u64>, Refusal> {
        while end > 0 {
            let section = (end - 1) / SECTION_REGIONS;
            let first = section * SECTION_REGIONS;
            if self.sections(section, 1)?.pop().unwrap_or_default().hole_hash().is_none() {
                let table = self.regions(first, end - first)?;
                let has_data = |number: &u64| {
                    table.get((number - first) as usize).is_none_or(|region| region.zero_hash(*number).is_none())
                };
                if let Some(data_region) = (first..end).rfind(has_data) {
                    return Ok(Some(data_region));
                }
            }
            end = first;
        }
        Ok(None)
    }
}
