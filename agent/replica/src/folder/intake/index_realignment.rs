//! Realigns a disk's index with the newest content after a fork, or after parts (batches) were dropped.
//! Performs blocking I/O.

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;

use super::Intake;
use crate::folder::chains::chain::PointDisk;
use crate::folder::core::Core;
use crate::folder::manifest::DiskEntry;
use crate::folder::reading::read_back::{leaf_byte_range, open_valid_leaves};
use crate::image::index::regions::REGION_BYTES;
use crate::image::tree::{BLOCK_BYTES, LEAF_BYTES};
use crate::image::{HashIndex, Readable, block_hashes};

const REGION_LEAVES: u64 = REGION_BYTES / LEAF_BYTES;

fn index_leaf(index: &mut HashIndex, content: &PointDisk, disk: &DiskEntry, leaf: u64) -> Result<(), Refusal> {
    let range = leaf_byte_range(disk, leaf);
    let mut data = vec![0; (range.end - range.start) as usize];
    content.read_at(range.start, &mut data)?;
    index.patch(range.start / BLOCK_BYTES, &block_hashes::hash_data(range.start, &data))
}

impl Intake {
    /// Durably clears the root hash of the index of `target`, which marks the index as out of date.
    pub(in crate::folder) fn invalidate_index(&mut self, core: &Core, target: &DiskTarget) -> Result<(), Refusal> {
        self.trusted_indexes.remove(target);
        let Some(mut index) = HashIndex::open_writable(&core.layout().index(target))? else { return Ok(()) };
        index.set_root(None)?;
        index.sync()
    }

    /// Updates the index of `disk` by reading only the leaves that differ. Returns true if the index then matches.
    pub(in crate::folder) fn realign_index(&mut self, core: &Core, disk: &DiskEntry) -> Result<bool, Refusal> {
        self.invalidate_index(core, &disk.target)?;
        let layout = core.layout();
        let index = HashIndex::open_writable(&layout.index(&disk.target))?;
        let Some(mut index) = index.filter(|index| index.disk_bytes() == disk.bytes) else { return Ok(false) };
        let Some(leaves) = open_valid_leaves(layout, disk) else { return Ok(false) };
        let content = {
            let _open_guard = core.shared.lock_for_open();
            PointDisk::open(layout, &disk.file, disk.bytes)?
        };
        let mut region = 0;
        while region * REGION_BYTES < disk.bytes {
            let zeroes = index.zero_regions(region)?.min(leaves.zero_regions(region)?);
            if zeroes == 0 {
                let first = region * REGION_LEAVES;
                let indexed = index.node_hashes(LEAF_BYTES, first, REGION_LEAVES as u32)?;
                let pairs = (first..).zip(indexed.into_iter().zip(leaves.read(first, REGION_LEAVES)?));
                for (leaf, _) in pairs.filter(|(_, (indexed, expected))| indexed != expected) {
                    index_leaf(&mut index, &content, disk, leaf)?;
                }
            }
            region += zeroes.max(1);
            layout.pulse.beat();
        }
        if index.compute_root()? != Some(disk.root) {
            return Ok(false);
        }
        // Sync the hashes first: a power failure must not leave the new root with the old hashes.
        index.sync()?;
        index.set_root(Some(disk.root))?;
        index.sync().map(|()| true)
    }
}
