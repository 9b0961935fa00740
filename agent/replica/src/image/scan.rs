//! One pass over a disk: read, hash, write the new index, and say what changed.
//!
//! The scan of a disk that stands still gives its root and exactly the changes since the baseline; that of a running
//! one is fuzzy: its index describes what was read, which is no instant.
//!
//! Where it is known what was written since the baseline, only that is read ([`scan_ranges`]).
//!
//! Holes are not read, and whole regions of them are not hashed ([`zeroes`](super::zeroes)): a thin disk costs what is on it.
//! Everything here blocks.

use std::ops::Range;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::message::data::Extent;
use landfall_proto::seam::Clock;

pub use super::baseline::Baseline;
use super::baseline::{Found, Hashed};
use super::coalescer::Coalescer;
use super::compare::{Ranges, joined};
use super::entry::Entry;
use super::extent::Proof;
use super::index::{HashIndex, IndexWriter};
use super::index_update::IndexUpdate;
use super::pieces::{Piece, pieces};
use super::regions::REGION_BYTES;
use super::source::{InNodes, Readable};
use super::tree::{self, BLOCK_BYTES, is_zero};

/// Where changed extents go, in order of disk and offset.
pub trait ExtentSink {
    /// Takes one; a refusal ends the pass.
    fn extent(&mut self, extent: Extent) -> Result<(), Refusal>;

    /// What the hash of each extent is to be made of.
    fn proof(&self) -> Proof {
        Proof::Bytes
    }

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

/// A function as a sink that wants this `proof`.
pub struct Proven<F> {
    /// See [`ExtentSink::proof`].
    pub proof: Proof,
    /// Takes each extent.
    pub take: F,
}

impl<F: FnMut(Extent) -> Result<(), Refusal>> ExtentSink for Proven<F> {
    fn extent(&mut self, extent: Extent) -> Result<(), Refusal> {
        (self.take)(extent)
    }

    fn proof(&self) -> Proof {
        self.proof
    }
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
    let mut out = Coalescer::new(disk, sink);
    let (mut read_bytes, mut changed_bytes) = (0, 0);
    let work = |piece: &Piece<'_>| baseline.compare(piece, bytes);
    let content = InNodes { content, node_bytes: baseline.node_bytes() };
    pieces(&content, std::slice::from_ref(&(0..bytes)), writer.is_sparse(), &work, &mut |piece, found| {
        read_bytes += piece.data.map_or(0, |data| data.len() as u64);
        for (region, found) in piece.regions().zip(found) {
            match found {
                Found::Hole(hash) => writer.push_hole(hash)?,
                Found::Hashed(hashed) => {
                    changed_bytes += out.take(&region, &hashed)?;
                    hashed.blocks.into_iter().try_for_each(|hash| writer.push(hash))?;
                }
            }
        }
        out.sink.progress(piece.offset + piece.length)
    })?;
    out.flush()?;
    let root = writer.finish()?;
    Ok(ScanReport { root, read_bytes, changed_bytes, took: clock.now().since(began) })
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
/// of, which has the same size. Emits what differs and notes it there; outside of the ranges the old hashes hold.
/// For an index of leaves the ranges are widened to those. Blocks.
pub fn scan_ranges(
    content: &dyn Readable,
    disk: u16,
    ranges: &[Range<u64>],
    update: &mut IndexUpdate<'_>,
    sink: &mut dyn ExtentSink,
) -> Result<Delta, Refusal> {
    let index = update.index();
    let (mut out, mut delta) = (Coalescer::new(disk, sink), Delta::default());
    let work = |piece: &Piece<'_>| {
        // All of a first copy lies in holes of the index, whose blocks would have to be hashed just to differ.
        let was_hole = piece.length <= REGION_BYTES && index.region(piece.offset / REGION_BYTES)?.hole_hash().is_some();
        let baseline = if was_hole { Baseline::Zeroes } else { Baseline::Index(index) };
        match was_hole && piece.data.is_none_or(is_zero) {
            true => Ok(Vec::new()),
            false => baseline.compare(piece, content.bytes()),
        }
    };
    let nodes = InNodes { content, node_bytes: index.node_bytes() };
    pieces(&nodes, &joined(ranges.to_vec(), index.node_bytes(), content.bytes()), true, &work, &mut |piece, found| {
        delta.read_bytes += piece.data.map_or(0, |data| data.len() as u64);
        for (region, found) in piece.regions().zip(found) {
            // What is a hole still has not changed.
            let Found::Hashed(hashed) = found else { continue };
            delta.changed_bytes += out.take(&region, &hashed)?;
            let step = index.node_blocks() as usize;
            let nodes = hashed.blocks.chunks(step).zip(hashed.differs.chunks(step));
            for (node, (blocks, differs)) in (region.offset / index.node_bytes()..).zip(nodes) {
                if differs.contains(&true) {
                    update.change(node, Entry::of(content.bytes(), blocks))?;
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
        false => baseline.compare(piece, bytes),
    };
    let content = InNodes { content, node_bytes: index.node_bytes() };
    pieces(&content, &joined(vec![range], index.node_bytes(), bytes), true, &work, &mut |piece, found| {
        for (region, found) in piece.regions().zip(found) {
            let Found::Hashed(hashed) = found else { continue };
            for ((block, _, length), _) in region.blocks().zip(hashed.differs).filter(|(_, differs)| *differs) {
                differs(block * BLOCK_BYTES..block * BLOCK_BYTES + length);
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
    let mut out = Coalescer::new(disk, sink);
    let mut sent = 0;
    let hash = |piece: &Piece<'_>| Ok(piece.block_hashes());
    pieces(content, ranges, false, &hash, &mut |piece, blocks| {
        let hashed = Hashed { differs: vec![true; blocks.len()], blocks };
        sent += out.take(piece, &hashed)?;
        if let Some(index) = index.as_deref_mut() {
            index.patch(piece.offset / BLOCK_BYTES, &hashed.blocks)?;
        }
        out.sink.progress(piece.offset + piece.length)
    })?;
    out.flush()?;
    Ok(sent)
}
