//! An entry of a sender's hash index: a node's hash and, for a 64 KiB leaf, a 40-bit fingerprint of each block.
//!
//! The hash alone decides whether a leaf has changed; fingerprints only select the blocks to send. If fingerprints
//! collide, as happens for one change in 2^40, the replica host computes a different root and rejects the change set.

use std::ops::Range;

use landfall_proto::Refusal;

use super::regions::{self, REGION_BYTES};
use super::{HASH_BYTES, HashIndex, TABLE_OFFSET, UNKNOWN};
use crate::image::block_hashes;
use crate::image::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES};

const FINGERPRINT_BYTES: usize = 5;
const LEAF_BLOCKS: usize = (LEAF_BYTES / BLOCK_BYTES) as usize;
/// Stored size of a leaf's entry. A block's entry is only its hash.
pub(crate) const LEAF_ENTRY_BYTES: u64 = HASH_BYTES + (LEAF_BLOCKS * FINGERPRINT_BYTES) as u64;

/// The granularity of a sender's hash index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IndexForm {
    /// One entry per block: 8 GiB per TiB of data. Versions before 0.5.0 wrote this form.
    #[default]
    Blocks,
    /// One entry per leaf: 1.76 GiB per TiB of data. Changes are read in whole leaves.
    Leaves,
}

impl IndexForm {
    /// Returns the index size for a disk of `disk_bytes` whose non-empty regions total `data_bytes`.
    pub const fn bytes(self, disk_bytes: u64, data_bytes: u64) -> u64 {
        let tables = regions::entries_bytes(regions::sections(disk_bytes) + data_bytes.div_ceil(REGION_BYTES));
        match self {
            Self::Blocks => regions::index_bytes(disk_bytes, data_bytes),
            Self::Leaves => TABLE_OFFSET + tables + data_bytes.div_ceil(LEAF_BYTES) * LEAF_ENTRY_BYTES,
        }
    }
}

/// The index entry of a block or a leaf.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Entry {
    pub hash: Hash,
    fingerprints: [[u8; FINGERPRINT_BYTES]; LEAF_BLOCKS],
}

impl Entry {
    /// Computes a node's entry from its block `hashes`. `disk_bytes` is the size of the disk.
    pub fn from_hashes(disk_bytes: u64, hashes: &[Hash]) -> Self {
        let mut entry = Self { hash: tree::parent_hash(hashes, disk_bytes <= LEAF_BYTES), ..Self::default() };
        entry
            .fingerprints
            .iter_mut()
            .zip(hashes)
            .for_each(|(print, hash)| print.copy_from_slice(&hash[..FINGERPRINT_BYTES]));
        entry
    }

    /// Clears the fingerprints, so that all blocks count as changed if the node's hash differs.
    pub fn without_fingerprints(self) -> Self {
        Self { hash: self.hash, ..Self::default() }
    }

    /// Decodes the stored entry of a leaf.
    pub fn from_bytes(bytes: &[u8; LEAF_ENTRY_BYTES as usize]) -> Self {
        let mut entry = Self::default();
        let (hash, prints) = bytes.split_at(HASH_BYTES as usize);
        entry.hash.copy_from_slice(hash);
        entry.fingerprints.as_flattened_mut().copy_from_slice(prints);
        entry
    }

    /// Encodes `entries` for storage, using `entry_bytes` for each.
    pub fn to_bytes(entries: &[Self], entry_bytes: u64) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(entries.len() * entry_bytes as usize);
        for entry in entries {
            bytes.extend_from_slice(&entry.hash);
            bytes.extend_from_slice(&entry.fingerprints.as_flattened()[..(entry_bytes - HASH_BYTES) as usize]);
        }
        bytes
    }

    /// Returns true if the node's block at `position` differs from `other`. If the node hashes differ but all
    /// fingerprints match, every block counts as different.
    pub fn block_differs(&self, other: &Self, position: usize) -> bool {
        self.hash != other.hash
            && (self.fingerprints[position] != other.fingerprints[position] || self.fingerprints == other.fingerprints)
    }
}

impl HashIndex {
    /// Returns the number of blocks in a full node.
    pub(crate) fn blocks_per_node(&self) -> u64 {
        self.node_bytes() / BLOCK_BYTES
    }

    /// Returns the block numbers that `node` covers.
    pub(crate) fn block_range(&self, node: u64) -> Range<u64> {
        node * self.blocks_per_node()..self.disk_bytes().div_ceil(BLOCK_BYTES).min((node + 1) * self.blocks_per_node())
    }

    /// Returns the entry that `node` would have if it were all zeroes.
    pub(super) fn zero_entry(&self, node: u64) -> Entry {
        let length = tree::node_length(self.disk_bytes(), self.node_bytes(), node);
        Entry::from_hashes(self.disk_bytes(), &block_hashes::hash_zeroes(node * self.node_bytes(), length))
    }

    /// Reads up to `count` entries, starting at node `first`.
    pub(crate) fn entries(&self, first: u64, count: u64) -> Result<Vec<Entry>, Refusal> {
        if self.form() == IndexForm::Blocks {
            return Ok(self
                .read(first, count)?
                .into_iter()
                .map(|hash| Entry::from_hashes(self.disk_bytes(), &[hash]))
                .collect());
        }
        let stored = |first, count: u64| {
            let mut bytes = vec![[0; LEAF_ENTRY_BYTES as usize]; count as usize];
            self.read_raw(first, bytes.as_flattened_mut())?;
            Ok(bytes.iter().map(Entry::from_bytes).collect())
        };
        self.collect_nodes(first, count, stored, |node| self.zero_entry(node))
    }

    /// Returns true if the stored fingerprint of `block` matches `hash`.
    pub(crate) fn matches_fingerprint(&self, block: u64, hash: &Hash) -> Result<bool, Refusal> {
        let entry = self.entries(block / self.blocks_per_node(), 1)?.pop().unwrap_or_default();
        Ok(hash.starts_with(&entry.fingerprints[(block % self.blocks_per_node()) as usize]))
    }

    /// Iterates in order over the blocks of `region` that are known to be non-zero.
    pub(crate) fn data_blocks(&self, region: u64) -> Result<impl DoubleEndedIterator<Item = u64>, Refusal> {
        let first = region * self.nodes_per_region();
        let entries = self.entries(first, self.nodes_per_region())?.into_iter().enumerate();
        let known_entries =
            entries.filter(|(_, entry)| entry.hash != UNKNOWN && *entry != entry.without_fingerprints());
        Ok(known_entries.flat_map(move |(position, entry)| {
            let node = first + position as u64;
            let zeroes = self.zero_entry(node);
            self.block_range(node)
                .filter(move |block| entry.block_differs(&zeroes, (block % self.blocks_per_node()) as usize))
        }))
    }
}
