//! Splits a hash index into message-sized parts, so that another host can copy it instead of reading the disk.

use landfall_proto::Refusal;
use landfall_proto::message::index::IndexPart;

use super::HASH_BYTES;
use super::entry::{Entry, LEAF_ENTRY_BYTES};
use super::regions::{self, REGION_BLOCKS, REGION_BYTES, Region};
use crate::image::tree::{self, BLOCK_BYTES, LEAF_BYTES};
use crate::image::{HashIndex, IndexWriter, zeroes};

/// Maximum number of hole regions in a part. With one region's block hashes, a part is at most 48 KiB.
const HOLES_MAX: u64 = 512;

impl HashIndex {
    /// Returns the part of the index that starts at region `first`. Performs blocking I/O.
    pub fn part(&self, first: u64) -> Result<IndexPart, Refusal> {
        let first = first.min(self.disk_bytes().div_ceil(REGION_BYTES));
        let holes: Vec<_> = self.regions(first, HOLES_MAX)?.iter().map_while(Region::hole_hash).collect();
        let blocks = match holes.len() as u64 {
            HOLES_MAX => Vec::new(),
            count => Entry::to_bytes(
                &self.entries((first + count) * self.nodes_per_region(), self.nodes_per_region())?,
                self.entry_bytes(),
            ),
        };
        Ok(IndexPart { holes, blocks })
    }
}

impl IndexWriter {
    /// Appends all hashes of a block index, storing all-zero regions as holes. Performs blocking I/O.
    pub(crate) fn push_index(&mut self, index: &HashIndex) -> Result<(), Refusal> {
        let mut region = 0;
        while region * REGION_BLOCKS < index.count() {
            let zeroes = index.zero_regions(region)?.max(index.region(region)?.hole_hash().is_some().into());
            (region..region + zeroes).try_for_each(|number| self.push_hole(zeroes::region(number)))?;
            if zeroes == 0 {
                index.read(region * REGION_BLOCKS, REGION_BLOCKS)?.into_iter().try_for_each(|hash| self.push(hash))?;
            }
            region += zeroes.max(1);
        }
        Ok(())
    }

    /// Appends the part that starts at region `first`. Returns the next part's first region, or `None` after the last.
    ///
    /// The hashes can only be verified by the root that [`IndexWriter::finish`] returns. Performs blocking I/O.
    pub fn push_part(&mut self, first: u64, part: &IndexPart) -> Result<Option<u64>, Refusal> {
        let after_holes = first + part.holes.len() as u64;
        let next = after_holes + u64::from(!part.blocks.is_empty());
        let is_last = next >= self.disk_bytes().div_ceil(REGION_BYTES);
        let length = tree::node_length(self.disk_bytes(), REGION_BYTES, after_holes);
        // The length tells leaf entries from block hashes, because no region has the same encoded size in both forms.
        let has_leaves = part.blocks.len() as u64 == length.div_ceil(LEAF_BYTES) * LEAF_ENTRY_BYTES;
        let has_blocks = part.blocks.len() as u64 == length.div_ceil(BLOCK_BYTES) * HASH_BYTES;
        let is_whole = part.blocks.is_empty() || has_leaves || has_blocks;
        if next == first || after_holes > regions::count(self.disk_bytes()) || !is_whole {
            return Err(Refusal::invalid("region", &first.to_string(), "send whole regions within the disk"));
        }
        part.holes.iter().try_for_each(|hash| self.push_hole(*hash))?;
        match has_leaves {
            true => part.blocks.as_chunks().0.iter().try_for_each(|leaf| self.push_leaf(Entry::from_bytes(leaf)))?,
            false => part.blocks.as_chunks().0.iter().try_for_each(|hash| self.push(*hash))?,
        }
        Ok((!is_last).then_some(next))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_hash_index_copied_in_chunks_keeps_the_same_root_hash() {
        // Holes followed by blocks: no holes, and fewer and more than fit into a part, with and without a short last
        // region.
        for (holes, blocks) in [(0, 16), (0, REGION_BLOCKS), (3, 0), (HOLES_MAX, 5), (HOLES_MAX + 9, 2 * REGION_BLOCKS)]
        {
            let folder = tempfile::tempdir().unwrap();
            let bytes = holes * REGION_BYTES + blocks * BLOCK_BYTES;
            let begin = |name: &str| IndexWriter::create_sparse(&folder.path().join(name), bytes).unwrap();
            let hash = |number: u64| *blake3::hash(&number.to_le_bytes()).as_bytes();
            let mut writer = begin("given");
            (0..holes).for_each(|number| writer.push_hole(hash(number)).unwrap());
            (0..blocks).for_each(|number| writer.push(hash(number)).unwrap());
            let root = writer.finish().unwrap();

            let given = HashIndex::open(&folder.path().join("given")).unwrap().unwrap();
            let (mut taken, mut next) = (begin("taken"), Some(0));
            assert!(taken.push_part(0, &IndexPart::default()).is_err(), "an empty part must be rejected");
            while let Some(first) = next {
                next = taken.push_part(first, &given.part(first).unwrap()).unwrap();
            }
            assert_eq!(taken.finish().unwrap(), root, "{holes} holes, {blocks} blocks");
            assert_eq!(given.part(u64::MAX).unwrap(), IndexPart::default());
        }
    }
}
