//! Whether a disk has kept some of its data through a change. That tells a copy of a disk from another disk.

use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::model::Overlap;

use super::index::UNKNOWN;
use super::regions::REGION_BYTES;
use super::tree::BLOCK_BYTES;
use super::{Blocks, HashIndex};

const REGION_BLOCKS: u64 = REGION_BYTES / BLOCK_BYTES;

impl HashIndex {
    /// Whether enough of the data that this index of blocks describes lies outside the `changed` ranges, which are in
    /// order. Blocks until it has found enough.
    pub fn keeps_data(&self, changed: &[Range<u64>]) -> Result<bool, Refusal> {
        self.keeps_data_outside(&changed.iter().cloned().collect())
    }

    /// As [`HashIndex::keeps_data`], for any number of `changed` blocks.
    pub fn keeps_data_outside(&self, changed: &Blocks) -> Result<bool, Refusal> {
        let mut lacking = Overlap::least_kept(changed.bytes());
        let is_changed = |offset: u64| changed.covers(offset..offset + 1);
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
