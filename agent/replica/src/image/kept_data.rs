//! Whether a disk has kept some of its data through a change. That tells a copy of a disk from another disk.

use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::model::Overlap;

use super::regions::REGION_BYTES;
use super::tree::BLOCK_BYTES;
use super::{Blocks, HashIndex};

impl HashIndex {
    /// Whether enough of the data that this index describes lies outside the `changed` ranges, which are in
    /// order. Blocks until it has found enough.
    pub fn keeps_data(&self, changed: &[Range<u64>]) -> Result<bool, Refusal> {
        self.keeps_data_outside(&changed.iter().cloned().collect())
    }

    /// As [`HashIndex::keeps_data`], for any number of `changed` blocks.
    pub fn keeps_data_outside(&self, changed: &Blocks) -> Result<bool, Refusal> {
        let mut lacking = Overlap::least_kept(changed.bytes());
        let mut end = self.disk_bytes().div_ceil(REGION_BYTES);
        while lacking > 0
            && let Some(region) = self.last_data_region(end)?
        {
            let kept = self
                .data_blocks(region)?
                .filter(|block| !changed.covers(block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES));
            lacking = lacking.saturating_sub(kept.count() as u64 * BLOCK_BYTES);
            end = region;
        }
        Ok(lacking == 0)
    }
}
