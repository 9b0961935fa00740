//! Checks how much of a disk's data survives a change, to distinguish a modified copy from an unrelated disk.

use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::model::Overlap;

use super::regions::REGION_BYTES;
use crate::image::tree::{BLOCK_BYTES, LEAF_BYTES};
use crate::image::{Blocks, HashIndex, Readable, search_range};

/// The number of regions that [`HashIndex::shares_data_with`] reads.
const SAMPLED_REGIONS: u64 = 16;

impl HashIndex {
    /// Returns true if enough indexed data is outside the sorted `changed` ranges for this to be the same disk.
    /// Performs blocking I/O, and stops as soon as it has found enough.
    pub fn keeps_data(&self, changed: &[Range<u64>]) -> Result<bool, Refusal> {
        self.keeps_data_outside(&changed.iter().cloned().collect())
    }

    /// Like [`HashIndex::keeps_data`], but takes `changed` as a block set of any size.
    pub fn keeps_data_outside(&self, changed: &Blocks) -> Result<bool, Refusal> {
        Ok(self.count_data(changed)?.0 >= Overlap::least_kept(changed.bytes()))
    }

    /// Returns true if almost all of the indexed data is in the `changed` blocks. Data that is added does not count.
    /// Performs blocking I/O.
    pub fn loses_data_to(&self, changed: &Blocks) -> Result<bool, Refusal> {
        let (kept_bytes, lost_bytes) = self.count_data(changed)?;
        // In ordinary use, a guest can rewrite all of a few blocks.
        Ok(lost_bytes >= LEAF_BYTES && kept_bytes < Overlap::least_kept(lost_bytes))
    }

    /// Returns the indexed data outside and inside `changed`. Stops once enough is outside for this to be the same disk.
    fn count_data(&self, changed: &Blocks) -> Result<(u64, u64), Refusal> {
        let (mut kept_bytes, mut lost_bytes, enough) = (0, 0, Overlap::least_kept(changed.bytes()));
        let mut end = self.disk_bytes().div_ceil(REGION_BYTES);
        while kept_bytes < enough
            && let Some(region) = self.last_data_region(end)?
        {
            for block in self.data_blocks(region)? {
                let is_lost = changed.covers(block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES);
                *(if is_lost { &mut lost_bytes } else { &mut kept_bytes }) += BLOCK_BYTES;
            }
            end = region;
        }
        Ok((kept_bytes, lost_bytes))
    }

    /// Returns true if a sample of the indexed data is still in `content`, which is a smaller disk. Performs blocking
    /// I/O.
    pub fn shares_data_with(&self, content: &dyn Readable) -> Result<bool, Refusal> {
        let (mut kept_bytes, mut lost_bytes) = (0, 0);
        let regions = content.bytes().div_ceil(REGION_BYTES);
        let mut end = regions;
        while let Some(region) = self.last_data_region(end)? {
            let range = region * REGION_BYTES..content.bytes().min((region + 1) * REGION_BYTES);
            let mut differing = Blocks::default();
            search_range(content, self, range.clone(), &mut |block| differing.insert(block), &mut |_| ())?;
            for offset in self.data_blocks(region)?.map(|block| block * BLOCK_BYTES).filter(|at| range.contains(at)) {
                let is_lost = differing.covers(offset..offset + BLOCK_BYTES);
                *(if is_lost { &mut lost_bytes } else { &mut kept_bytes }) += BLOCK_BYTES;
            }
            end = region.saturating_sub(regions / SAMPLED_REGIONS);
        }
        Ok(kept_bytes > 0 && kept_bytes >= Overlap::least_kept(lost_bytes))
    }
}
