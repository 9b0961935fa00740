//! Folds several consecutive overlays into a single overlay.
//!
//! The new overlay has the same content as the topmost input. It is written under a temporary name, synced and renamed
//! over that input, so overlays further up the chain remain valid. No existing file is modified, so a crash leaves
//! either the old files or the new one.

use std::ops::Range;

use landfall_proto::Refusal;

use super::chain::{Overlay, OwnClusters};
use crate::folder::layout::{Layout, Pulse};
use crate::image::source::{Layers, Readable};

/// Maximum size of a single copy between files.
const COPY_CHUNK_BYTES: u64 = 1 << 20;
/// Minimum budget charged for a write, since a hard disk has to seek.
const WRITE_COST: u64 = 128 << 10;
/// Budget charged for one lookup in the cluster tables.
const LOOKUP_COST: u64 = 256;

/// Replacement data for a range of a layer.
pub(in crate::folder) struct Patch {
    /// Offset in the disk, aligned to a leaf (64 KiB).
    pub(in crate::folder) offset: u64,
    pub(in crate::folder) data: Vec<u8>,
}

impl Patch {
    fn end(&self) -> u64 {
        self.offset + self.data.len() as u64
    }
}

/// Writes the content of `layers` into a new overlay on top of `below`, which the caller must complete.
///
/// `patch` replaces the range that it covers. That range is not read and need not be allocated in `layers`, since
/// damaged tables may have lost it.
pub(in crate::folder) fn write_folded(
    layout: &Layout,
    layers: &[String],
    below: &str,
    patch: Option<&Patch>,
    progress: &mut dyn FnMut(u64) -> Result<(), Refusal>,
) -> Result<Overlay, Refusal> {
    let mut cursor = LayerCursor::open(layout, layers)?;
    let overlay = Overlay::create(layout, &layers[0], below, cursor.end)?;
    let mut write = |at, content: RangeContent<'_>| match content {
        RangeContent::Data(data) => progress(at).and_then(|()| overlay.write(at, data)),
        RangeContent::Zeroes(length) => overlay.zero(at, length),
    };
    if let Some(patch) = patch.filter(|patch| patch.offset < cursor.end) {
        let end = std::mem::replace(&mut cursor.end, patch.offset);
        cursor.copy(&mut Budget(u64::MAX), &mut write)?;
        overlay.write(patch.offset, &patch.data)?;
        cursor.at = patch.end();
        cursor.end = end;
    }
    cursor.copy(&mut Budget(u64::MAX), &mut write)?;
    Ok(overlay)
}

/// The work remaining in a time slice, measured in bytes that could be copied in the same time.
#[derive(Debug)]
pub(in crate::folder) struct Budget(pub(in crate::folder) u64);

impl Budget {
    fn spend(&mut self, cost: u64) {
        self.0 = self.0.saturating_sub(cost);
    }
}

/// The content of a disk range that is being copied.
pub(super) enum RangeContent<'a> {
    Data(&'a [u8]),
    Zeroes(u64),
}

/// A resumable cursor over the disk ranges that a set of layers allocates.
pub(super) struct LayerCursor {
    view: Layers,
    allocations: Vec<OwnClusters>,
    pulse: Pulse,
    /// The disk offset at which to continue.
    pub(super) at: u64,
    pub(super) end: u64,
}

/// A contiguous disk range that is allocated in one of the layers.
pub(super) struct AllocatedRange {
    pub(super) range: Range<u64>,
    pub(super) is_zero: bool,
}

impl LayerCursor {
    /// Opens `layers`, which must be consecutive and ordered topmost first.
    pub(super) fn open(layout: &Layout, layers: &[String]) -> Result<Self, Refusal> {
        let view = Layers::open(&layout.path(&layers[0]))?;
        let allocations = layers.iter().map(|name| OwnClusters::open(&layout.path(name))).collect::<Result<_, _>>()?;
        Ok(Self { end: view.bytes(), view, allocations, pulse: layout.pulse.clone(), at: 0 })
    }

    pub(super) fn is_finished(&self) -> bool {
        self.at >= self.end
    }

    /// Returns the next allocated run, or `None` at the end of the disk or of `budget`.
    pub(super) fn next_range(&mut self, budget: &mut Budget) -> Result<Option<AllocatedRange>, Refusal> {
        while !self.is_finished() && budget.0 > 0 {
            let start = self.at;
            let mut is_allocated = false;
            let mut until = self.end;
            for layer in &self.allocations {
                let (in_layer, end) = layer.span_at(start)?;
                is_allocated |= in_layer;
                until = until.min(end);
                budget.spend(LOOKUP_COST);
            }
            if is_allocated {
                let run = self.view.span_at(start, until - start)?;
                self.at += if run.hole { run.length } else { run.length.min(COPY_CHUNK_BYTES) };
                return Ok(Some(AllocatedRange { range: start..self.at, is_zero: run.hole }));
            }
            self.at = until;
        }
        Ok(None)
    }

    /// Passes each allocated run and its offset to `write`, until the end of the disk or of `budget`.
    pub(super) fn copy(
        &mut self,
        budget: &mut Budget,
        write: &mut dyn FnMut(u64, RangeContent<'_>) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let mut buffer = vec![0; COPY_CHUNK_BYTES as usize];
        while let Some(AllocatedRange { range, is_zero }) = self.next_range(budget)? {
            let length = range.end - range.start;
            if is_zero {
                write(range.start, RangeContent::Zeroes(length))?;
            } else {
                let data = &mut buffer[..length as usize];
                self.view.read_at(range.start, data)?;
                write(range.start, RangeContent::Data(data))?;
            }
            budget.spend(length.clamp(WRITE_COST, COPY_CHUNK_BYTES));
            self.pulse.beat();
        }
        Ok(())
    }
}
