//! Detects data lost by shrinking a disk and enlarging it again, which QEMU's dirty bitmaps do not record.
//!
//! Shrinking clears everything past one offset, so a single block reveals any loss: the last block that held data and
//! has not been written since. All functions perform blocking I/O.

use std::ops::Range;

use landfall_proto::Refusal;

use crate::image::blocks::Blocks;
use crate::image::index::HashIndex;
use crate::image::index::regions::REGION_BLOCKS;
use crate::image::source::Readable;
use crate::image::tree::{self, BLOCK_BYTES};

/// Returns the tail of `content` that was cleared without being reported in `written`, and so must be compared with
/// `index`. Returns `None` if no data was lost.
///
/// Reads one block, or a few dozen if data was lost.
pub fn cut_end_outside(
    content: &dyn Readable,
    index: &HashIndex,
    written: &Blocks,
) -> Result<Option<Range<u64>>, Refusal> {
    let bytes = index.disk_bytes();
    let is_intact_before = |end: u64| -> Result<bool, Refusal> {
        let Some(block) = last_unwritten_data(index, written, end)? else { return Ok(true) };
        let mut data = vec![0; tree::node_length(bytes, BLOCK_BYTES, block) as usize];
        content.read_at(block * BLOCK_BYTES, &mut data)?;
        index.matches_fingerprint(block, &tree::data_hash(bytes, block * BLOCK_BYTES, &data))
    };
    let (mut intact, mut cut) = (0, bytes.div_ceil(BLOCK_BYTES));
    if is_intact_before(cut)? {
        return Ok(None);
    }
    while cut - intact > 1 {
        let middle = intact.midpoint(cut);
        if is_intact_before(middle)? { intact = middle } else { cut = middle }
    }
    Ok(Some(intact * BLOCK_BYTES..bytes))
}

/// Returns the last block before block `end` that is non-zero in `index` and is not in `written`.
fn last_unwritten_data(index: &HashIndex, written: &Blocks, mut end: u64) -> Result<Option<u64>, Refusal> {
    let are_written = |first: u64, end: u64| written.covers(first * BLOCK_BYTES..end * BLOCK_BYTES);
    while let Some(region) = index.last_data_region(end.div_ceil(REGION_BLOCKS))? {
        let first = region * REGION_BLOCKS;
        if !are_written(first, end.min(first + REGION_BLOCKS))
            && let Some(data_block) =
                index.data_blocks(region)?.rfind(|block| *block < end && !are_written(*block, block + 1))
        {
            return Ok(Some(data_block));
        }
        end = first;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use landfall_kit::content::StepClock;
    use proptest::prelude::*;

    use super::*;
    use crate::image::test_disk::MemoryDisk;
    use crate::image::{Baseline, IndexFolder, IndexForm, Ranges, scan};

    /// Three regions and a short block.
    const BYTES: usize = (12 << 20) + 5 * 512;

    fn places() -> impl Strategy<Value = Vec<Range<usize>>> {
        let place = (0..BYTES, prop_oneof![1..10_000_usize, 1..5_usize << 20]);
        prop::collection::vec(place.prop_map(|(at, length)| at..BYTES.min(at + length)), 0..4)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn disk_tail_zeroed_by_shrink_and_regrow_is_detected_without_false_positives(
            form in prop::sample::select(vec![IndexForm::Blocks, IndexForm::Leaves]),
            data in places(),
            later in places(),
            size in prop::option::weighted(0.8, 0..BYTES / 512),
        ) {
            let mut before = vec![0; BYTES];
            data.into_iter().for_each(|place| before[place].fill(1));
            let folder = tempfile::tempdir().unwrap();
            let (indexes, vda) = (IndexFolder::open(folder.path()).unwrap().with_form(form), "vda".parse().unwrap());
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
            let found = cut_end_outside(&MemoryDisk(now), &index, &written.into_iter().collect()).unwrap();
            prop_assert_eq!(found, first.map(|at| at..BYTES as u64));
        }
    }
}
