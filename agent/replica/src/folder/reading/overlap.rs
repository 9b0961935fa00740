//! Measures how much data two disks of recovery points share, using only leaf hashes. Performs blocking I/O.

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::model::Overlap;

use super::export::PinnedPoint;
use super::read_back::open_leaves;
use crate::image::HashIndex;
use crate::image::index::UNKNOWN;
use crate::image::tree::{self, Hash, LEAF_BYTES};

/// The number of leaf hashes compared per batch, covering 256 MiB of a disk.
const LEAVES_PER_BATCH: u64 = 4096;

/// One disk of a point.
#[derive(Clone, Copy, Debug)]
pub struct PointsDisk<'a> {
    /// The point.
    pub point: &'a PinnedPoint,
    /// The disk's name in the point.
    pub target: &'a DiskTarget,
}

impl PointsDisk<'_> {
    fn open_leaves(&self) -> Result<HashIndex, Refusal> {
        let entry =
            self.point.entry().disk(self.target).ok_or_else(|| Refusal::not_found("disk", self.target.as_str()))?;
        let no_hashes_error = || self.point.damaged_error(entry, 0..entry.bytes, "the block hashes are lost");
        open_leaves(self.point.layout(), entry)?.ok_or_else(no_hashes_error)
    }

    /// Compares this disk with the disk that it would replace.
    pub fn overlap(&self, replaced: PointsDisk<'_>) -> Result<Overlap, Refusal> {
        let new = self.open_leaves()?;
        let old = replaced.open_leaves()?;
        let mut overlap = Overlap::default();
        for first in (0..new.count()).step_by(LEAVES_PER_BATCH as usize) {
            let leaves = first..first + LEAVES_PER_BATCH;
            if old.has_only_zeroes(leaves.clone())? && new.has_only_zeroes(leaves)? {
                continue;
            }
            let before = data_hashes(&old, first)?;
            for (at, after) in data_hashes(&new, first)?.into_iter().enumerate() {
                let bytes = tree::node_length(new.disk_bytes(), LEAF_BYTES, first + at as u64);
                let before = before.get(at).copied().flatten();
                if before != after {
                    overlap.differing_bytes += bytes;
                    overlap.new_bytes += if before.is_none() { bytes } else { 0 };
                } else if after.is_some() {
                    overlap.kept_bytes += bytes;
                }
            }
        }
        Ok(overlap)
    }
}

/// Returns one batch of leaf hashes starting at `first`, with `None` for each zero leaf.
fn data_hashes(leaves: &HashIndex, first: u64) -> Result<Vec<Option<Hash>>, Refusal> {
    // A sparse hash file marks zero leaves. Computing their hashes would cost as much as reading them.
    let is_zero = |leaf, hash| if leaves.is_thin() { hash == UNKNOWN } else { leaves.matches_data(leaf, hash, None) };
    let stored = (first..).zip(leaves.read_stored(first, LEAVES_PER_BATCH)?);
    Ok(stored.map(|(leaf, hash)| (!is_zero(leaf, hash)).then_some(hash)).collect())
}
