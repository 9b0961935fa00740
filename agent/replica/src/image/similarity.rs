//! Checks how much of a disk's data survives a change, to distinguish a modified copy from an unrelated disk.

use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::model::Overlap;

use super::regions::REGION_BYTES;
use super::tree::BLOCK_BYTES;
use super::{Blocks, HashIndex};

impl HashIndex {
    /// Returns true if enough indexed data is outside the sorted `changed` ranges for this to be the same disk.
    /// Performs blocking I/O, and stops as soon as it has found enough.
    pub fn keeps_data(&self, changed: &[Range<u64>]) -> Result<bool, Refusal> {
        self.keeps_data_outside(&changed.iter().cloned().collect())
    }

    /// Like [`HashIndex::keeps_data`], but takes `changed` as a block set of any size.
    pub fn keeps_data_outside(&self, changed: &Blocks) -> Result<bool, Refusal> {
        let mut needed_bytes = Overlap::least_kept(changed.bytes());
        let mut end = self.disk_bytes().div_ceil(REGION_BYTES);
        while needed_bytes > 0
            && let Some(region) = self.last_data_region(end)?
        {
            let unchanged = self
                .data_blocks(region)?
                .filter(|block| !changed.covers(block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES));
            needed_bytes = needed_bytes.saturating_sub(unchanged.count() as u64 * BLOCK_BYTES);
            end = region;
        }
        Ok(needed_bytes == 0)
    }
}
