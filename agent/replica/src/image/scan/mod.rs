//! Scans a disk in one pass: reads and hashes it, writes the new index, and emits the changed extents.
//!
//! Scanning a frozen disk yields its root hash and the exact changes since the baseline. Scanning a disk that is being
//! written yields a *fuzzy* index, which describes the data as read but no single point in time.
//!
//! If the ranges written since the baseline are known, [`scan_ranges`] reads only those.
//!
//! Holes are not read, and whole hole regions are not hashed ([`zeroes`](super::zeroes)), so the cost for a thin disk
//! is proportional to its data. All functions perform blocking I/O.

mod baseline;
mod coalescer;
pub(super) mod part;
pub mod skip;
pub(super) mod truncation;

use std::ops::Range;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::message::data::Extent;
use landfall_proto::seam::Clock;

use super::extent::Proof;
use super::index::entry::Entry;
use super::index::regions::REGION_BYTES;
use super::index::update::IndexUpdate;
use super::index::{HashIndex, IndexWriter};
use super::ranges::align_and_merge;
use super::source::pieces::{Piece, process_pieces};
use super::source::{NodeAligned, Readable};
use super::tree::{self, BLOCK_BYTES, is_zero};
pub use baseline::Baseline;
use baseline::PieceDiff;
use coalescer::Coalescer;

/// Receives changed extents, ordered by disk and offset.
pub trait ExtentSink {
    /// Receives the next extent. An error stops the scan.
    fn extent(&mut self, extent: Extent) -> Result<(), Refusal>;

    /// Returns how each extent's hash should be computed.
    fn proof(&self) -> Proof {
        Proof::Bytes
    }

    /// Receives the offset that the scan has reached. An error stops the scan.
    fn progress(&mut self, _offset: u64) -> Result<(), Refusal> {
        Ok(())
    }
}

impl<F: FnMut(Extent) -> Result<(), Refusal>> ExtentSink for F {
    fn extent(&mut self, extent: Extent) -> Result<(), Refusal> {
        self(extent)
    }
}

/// Adapts a closure into a sink with a specific extent hashing method.
pub struct Proven<F> {
    /// See [`ExtentSink::proof`].
    pub proof: Proof,
    /// The closure that receives each extent.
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

/// The result of a full scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScanReport {
    /// The disk's root hash.
    pub root: Root,
    /// Bytes that were read; the rest were holes.
    pub read_bytes: u64,
    /// Bytes in blocks that changed, zeroes included.
    pub changed_bytes: u64,
    /// The duration of the scan.
    pub took: Duration,
}

/// Scans `content` as disk number `disk`, writes its index, and emits the extents that differ from `baseline`. Blocks
/// until the whole disk has been read.
pub fn scan(
    content: &dyn Readable,
    disk: u16,
    baseline: Baseline<'_>,
    mut writer: IndexWriter,
    clock: &dyn Clock,
    sink: &mut dyn ExtentSink,
) -> Result<ScanReport, Refusal> {
    let started = clock.now();
    let bytes = content.bytes();
    if writer.disk_bytes() != bytes {
        return Err(writer.size_mismatch_error(bytes));
    }
    let mut coalescer = Coalescer::new(disk, sink);
    let (mut read_bytes, mut changed_bytes) = (0, 0);
    let work = |piece: &Piece<'_>| baseline.compare(piece, bytes);
    let content = NodeAligned { content, node_bytes: baseline.node_bytes() };
    process_pieces(&content, std::slice::from_ref(&(0..bytes)), writer.is_sparse(), &work, &mut |piece, diff| {
        read_bytes += piece.data.map_or(0, |data| data.len() as u64);
        for (region, diff) in piece.regions().zip(diff) {
            match diff {
                PieceDiff::Hole(hash) => writer.push_hole(hash)?,
                PieceDiff::Hashed(hashed) => {
                    changed_bytes += coalescer.push_changed(&region, &hashed)?;
                    // Without `SEEK_HOLE`, holes arrive as data.
                    let push = if region.data.is_none_or(is_zero) { IndexWriter::push_zero } else { IndexWriter::push };
                    hashed.blocks.into_iter().try_for_each(|hash| push(&mut writer, hash))?;
                }
            }
        }
        coalescer.sink.progress(piece.offset + piece.length)
    })?;
    coalescer.flush()?;
    let root = writer.finish()?;
    Ok(ScanReport { root, read_bytes, changed_bytes, took: clock.now().since(started) })
}

/// The result of scanning selected ranges of a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Delta {
    /// Bytes that were read.
    pub read_bytes: u64,
    /// Bytes in blocks that differ.
    pub changed_bytes: u64,
}

/// Scans the `ranges` of `content` that may have changed, emits the differences, and records them in `update`.
///
/// The ranges must be sorted and block-aligned, and are widened to whole leaves for a leaf index. Hashes outside them
/// are kept. The index of `update` must describe a disk of the same size. Performs blocking I/O.
pub fn scan_ranges(
    content: &dyn Readable,
    disk: u16,
    ranges: &[Range<u64>],
    update: &mut IndexUpdate<'_>,
    sink: &mut dyn ExtentSink,
) -> Result<Delta, Refusal> {
    let index = update.index();
    let (mut coalescer, mut delta) = (Coalescer::new(disk, sink), Delta::default());
    let work = |piece: &Piece<'_>| {
        // In initial replication the index is all holes. Comparing with zeroes avoids computing the holes' hashes.
        let was_hole = piece.length <= REGION_BYTES && index.region(piece.offset / REGION_BYTES)?.hole_hash().is_some();
        let baseline = if was_hole { Baseline::Zeroes } else { Baseline::Index(index) };
        match was_hole && piece.data.is_none_or(is_zero) {
            true => Ok(Vec::new()),
            false => baseline.compare(piece, content.bytes()),
        }
    };
    let nodes = NodeAligned { content, node_bytes: index.node_bytes() };
    process_pieces(
        &nodes,
        &align_and_merge(ranges.to_vec(), index.node_bytes(), content.bytes()),
        true,
        &work,
        &mut |piece, diff| {
            delta.read_bytes += piece.data.map_or(0, |data| data.len() as u64);
            for (region, diff) in piece.regions().zip(diff) {
                // A region that is still a hole has not changed.
                let PieceDiff::Hashed(hashed) = diff else { continue };
                delta.changed_bytes += coalescer.push_changed(&region, &hashed)?;
                let step = index.blocks_per_node() as usize;
                let nodes = hashed.blocks.chunks(step).zip(hashed.differs.chunks(step));
                for (node, (blocks, differs)) in (region.offset / index.node_bytes()..).zip(nodes) {
                    if differs.contains(&true) {
                        update.set_entry(node, Entry::from_hashes(content.bytes(), blocks))?;
                    }
                }
            }
            coalescer.sink.progress(piece.offset + piece.length)
        },
    )?;
    coalescer.flush()?;
    Ok(delta)
}

/// Calls `differs` for each block within `range` in which `content` differs from `index`. `progress` receives the
/// length of each finished piece. Performs blocking I/O.
pub fn search_range(
    content: &dyn Readable,
    index: &HashIndex,
    range: Range<u64>,
    differs: &mut dyn FnMut(Range<u64>),
    progress: &mut dyn FnMut(u64),
) -> Result<(), Refusal> {
    let (bytes, baseline) = (content.bytes(), Baseline::Index(index));
    // Most regions are unchanged, which a single hash per region can confirm.
    let is_same = |piece: &Piece<'_>| {
        let Some(data) = piece.data.filter(|_| piece.length == REGION_BYTES) else { return Ok(false) };
        let stored_hash = index.region(piece.offset / REGION_BYTES)?.hash().filter(|_| index.disk_bytes() == bytes);
        Ok::<_, Refusal>(
            stored_hash.is_some_and(|stored_hash| stored_hash == tree::data_hash(bytes, piece.offset, data)),
        )
    };
    let work = |piece: &Piece<'_>| match is_same(piece)? {
        true => Ok(Vec::new()),
        false => baseline.compare(piece, bytes),
    };
    let content = NodeAligned { content, node_bytes: index.node_bytes() };
    process_pieces(
        &content,
        &align_and_merge(vec![range], index.node_bytes(), bytes),
        true,
        &work,
        &mut |piece, diff| {
            for (region, diff) in piece.regions().zip(diff) {
                let PieceDiff::Hashed(hashed) = diff else { continue };
                for ((block, _, length), _) in region.blocks().zip(hashed.differs).filter(|(_, differs)| *differs) {
                    differs(block * BLOCK_BYTES..block * BLOCK_BYTES + length);
                }
            }
            progress(piece.length);
            Ok(())
        },
    )
}
