//! Computes the extents that turn one recovery point into another, for a restore. Performs blocking I/O.
//!
//! The old and the new data of each extent are both verified. The data that a restore overwrites is thus known to be
//! intact in the replica, so the restore can be undone (R15).

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::message::data::{Content, Extent};
use landfall_proto::message::rewind::FetchPlace;
use landfall_proto::model::SameDisk;

use super::export::PinnedPoint;
use super::read_back::leaf_byte_range;
use crate::folder::chains::chain::PointDisk;
use crate::folder::manifest::DiskEntry;
use crate::image::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES};
use crate::image::{HashIndex, Readable, extent};

/// The number of leaf hashes compared per batch, covering 256 MiB of a disk.
const LEAVES_PER_BATCH: u64 = 4096;

const BLOCK: usize = BLOCK_BYTES as usize;

/// Receives each extent in order, and `None` periodically as a progress signal. An error aborts the read.
pub type Sink<'a> = &'a mut dyn FnMut(Option<Extent>) -> Result<(), Refusal>;

struct VerifiedDisk<'a> {
    point: &'a PinnedPoint,
    entry: &'a DiskEntry,
    content: PointDisk,
    leaves: HashIndex,
}

impl<'a> VerifiedDisk<'a> {
    fn open(point: &'a PinnedPoint, target: &DiskTarget) -> Result<Self, Refusal> {
        let entry = point.entry().disk(target).ok_or_else(|| Refusal::not_found("disk", target.as_str()))?;
        Ok(Self { point, entry, content: point.open_disk(entry)?, leaves: point.valid_leaf_hashes(entry)? })
    }

    fn read_leaf(&self, leaf: u64, stored: Hash) -> Result<Vec<u8>, Refusal> {
        let range = leaf_byte_range(self.entry, leaf);
        let mut data = vec![0; (range.end - range.start) as usize];
        self.content.read_at(range.start, &mut data)?;
        match self.leaves.matches_data(leaf, stored, Some(&data)) {
            true => Ok(data),
            false => Err(self.point.damaged_error(self.entry, range, "the data does not match its checksum")),
        }
    }
}

/// Passes to `sink` the extents that turn `disks` from point `from` into point `to`. Ignores any range by which a disk
/// has grown since `to`.
pub fn changes(from: &PinnedPoint, to: &PinnedPoint, disks: &[SameDisk], sink: Sink<'_>) -> Result<(), Refusal> {
    changes_from(from, to, disks, FetchPlace::default(), sink)
}

/// Like `changes`, but resumes at `place`.
pub fn changes_from(
    from: &PinnedPoint,
    to: &PinnedPoint,
    disks: &[SameDisk],
    place: FetchPlace,
    sink: Sink<'_>,
) -> Result<(), Refusal> {
    for (disk, pair) in (0..=u16::MAX).zip(disks).skip(place.disk.into()) {
        let start = if disk == place.disk { place.offset } else { 0 };
        let first_leaf = start / LEAF_BYTES;
        let old = VerifiedDisk::open(from, &pair.now)?;
        let new = VerifiedDisk::open(to, &pair.then)?;
        if new.entry.bytes > old.entry.bytes {
            return Err(Refusal::invalid(
                "disk",
                pair.now.as_str(),
                "exclude any disk that was larger at that recovery point than it is now",
            ));
        }
        let count = tree::node_count(new.entry.bytes, LEAF_BYTES);
        for first in (first_leaf - first_leaf % LEAVES_PER_BATCH..count).step_by(LEAVES_PER_BATCH as usize) {
            sink(None)?;
            let leaves = first..first + LEAVES_PER_BATCH;
            if old.leaves.has_only_zeroes(leaves.clone())? && new.leaves.has_only_zeroes(leaves)? {
                continue;
            }
            let [before, after] =
                [&old, &new].map(|side| side.leaves.read_stored(first, LEAVES_PER_BATCH.min(count - first)));
            for ((leaf, before), after) in (first..).zip(before?).zip(after?) {
                // Compare lengths too: a zero leaf has the same stored hash at any length.
                if leaf >= first_leaf
                    && (before != after || leaf_byte_range(old.entry, leaf) != leaf_byte_range(new.entry, leaf))
                {
                    let extents = changed_extents(
                        disk,
                        leaf * LEAF_BYTES,
                        &old.read_leaf(leaf, before)?,
                        &new.read_leaf(leaf, after)?,
                    );
                    extents
                        .into_iter()
                        .filter(|extent| extent.offset >= start)
                        .try_for_each(|extent| sink(Some(extent)))?;
                }
            }
        }
    }
    Ok(())
}

/// Returns extents for the blocks in which the leaf `new` at `offset` differs from `old`.
fn changed_extents(disk: u16, offset: u64, old: &[u8], new: &[u8]) -> Vec<Extent> {
    let blocks = old.chunks(BLOCK).zip(new.chunks(BLOCK)).enumerate();
    let blocks: Vec<usize> = blocks.filter(|(_, (old, new))| old != new).map(|(block, _)| block).collect();
    blocks_to_extents(disk, offset, new, &blocks)
}

/// Returns extents for the given `blocks` of the leaf `new` at `offset`, joining adjacent blocks.
pub(crate) fn blocks_to_extents(disk: u16, offset: u64, new: &[u8], blocks: &[usize]) -> Vec<Extent> {
    let extent = |run: &[usize]| {
        let start = run[0] * BLOCK;
        let (offset, data) = (offset + start as u64, &new[start..new.len().min(start + run.len() * BLOCK)]);
        match tree::is_zero(data) {
            true => Extent { disk, offset, content: Content::Zero(data.len() as u64) },
            false => extent::data(disk, offset, data.to_vec()),
        }
    };
    blocks.chunk_by(|block, next| block + 1 == *next).map(extent).collect()
}
