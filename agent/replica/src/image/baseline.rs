//! Hashes a piece of a disk, and finds the blocks in which it differs from what a scan compares with.

use landfall_proto::Refusal;

use super::entry::Entry;
use super::index::HashIndex;
use super::pieces::Piece;
use super::regions::REGION_BYTES;
use super::tree::{BLOCK_BYTES, Hash, is_zero};
use super::zeroes;

/// What a scan compares with.
#[derive(Clone, Copy, Debug)]
pub enum Baseline<'a> {
    /// Nothing: only the index is wanted, and no extent is emitted.
    None,
    /// The same as `None`. What the index describes does not matter.
    Guess(&'a HashIndex),
    /// A disk of zeroes: what a holder begins with.
    Zeroes,
    /// The disk that an index describes. What a grown disk has beyond it counts as changed.
    Index(&'a HashIndex),
}

/// What was found out of a piece, or of one region of it.
pub(super) enum Found {
    /// It is a hole, and nothing there differs from the baseline.
    Hole(Hash),
    Hashed(Hashed),
}

/// For each block of a piece: its hash, and whether it differs from the baseline.
pub(super) struct Hashed {
    pub blocks: Vec<Hash>,
    pub differs: Vec<bool>,
}

impl Baseline<'_> {
    /// Pieces must begin and end at multiples of this.
    pub(super) fn node_bytes(&self) -> u64 {
        if let Self::Index(index) = self { index.node_bytes() } else { BLOCK_BYTES }
    }

    /// What is found out of each region of `piece`, in a disk of `disk_bytes`.
    pub(super) fn compare(&self, piece: &Piece<'_>, disk_bytes: u64) -> Result<Vec<Found>, Refusal> {
        let count = if piece.data.is_none() { piece.length / REGION_BYTES } else { 0 };
        let mut holes = self.holes(piece.offset / REGION_BYTES, count)?.into_iter();
        let found = |region: Piece<'_>| match holes.next().flatten() {
            Some(hash) => Ok(Found::Hole(hash)),
            None => self.hash(&region, disk_bytes).map(Found::Hashed),
        };
        piece.regions().map(found).collect()
    }

    /// For `count` regions from `first` on, which are holes now: the hash of each that is no change.
    fn holes(&self, first: u64, count: u64) -> Result<Vec<Option<Hash>>, Refusal> {
        let numbers = first..first + count;
        let Self::Index(index) = self else { return Ok(numbers.map(|number| Some(zeroes::region(number))).collect()) };
        if index.has_table() {
            return Ok(numbers
                .zip(index.regions(first, count)?)
                .map(|(number, region)| region.zero_hash(number))
                .collect());
        }
        let mut until = first;
        let hole = |number| {
            until = if until > number { until } else { number + index.zero_regions(number)? };
            Ok((number < until).then(|| zeroes::region(number)))
        };
        numbers.map(hole).collect()
    }

    fn hash(&self, piece: &Piece<'_>, disk_bytes: u64) -> Result<Hashed, Refusal> {
        let blocks = piece.block_hashes();
        let differs = match self {
            Self::None | Self::Guess(_) => vec![false; blocks.len()],
            Self::Zeroes => piece.blocks().map(|(_, data, _)| data.is_some_and(|data| !is_zero(data))).collect(),
            Self::Index(index) => differing(index, piece.offset, &blocks, disk_bytes)?,
        };
        Ok(Hashed { blocks, differs })
    }
}

/// Which of the `blocks` from `offset` on are not as `index` has them.
fn differing(index: &HashIndex, offset: u64, blocks: &[Hash], disk_bytes: u64) -> Result<Vec<bool>, Refusal> {
    // If the disk has grown, a short last node has become a longer one: it cannot be compared.
    let comparable = match index.disk_bytes() == disk_bytes {
        true => index.count(),
        false => index.disk_bytes().min(disk_bytes) / index.node_bytes(),
    };
    let first = offset / index.node_bytes();
    let nodes = blocks.chunks(index.node_blocks() as usize);
    let known = index.entries(first, comparable.saturating_sub(first).min(nodes.len() as u64))?;
    let mut differs = Vec::with_capacity(blocks.len());
    for (node, old) in nodes.zip(known) {
        let new = Entry::of(disk_bytes, node);
        differs.extend((0..node.len()).map(|place| new.differs(&old, place)));
    }
    differs.resize(blocks.len(), true);
    Ok(differs)
}
