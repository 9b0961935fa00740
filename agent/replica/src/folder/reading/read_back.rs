//! Reads a disk on all cores and verifies it against its leaf hashes.
//!
//! Only the images determine where the holes are; the hashes are not trusted for that.

use std::collections::BTreeMap;
use std::ops::Range;

use landfall_proto::Refusal;
use parking_lot::Mutex;

use crate::folder::layout::{Layout, hash_log_name, rebuilt_leaves_name};
use crate::folder::manifest::DiskEntry;
use crate::image::index::hash_log::HashFile;
use crate::image::index::regions::{self, REGION_BYTES};
use crate::image::index::{HashIndex, UNKNOWN};
use crate::image::source::pieces::{Piece, process_with_workers};
use crate::image::source::{Readable, Stretch};
use crate::image::tree::{self, Hash, LEAF_BYTES, Merger};
use crate::image::zeroes;

/// Maximum threads per read. Together they hash faster than any disk can read.
const WORKERS_MAX: usize = 16;
const REGION_LEAVES: u64 = REGION_BYTES / LEAF_BYTES;

/// Returns `entry` with its rebuilt leaf hashes in place of the stored ones.
pub(in crate::folder) fn with_rebuilt_leaves(entry: &DiskEntry) -> DiskEntry {
    DiskEntry { leaves: rebuilt_leaves_name(&entry.target, entry.root), ..entry.clone() }
}

/// Opens the leaf hashes of a point's disk without verifying them. Returns `None` if they are missing.
pub(in crate::folder) fn open_leaves(layout: &Layout, entry: &DiskEntry) -> Result<Option<HashIndex>, Refusal> {
    match open_stored_leaves(layout, &with_rebuilt_leaves(entry)) {
        Ok(Some(rebuilt)) => Ok(Some(rebuilt)),
        _ => open_stored_leaves(layout, entry),
    }
}

/// Like [`open_leaves`], but ignores rebuilt hashes. A new point can continue only the file that `entry` names.
pub(in crate::folder) fn open_stored_leaves(layout: &Layout, entry: &DiskEntry) -> Result<Option<HashIndex>, Refusal> {
    let Some(stored) = HashIndex::open(&layout.path(&entry.leaves))? else { return Ok(None) };
    let leaves = stored.follow_log(&layout.path(&hash_log_name(&entry.leaves)), HashFile::Leaves, entry.root)?;
    let fits = leaves.node_bytes() == LEAF_BYTES && leaves.disk_bytes() == entry.bytes;
    Ok((fits && leaves.root() == Some(entry.root)).then_some(leaves))
}

/// Opens the leaf hashes of a point's disk. Returns `None` unless they match the disk's root hash.
pub(in crate::folder) fn open_valid_leaves(layout: &Layout, entry: &DiskEntry) -> Option<HashIndex> {
    let open = |entry: &DiskEntry| open_stored_leaves(layout, entry).ok().flatten().filter(matches_own_root);
    open(&with_rebuilt_leaves(entry)).or_else(|| open(entry))
}

/// Returns true if `leaves` add up to the root hash that they state.
pub(in crate::folder) fn matches_own_root(leaves: &HashIndex) -> bool {
    leaves.compute_root().is_ok_and(|root| root.is_some() && root == leaves.root())
}

/// Receives the offset that a read has reached, and the data bytes of its last step. An error aborts the read.
pub(in crate::folder) type ReadProgress<'a> = &'a mut dyn FnMut(u64, u64) -> Result<(), Refusal>;

/// The byte range of a leaf that failed verification, and the reason.
pub(in crate::folder) type BadLeaf = (Range<u64>, String);

/// Receives each piece in order, with its leaves that failed verification. An error aborts the read.
pub(in crate::folder) type PieceSink<'a> = &'a mut dyn FnMut(&Piece<'_>, Vec<BadLeaf>) -> Result<(), Refusal>;

/// Verifies the leaf-aligned `range` of `content` against `leaves`. Performs blocking I/O.
pub(in crate::folder) fn verify_range(
    content: &dyn Readable,
    range: Range<u64>,
    leaves: &HashIndex,
    sink: PieceSink<'_>,
) -> Result<(), Refusal> {
    read_parallel(content, range, &|piece| mismatched_leaves(piece, leaves), &mut |piece, differing, mut errors| {
        let why = "the data does not match the checksum stored with the recovery point";
        differing.into_iter().for_each(|leaf| _ = errors.entry(leaf).or_insert_with(|| why.to_owned()));
        sink(piece, to_bad_leaves(content, errors))
    })
}

/// Reads all of `content` and returns its root hash. Reports only unreadable leaves. Performs blocking I/O.
pub(in crate::folder) fn compute_root(content: &dyn Readable, sink: PieceSink<'_>) -> Result<Option<Hash>, Refusal> {
    let (bytes, mut merger) = (content.bytes(), Merger::default());
    let subtrees = |piece: &Piece<'_>| {
        let leaf = |leaf: Piece<'_>| match leaf.data {
            Some(data) => (tree::data_hash(bytes, leaf.offset, data), 1),
            None => (tree::zero_hash(bytes, leaf.offset, leaf.length), 1),
        };
        Ok(match hole_regions(piece) {
            Some(numbers) => numbers.map(|number| (zeroes::region(number), REGION_LEAVES)).collect::<Vec<_>>(),
            None => piece.leaves().map(leaf).collect(),
        })
    };
    read_parallel(content, 0..bytes, &subtrees, &mut |piece, subtrees, errors| {
        subtrees.into_iter().for_each(|(hash, leaves)| merger.push_subtree(hash, leaves));
        sink(piece, to_bad_leaves(content, errors))
    })?;
    Ok(merger.finish(true))
}

fn to_bad_leaves(content: &dyn Readable, leaves: LeafErrors) -> Vec<BadLeaf> {
    let range = |leaf: u64| leaf * LEAF_BYTES..content.bytes().min((leaf + 1) * LEAF_BYTES);
    leaves.into_iter().map(|(leaf, why)| (range(leaf), why)).collect()
}

/// Returns the region numbers that `piece` covers, if it is a hole of whole regions.
fn hole_regions(piece: &Piece<'_>) -> Option<Range<u64>> {
    let is_hole = piece.data.is_none() && piece.length >= REGION_BYTES;
    is_hole.then(|| piece.offset / REGION_BYTES..(piece.offset + piece.length) / REGION_BYTES)
}

/// Returns the numbers of the leaves in `piece` that do not match their hashes.
fn mismatched_leaves(piece: &Piece<'_>, leaves: &HashIndex) -> Result<Vec<u64>, Refusal> {
    let zero_regions = hole_regions(piece).map(|numbers| leaves.zero_regions(numbers.start)).transpose()?.unwrap_or(0);
    let mut mismatches = Vec::new();
    for region in piece.regions().skip(zero_regions as usize) {
        let first = region.offset / LEAF_BYTES;
        let stored = leaves.read_stored(first, region.length.div_ceil(LEAF_BYTES))?;
        // Files written by earlier versions store an explicit hash for every zero leaf.
        let is_zeroes =
            |numbers: Range<u64>| stored[0] != UNKNOWN && tree::subtree_hash(&stored) == zeroes::region(numbers.start);
        if !hole_regions(&region).is_some_and(is_zeroes) {
            let all = (first..).zip(stored).zip(region.leaves());
            mismatches.extend(
                all.filter(|((at, hash), leaf)| !leaves.matches_data(*at, *hash, leaf.data)).map(|((at, _), _)| at),
            );
        }
    }
    Ok(mismatches)
}

/// The error message for each unreadable leaf, by leaf number.
type LeafErrors = BTreeMap<u64, String>;

fn read_parallel<T: Send>(
    content: &dyn Readable,
    range: Range<u64>,
    work: &(dyn Fn(&Piece<'_>) -> Result<T, Refusal> + Sync),
    sink: &mut dyn FnMut(&Piece<'_>, T, LeafErrors) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    let (reader, has_regions) = (LeafReader { content, errors: Mutex::default() }, regions::count(content.bytes()) > 0);
    process_with_workers(WORKERS_MAX, &reader, &[range], has_regions, work, &mut |piece, output| {
        let mut errors = reader.errors.lock();
        let later = errors.split_off(&(piece.offset + piece.length).div_ceil(LEAF_BYTES));
        let piece_errors = std::mem::replace(&mut *errors, later);
        drop(errors);
        sink(piece, output, piece_errors)
    })
}

/// Wraps a disk so that its holes are whole leaves and its reads never fail: unreadable leaves are recorded instead.
struct LeafReader<'a> {
    content: &'a dyn Readable,
    errors: Mutex<LeafErrors>,
}

impl Readable for LeafReader<'_> {
    fn bytes(&self) -> u64 {
        self.content.bytes()
    }

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        Ok(self
            .content
            .span_at(offset, max)
            .unwrap_or(Stretch { hole: false, length: 1 })
            .align_to_nodes(LEAF_BYTES, max))
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        if self.content.read_at(offset, buffer).is_err() {
            for (leaf, data) in (offset / LEAF_BYTES..).zip(buffer.chunks_mut(LEAF_BYTES as usize)) {
                if let Err(refusal) = self.content.read_at(leaf * LEAF_BYTES, data) {
                    self.errors.lock().insert(leaf, refusal.message);
                }
            }
        }
        Ok(())
    }
}

pub(in crate::folder) fn leaf_byte_range(entry: &DiskEntry, leaf: u64) -> Range<u64> {
    let start = leaf * LEAF_BYTES;
    start..start + tree::node_length(entry.bytes, LEAF_BYTES, leaf)
}
