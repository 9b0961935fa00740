//! Iterates over the hashes of an index, skipping whole regions whose combined hash is already known.

use std::vec::IntoIter;

use landfall_proto::Refusal;

use super::HashIndex;
use super::regions::{Region, SECTION_BYTES, SECTION_REGIONS};
use crate::image::tree::{Hash, Merger};
use crate::image::zeroes;

/// Number of region table entries to read at a time (about 64 KiB).
pub(super) const READ_AHEAD_REGIONS: u64 = 1600;

/// A cursor over the node hashes of an index.
pub struct Hashes {
    index: HashIndex,
    /// The first node after the buffered hashes.
    next_unread: u64,
    buffered: IntoIter<Hash>,
    /// The number of the first cached region, and the cached region table entries.
    table: (u64, Vec<Region>),
    /// In a sparse index, the regions from the last one queried up to this region are all zeroes.
    zero_until: u64,
}

impl Hashes {
    pub(crate) fn new(index: HashIndex, first: u64) -> Self {
        Self { index, next_unread: first, buffered: Vec::new().into_iter(), table: (0, Vec::new()), zero_until: 0 }
    }

    /// Returns the number of the next node to be returned.
    fn position(&self) -> u64 {
        self.next_unread - self.buffered.len() as u64
    }

    /// Returns the next hash, or `None` at the end of the index.
    pub fn next_hash(&mut self) -> Result<Option<Hash>, Refusal> {
        if self.buffered.len() == 0 {
            // Stop at the region boundary: the next region may be a hole, whose individual hashes are rarely needed.
            self.buffered = self
                .index
                .read(
                    self.next_unread,
                    self.index.nodes_per_region() - self.next_unread % self.index.nodes_per_region(),
                )?
                .into_iter();
            self.next_unread += self.buffered.len() as u64;
        }
        Ok(self.buffered.next())
    }

    /// Skips `count` hashes.
    pub fn skip(&mut self, count: u64) {
        let from_buffer = count.min(self.buffered.len() as u64);
        if from_buffer > 0 {
            self.buffered.nth(from_buffer as usize - 1);
        }
        self.next_unread = (self.next_unread + count - from_buffer).min(self.index.count());
    }

    /// Returns how many upcoming nodes are in whole regions that a sparse index records as zeroes.
    pub(crate) fn zeroes_ahead(&mut self) -> Result<u64, Refusal> {
        let (number, nodes) = (self.position() / self.index.nodes_per_region(), self.index.nodes_per_region());
        if !self.position().is_multiple_of(nodes) {
            return Ok(0);
        }
        if self.zero_until <= number {
            self.zero_until = number + self.index.zero_regions(number)?;
        }
        Ok((self.zero_until - number) * nodes)
    }

    /// Returns the next region's hash, if it is available without reading the hashes of its nodes.
    fn region_hash(&mut self) -> Result<Option<Hash>, Refusal> {
        let number = self.position() / self.index.nodes_per_region();
        if !self.index.has_table() {
            return Ok((self.zeroes_ahead()? > 0).then(|| zeroes::region(number)));
        }
        if number >= self.table.0 + self.table.1.len() as u64 {
            self.table = (number, self.index.regions(number, READ_AHEAD_REGIONS)?);
        }
        Ok(self.table.1.get((number - self.table.0) as usize).and_then(Region::hash))
    }

    /// Merges the hashes from the current position up to, but excluding, node `end`.
    pub(super) fn merge_until(&mut self, end: u64) -> Result<Merger, Refusal> {
        let (mut merger, nodes) = (Merger::default(), self.index.nodes_per_region());
        let section_nodes = SECTION_REGIONS * nodes;
        while self.position() < end {
            // A section that spans the whole disk is the root, which BLAKE3 finalizes differently.
            let is_section = self.position().is_multiple_of(section_nodes)
                && self.position() + section_nodes <= end
                && self.index.disk_bytes() > SECTION_BYTES;
            if is_section && self.zeroes_ahead()? >= section_nodes {
                merger.push_subtree(zeroes::section_hash(self.position() / section_nodes), section_nodes);
                self.skip(section_nodes);
                continue;
            }
            if self.position().is_multiple_of(nodes)
                && self.position() + nodes <= end
                && let Some(hash) = self.region_hash()?
            {
                merger.push_subtree(hash, nodes);
                self.skip(nodes);
                continue;
            }
            let Some(hash) = self.next_hash()? else { break };
            merger.push(hash);
        }
        Ok(merger)
    }
}
