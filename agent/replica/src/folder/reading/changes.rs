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
use super::read_back::sound_leaves;
use crate::folder::chains::chain::PointDisk;
use crate::folder::damage::verify::range_of;
use crate::folder::manifest::DiskEntry;
use crate::image::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES};
use crate::image::{HashIndex, Readable, extent};

/// The number of leaf hashes compared per batch, covering 256 MiB of a disk.
const LEAVES_AT_ONCE: u64 = 4096;

const BLOCK: usize = BLOCK_BYTES as usize;

/// Receives each extent in order, and `None` periodically as a progress signal. An error aborts the read.
pub type Sink<'a> = &'a mut dyn FnMut(Option<Extent>) -> Result<(), Refusal>;

struct Side<'a> {
    point: &'a PinnedPoint,
    entry: &'a DiskEntry,
    content: PointDisk,
    leaves: HashIndex,
}

impl<'a> Side<'a> {
    fn open(point: &'a PinnedPoint, target: &DiskTarget) -> Result<Self, Refusal> {
        let entry = point.entry().disk(target).ok_or_else(|| Refusal::not_found("disk", target.as_str()))?;
        let lost = || point.damaged(entry, 0..entry.bytes, "the block hashes are lost");
        Ok(Self {
            point,
            entry,
            content: point.open(entry)?,
            leaves: sound_leaves(point.layout(), entry).ok_or_else(lost)?,
        })
    }

    fn read(&self, leaf: u64, stored: Hash) -> Result<Vec<u8>, Refusal> {
        let range = range_of(self.entry, leaf);
        let mut data = vec![0; (range.end - range.start) as usize];
        self.content.read_at(range.start, &mut data)?;
        match self.leaves.agrees(leaf, stored, Some(&data)) {
            true => Ok(data),
            false => Err(self.point.damaged(self.entry, range, "the data does not match its checksum")),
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
    for (disk, same) in (0..=u16::MAX).zip(disks).skip(place.disk.into()) {
        let start = if disk == place.disk { place.offset } else { 0 };
        let first_leaf = start / LEAF_BYTES;
        let old = Side::open(from, &same.now)?;
        let new = Side::open(to, &same.then)?;
        if new.entry.bytes > old.entry.bytes {
            return Err(Refusal::invalid(
                "disk",
                same.now.as_str(),
                "exclude any disk that was larger at that recovery point than it is now",
            ));
        }
        let count = tree::node_count(new.entry.bytes, LEAF_BYTES);
        for first in (first_leaf - first_leaf % LEAVES_AT_ONCE..count).step_by(LEAVES_AT_ONCE as usize) {
            sink(None)?;
            let leaves = first..first + LEAVES_AT_ONCE;
            if old.leaves.has_only_zeroes(leaves.clone())? && new.leaves.has_only_zeroes(leaves)? {
                continue;
            }
            let [before, after] = [&old, &new].map(|side| side.leaves.stored(first, LEAVES_AT_ONCE.min(count - first)));
            for ((leaf, before), after) in (first..).zip(before?).zip(after?) {
                // Compare lengths too: a zero leaf has the same stored hash at any length.
                if leaf >= first_leaf && (before != after || range_of(old.entry, leaf) != range_of(new.entry, leaf)) {
                    let extents = differing(disk, leaf * LEAF_BYTES, &old.read(leaf, before)?, &new.read(leaf, after)?);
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
fn differing(disk: u16, offset: u64, old: &[u8], new: &[u8]) -> Vec<Extent> {
    let blocks = old.chunks(BLOCK).zip(new.chunks(BLOCK)).enumerate();
    let blocks: Vec<usize> = blocks.filter(|(_, (old, new))| old != new).map(|(block, _)| block).collect();
    extents_of(disk, offset, new, &blocks)
}

/// Returns extents for the given `blocks` of the leaf `new` at `offset`, joining adjacent blocks.
pub(crate) fn extents_of(disk: u16, offset: u64, new: &[u8], blocks: &[usize]) -> Vec<Extent> {
    let extent = |run: &[usize]| {
        let start = run[0] * BLOCK;
        let (offset, data) = (offset + start as u64, &new[start..new.len().min(start + run.len() * BLOCK)]);
        match tree::is_zero(data) {
            true => Extent { disk, offset, content: Content::Zero(data.len() as u64) },
            false => extent::data(disk, offset, data.to_vec()),
        }
    };
    blocks.chunk_by(|one, next| one + 1 == *next).map(extent).collect()
}
