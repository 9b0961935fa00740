//! The background scrub ("sweep"): verifies a whole replica in slices while points are added and removed.
//!
//! Points live for hours and a large replica takes days to read, so progress cannot be tracked per point. The cursor is
//! a disk offset, and each slice reads that range in every file of every listed point. Merges and folds move data
//! between files but never to another disk offset, so the cursor remains valid.

use std::ops::Range;
use std::time::UNIX_EPOCH;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, UnixMillis};
use serde::{Deserialize, Serialize};

use super::Verifier;
use crate::folder::chains::chain::{self, OwnClusters, PointDisk};
use crate::folder::core::Core;
use crate::folder::journal::{Journal, LogCursor};
use crate::folder::layout::{LOCK, Layout, SWEEP};
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::reading::read_back::{leaf_byte_range, open_leaves};
use crate::image::durable;
use crate::image::source::Readable;
use crate::image::tree::{self, LEAF_BYTES};

/// Maximum leaves per slice (1 GiB of a disk). Holes are not read, but their hashes are.
const SLICE_LEAVES_MAX: u64 = 16_384;

/// The progress of the scrub. It has its own file, because older versions discard a `proofs` file with unknown fields.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::folder) struct Sweep {
    /// Every byte was read or written at this time or later.
    pub(in crate::folder) since: UnixMillis,
    /// The position of the scrub in progress, if any.
    cursor: Option<Cursor>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Cursor {
    began: UnixMillis,
    /// Disks are read in the order of their names.
    disk: DiskTarget,
    leaf: u64,
    /// The position in the rewind journal, which is read after the disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    logs: Option<LogCursor>,
}

/// The result of scrubbing one slice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Slice {
    /// Bytes that were read from the files.
    pub bytes: u64,
    /// A point that does not match its leaf hashes. The cursor does not advance until that point is read in full.
    pub mismatch: Option<u64>,
}

impl Sweep {
    /// Loads the scrub state. For a replica that was never scrubbed, `since` is the folder's creation time, taken from
    /// its lock file, which is never written. Performs blocking I/O.
    pub(in crate::folder) fn load(layout: &Layout) -> Self {
        let stored = std::fs::read(layout.path(SWEEP)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        stored.unwrap_or_else(|| {
            let created = std::fs::metadata(layout.path(LOCK)).and_then(|lock| lock.modified()).ok();
            let millis =
                created.and_then(|created| created.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok());
            Self { since: UnixMillis(millis.unwrap_or_default()), cursor: None }
        })
    }
}

/// Returns true if the `leaves` of `entry` match their hashes, skipping those inherited from `below`, the same disk in
/// the previous point. Shortens `leaves` once `budget` bytes have been read, and adds the amount read to `bytes`.
fn leaves_match(
    layout: &Layout,
    (entry, below): (&DiskEntry, Option<&DiskEntry>),
    leaves: &mut Range<u64>,
    budget: u64,
    bytes: &mut u64,
) -> Result<bool, Refusal> {
    let leaf_range = leaves.start..leaves.end.min(tree::node_count(entry.bytes, LEAF_BYTES));
    if leaf_range.is_empty() || below == Some(entry) {
        return Ok(true);
    }
    let hashes = |disk: &DiskEntry| {
        let index = open_leaves(layout, disk)?.ok_or_else(|| Refusal::not_found("file", &disk.leaves))?;
        index.read_stored(leaf_range.start, leaf_range.end - leaf_range.start).map(|stored| (index, stored))
    };
    let (index, expected) = hashes(entry)?;
    let mut needs_read = vec![true; expected.len()];
    if let Some(below) = below
        && let Some(layers) = chain::unshared_files(layout, &entry.file, &below.file, entry.bytes)?
        && let Ok((_, before)) = hashes(below)
    {
        // Compare the hashes too, because damaged tables may have lost a cluster.
        needs_read = expected.iter().zip(&before).map(|(now, before)| now != before).collect();
        for name in &layers {
            mark_clusters(&OwnClusters::open(&layout.path(name))?, &leaf_range, &mut needs_read)?;
        }
    }
    let (content, mut buffer) = (PointDisk::open(layout, &entry.file, entry.bytes)?, vec![0; LEAF_BYTES as usize]);
    let (byte_limit, mut run) = (bytes.saturating_add(budget), (false, 0));
    let end = leaf_byte_range(entry, leaf_range.end - 1).end;
    for ((leaf, expected), _) in leaf_range.clone().zip(&expected).zip(needs_read).filter(|(_, needs_read)| *needs_read)
    {
        let range = leaf_byte_range(entry, leaf);
        if run.1 <= range.start {
            let stretch = content.span_at(range.start, end - range.start)?;
            run = (stretch.hole, range.start + stretch.length);
        }
        let data = &mut buffer[..(range.end - range.start) as usize];
        let is_hole = run.0 && range.end <= run.1;
        if !is_hole {
            content.read_at(range.start, data)?;
            *bytes += data.len() as u64;
        }
        if !index.matches_data(leaf, *expected, (!is_hole).then_some(data)) {
            return Ok(false);
        }
        if *bytes >= byte_limit {
            leaves.end = leaf + 1;
            break;
        }
    }
    Ok(expected.len() as u64 == leaf_range.end - leaf_range.start)
}

/// Sets the flag in `needs_read` for each of `leaves` in which `layer` has a cluster.
fn mark_clusters(layer: &OwnClusters, leaves: &Range<u64>, needs_read: &mut [bool]) -> Result<(), Refusal> {
    let mut at = leaves.start * LEAF_BYTES;
    while at < leaves.end * LEAF_BYTES {
        let (is_allocated, end) = layer.span_at(at)?;
        if is_allocated {
            let (from, until) = (at / LEAF_BYTES - leaves.start, end.div_ceil(LEAF_BYTES) - leaves.start);
            needs_read.iter_mut().take(until as usize).skip(from as usize).for_each(|flag| *flag = true);
        }
        at = end;
    }
    Ok(())
}

impl Verifier {
    pub(in crate::folder) fn read_back_slice(
        &mut self,
        core: &Core,
        now: UnixMillis,
        budget: u64,
    ) -> Result<Slice, Refusal> {
        let targets = || core.manifest.points.iter().flat_map(|point| &point.disks).map(|disk| &disk.target);
        let Some(first) = targets().min() else { return Ok(Slice::default()) };
        let Cursor { began, disk, leaf, logs } =
            self.sweep.cursor.clone().unwrap_or(Cursor { began: now, disk: first.clone(), leaf: 0, logs: None });
        // The clock may have been set back.
        let began = began.min(now);
        if let Some(from) = logs {
            let mut budget_left = budget;
            let logs = Journal::of(core.folder())?.verify_logs(from, began, &mut budget_left)?;
            self.save_scrub_progress(core, began, logs.map(|_| Cursor { began, disk, leaf, logs }))?;
            return Ok(Slice { bytes: budget - budget_left, mismatch: None });
        }
        let entries: Vec<_> =
            core.manifest.points.iter().filter_map(|point| Some((point, point.disk(&disk)?))).collect();
        let leaf_count = entries.iter().map(|(_, entry)| tree::node_count(entry.bytes, LEAF_BYTES)).max().unwrap_or(0);
        let (mut slice, mut range) = (Slice::default(), leaf..leaf_count.min(leaf.saturating_add(SLICE_LEAVES_MAX)));
        for (at, (point, entry)) in
            entries.iter().enumerate().filter(|(_, (point, _))| !self.can_skip_scrub(core, point, began))
        {
            let below = entries[..at].last().map(|(_, below)| *below).filter(|below| below.bytes == entry.bytes);
            // A read error counts as a mismatch. Reading the point in full then finds the cause.
            if !leaves_match(core.layout(), (entry, below), &mut range, budget, &mut slice.bytes).unwrap_or(false) {
                (slice.mismatch, range.end) = (Some(point.sequence), leaf);
                break;
            }
        }
        let next = match range.end < leaf_count {
            true => Some((disk.clone(), range.end)),
            false => targets().filter(|target| **target > disk).min().map(|target| (target.clone(), 0)),
        };
        let cursor = match next {
            Some((disk, leaf)) => Some(Cursor { began, disk, leaf, logs: None }),
            None => core.shared.has_journal().then(|| Cursor { began, disk, leaf, logs: Some(LogCursor::default()) }),
        };
        self.save_scrub_progress(core, began, cursor).map(|()| slice)
    }

    /// Saves the progress of the scrub that started at `began`. No `cursor` means that the scrub is complete.
    fn save_scrub_progress(&mut self, core: &Core, began: UnixMillis, cursor: Option<Cursor>) -> Result<(), Refusal> {
        self.sweep = Sweep { since: if cursor.is_some() { self.sweep.since } else { began }, cursor };
        // No sync: after a power failure, some data is merely read again.
        let bytes = serde_json::to_vec(&self.sweep).unwrap_or_default();
        durable::replace_lightly(&core.layout().path(SWEEP), &bytes)
    }

    /// Returns true if `point` is already known to be damaged, or was fully verified since `began`.
    fn can_skip_scrub(&self, core: &Core, point: &PointEntry, began: UnixMillis) -> bool {
        self.is_damaged(core, point) || self.proofs.of(point).is_some_and(|proof| proof.verified_at >= Some(began))
    }
}

#[cfg(test)]
#[path = "sweep_tests.rs"]
mod tests;
