//! Finds the end of a disk that a shrink has cleared. If the disk is enlarged again, no bitmap of QEMU has a trace of that.
//!
//! A shrink clears everything behind one offset. So one block tells whether data was lost: the last one that had data and
//! was not written since. Everything here blocks.

use std::ops::Range;

use landfall_proto::Refusal;

use super::blocks::Blocks;
use super::hashes::REGIONS_AHEAD;
use super::index::{HashIndex, UNKNOWN};
use super::regions::REGION_BLOCKS;
use super::source::Readable;
use super::tree::{self, BLOCK_BYTES, Hash};
use super::zeroes;

/// The end of `content` that must be compared with `index`, although only `written` was reported; `None` if nothing is
/// lost. `written` is in order and in whole blocks. Reads one block, and some dozen if there is such an end.
pub fn cut_end(
    content: &dyn Readable,
    index: &HashIndex,
    written: &[Range<u64>],
) -> Result<Option<Range<u64>>, Refusal> {
    cut_end_outside(content, index, &written.iter().cloned().collect())
}

/// As [`cut_end`], for any number of `written` blocks.
pub fn cut_end_outside(
    content: &dyn Readable,
    index: &HashIndex,
    written: &Blocks,
) -> Result<Option<Range<u64>>, Refusal> {
    let bytes = index.disk_bytes();
    let is_intact_before = |end: u64| -> Result<bool, Refusal> {
        let Some((block, hash)) = last_data(index, written, end)? else { return Ok(true) };
        let mut data = vec![0; tree::node_length(bytes, BLOCK_BYTES, block) as usize];
        content.read_at(block * BLOCK_BYTES, &mut data)?;
        Ok(tree::data_hash(bytes, block * BLOCK_BYTES, &data) == hash)
    };
    let (mut intact, mut cut) = (0, index.count());
    if is_intact_before(cut)? {
        return Ok(None);
    }
    while cut - intact > 1 {
        let middle = intact.midpoint(cut);
        if is_intact_before(middle)? { intact = middle } else { cut = middle }
    }
    Ok(Some(intact * BLOCK_BYTES..bytes))
}

/// The last block before the block `end` that is not zero in `index` and lies outside of `written`, with its hash.
fn last_data(index: &HashIndex, written: &Blocks, end: u64) -> Result<Option<(u64, Hash)>, Refusal> {
    let are_written = |first: u64, end: u64| written.covers(first * BLOCK_BYTES..end * BLOCK_BYTES);
    let regions = end.div_ceil(REGION_BLOCKS);
    for part in (0..regions.div_ceil(REGIONS_AHEAD)).rev() {
        let from = part * REGIONS_AHEAD;
        let table = index.regions(from, REGIONS_AHEAD)?;
        for number in (from..regions.min(from + REGIONS_AHEAD)).rev() {
            let (first, end) = (number * REGION_BLOCKS, end.min((number + 1) * REGION_BLOCKS));
            let region = table.get((number - from) as usize).copied().unwrap_or_default();
            let is_zero = |hash| region.hole_hash().is_some() || hash == zeroes::region(number);
            if are_written(first, end) || region.hash().is_some_and(is_zero) {
                continue;
            }
            let has_data = |(block, hash): &(u64, Hash)| {
                !are_written(*block, block + 1) && *hash != UNKNOWN && !index.agrees(*block, *hash, None)
            };
            let mut blocks = (first..end).rev().zip(index.read(first, end - first)?.into_iter().rev());
            if let Some(found) = blocks.find(has_data) {
                return Ok(Some(found));
            }
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::StepClock;
    use proptest::prelude::*;

    use super::super::test_disk::MemoryDisk;
    use super::super::{Baseline, IndexFolder, Ranges, scan};
    use super::*;

    /// Three regions and a short block.
    const BYTES: usize = (12 << 20) + 5 * 512;

    fn places() -> impl Strategy<Value = Vec<Range<usize>>> {
        let place = (0..BYTES, prop_oneof![1..10_000_usize, 1..5_usize << 20]);
        prop::collection::vec(place.prop_map(|(at, length)| at..BYTES.min(at + length)), 0..4)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn all_that_a_shrink_has_cleared_is_compared_and_nothing_without_one(
            data in places(),
            later in places(),
            size in prop::option::weighted(0.8, 0..BYTES / 512),
        ) {
            let mut before = vec![0; BYTES];
            data.into_iter().for_each(|place| before[place].fill(1));
            let folder = tempfile::tempdir().unwrap();
            let (indexes, vda) = (IndexFolder::open(folder.path()).unwrap(), "vda".parse().unwrap());
            let writer = indexes.begin(&vda, BYTES as u64).unwrap();
            scan(&MemoryDisk(before.clone()), 0, Baseline::None, writer, &StepClock::default(), &mut |_| Ok(())).unwrap();
            let index = HashIndex::open(&indexes.fuzzy_path(&vda)).unwrap().unwrap();

            let (mut now, mut written) = (before.clone(), Ranges::new(BYTES as u64));
            now[size.map_or(BYTES, |sectors| sectors * 512)..].fill(0);
            for place in later {
                written.push(place.start as u64..place.end as u64);
                now[place].fill(2);
            }
            let written = written.finish();
            let differing = now.chunks(4096).zip(before.chunks(4096)).zip((0..).step_by(4096));
            let mut missed = differing.filter(|((now, before), _)| now != before).map(|(_, at)| at);
            let first = missed.find(|at| !written.iter().any(|range| range.contains(at)));
            let found = cut_end(&MemoryDisk(now), &index, &written).unwrap();
            prop_assert_eq!(found, first.map(|at| at..BYTES as u64));
        }
    }
}
