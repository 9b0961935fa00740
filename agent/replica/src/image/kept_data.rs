//! Whether a disk has kept some of its data through a change. That tells a copy of a disk from another disk.

use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::model::Overlap;

use super::HashIndex;
use super::index::UNKNOWN;
use super::regions::REGION_BYTES;
use super::tree::BLOCK_BYTES;

const REGION_BLOCKS: u64 = REGION_BYTES / BLOCK_BYTES;

impl HashIndex {
    /// Whether enough of the data that this index of blocks describes lies outside the `changed` ranges, which are in
    /// order. Blocks until it has found enough.
    pub fn keeps_data(&self, changed: &[Range<u64>]) -> Result<bool, Refusal> {
        let mut lacking = Overlap::least_kept(changed.iter().map(|range| range.end - range.start).sum());
        let is_changed = |offset: u64| {
            let next = changed.partition_point(|range| range.end <= offset);
            changed.get(next).is_some_and(|range| range.start <= offset)
        };
        for region in 0..self.disk_bytes().div_ceil(REGION_BYTES) {
            if lacking == 0 {
                break;
            }
            if self.region(region)?.hole_hash().is_some() {
                continue;
            }
            let first = region * REGION_BLOCKS;
            for (block, hash) in (first..).zip(self.read(first, REGION_BLOCKS)?) {
                if hash != UNKNOWN && !is_changed(block * BLOCK_BYTES) && !self.agrees(block, hash, None) {
                    lacking = lacking.saturating_sub(BLOCK_BYTES);
                }
            }
        }
        Ok(lacking == 0)
    }
}
