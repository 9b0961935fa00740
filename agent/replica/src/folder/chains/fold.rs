//! Making one overlay of several that follow each other.
//!
//! The new overlay shows what the topmost of them did. It is written under a temporary name, synced, and takes that
//! one's name, so that whatever stands on it goes on to; nothing that exists is ever written into, and a crash leaves
//! the old files or the new one.

use std::ops::Range;
use std::path::{Path, PathBuf};

use landfall_proto::{Class, Refusal};

use super::chain::{self, Overlay, OwnClusters};
use crate::codes;
use crate::folder::layout::{Layout, Pulse};
use crate::folder::manifest::POINTS_MAX;
use crate::folder::reading::export::Progress;
use crate::folder::store::ReplicaStore;
use crate::image::durable;
use crate::image::source::{Layers, Readable};

/// What one copy between files takes.
const COPY_BYTES: u64 = 1 << 20;
/// What a write costs at least: a hard disk seeks for it.
const WRITE_COST: u64 = 128 << 10;
/// What a look into the tables costs.
const LOOK_COST: u64 = 256;

impl ReplicaStore {
    /// Refuses where nothing can be built upon the newest point: a chain that cannot be followed, or is too deep.
    pub(in crate::folder) fn check_depth(&self) -> Result<(), Refusal> {
        for disk in self.top().iter().flat_map(|point| &point.disks) {
            let depth = chain::chain(self.layout(), &disk.file)?.len();
            if depth >= POINTS_MAX {
                let message = format!(
                    "the replica of disk {} has reached the backing chain limit, with {depth} overlays",
                    disk.target
                );
                return Err(Refusal::new(Class::Failed, codes::TOO_MANY_POINTS, message)
                    .remedy("run `landfall vm show` to see why older recovery points are not being merged"));
            }
        }
        Ok(())
    }

    /// Writes one overlay of `layers` over `below`, and returns its temporary name. A refusal of `progress` leaves no file.
    pub(in crate::folder) fn draft_fold(
        &self,
        layers: &[String],
        below: &str,
        progress: Progress<'_>,
    ) -> Result<PathBuf, Refusal> {
        let layout = self.layout();
        let folded = write_folded(layout, layers, below, None, progress).and_then(Overlay::complete);
        // On a full storage, the part that was written would take the last room.
        folded.inspect_err(|_| _ = durable::remove(&durable::temporary(&layout.path(&layers[0]))))
    }

    /// Gives the file `draft` the name of `layer`.
    pub(in crate::folder) fn replace_layer(&self, layer: &str, draft: &Path) -> Result<(), Refusal> {
        let _names = self.shared.renaming();
        durable::rename(draft, &self.layout().path(layer))?;
        durable::sync_folder(self.layout().folder())
    }
}

/// Content that takes the place of what a layer has.
pub(in crate::folder) struct Patch {
    /// Where in the disk: the start of a leaf.
    pub(in crate::folder) offset: u64,
    pub(in crate::folder) data: Vec<u8>,
}

impl Patch {
    fn end(&self) -> u64 {
        self.offset + self.data.len() as u64
    }
}

/// Begins an overlay over `below` that shows what `layers` do, with `patch` in place of what it covers, which is not
/// read and need not be theirs: tables that are damaged may have lost it.
pub(in crate::folder) fn write_folded(
    layout: &Layout,
    layers: &[String],
    below: &str,
    patch: Option<&Patch>,
    progress: Progress<'_>,
) -> Result<Overlay, Refusal> {
    let mut walk = Walk::open(layout, layers)?;
    let overlay = Overlay::create(layout, &layers[0], below, walk.end)?;
    let mut write = |at, stretch: Copied<'_>| match stretch {
        Copied::Data(data) => progress(at).and_then(|()| overlay.write(at, data)),
        Copied::Zeroes(length) => overlay.zero(at, length),
    };
    if let Some(patch) = patch.filter(|patch| patch.offset < walk.end) {
        let end = std::mem::replace(&mut walk.end, patch.offset);
        walk.copy(&mut Budget(u64::MAX), &mut write)?;
        overlay.write(patch.offset, &patch.data)?;
        walk.at = patch.end();
        walk.end = end;
    }
    walk.copy(&mut Budget(u64::MAX), &mut write)?;
    Ok(overlay)
}

/// How much work is left of a slice, in bytes that could be copied in the same time.
#[derive(Debug)]
pub(super) struct Budget(pub(super) u64);

impl Budget {
    fn spend(&mut self, cost: u64) {
        self.0 = self.0.saturating_sub(cost);
    }
}

/// A part of a disk that is copied.
pub(super) enum Copied<'a> {
    Data(&'a [u8]),
    Zeroes(u64),
}

/// A way through all that some layers have themselves, which can be interrupted anywhere.
pub(super) struct Walk {
    view: Layers,
    own: Vec<OwnClusters>,
    pulse: Pulse,
    /// Where in the disk it goes on.
    pub(super) at: u64,
    pub(super) end: u64,
}

/// A run of the disk that the layers have themselves.
pub(super) struct OwnRun {
    pub(super) range: Range<u64>,
    pub(super) is_zero: bool,
}

impl Walk {
    /// Opens `layers`, which follow each other with the topmost first.
    pub(super) fn open(layout: &Layout, layers: &[String]) -> Result<Self, Refusal> {
        let view = Layers::open(&layout.path(&layers[0]))?;
        let own = layers.iter().map(|name| OwnClusters::open(&layout.path(name))).collect::<Result<_, _>>()?;
        Ok(Self { end: view.bytes(), view, own, pulse: layout.pulse.clone(), at: 0 })
    }

    pub(super) fn is_over(&self) -> bool {
        self.at >= self.end
    }

    /// The next run, unless the disk or `budget` ends before it.
    pub(super) fn next_run(&mut self, budget: &mut Budget) -> Result<Option<OwnRun>, Refusal> {
        while !self.is_over() && budget.0 > 0 {
            let start = self.at;
            let mut is_own = false;
            let mut until = self.end;
            for layer in &self.own {
                let (own, end) = layer.run_at(start)?;
                is_own |= own;
                until = until.min(end);
                budget.spend(LOOK_COST);
            }
            if is_own {
                let run = self.view.run_at(start, until - start)?;
                self.at += if run.hole { run.length } else { run.length.min(COPY_BYTES) };
                return Ok(Some(OwnRun { range: start..self.at, is_zero: run.hole }));
            }
            self.at = until;
        }
        Ok(None)
    }

    /// Hands runs to `write`, each with its offset, until the disk or `budget` ends.
    pub(super) fn copy(
        &mut self,
        budget: &mut Budget,
        write: &mut dyn FnMut(u64, Copied<'_>) -> Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        let mut buffer = vec![0; COPY_BYTES as usize];
        while let Some(OwnRun { range, is_zero }) = self.next_run(budget)? {
            let length = range.end - range.start;
            if is_zero {
                write(range.start, Copied::Zeroes(length))?;
            } else {
                let data = &mut buffer[..length as usize];
                self.view.read_at(range.start, data)?;
                write(range.start, Copied::Data(data))?;
            }
            budget.spend(length.clamp(WRITE_COST, COPY_BYTES));
            self.pulse.beat();
        }
        Ok(())
    }
}
