//! Walks through the hashes of an index: one by one, or by whole regions if their hashes are known.

use std::vec::IntoIter;

use landfall_proto::Refusal;

use super::index::HashIndex;
use super::regions::{Region, SECTION_BYTES, SECTION_REGIONS};
use super::tree::{Hash, Merger};
use super::zeroes;

/// Entries of a table of regions that are read at a time: 64 KiB.
pub(super) const REGIONS_AHEAD: u64 = 1600;

/// The hashes of an index, one after the other.
pub struct Hashes {
    index: HashIndex,
    /// The node after those that are held.
    next: u64,
    held: IntoIter<Hash>,
    /// Entries of the table of regions, and the number of the first.
    table: (u64, Vec<Region>),
    /// The regions of a sparse file from the last question up to this one are zeroes.
    zero_until: u64,
}

impl Hashes {
    pub(super) fn new(index: HashIndex, first: u64) -> Self {
        Self { index, next: first, held: Vec::new().into_iter(), table: (0, Vec::new()), zero_until: 0 }
    }

    /// The node that comes next.
    fn at(&self) -> u64 {
        self.next - self.held.len() as u64
    }

    /// The next one; `None` past the last.
    pub fn next_hash(&mut self) -> Result<Option<Hash>, Refusal> {
        if self.held.len() == 0 {
            // Not into the next region: that may be a hole, whose hashes are rarely needed one by one.
            self.held = self
                .index
                .read(self.next, self.index.region_nodes() - self.next % self.index.region_nodes())?
                .into_iter();
            self.next += self.held.len() as u64;
        }
        Ok(self.held.next())
    }

    /// Passes over `count` hashes.
    pub fn skip(&mut self, count: u64) {
        let held = count.min(self.held.len() as u64);
        if held > 0 {
            self.held.nth(held as usize - 1);
        }
        self.next = (self.next + count - held).min(self.index.count());
    }

    /// How many of the next nodes are whole regions of zeroes, as far as a sparse file says so.
    pub(crate) fn zeroes_ahead(&mut self) -> Result<u64, Refusal> {
        let (number, nodes) = (self.at() / self.index.region_nodes(), self.index.region_nodes());
        if !self.at().is_multiple_of(nodes) {
            return Ok(0);
        }
        if self.zero_until <= number {
            self.zero_until = number + self.index.zero_regions(number)?;
        }
        Ok((self.zero_until - number) * nodes)
    }

    /// The hash of the region that comes next, if it is known without those of its nodes.
    fn region_hash(&mut self) -> Result<Option<Hash>, Refusal> {
        let number = self.at() / self.index.region_nodes();
        if !self.index.has_table() {
            return Ok((self.zeroes_ahead()? > 0).then(|| zeroes::region(number)));
        }
        if number >= self.table.0 + self.table.1.len() as u64 {
            self.table = (number, self.index.regions(number, REGIONS_AHEAD)?);
        }
        Ok(self.table.1.get((number - self.table.0) as usize).and_then(Region::hash))
    }

    /// Merges those before node `end`, of which one comes next.
    pub(super) fn merge(&mut self, end: u64) -> Result<Merger, Refusal> {
        let (mut merger, nodes) = (Merger::default(), self.index.region_nodes());
        let section_nodes = SECTION_REGIONS * nodes;
        while self.at() < end {
            // The hash of a whole disk is finished differently.
            let is_section = self.at().is_multiple_of(section_nodes)
                && self.at() + section_nodes <= end
                && self.index.disk_bytes() > SECTION_BYTES;
            if is_section && self.zeroes_ahead()? >= section_nodes {
                merger.push_subtree(zeroes::section(self.at() / section_nodes), section_nodes);
                self.skip(section_nodes);
                continue;
            }
            if self.at().is_multiple_of(nodes)
                && self.at() + nodes <= end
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
