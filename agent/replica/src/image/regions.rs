//! The regions of a sender's index: the hash of each, and which parts of it were holes when the index was written.
//!
//! With the hashes of regions the root of a disk of 100 GiB follows from one megabyte instead of 800. A region that is
//! one hole has no hashes of blocks; of any other the holes among its leaves are marked.
//! Whoever patches the index of a region takes its hash and its marks away.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use landfall_proto::Refusal;

use super::index::{HASH_BYTES, TABLE_AT};
use super::source::Readable;
use super::tree::{BLOCK_BYTES, Hash, LEAF_BYTES};

/// The bytes of a region: as many leaves as a word has bits.
pub(crate) const REGION_BYTES: u64 = LEAF_BYTES * 64;
/// The blocks of a region.
pub(super) const REGION_BLOCKS: u64 = REGION_BYTES / BLOCK_BYTES;
/// What a region takes in the table: its hash and its marks.
const ENTRY_BYTES: u64 = 40;
/// What the table is rounded up to.
const PAGE: u64 = 4096;
/// What is written at once of a table.
const BUFFER_BYTES: usize = 64 << 10;

/// What is remembered of a region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Region {
    /// Its hash; nothing where that is not known. Before version 3 of the index only that of one hole is.
    hash: Hash,
    /// A bit for each leaf that was a hole.
    pub(super) holes: u64,
}

impl Region {
    /// A region that is one hole.
    pub(super) fn hole(hash: Hash) -> Self {
        Self { hash, holes: u64::MAX }
    }

    /// A region whose blocks have their hashes in the index.
    pub(super) fn of(hash: Hash, holes: u64) -> Self {
        Self { hash, holes }
    }

    /// Its hash, where that is known.
    pub(super) fn hash(&self) -> Option<Hash> {
        Some(self.hash).filter(|hash| *hash != Hash::default())
    }

    /// Its hash, where it is one hole: then its blocks have none.
    pub(super) fn hole_hash(&self) -> Option<Hash> {
        self.hash().filter(|_| self.holes == u64::MAX)
    }

    /// Whether the leaf that begins at `offset` of the disk was a hole.
    pub(super) fn has_hole(&self, offset: u64) -> bool {
        (self.holes >> (offset % REGION_BYTES / LEAF_BYTES)) & 1 == 1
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

/// What the table of a disk takes.
pub(super) const fn table_bytes(disk_bytes: u64) -> u64 {
    (count(disk_bytes) * ENTRY_BYTES).next_multiple_of(PAGE)
}

/// What an index of a disk of `disk_bytes` takes, if its data lies in regions of `data_bytes` together.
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

/// Writes a table in order.
#[derive(Debug)]
pub(super) struct Table {
    at: u64,
    left: u64,
    buffer: Vec<u8>,
}

impl Table {
    /// Begins the table of a disk at `at` of its file.
    pub(super) fn new(at: u64, disk_bytes: u64) -> Self {
        Self { at, left: count(disk_bytes), buffer: Vec::with_capacity(BUFFER_BYTES) }
    }

    /// Takes the next region; what is past the last one has no entry.
    pub(super) fn push(&mut self, file: &File, region: Region) -> io::Result<()> {
        if self.left == 0 {
            return Ok(());
        }
        self.left -= 1;
        self.buffer.extend(region.bytes());
        if self.buffer.len() + ENTRY_BYTES as usize > BUFFER_BYTES || self.left == 0 {
            file.write_all_at(&self.buffer, self.at)?;
            self.at += self.buffer.len() as u64;
            self.buffer.clear();
        }
        Ok(())
    }
}
