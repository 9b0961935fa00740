//! Applies the retention policy: removes expired recovery points from the manifest, then merges their files.
//!
//! A point whose `stays` flag is false is removed from the manifest (*unlisted*) when its successor is added. A point
//! in use is never unlisted, and does not delay the expiry of other points.
//!
//! After a crash, the remaining work is evident from the files, because the oldest listed point should be a bare base
//! image. Until it is, the lowest overlay is merged into the base, and the base takes that overlay's name so that the
//! backing references above remain valid.

use std::collections::BTreeSet;

use landfall_proto::Refusal;
use landfall_proto::model::{Hold, HoldReason};

use super::chains::chain;
use super::core::Core;
use super::journal::REPLAY_INFIX;
use super::journal::recording::reconcile_journal;
use super::journal::replay::replayed_points;
use super::layout::{
    LOCK, MANIFEST, filling_name, hash_log_name, index_name, is_ours, leaves_name, parse_leaves_name,
    rebuilt_leaves_name, spare_leaves_name,
};
use super::manifest::PointEntry;
use super::open_check::list_folder;
use super::store::ReplicaStore;
use crate::image::durable;
use crate::image::index::leaves::hashed_pages;

/// Maximum number of points besides the newest, including those from before a failover or of a cancelled one.
const OLDER_POINTS_MAX: usize = 40;
/// Above this number of older points, the points of cancelled failovers are pruned early.
const EARLY_PRUNE_THRESHOLD: usize = 48;

impl ReplicaStore {
    /// Unlists expired points, runs the small merges that are due, and removes unreferenced files.
    pub(super) fn apply_retention(&mut self) -> Result<(), Refusal> {
        self.core.identity.ensure_unchanged()?;
        if !self.verifier.overwritten.is_empty() {
            return Ok(());
        }
        if self.core.shared.has_journal() {
            reconcile_journal(&self.core)?;
        }
        unlist_expired_points(&mut self.core)?;
        self.merge_queue.run_small_jobs(&self.core, &mut self.verifier, &self.branches)?;
        self.remove_unused_files()?;
        self.verifier.record_stamps(&self.core)
    }

    /// Returns the reasons why `point` remains listed.
    pub fn holds(&self, point: &PointEntry) -> Vec<Hold> {
        let mut holds = self.core.shared.holds(point.sequence);
        if self.core.manifest.newest().is_some_and(|newest| newest.sequence == point.sequence) {
            holds.insert(0, HoldReason::Newest.undated());
        } else if point.stays && !self.core.shared.is_retained(point.sequence) {
            holds.insert(0, HoldReason::RecoveryPoint.undated());
        }
        holds
    }

    pub(super) fn unlist_transient_points(&mut self) {
        unlist_transient_points(&mut self.core);
    }

    /// Removes the store's unreferenced files, such as those of unlisted points and dropped change sets.
    pub(super) fn remove_unused_files(&self) -> Result<(), Refusal> {
        self.core.identity.ensure_unchanged()?;
        let mut needed_files = BTreeSet::from([MANIFEST, LOCK].map(str::to_owned));
        needed_files.extend(self.verifier.overwritten.iter().cloned().chain(self.merge_queue.temporary_names()));
        for disk in self.core.entries().flat_map(|point| &point.disks) {
            // If a chain is broken, the files that it needs are unknown, so remove nothing.
            let Ok(names) = chain::chain(self.layout(), &disk.file) else { return Ok(()) };
            needed_files.extend(names);
            needed_files.extend([disk.leaves.clone(), hash_log_name(&disk.leaves)]);
            // A reader may be rebuilding the leaf hashes right now.
            let rebuilt = rebuilt_leaves_name(&disk.target, disk.root);
            needed_files.extend([format!("{rebuilt}{}", durable::TEMPORARY), rebuilt]);
        }
        for disk in self.core.manifest.newest().into_iter().chain(self.last_part()).flat_map(|point| &point.disks) {
            needed_files.insert(index_name(&disk.target));
        }
        needed_files.extend(self.intake.renamed_disks.keys().map(index_name));
        for disk in &self.core.manifest.filling {
            needed_files.extend([index_name(&disk.target), filling_name(&disk.target)]);
        }
        let staged = self.intake.staging.as_ref().map(|staging| &staging.set);
        for set in staged.into_iter().chain(&self.intake.applying) {
            needed_files.extend(set.disks.iter().map(|(disk, _)| leaves_name(&disk.target, set.tip.sequence)));
        }
        let newest_disks = self.core.top_entry().into_iter().flat_map(|point| &point.disks);
        needed_files.extend(
            newest_disks.filter(|disk| hashed_pages(disk.bytes) > 0).map(|disk| spare_leaves_name(&disk.target)),
        );
        let layout = self.layout();
        let is_needed = |name: &String| {
            needed_files.contains(name) || (name.contains(REPLAY_INFIX) && self.core.shared.is_replaying())
        };
        for name in list_folder(layout)?.iter().filter(|name| is_ours(name) && !is_needed(name)) {
            let spare = parse_leaves_name(name).map(|disk| spare_leaves_name(&disk));
            match spare.filter(|spare| needed_files.contains(spare)) {
                Some(spare) => durable::rename(&layout.path(name), &layout.path(&spare))?,
                None => durable::remove(&layout.path(name))?,
            }
        }
        Ok(())
    }
}

fn unlist_expired_points(core: &mut Core) -> Result<(), Refusal> {
    let before = core.manifest.points.clone();
    unlist_transient_points(core);
    if core.manifest.points != before {
        core.save_manifest().inspect_err(|_| core.manifest.points = before)?;
    }
    let keep_count = usize::from(core.manifest.recovery_points).min(retention_limit(core)) + 1;
    while let Some(at) = next_expired_point(core, keep_count).or_else(|| next_cancelled_point(core)) {
        core.change_points(|points| drop(points.remove(at)))?;
    }
    Ok(())
}

/// Returns how many older points retention may keep in addition to the held points.
fn retention_limit(core: &Core) -> usize {
    let held = main_chain_points(core).filter(|(_, point)| core.shared.is_retained(point.sequence));
    OLDER_POINTS_MAX.saturating_sub(held.count())
}

/// Returns the index of the oldest point of a cancelled failover, if there are too many points to add new ones.
fn next_cancelled_point(core: &Core) -> Option<usize> {
    let is_only_cancelled = |point: &PointEntry| {
        let reasons: Vec<HoldReason> = core.shared.holds(point.sequence).iter().map(|hold| hold.reason).collect();
        reasons.contains(&HoldReason::Cancelled) && reasons.iter().all(|reason| reason.is_apart())
    };
    let (_, older) = core.manifest.points.split_last().filter(|(_, older)| older.len() > EARLY_PRUNE_THRESHOLD)?;
    older.iter().position(is_only_cancelled)
}

/// Returns the listed points and their indexes, except those built from rewind points, which displace no others.
fn main_chain_points(core: &Core) -> impl Iterator<Item = (usize, &PointEntry)> {
    let side_points: Vec<u64> = replayed_points(core).collect();
    core.manifest.points.iter().enumerate().filter(move |(_, point)| !side_points.contains(&point.sequence))
}

/// Returns the index of the oldest unpinned point outside the newest `keep_count`. Held points are not counted.
///
/// A long-running copy can pin so many points that newer points must expire early.
fn next_expired_point(core: &Core, keep_count: usize) -> Option<usize> {
    let counted: Vec<_> =
        main_chain_points(core).filter(|(_, point)| !core.shared.is_retained(point.sequence)).collect();
    let keep_count =
        if main_chain_points(core).count() > OLDER_POINTS_MAX + 2 { keep_count.min(2) } else { keep_count };
    let expired = &counted[..counted.len().saturating_sub(keep_count)];
    expired.iter().find(|(_, point)| !core.shared.is_pinned(point.sequence)).map(|(at, _)| *at)
}

/// Unlists the points without `stays` that are neither the newest nor pinned, and adds their byte counts to the
/// next listed point. The caller must save the manifest.
fn unlist_transient_points(core: &mut Core) {
    let mut points = std::mem::take(&mut core.manifest.points);
    let newest = points.last().map(|point| point.sequence);
    let mut unlisted_bytes = 0;
    points.retain_mut(|point| {
        let stays_listed = point.stays || Some(point.sequence) == newest || core.shared.is_pinned(point.sequence);
        if stays_listed {
            point.bytes += std::mem::take(&mut unlisted_bytes);
        } else {
            unlisted_bytes += point.bytes;
        }
        stays_listed
    });
    core.manifest.points = points;
}
