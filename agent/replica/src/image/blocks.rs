//! An exact set of the blocks of one disk. It takes two bytes for a lone block, and 32 MiB for each TiB at most.

use std::io::{self, Read, Write};
use std::ops::Range;

use roaring::RoaringBitmap;

use super::tree::{BLOCK_BYTES, MAX_DISK_BYTES};

const _: () = assert!(MAX_DISK_BYTES / BLOCK_BYTES <= u32::MAX as u64, "the number of a block has 32 bits");

/// The most ranges of a batch: 1 MiB of memory.
const BATCH_RANGES: usize = 1 << 16;

/// Blocks of a disk, named by the bytes that they cover. A short last block counts as a whole one.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Blocks(RoaringBitmap);

/// The numbers of the blocks that `bytes` touch.
fn numbers(bytes: &Range<u64>) -> Range<u32> {
    let number = |block: u64| u32::try_from(block).unwrap_or(u32::MAX);
    if bytes.is_empty() { 0..0 } else { number(bytes.start / BLOCK_BYTES)..number(bytes.end.div_ceil(BLOCK_BYTES)) }
}

impl Blocks {
    /// All blocks of a disk of `bytes`.
    pub fn all(bytes: u64) -> Self {
        std::iter::once(0..bytes).collect()
    }

    /// Adds the blocks that `bytes` touch.
    pub fn insert(&mut self, bytes: Range<u64>) {
        self.0.insert_range(numbers(&bytes));
    }

    /// Adds the blocks of `other`.
    pub fn join(&mut self, other: &Self) {
        self.0 |= &other.0;
    }

    /// Removes the blocks that begin before `offset`.
    pub fn remove_before(&mut self, offset: u64) {
        self.0.remove_range(numbers(&(0..offset)));
    }

    /// Whether it has no block.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The bytes of its blocks.
    pub fn bytes(&self) -> u64 {
        self.0.len() * BLOCK_BYTES
    }

    /// The bytes of its blocks that `other` lacks.
    pub fn bytes_outside(&self, other: &Self) -> u64 {
        self.0.difference_len(&other.0) * BLOCK_BYTES
    }

    /// Whether it has every block that `bytes` touch.
    pub fn covers(&self, bytes: Range<u64>) -> bool {
        self.0.contains_range(numbers(&bytes))
    }

    /// Its first blocks from the one at `offset` on, in order: about `bytes` of them at most, and none only at its end.
    pub fn batch(&self, offset: u64, bytes: u64) -> Vec<Range<u64>> {
        let mut left = (bytes / BLOCK_BYTES).max(1);
        let mut batch: Vec<Range<u64>> = Vec::new();
        let mut from = numbers(&(offset..u64::MAX)).start;
        while left > 0
            && batch.len() < BATCH_RANGES
            && let Some(first) = self.0.range(from..).next()
        {
            let end = u32::try_from(u64::from(first) + left).unwrap_or(u32::MAX);
            // The bound keeps a short batch from walking through a row of terabytes.
            let last = self.0.range(first..end).next_range().map_or(first, |row| *row.end());
            batch.push(u64::from(first) * BLOCK_BYTES..(u64::from(last) + 1) * BLOCK_BYTES);
            left -= u64::from(last - first) + 1;
            from = last.saturating_add(1);
        }
        batch
    }

    /// Writes it in Roaring's portable format.
    pub fn write(&self, to: impl Write) -> io::Result<()> {
        self.0.serialize_into(to)
    }

    /// Reads what [`Blocks::write`] wrote, and nothing behind it.
    pub fn read(from: impl Read) -> io::Result<Self> {
        RoaringBitmap::deserialize_from(from).map(Self)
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
            let batch = blocks.batch(found.last().map_or(0, |last| (last + 1) * BLOCK_BYTES), most);
            if batch.is_empty() {
                return found;
            }
            assert!(batch.iter().map(|range| range.end - range.start).sum::<u64>() <= most);
            found.extend(batch.into_iter().flat_map(|range| range.start / BLOCK_BYTES..range.end / BLOCK_BYTES));
        }
    }

    #[test]
    fn two_gibibytes_that_are_spread_over_three_tebibytes_stay_two() {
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
        fn batches_have_each_block_once(
            rows in vec((0..200_000u64, prop_oneof![8 => 1..100u64, 1 => 1..70_000u64]), 0..30),
            comb in 0..9000u64,
            done in 0..100_000u64,
            most in 1..80_000u64,
        ) {
            let teeth = (0..comb).map(|tooth| (60_000 + 3 * tooth, 2));
            let mut blocks = Blocks::default();
            let mut model = BTreeSet::new();
            for half in [teeth.collect(), rows] {
                blocks.join(&half.iter().map(|(at, count)| at * BLOCK_BYTES..(at + count) * BLOCK_BYTES - 1).collect());
                model.extend(half.into_iter().flat_map(|(at, count)| at..at + count));
            }
            blocks.remove_before(done * BLOCK_BYTES);
            let mut file = Vec::new();
            blocks.write(&mut file).unwrap();
            let found = in_batches(&Blocks::read(&file[..]).unwrap(), most * BLOCK_BYTES);
            prop_assert!(found.iter().eq(model.range(done..)));
        }
    }
}
