//! An exact set of a disk's blocks, stored as Roaring bitmaps: two bytes per isolated block, at most 32 MiB per TiB.

use std::io::{self, Read, Write};
use std::ops::Range;

use roaring::RoaringBitmap;

use super::tree::{BLOCK_BYTES, MAX_DISK_BYTES};

/// Number of blocks per 32-bit bitmap. Roaring's 64-bit set is unsuitable because it cannot iterate over ranges.
const SHARD_BLOCKS: u64 = 1 << 31;
const SHARDS: usize = (MAX_DISK_BYTES / BLOCK_BYTES / SHARD_BLOCKS) as usize;

/// Maximum number of ranges in a batch (1 MiB of memory).
const MAX_BATCH_RANGES: usize = 1 << 16;

/// A set of disk blocks, addressed by byte range. A short last block counts as a full block.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Blocks([RoaringBitmap; SHARDS]);

/// Splits a byte range into the shards that it overlaps, each with the range of block numbers within the shard.
fn shard_ranges(bytes: Range<u64>) -> impl Iterator<Item = (usize, Range<u32>)> {
    let first = bytes.start / BLOCK_BYTES;
    let end = if bytes.is_empty() { 0 } else { bytes.end.min(MAX_DISK_BYTES).div_ceil(BLOCK_BYTES) };
    (first / SHARD_BLOCKS..end.div_ceil(SHARD_BLOCKS)).map(move |shard| {
        let within = |block: u64| block.saturating_sub(shard * SHARD_BLOCKS).min(SHARD_BLOCKS) as u32;
        (shard as usize, within(first)..within(end))
    })
}

impl Blocks {
    /// Returns the set of all blocks of a disk of size `bytes`.
    pub fn all(bytes: u64) -> Self {
        std::iter::once(0..bytes).collect()
    }

    /// Adds the blocks that overlap the range `bytes`.
    pub fn insert(&mut self, bytes: Range<u64>) {
        shard_ranges(bytes).for_each(|(shard, blocks)| _ = self.0[shard].insert_range(blocks));
    }

    /// Adds the blocks of `other`.
    pub fn join(&mut self, other: &Self) {
        self.0.iter_mut().zip(&other.0).for_each(|(shard, other)| *shard |= other);
    }

    /// Removes the blocks that begin before `offset`.
    pub fn remove_before(&mut self, offset: u64) {
        shard_ranges(0..offset).for_each(|(shard, blocks)| _ = self.0[shard].remove_range(blocks));
    }

    /// Returns true if the set contains no blocks.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(RoaringBitmap::is_empty)
    }

    /// Returns the total size of the blocks in the set.
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(RoaringBitmap::len).sum::<u64>() * BLOCK_BYTES
    }

    /// Returns the total size of the blocks that are in this set but not in `other`.
    pub fn bytes_outside(&self, other: &Self) -> u64 {
        self.0.iter().zip(&other.0).map(|(shard, other)| shard.difference_len(other)).sum::<u64>() * BLOCK_BYTES
    }

    /// Returns true if the set contains every block that overlaps the range `bytes`.
    pub fn covers(&self, bytes: Range<u64>) -> bool {
        shard_ranges(bytes).all(|(shard, blocks)| self.0[shard].contains_range(blocks))
    }

    /// Returns the set's next byte ranges from `offset`, in order and widened to multiples of `node_bytes`.
    ///
    /// The ranges total at most about `bytes`. The result is empty only if no blocks remain.
    pub fn batch(&self, mut offset: u64, bytes: u64, node_bytes: u64) -> Vec<Range<u64>> {
        let mut bytes_left = (bytes.min(MAX_DISK_BYTES) / node_bytes).max(1) * node_bytes;
        let mut batch: Vec<Range<u64>> = Vec::new();
        while bytes_left > 0
            && batch.len() < MAX_BATCH_RANGES
            && let Some(span) = self.next_contiguous(offset, bytes_left)
        {
            let start = span.start - span.start % node_bytes;
            offset = span.end.next_multiple_of(node_bytes).min(start + bytes_left);
            bytes_left -= offset - start;
            match batch.last_mut().filter(|last| last.end == start) {
                Some(last) => last.end = offset,
                None => batch.push(start..offset),
            }
        }
        batch
    }

    /// Returns the total size of the set after widening its ranges to multiples of `node_bytes`.
    pub fn bytes_in(&self, node_bytes: u64) -> u64 {
        self.ranges(node_bytes).map(|span| span.end - span.start).sum()
    }

    /// Returns the blocks of this set in whose node of `node_bytes` the set `other` has none.
    pub fn outside(&self, other: &Self, node_bytes: u64) -> Self {
        let widened: Self = other.ranges(node_bytes).collect();
        Self(std::array::from_fn(|shard| &self.0[shard] - &widened.0[shard]))
    }

    /// Returns the set's byte ranges, in order and widened to multiples of `node_bytes`.
    pub fn ranges(&self, node_bytes: u64) -> impl Iterator<Item = Range<u64>> {
        let from = move |offset| self.batch(offset, u64::MAX, node_bytes);
        std::iter::successors(Some(from(0)), move |batch| batch.last().map(|last| from(last.end))).flatten()
    }

    /// Returns the next contiguous range from `offset`. `max_bytes` keeps a small batch from traversing terabytes.
    fn next_contiguous(&self, offset: u64, max_bytes: u64) -> Option<Range<u64>> {
        shard_ranges(offset..MAX_DISK_BYTES).find_map(|(shard, blocks)| {
            let first = self.0[shard].range(blocks.start..).next()?;
            let end = SHARD_BLOCKS.min(u64::from(first) + max_bytes / BLOCK_BYTES) as u32;
            let last = self.0[shard].range(first..end).next_range().map_or(first, |span| *span.end());
            let block_offset = |block: u32| (shard as u64 * SHARD_BLOCKS + u64::from(block)) * BLOCK_BYTES;
            Some(block_offset(first)..block_offset(last + 1))
        })
    }

    /// Serializes the set in Roaring's portable format.
    pub fn write(&self, mut to: impl Write) -> io::Result<()> {
        self.0.iter().try_for_each(|shard| shard.serialize_into(&mut to))
    }

    /// Deserializes a set written by [`Blocks::write`], without reading past its end.
    pub fn read(mut from: impl Read) -> io::Result<Self> {
        let mut blocks = Self::default();
        for shard in &mut blocks.0 {
            *shard = RoaringBitmap::deserialize_from(&mut from)?;
        }
        Ok(blocks)
    }
}

impl Extend<Range<u64>> for Blocks {
    fn extend<I: IntoIterator<Item = Range<u64>>>(&mut self, ranges: I) {
        ranges.into_iter().for_each(|range| self.insert(range));
    }
}

impl FromIterator<Range<u64>> for Blocks {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Self {
        let mut blocks = Self::default();
        blocks.extend(ranges);
        blocks
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn in_batches(blocks: &Blocks, most: u64) -> Vec<u64> {
        let mut found: Vec<u64> = Vec::new();
        loop {
            let batch = blocks.batch(found.last().map_or(0, |last| (last + 1) * BLOCK_BYTES), most, BLOCK_BYTES);
            if batch.is_empty() {
                return found;
            }
            assert!(batch.iter().map(|range| range.end - range.start).sum::<u64>() <= most);
            found.extend(batch.into_iter().flat_map(|range| range.start / BLOCK_BYTES..range.end / BLOCK_BYTES));
        }
    }

    #[test]
    fn block_set_of_2_gib_scattered_over_3_tib_stays_exact_and_compact() {
        let blocks: Blocks = (0..3 << 40).step_by(6 << 20).map(|at| at..at + BLOCK_BYTES).collect();
        assert_eq!(in_batches(&blocks, 1 << 30).len() as u64 * BLOCK_BYTES, 2 << 30);
        for blocks in [blocks, Blocks::all(3 << 40)] {
            let mut file = Vec::new();
            blocks.write(&mut file).unwrap();
            assert!(file.len() < 2 << 20, "{}", file.len());
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn splitting_a_dirty_block_set_into_batches_yields_each_block_exactly_once(
            rows in vec((0..200_000u64, prop_oneof![8 => 1..100u64, 1 => 1..70_000u64]), 0..30),
            comb in 0..9000u64,
            done in 0..100_000u64,
            base in prop::sample::select(vec![0, SHARD_BLOCKS - 70_000, 8 * SHARD_BLOCKS - 270_000]),
            most in 1..80_000u64,
        ) {
            let teeth = (0..comb).map(|tooth| (60_000 + 3 * tooth, 2));
            let mut blocks = Blocks::default();
            let mut model = BTreeSet::new();
            let done = base + done;
            for half in [teeth.collect(), rows] {
                let half: Vec<_> = half.into_iter().map(|(at, count)| (base + at, count)).collect();
                blocks.join(&half.iter().map(|(at, count)| at * BLOCK_BYTES..(at + count) * BLOCK_BYTES - 1).collect());
                model.extend(half.into_iter().flat_map(|(at, count)| at..at + count));
            }
            blocks.remove_before(done * BLOCK_BYTES);
            let leaves: BTreeSet<u64> = model.range(done..).map(|block| block / 16).collect();
            prop_assert_eq!(blocks.bytes_in(65_536), leaves.len() as u64 * 65_536);
            let mut file = Vec::new();
            blocks.write(&mut file).unwrap();
            let found = in_batches(&Blocks::read(&file[..]).unwrap(), most * BLOCK_BYTES);
            prop_assert!(found.iter().eq(model.range(done..)));
        }
    }
}
