//! Hashes a piece of a disk and finds the blocks that differ from a scan's baseline.

use landfall_proto::Refusal;

use crate::image::index::HashIndex;
use crate::image::index::entry::Entry;
use crate::image::index::regions::REGION_BYTES;
use crate::image::source::pieces::Piece;
use crate::image::tree::{BLOCK_BYTES, Hash, is_zero};
use crate::image::zeroes;

/// The previous content that a scan compares the disk with.
#[derive(Clone, Copy, Debug)]
pub enum Baseline<'a> {
    /// No baseline: the scan only builds the index and emits no extents.
    None,
    /// Equivalent to `None`; the index is ignored.
    Guess(&'a HashIndex),
    /// An all-zero disk, which is the initial content of a replica.
    Zeroes,
    /// The content that an index describes. If the disk has grown, the added range counts as changed.
    Index(&'a HashIndex),
}

/// The result of comparing a piece, or one region of a piece, with the baseline.
pub(super) enum PieceDiff {
    /// The region is a hole that matches the baseline. Holds the region's hash.
    Hole(Hash),
    Hashed(HashedBlocks),
}

/// For each block of a piece: its hash, and whether it differs from the baseline.
pub(crate) struct HashedBlocks {
    pub blocks: Vec<Hash>,
    pub differs: Vec<bool>,
}

impl Baseline<'_> {
    /// Returns the alignment that piece boundaries must have.
    pub(crate) fn node_bytes(&self) -> u64 {
        if let Self::Index(index) = self { index.node_bytes() } else { BLOCK_BYTES }
    }

    /// Compares each region of `piece` with the baseline. `disk_bytes` is the size of the disk.
    pub(super) fn compare(&self, piece: &Piece<'_>, disk_bytes: u64) -> Result<Vec<PieceDiff>, Refusal> {
        let count = if piece.data.is_none() { piece.length / REGION_BYTES } else { 0 };
        let mut holes = self.unchanged_holes(piece.offset / REGION_BYTES, count)?.into_iter();
        let compare_region = |region: Piece<'_>| match holes.next().flatten() {
            Some(hash) => Ok(PieceDiff::Hole(hash)),
            None => self.hash_piece(&region, disk_bytes).map(PieceDiff::Hashed),
        };
        piece.regions().map(compare_region).collect()
    }

    /// Given `count` regions from `first` that are now holes, returns each region's hash, or `None` if it may have
    /// changed.
    fn unchanged_holes(&self, first: u64, count: u64) -> Result<Vec<Option<Hash>>, Refusal> {
        let numbers = first..first + count;
        let Self::Index(index) = self else { return Ok(numbers.map(|number| Some(zeroes::region(number))).collect()) };
        if index.has_table() {
            return Ok(numbers
                .zip(index.regions(first, count)?)
                .map(|(number, region)| region.zero_hash(number))
                .collect());
        }
        let mut zero_until = first;
        let hole = |number| {
            zero_until = if zero_until > number { zero_until } else { number + index.zero_regions(number)? };
            Ok((number < zero_until).then(|| zeroes::region(number)))
        };
        numbers.map(hole).collect()
    }

    fn hash_piece(&self, piece: &Piece<'_>, disk_bytes: u64) -> Result<HashedBlocks, Refusal> {
        let blocks = piece.block_hashes();
        let differs = match self {
            Self::None | Self::Guess(_) => vec![false; blocks.len()],
            Self::Zeroes => piece.blocks().map(|(_, data, _)| data.is_some_and(|data| !is_zero(data))).collect(),
            Self::Index(index) => diff_blocks(index, piece.offset, &blocks, disk_bytes)?,
        };
        Ok(HashedBlocks { blocks, differs })
    }
}

/// Returns, for each of the `blocks` starting at `offset`, whether it differs from `index`.
fn diff_blocks(index: &HashIndex, offset: u64, blocks: &[Hash], disk_bytes: u64) -> Result<Vec<bool>, Refusal> {
    // If the disk has grown, a formerly short last node is now longer and cannot be compared.
    let comparable = match index.disk_bytes() == disk_bytes {
        true => index.count(),
        false => index.disk_bytes().min(disk_bytes) / index.node_bytes(),
    };
    let first = offset / index.node_bytes();
    let nodes = blocks.chunks(index.blocks_per_node() as usize);
    let old_entries = index.entries(first, comparable.saturating_sub(first).min(nodes.len() as u64))?;
    let mut differs = Vec::with_capacity(blocks.len());
    for (node, old) in nodes.zip(old_entries) {
        let new = Entry::from_hashes(disk_bytes, node);
        differs.extend((0..node.len()).map(|position| new.block_differs(&old, position)));
    }
    differs.resize(blocks.len(), true);
    Ok(differs)
}
