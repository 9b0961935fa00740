//! Frees disk space on request, without waiting for the next change set: removes recovery points, and runs merges and
//! folds. Performs blocking I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_proto::model::PointName;
use landfall_proto::{Class, Refusal};

use super::chains::chain::chain;
use super::chains::fold_counter::FoldCounter;
use super::chains::job::merge_bytes;
use super::core::Core;
use super::journal::Journal;
use super::layout::{Layout, PARTS, STAGED};
use super::leftover::manifest_of;
use super::manifest::{Manifest, PointEntry, RECOVERY_POINTS_MAX};
use super::merging::scheduler::Merges;
use super::store::ReplicaStore;
use crate::codes;

/// Maximum bytes folded to free space before a failover: a few seconds of work for a hard disk.
const FAILOVER_FOLD_BYTES_MAX: u64 = 512 << 20;

/// Removes expired points from the manifest of `store`, so that their files can be merged.
pub fn expire_points(store: &mut ReplicaStore) -> Result<(), Refusal> {
    if store.intake.applying.is_some() || !store.verifier.overwritten.is_empty() {
        return Ok(());
    }
    store.detect_external_changes()?;
    store.apply_retention()
}

/// Returns the maximum bytes that merges can free in the replica `folder` of `vm`: the size of the overlays up to its
/// oldest retained point. `is_held` tells whether the site retains a point. Does not need an open store.
pub fn mergeable_bytes(folder: &Path, vm: VmId, is_held: impl Fn(u64) -> bool) -> u64 {
    let Some(manifest) = manifest_of(folder, vm) else { return 0 };
    let Ok(journal) = Journal::of(folder) else { return 0 };
    let bases: BTreeSet<u64> = journal.segments.iter().map(|segment| segment.base).collect();
    let (held, others): (Vec<_>, Vec<_>) =
        manifest.points.iter().partition(|point| bases.contains(&point.sequence) || is_held(point.sequence));
    let hourly = others.into_iter().rev().filter(|point| point.stays).take(manifest.recovery_points.into());
    let oldest = held.into_iter().chain(hourly).chain(manifest.newest()).min_by_key(|point| point.sequence);
    let layout = Layout::new(folder);
    let chains = oldest.into_iter().flat_map(|point| &point.disks).filter_map(|disk| chain(&layout, &disk.file).ok());
    let overlays = chains.flat_map(|names| names.into_iter().rev().skip(1));
    overlays.filter_map(|name| layout.path(&name).metadata().ok()).map(|file| file.len()).sum()
}

/// Returns the disk space of an unfinished transfer into the replica `folder`: its staged change set, and its parts on
/// top of the newest point. Does not need an open store.
pub fn incoming_bytes(folder: &Path) -> u64 {
    let layout = Layout::new(folder);
    let files = |entry: &PointEntry| -> BTreeSet<String> {
        entry.disks.iter().flat_map(|disk| chain(&layout, &disk.file).unwrap_or_default()).collect()
    };
    let parts = match Manifest::load(&layout.path(PARTS)).ok().flatten().as_ref().map(|parts| parts.points.as_slice()) {
        Some([newest, last]) => &files(last) - &files(newest),
        _ => BTreeSet::new(),
    };
    let names = parts.iter().map(String::as_str).chain([STAGED]);
    names.filter_map(|name| layout.path(name).metadata().ok()).map(|file| 512 * file.blocks()).sum()
}

/// The disk space that overlays will need when they are merged, by path and length. Measuring reads all their tables.
#[derive(Debug, Default)]
pub struct MergeSizes(BTreeMap<(PathBuf, u64), u64>);

impl MergeSizes {
    /// Returns true if a future merge in the replica `folder` needs more than `bytes` of disk space, as that of many
    /// new blocks of a thin disk does. Does not need an open store.
    pub fn any_exceeds(&mut self, folder: &Path, bytes: u64) -> bool {
        self.0.retain(|(path, _), _| path.exists());
        let layout = Layout::new(folder);
        let measure = |file: std::fs::DirEntry| {
            let length = file.metadata().ok().filter(|file| file.is_file() && file.len() > bytes)?.len();
            let names = chain(&layout, file.file_name().to_str()?).ok()?;
            let ([overlay, .., base], key) = (names.as_slice(), (file.path(), length)) else { return None };
            let needed = self.0.get(&key).copied().or_else(|| merge_bytes(&layout, base, overlay).ok())?;
            self.0.insert(key, needed);
            Some(needed)
        };
        folder.read_dir().into_iter().flatten().flatten().filter_map(measure).any(|needed| needed > bytes)
    }
}

impl ReplicaStore {
    /// Sets how many older points are kept in addition to the newest, and unlists any excess.
    pub fn set_recovery_points(&mut self, count: u8) -> Result<(), Refusal> {
        if count > RECOVERY_POINTS_MAX {
            let remedy = "specify 0 to 24 older recovery points";
            return Err(Refusal::invalid("recovery_points", &count.to_string(), remedy));
        }
        if self.core.manifest.recovery_points != count {
            let before = std::mem::replace(&mut self.core.manifest.recovery_points, count);
            self.core.save_manifest().inspect_err(|_| self.core.manifest.recovery_points = before)?;
        }
        if self.intake.applying.is_some() {
            return Ok(());
        }
        self.detect_external_changes()?;
        self.apply_retention()
    }

    /// Removes `points` at an operator's request, ignoring unlisted ones. Removes nothing if any of them is needed.
    pub fn remove_points(&mut self, points: &[PointName]) -> Result<(), Refusal> {
        let is_named = |point: &PointEntry| points.contains(&PointName { sequence: point.sequence, root: point.root });
        let named = self.core.manifest.points.iter().filter(|point| is_named(point));
        named.map(|point| point.sequence).try_for_each(|number| ensure_removable(&self.core, number))?;
        if self.intake.applying.is_some() {
            let remedy = "run the command again; if the storage is full, remove another VM's recovery points first";
            let message = "recovery points cannot be removed while replicated changes are being applied";
            return Err(removal_error(message.to_owned(), remedy));
        }
        self.verifier.ensure_not_overwritten()?;
        self.detect_external_changes()?;
        let named = self.core.manifest.points.iter().filter(|point| is_named(point));
        self.merge_queue.fold_regardless_of_cost(named);
        self.core.change_points(|points| points.retain(|point| !is_named(point)))?;
        self.apply_retention()
    }

    /// Runs merges and folds for one time slice, and for further slices while `should_continue` returns true.
    pub fn merge_some(&mut self, should_continue: &dyn Fn() -> bool) -> Result<Merges, Refusal> {
        if self.intake.applying.is_some() || !self.verifier.overwritten.is_empty() {
            return Ok(Merges::Waiting);
        }
        self.detect_external_changes()?;
        let mut state = self.merge_queue.run_slice(&self.core, &mut self.verifier, &self.branches, u64::MAX);
        while state == Ok(Merges::Unfinished) && should_continue() {
            state = self.merge_queue.run_slice(&self.core, &mut self.verifier, &self.branches, u64::MAX);
        }
        self.verifier.record_stamps(&self.core).and(state)
    }

    /// Frees disk space for an imminent failover by dropping unfinished folds and folding away superseded blocks. Skips
    /// points whose files are open, and folds that would take long.
    pub fn fold_superseded(&mut self) -> Result<(), Refusal> {
        if self.intake.applying.is_some() || !self.verifier.overwritten.is_empty() {
            return Ok(());
        }
        self.detect_external_changes()?;
        self.merge_queue.drop_folds();
        let mut bytes_left = FAILOVER_FOLD_BYTES_MAX;
        while let Some(bytes) = self.merge_queue.fold_for_space(&self.core, &mut self.verifier, bytes_left)? {
            bytes_left = bytes_left.saturating_sub(bytes);
            self.remove_unused_files()?;
            self.verifier.record_stamps(&self.core)?;
        }
        Ok(())
    }
}

fn removal_error(message: String, remedy: &str) -> Refusal {
    Refusal::new(Class::Refused, codes::POINT_NEEDED, message).field("point").remedy(remedy)
}

fn ensure_removable(core: &Core, number: u64) -> Result<(), Refusal> {
    if core.manifest.newest().is_some_and(|newest| newest.sequence == number) {
        let message = format!("point {number} is the newest recovery point and cannot be removed");
        return Err(removal_error(message, "remove older recovery points instead"));
    }
    if core.shared.is_in_use(number) {
        let remedy =
            "stop the test, failover, export or copy that is using this recovery point, or remove other points";
        return Err(removal_error(format!("recovery point {number} is in use"), remedy));
    }
    if core.shared.is_branch_base(number) {
        let message = format!("a branch (a saved version of the VM's disks) is based on point {number}");
        let remedy = "run `landfall failover status VM` to find the branch and discard the branch first, or \
             remove other points";
        return Err(removal_error(message, remedy));
    }
    Ok(())
}

/// Counts the folds of a newly opened `store` in its host's `counter`. Performs blocking I/O.
pub fn count_folds(store: &mut ReplicaStore, counter: FoldCounter) {
    store.merge_queue.count_in(counter);
}
