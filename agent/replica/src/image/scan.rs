//! One pass over a disk: read, hash, write the new index, and say what changed.
//!
//! The scan of a disk that stands still gives its root and exactly the changes since the baseline; that of a running
//! one is fuzzy: its index describes what was read, which is no instant.
//!
//! Where it is known what was written since the baseline, only that is read ([`scan_ranges`]).
//!
//! Holes are not read, and whole regions of them are not hashed ([`zeroes`]): a thin disk costs what is on it.
//! Everything here blocks.

use std::ops::Range;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::message::data::{Content, EXTENT_MAX, Extent};
use landfall_proto::seam::Clock;

use super::compare::Ranges;
use super::extent;
use super::index::{HashIndex, IndexWriter};
use super::index_update::IndexUpdate;
use super::pieces::{Piece, pieces};
use super::regions::{REGION_BLOCKS, REGION_BYTES, Region};
use super::source::Readable;
use super::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES, is_zero};
use super::zeroes;

/// Where changed extents go, in order of disk and offset.
pub trait ExtentSink {
    /// Takes one; a refusal ends the pass.
    fn extent(&mut self, extent: Extent) -> Result<(), Refusal>;

    /// Hears how far the pass has got; a refusal ends it.
    fn progress(&mut self, _offset: u64) -> Result<(), Refusal> {
        Ok(())
    }
}

impl<F: FnMut(Extent) -> Result<(), Refusal>> ExtentSink for F {
    fn extent(&mut self, extent: Extent) -> Result<(), Refusal> {
        self(extent)
    }
}

/// What a scan compares with.
#[derive(Clone, Copy, Debug)]
pub enum Baseline<'a> {
    /// Nothing: only the index is wanted, and no extent is emitted.
    None,
    /// Nothing, as well; where a leaf has the hash that an index has of it, its blocks have theirs, and need not be
    /// hashed one by one. What that index describes does not matter.
    Guess(&'a HashIndex),
    /// A disk of zeroes: what a holder begins with.
    Zeroes,
    /// The disk that an index describes. What a grown disk has beyond it counts as changed.
    Index(&'a HashIndex),
}

/// What a scan found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanReport {
    /// The disk's root.
    pub root: Root,
    /// Bytes that were read; the rest were holes.
    pub read_bytes: u64,
    /// Bytes in blocks that changed, zeroes included.
    pub changed_bytes: u64,
    /// How long it took.
    pub took: Duration,
}

/// Scans `content` as disk number `disk`: writes its index and emits what differs from `baseline`. Blocks for as long
/// as reading the disk takes.
pub fn scan(
    content: &dyn Readable,
    disk: u16,
    baseline: Baseline<'_>,
    mut writer: IndexWriter,
    clock: &dyn Clock,
    sink: &mut dyn ExtentSink,
) -> Result<ScanReport, Refusal> {
    let began = clock.now();
    let bytes = content.bytes();
    if writer.disk_bytes() != bytes {
        return Err(writer.wrong_size(bytes));
    }
    let mut out = Coalescer { disk, pending: None, sink };
    let (mut read_bytes, mut changed_bytes) = (0, 0);
    let work = |piece: &Piece<'_>| find_out(piece, baseline, bytes, Expect::Same);
    pieces(content, std::slice::from_ref(&(0..bytes)), writer.is_sparse(), &work, &mut |piece, found| {
        read_bytes += piece.data.map_or(0, |data| data.len() as u64);
        for (region, found) in piece.regions().zip(found) {
            match found {
                Found::Hole(hash) => writer.push_hole(hash)?,
                Found::Leaves(hashed) => {
                    for (leaf, hashed) in region.leaves().zip(hashed) {
                        changed_bytes += take_leaf(&leaf, hashed, baseline, &mut writer, &mut out)?;
                    }
                }
            }
        }
        out.sink.progress(piece.offset + piece.length)
    })?;
    out.flush()?;
    let root = writer.finish()?;
    Ok(ScanReport { root, read_bytes, changed_bytes, took: clock.now().since(began) })
}

/// Writes the hashes of a leaf, or the part of one, and emits what differs: how many bytes that are.
fn take_leaf(
    leaf: &Piece<'_>,
    Hashed { old, unchanged, new }: Hashed,
    baseline: Baseline<'_>,
    writer: &mut IndexWriter,
    out: &mut Coalescer<'_>,
) -> Result<u64, Refusal> {
    if leaf.data.is_none() && leaf.length == LEAF_BYTES {
        writer.mark_hole();
    }
    if let Some(hash) = unchanged {
        return writer.push_all(&old, hash).map(|()| 0);
    }
    let mut changed = 0;
    for (at, ((block, data, length), hash)) in leaf.blocks().zip(new).enumerate() {
        if baseline.differs(old.get(at), data, &hash) {
            changed += length;
            out.block(block * BLOCK_BYTES, data, length)?;
        }
        writer.push(hash)?;
    }
    Ok(changed)
}

/// What a look at parts of a disk has found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delta {
    /// Bytes that were read.
    pub read_bytes: u64,
    /// Bytes in blocks that differ.
    pub changed_bytes: u64,
}

/// Reads the `ranges` of `content` (aligned to blocks, in order) that may have changed since the index that `update` is
/// of, which has the same size. Emits what differs and notes it there; outside of the ranges the old hashes hold. Blocks.
pub fn scan_ranges(
    content: &dyn Readable,
    disk: u16,
    ranges: &[Range<u64>],
    update: &mut IndexUpdate<'_>,
    sink: &mut dyn ExtentSink,
) -> Result<Delta, Refusal> {
    let index = update.index();
    let (mut out, mut delta) = (Coalescer { disk, pending: None, sink }, Delta::default());
    let work = |piece: &Piece<'_>| {
        // All of a first copy lies in holes of the index, whose blocks would have to be hashed just to differ.
        let was_hole = piece.length <= REGION_BYTES && index.region(piece.offset / REGION_BYTES)?.hole_hash().is_some();
        let baseline = if was_hole { Baseline::Zeroes } else { Baseline::Index(index) };
        match was_hole && piece.data.is_none_or(is_zero) {
            true => Ok((baseline, Vec::new())),
            false => Ok((baseline, find_out(piece, baseline, content.bytes(), Expect::Changed)?)),
        }
    };
    pieces(content, ranges, true, &work, &mut |piece, (baseline, found)| {
        delta.read_bytes += piece.data.map_or(0, |data| data.len() as u64);
        for (region, found) in piece.regions().zip(found) {
            // What is a hole still has not changed.
            let Found::Leaves(hashed) = found else { continue };
            for (leaf, Hashed { old, new, .. }) in region.leaves().zip(hashed) {
                for (at, ((block, data, length), hash)) in leaf.blocks().zip(new).enumerate() {
                    if baseline.differs(old.get(at), data, &hash) {
                        delta.changed_bytes += length;
                        out.block(block * BLOCK_BYTES, data, length)?;
                        update.change(block, hash)?;
                    }
                }
            }
        }
        out.sink.progress(piece.offset + piece.length)
    })?;
    out.flush()?;
    Ok(delta)
}

/// Where `content` differs from `index`. `progress` gets the length of each piece that is done. Blocks.
pub fn search(
    content: &dyn Readable,
    index: &HashIndex,
    progress: &mut dyn FnMut(u64),
) -> Result<Vec<Range<u64>>, Refusal> {
    let mut differing = Ranges::new(content.bytes());
    search_range(content, index, 0..content.bytes(), &mut |block| differing.push(block), progress)?;
    Ok(differing.finish())
}

/// As [`search`] within `range`. Hands each block that differs to `differs`.
pub fn search_range(
    content: &dyn Readable,
    index: &HashIndex,
    range: Range<u64>,
    differs: &mut dyn FnMut(Range<u64>),
    progress: &mut dyn FnMut(u64),
) -> Result<(), Refusal> {
    let (bytes, baseline) = (content.bytes(), Baseline::Index(index));
    // Most regions are as they were, and one hash shows that.
    let is_same = |piece: &Piece<'_>| {
        let Some(data) = piece.data.filter(|_| piece.length == REGION_BYTES) else { return Ok(false) };
        let known = index.region(piece.offset / REGION_BYTES)?.hash().filter(|_| index.disk_bytes() == bytes);
        Ok::<_, Refusal>(known.is_some_and(|known| known == tree::data_hash(bytes, piece.offset, data)))
    };
    let work = |piece: &Piece<'_>| match is_same(piece)? {
        true => Ok(Vec::new()),
        false => find_out(piece, baseline, bytes, Expect::Same),
    };
    pieces(content, &[range], true, &work, &mut |piece, found| {
        for (region, found) in piece.regions().zip(found) {
            let Found::Leaves(hashed) = found else { continue };
            for (leaf, Hashed { old, new, .. }) in region.leaves().zip(hashed) {
                let blocks = leaf.blocks().zip(new).enumerate();
                let others = blocks.filter(|(at, (_, hash))| old.get(*at) != Some(hash));
                for (_, ((block, _, length), _)) in others {
                    differs(block * BLOCK_BYTES..block * BLOCK_BYTES + length);
                }
            }
        }
        progress(piece.length);
        Ok(())
    })
}

/// Reads the bytes of `ranges` (aligned to blocks, in order) and emits them as extents. An `index` given is patched
/// with what was read, so that it goes on describing what the receiver has. Returns the bytes emitted. Blocks.
pub fn send_ranges(
    content: &dyn Readable,
    disk: u16,
    ranges: &[Range<u64>],
    mut index: Option<&mut HashIndex>,
    sink: &mut dyn ExtentSink,
) -> Result<u64, Refusal> {
    let bytes = content.bytes();
    let mut out = Coalescer { disk, pending: None, sink };
    let mut sent = 0;
    let hash = |piece: &Piece<'_>| Ok(block_hashes(piece, bytes));
    pieces(content, ranges, false, &hash, &mut |piece, hashes| {
        for (block, data, length) in piece.blocks() {
            out.block(block * BLOCK_BYTES, data, length)?;
            sent += length;
        }
        if let Some(index) = index.as_deref_mut() {
            index.patch(piece.offset / BLOCK_BYTES, &hashes)?;
        }
        out.sink.progress(piece.offset + piece.length)
    })?;
    out.flush()?;
    Ok(sent)
}

fn block_hashes(piece: &Piece<'_>, disk_bytes: u64) -> Vec<Hash> {
    let hash = |(block, data, length): (u64, Option<&[u8]>, u64)| match data {
        Some(data) => tree::data_hash(disk_bytes, block * BLOCK_BYTES, data),
        None => tree::zero_hash(disk_bytes, block * BLOCK_BYTES, length),
    };
    piece.blocks().map(hash).collect()
}

/// What was found out of a leaf, or the part of one.
struct Hashed {
    /// What the baseline has of its blocks; fewer where that says nothing of them.
    old: Vec<Hash>,
    /// The hash of the leaf, where all its blocks are as the baseline has them.
    unchanged: Option<Hash>,
    /// The hashes of its blocks, where not.
    new: Vec<Hash>,
}

/// What was found out of a piece, or of one region of it.
enum Found {
    /// It is a hole, and nothing there differs from the baseline.
    Hole(Hash),
    Leaves(Vec<Hashed>),
}

/// What most of a pass is expected to be. A leaf is compared in a third of the time that its blocks take, but a changed
/// one is then hashed twice.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Expect {
    Same,
    Changed,
}

/// What is found out of each region of a piece.
fn find_out(piece: &Piece<'_>, baseline: Baseline<'_>, disk_bytes: u64, expect: Expect) -> Result<Vec<Found>, Refusal> {
    let count = if piece.data.is_none() { piece.length / REGION_BYTES } else { 0 };
    let mut holes = baseline.holes(piece.offset / REGION_BYTES, count)?.into_iter();
    let found = |region: Piece<'_>| match holes.next().flatten() {
        Some(hash) => Ok(Found::Hole(hash)),
        None => hash_leaves(&region, baseline, disk_bytes, expect).map(Found::Leaves),
    };
    piece.regions().map(found).collect()
}

/// The hash of region `number` of a sender's index, if its entry says that all of it was zeroes.
fn hole_hash(index: &HashIndex, number: u64, region: &Region) -> Result<Option<Hash>, Refusal> {
    if region.hole_hash().is_some() || region.holes != u64::MAX {
        return Ok(region.hole_hash().or_else(|| region.hash().filter(|hash| *hash == zeroes::region(number))));
    }
    // It became one in parts: from now on it has a hash of its own.
    Ok(Some(tree::merged(&index.read(number * REGION_BLOCKS, REGION_BLOCKS)?)))
}

fn hash_leaves(
    piece: &Piece<'_>,
    baseline: Baseline<'_>,
    disk_bytes: u64,
    expect: Expect,
) -> Result<Vec<Hashed>, Refusal> {
    let known = baseline.read(piece, disk_bytes)?;
    let region = match baseline {
        Baseline::Index(index) if piece.data.is_none() && index.disk_bytes() == disk_bytes => {
            index.region(piece.offset / REGION_BYTES)?
        }
        _ => Region::default(),
    };
    let first = piece.offset / BLOCK_BYTES;
    let hash = |leaf: Piece<'_>| {
        let from = (leaf.offset / BLOCK_BYTES - first) as usize;
        let to = ((leaf.offset + leaf.length).div_ceil(BLOCK_BYTES) - first) as usize;
        let old = known[from.min(known.len())..to.min(known.len())].to_vec();
        let is_tried = expect == Expect::Same || leaf.data.is_none();
        let unchanged = is_tried.then(|| leaf.unchanged(&old, region.has_hole(leaf.offset), disk_bytes)).flatten();
        let new = if unchanged.is_some() { Vec::new() } else { block_hashes(&leaf, disk_bytes) };
        Hashed { old, unchanged, new }
    };
    Ok(piece.leaves().map(hash).collect())
}

impl Baseline<'_> {
    /// For `count` regions from `first` on, which are holes now: the hash of each that is no change.
    fn holes(&self, first: u64, count: u64) -> Result<Vec<Option<Hash>>, Refusal> {
        let numbers = first..first + count;
        // What is guessed by may be wrong.
        let Self::Index(index) = self else { return Ok(numbers.map(|number| Some(zeroes::region(number))).collect()) };
        if index.has_table() {
            let table = index.regions(first, count)?;
            return numbers.zip(&table).map(|(number, region)| hole_hash(index, number, region)).collect();
        }
        let mut until = first;
        let hole = |number| {
            until = if until > number { until } else { number + index.zero_regions(number)? };
            Ok((number < until).then(|| zeroes::region(number)))
        };
        numbers.map(hole).collect()
    }

    /// The hashes of a piece's blocks; fewer where it says nothing of them.
    fn read(&self, piece: &Piece<'_>, disk_bytes: u64) -> Result<Vec<Hash>, Refusal> {
        let (Self::Index(index) | Self::Guess(index)) = self else { return Ok(Vec::new()) };
        // Where the disk grew, a short last block became a longer one: it cannot be compared.
        let same = index.disk_bytes() == disk_bytes;
        let comparable = if same { index.count() } else { index.disk_bytes().min(disk_bytes) / BLOCK_BYTES };
        let first = piece.offset / BLOCK_BYTES;
        let end = (piece.offset + piece.length).div_ceil(BLOCK_BYTES).min(comparable);
        if first < end { index.read(first, end - first) } else { Ok(Vec::new()) }
    }

    /// Whether a block with this content and hash differs from the baseline, whose hash of it is `old`.
    fn differs(&self, old: Option<&Hash>, data: Option<&[u8]>, hash: &Hash) -> bool {
        match self {
            Self::None | Self::Guess(_) => false,
            Self::Zeroes => data.is_some_and(|data| !is_zero(data)),
            Self::Index(_) => old != Some(hash),
        }
    }
}

/// Joins neighbouring changed blocks to extents.
struct Coalescer<'a> {
    disk: u16,
    pending: Option<(u64, Pending)>,
    sink: &'a mut dyn ExtentSink,
}

enum Pending {
    Data(Vec<u8>),
    Zero(u64),
}

impl Coalescer<'_> {
    fn block(&mut self, offset: u64, data: Option<&[u8]>, length: u64) -> Result<(), Refusal> {
        let data = data.filter(|data| !is_zero(data));
        match (&mut self.pending, data) {
            (Some((start, Pending::Data(have))), Some(data))
                if *start + have.len() as u64 == offset && have.len() + data.len() <= EXTENT_MAX =>
            {
                have.extend_from_slice(data);
            }
            (Some((start, Pending::Zero(have))), None) if *start + *have == offset => *have += length,
            (_, data) => {
                // After a full extent another one is likely, and growing to that size would copy it once more.
                let was_full = matches!(&self.pending, Some((_, Pending::Data(have))) if have.len() == EXTENT_MAX);
                let expected = if was_full { EXTENT_MAX } else { BLOCK_BYTES as usize * 4 };
                self.flush()?;
                let pending = match data {
                    Some(data) => {
                        let mut first = Vec::with_capacity(expected);
                        first.extend_from_slice(data);
                        Pending::Data(first)
                    }
                    None => Pending::Zero(length),
                };
                self.pending = Some((offset, pending));
            }
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Refusal> {
        match self.pending.take() {
            None => Ok(()),
            Some((offset, Pending::Data(data))) => self.sink.extent(extent::data(self.disk, offset, data)),
            Some((offset, Pending::Zero(length))) => {
                self.sink.extent(Extent { disk: self.disk, offset, content: Content::Zero(length) })
            }
        }
    }
}
