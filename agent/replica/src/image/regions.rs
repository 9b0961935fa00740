//! The two tables of a sender's index: the hash of each region of 4 MiB, and in an index of leaves that of each section
//! of 1 GiB. So the root of a disk follows from 40 KiB for each TiB.
//!
//! Nothing is stored below a region or section that is one hole. Whoever patches the index of a region takes its hash away.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use landfall_proto::Refusal;

use super::entry::IndexForm;
use super::index::{HASH_BYTES, HashIndex, TABLE_AT};
use super::source::Readable;
use super::tree::{BLOCK_BYTES, Hash, LEAF_BYTES};
use super::zeroes;

/// The bytes of a region: as many leaves as a word has bits.
pub(crate) const REGION_BYTES: u64 = LEAF_BYTES * 64;
/// The blocks of a region.
pub(super) const REGION_BLOCKS: u64 = REGION_BYTES / BLOCK_BYTES;
/// The bytes of a section.
pub(crate) const SECTION_BYTES: u64 = 1 << 30;

/// The regions of a section.
pub(crate) const SECTION_REGIONS: u64 = SECTION_BYTES / REGION_BYTES;

/// What a region takes in the table: its hash and its marks.
const ENTRY_BYTES: u64 = 40;
/// What the table is rounded up to.
const PAGE: u64 = 4096;

/// What is remembered of a region, or of a section.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Region {
    /// Its hash; nothing where that is not known. Before version 3 of the index only that of one hole is.
    hash: Hash,
    /// All bits are set if it is one hole. Earlier versions set one for each leaf that was a hole.
    holes: u64,
}

impl Region {
    /// A region that is one hole.
    pub(super) fn hole(hash: Hash) -> Self {
        Self { hash, holes: u64::MAX }
    }

    /// A region whose blocks have their hashes in the index.
    pub(super) fn of(hash: Hash) -> Self {
        Self { hash, holes: 0 }
    }

    /// Its hash, where that is known.
    pub(super) fn hash(&self) -> Option<Hash> {
        Some(self.hash).filter(|hash| *hash != Hash::default())
    }

    /// Its hash, where it is one hole: then its blocks have none.
    pub(super) fn hole_hash(&self) -> Option<Hash> {
        self.hash().filter(|_| self.holes == u64::MAX)
    }

    /// Its hash, if it is region `number` and all zeroes: a hole, or data that was cleared.
    pub(super) fn zero_hash(&self, number: u64) -> Option<Hash> {
        self.hole_hash().or_else(|| self.hash().filter(|hash| *hash == zeroes::region(number)))
    }

    /// The section of these `regions`, which has this `hash`.
    pub(super) fn above(regions: &[Self], hash: Hash) -> Self {
        if regions.iter().all(|region| region.hole_hash().is_some()) { Self::hole(hash) } else { Self::of(hash) }
    }

    /// Entries `first` and after of the table in `file`, `count` of them.
    pub(super) fn read(file: &File, first: u64, count: u64) -> io::Result<Vec<Self>> {
        let mut bytes = vec![0; (count * ENTRY_BYTES) as usize];
        file.read_exact_at(&mut bytes, place(first))?;
        let entry = |bytes: &[u8]| {
            let (hash, holes) = bytes.split_at(32);
            Self {
                hash: hash.try_into().unwrap_or_default(),
                holes: u64::from_le_bytes(holes.try_into().unwrap_or_default()),
            }
        };
        Ok(bytes.chunks_exact(ENTRY_BYTES as usize).map(entry).collect())
    }

    /// Its entry in the table.
    pub(super) fn bytes(&self) -> Vec<u8> {
        [&self.hash[..], &self.holes.to_le_bytes()].concat()
    }

    /// Writes it as entry `number` of the table in `file`.
    pub(super) fn write(&self, file: &File, number: u64) -> io::Result<()> {
        file.write_all_at(&self.bytes(), place(number))
    }
}

/// Where entry `number` of the table is in the file.
pub(super) const fn place(number: u64) -> u64 {
    TABLE_AT + number * ENTRY_BYTES
}

/// How many regions of a disk have an entry: the whole ones, and none where there would be one, whose hash is the root.
pub(crate) const fn count(disk_bytes: u64) -> u64 {
    if disk_bytes > REGION_BYTES { disk_bytes / REGION_BYTES } else { 0 }
}

/// The same for its sections. Their entries follow those of the regions.
pub(crate) const fn sections(disk_bytes: u64) -> u64 {
    if disk_bytes > SECTION_BYTES { disk_bytes / SECTION_BYTES } else { 0 }
}

/// What so many `entries` take.
pub(super) const fn entries_bytes(entries: u64) -> u64 {
    (entries * ENTRY_BYTES).next_multiple_of(PAGE)
}

/// What the table of a disk's regions takes.
pub(super) const fn table_bytes(disk_bytes: u64) -> u64 {
    entries_bytes(count(disk_bytes))
}

/// What an index of the blocks of a disk of `disk_bytes` takes, if its data lies in regions of `data_bytes` together.
pub const fn index_bytes(disk_bytes: u64, data_bytes: u64) -> u64 {
    TABLE_AT + table_bytes(disk_bytes) + data_bytes.div_ceil(BLOCK_BYTES) * HASH_BYTES
}

/// The bytes of those regions of `content` that are not one hole. Reads no data. Blocks.
pub fn data_bytes(content: &dyn Readable) -> Result<u64, Refusal> {
    let (mut at, mut data) = (0, 0);
    while at < content.bytes() {
        let run = content.run_at(at, content.bytes() - at)?;
        let is_hole = run.hole && run.length >= REGION_BYTES;
        let length = if run.hole { (run.length / REGION_BYTES).max(1) } else { run.length.div_ceil(REGION_BYTES) };
        at += length * REGION_BYTES;
        data += if is_hole { 0 } else { length * REGION_BYTES };
    }
    Ok(data.min(content.bytes()))
}

impl HashIndex {
    /// The nodes of a region.
    pub(super) fn region_nodes(&self) -> u64 {
        (REGION_BYTES / self.node_bytes()).max(1)
    }

    /// What is remembered of region `number`: nothing where there is no table, or that has no entry for it.
    pub(super) fn region(&self, number: u64) -> Result<Region, Refusal> {
        Ok(self.regions(number, 1)?.pop().unwrap_or_default())
    }

    /// What is remembered of regions `first` and after, `wanted` of them or as many as have an entry.
    pub(super) fn regions(&self, mut first: u64, wanted: u64) -> Result<Vec<Region>, Refusal> {
        let end = (first + wanted).min(if self.has_table() { count(self.disk_bytes()) } else { 0 });
        let mut found = Vec::new();
        while first < end {
            let stop = end.min((first + 1).next_multiple_of(SECTION_REGIONS));
            match self.sections(first / SECTION_REGIONS, 1)?.pop().unwrap_or_default().hole_hash() {
                Some(_) => found.extend((first..stop).map(|number| Region::hole(zeroes::region(number)))),
                None => found.extend(self.table(first, stop - first)?),
            }
            first = stop;
        }
        Ok(found)
    }

    /// The same for sections.
    pub(super) fn sections(&self, first: u64, wanted: u64) -> Result<Vec<Region>, Refusal> {
        let there = if self.form() == IndexForm::Leaves { sections(self.disk_bytes()) } else { 0 };
        self.table(count(self.disk_bytes()) + first, wanted.min(there.saturating_sub(first)))
    }

    /// Something of nodes `first` and after, at most `wanted` of them: what is `stored`, or in a hole that of `zeroes`.
    pub(super) fn by_regions<T>(
        &self,
        mut first: u64,
        wanted: u64,
        stored: impl Fn(u64, u64) -> Result<Vec<T>, Refusal>,
        zeroes: impl Fn(u64) -> T,
    ) -> Result<Vec<T>, Refusal> {
        let end = first.saturating_add(wanted).min(self.count());
        let mut found = Vec::with_capacity(end.saturating_sub(first) as usize);
        while first < end {
            let stop = if self.has_table() { end.min((first + 1).next_multiple_of(self.region_nodes())) } else { end };
            match self.region(first / self.region_nodes())?.hole_hash() {
                Some(_) => found.extend((first..stop).map(&zeroes)),
                None => found.extend(stored(first, stop - first)?),
            }
            first = stop;
        }
        Ok(found)
    }

    /// The last region before the region `end` that may hold data.
    pub(super) fn last_data_region(&self, mut end: u64) -> Result<Option<u64>, Refusal> {
        while end > 0 {
            let section = (end - 1) / SECTION_REGIONS;
            let first = section * SECTION_REGIONS;
            if self.sections(section, 1)?.pop().unwrap_or_default().hole_hash().is_none() {
                let table = self.regions(first, end - first)?;
                let has_data = |number: &u64| {
                    table.get((number - first) as usize).is_none_or(|region| region.zero_hash(*number).is_none())
                };
                if let Some(found) = (first..end).rfind(has_data) {
                    return Ok(Some(found));
                }
            }
            end = first;
        }
        Ok(None)
    }
}
