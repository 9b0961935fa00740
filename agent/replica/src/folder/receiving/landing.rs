//! Commits a staged change set: applies it to the disk files and lists its recovery point.
//!
//! 1. Rename the log from `staged.log` to `applying.log`.
//! 2. Write each changed disk's overlay or first base, several disks in parallel. A file gets its final name only when
//!    it is complete.
//! 3. Sync the folder if there are new files, and add the point to the manifest.
//! 4. Update the indexes, unless a hash log has their changes.
//! 5. Link the log into the rewind journal and remove `applying.log`.
//! 6. Apply retention.
//!
//! Every step is idempotent, and [`ReplicaStore::open`] repeats them after a crash. If the previous point is not
//! needed, its base images are overwritten in place instead (see `rewrite.rs`). Each sync costs a hard disk several
//! seeks, so a step is synced only if a later one depends on it.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use landfall_proto::id::DiskTarget;
use landfall_proto::message::control::Point;
use landfall_proto::message::data::{ChangeSet, Extent};
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::Class;
use landfall_proto::{Code, Refusal};
use parking_lot::Mutex;

use super::fill::patch_index;
use super::parts::parts_lost_error;
use crate::codes;
use crate::folder::chains::base::Base;
use crate::folder::chains::chain::{self, Overlay};
use crate::folder::intake::{DiskContent, Filling};
use crate::folder::journal::recording::is_log_sufficient;
use crate::folder::layout::{APPLYING, Layout, STAGED, leaves_name, point_name};
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::reading::read_back::open_stored_leaves;
use crate::folder::store::ReplicaStore;
use crate::image::change_set::ChangeSetReader;
use crate::image::change_set::digest::Digest;
use crate::image::index::HashIndex;
use crate::image::tree::BLOCK_BYTES;
use crate::image::{durable, qcow2};

impl ReplicaStore {
    /// Applies the fully staged change set, lists its point and applies retention.
    ///
    /// [`ChangeSet::stays`] decides whether the point remains listed once a newer one exists, or is absorbed into that
    /// point. The replica host sets the flag before the first extent and forwards it, so all copies list the same
    /// points.
    ///
    /// A commit that has started is completed by this call, a later call or [`ReplicaStore::open`]. A failure leaves
    /// the listed points intact, except that an in-place rewrite must complete before its point can be read.
    pub fn commit(&mut self) -> Result<Point, Refusal> {
        self.core.identity.ensure_unchanged()?;
        if self.intake.applying.is_none() {
            self.detect_external_changes()?;
            if self.core.is_top_doubted()
                && self.intake.staging.as_ref().is_some_and(|staging| staging.set.base.is_some())
            {
                self.drop_staged()?;
                let message = "another program modified the replica's files, so the changes cannot be applied";
                return Err(Refusal::new(Class::Refused, Code::BaseMismatch.word(), message).remedy(
                    "run `landfall vm resync VM` at the primary site if a resync does not start automatically",
                ));
            }
            let Some(staging) = self.intake.staging.take_if(|staging| staging.is_complete()) else {
                return Err(Refusal::new(
                    Class::Refused,
                    codes::NOTHING_STAGED,
                    "the replica host has not received a complete change set to apply",
                )
                .remedy("send the complete change set first"));
            };
            let layout = self.layout().clone();
            if let Err(refusal) = durable::rename(&layout.path(STAGED), &layout.path(APPLYING)) {
                self.intake.staging = Some(staging);
                return Err(refusal);
            }
            self.intake.applying = Some(staging.set);
        }
        let result = self.complete_commit();
        self.intake.fault = result.as_ref().err().filter(|_| self.intake.applying.is_some()).cloned();
        let point = result.inspect_err(|refusal| self.verifier.suspect_points_on_damage(&self.core, refusal))?;
        if let Err(refusal) = self.verifier.record_stamps(&self.core).and_then(|()| self.apply_retention()) {
            // The point is already listed, so a delayed merge is reported but does not fail the commit.
            self.intake.fault = Some(refusal);
        }
        Ok(point)
    }

    /// Completes the commit in progress.
    pub(in crate::folder) fn complete_commit(&mut self) -> Result<Point, Refusal> {
        let Some(set) = self.intake.applying.clone() else {
            return Err(Refusal::new(
                Class::Refused,
                codes::NOTHING_STAGED,
                "no change set is being applied to the replica",
            ));
        };
        let digest = match self.intake.digest.take() {
            Some(digest) => digest,
            None => self.compute_digest(&set, APPLYING, ChangeSetReader::open_sealed)?,
        };
        let before = self.core.entries().filter(|entry| entry.tip() != set.tip).last().cloned();
        let mut predecessor = set.base;
        if !self.core.is_applied(&set) {
            if self.lacks_parts_of(&set) {
                return self.intake.abandon_commit(&self.core).and(Err(parts_lost_error()));
            }
            predecessor = before.as_ref().map(PointEntry::tip).filter(|_| is_log_sufficient(&self.core, &set));
            self.intake
                .track_disk_renames(&self.core, &set.disks.iter().map(|(disk, _)| disk.clone()).collect::<Vec<_>>())?;
            self.begin_rewrite(&set, &digest)?;
            self.write_and_list_point(&set, &digest)?;
        }
        self.intake.end_rewrite(&self.core)?;
        for disk in 0..set.disks.len() {
            self.advance_index(&set, disk, &digest, before.as_ref())?;
        }
        if !set.tip.is_part() {
            self.recorder.record_rewind_point(&self.core, &set, predecessor, digest.data_bytes);
        }
        self.core.remove_finished_parts()?;
        self.intake.direct.end(self.core.layout())?;
        // No sync: if a power failure brings the log back, it is recognized as applied.
        durable::remove(&self.layout().path(APPLYING))?;
        self.intake.applying = None;
        match self.core.top_entry() {
            Some(point) => Ok(point.point()),
            None => Err(Refusal::not_found("point", &set.tip.sequence.to_string())),
        }
    }

    fn write_and_list_point(&mut self, set: &ChangeSet, digest: &Digest) -> Result<(), Refusal> {
        let disks = self.write_disks(set, digest)?;
        if disks.iter().any(|disk| disk.file == point_name(&disk.target, set.tip.sequence)) {
            durable::sync_folder(self.layout().folder())?;
        }
        let changed_bytes = match self.core.manifest.points.is_empty() && !set.tip.is_part() {
            // Initial replication data arrives before its change set, which may be empty.
            true => self.base_bytes(&disks)?,
            false => digest.data_bytes + self.last_part().map_or(0, |part| part.bytes),
        };
        let entry = PointEntry {
            sequence: set.tip.sequence,
            root: set.tip.root,
            taken_at: set.taken_at,
            consistency: set.consistency,
            bytes: changed_bytes,
            stays: set.stays,
            disks,
        };
        if set.tip.is_part() && !(planted::is(Bug::PartListed) && self.core.manifest.newest().is_some()) {
            return self.core.record_part(entry);
        }
        let before = self.core.manifest.clone();
        self.core.manifest.points.push(PointEntry { sequence: set.tip.point_number(), ..entry });
        self.unlist_transient_points();
        if self.intake.rewriting {
            self.core.manifest.points.retain(|point| point.sequence == set.tip.sequence);
        }
        self.core.manifest.filling.clear();
        self.core.manifest.doubted = false;
        self.core.manifest.elsewhere.retain(|point| point.sequence != set.tip.sequence);
        self.core.trim_remote_points();
        self.core.save_manifest().inspect_err(|_| self.core.manifest = before)
    }

    fn base_bytes(&self, disks: &[DiskEntry]) -> Result<u64, Refusal> {
        let base = |disk: &DiskEntry| {
            // A disk that grew during initial replication has overlays.
            let name = chain::chain(self.layout(), &disk.file)?.pop().unwrap_or_default();
            let path = self.layout().path(&name);
            Base::open_read_only(&path, qcow2::inspect(&path)?.bytes.min(disk.bytes))?.stored_bytes()
        };
        disks.iter().map(base).sum()
    }

    /// Writes each disk's file for the new point, as many in parallel as [`ReplicaStore::set_disks_at_once`] allows.
    fn write_disks(&mut self, set: &ChangeSet, digest: &Digest) -> Result<Vec<DiskEntry>, Refusal> {
        let prepared =
            (0..set.disks.len()).map(|disk| self.prepare_disk(set, disk, digest)).collect::<Result<Vec<_>, _>>()?;
        let (layout, filling) = (self.layout(), &self.intake.filling);
        if prepared.iter().any(|plan| matches!(plan.destination, WriteTarget::OldBase { .. } | WriteTarget::Base)) {
            // Once a base is overwritten, a restart must find the log under the name that forbids dropping it.
            durable::sync_folder(layout.folder())?;
        }
        run_parallel(self.intake.disks_at_once, &prepared, |plan| plan.write(layout, digest, filling))?;
        Ok(prepared.into_iter().map(|plan| plan.entry).collect())
    }

    /// Plans a disk's new file and writes its leaf hashes. [`DiskWrite::write`] writes the file itself.
    fn prepare_disk(&mut self, set: &ChangeSet, disk: usize, digest: &Digest) -> Result<DiskWrite, Refusal> {
        let (spec, root) = &set.disks[disk];
        let content = self.intake.newest_content(&self.core, &spec.target);
        if let Some(DiskContent::Point(entry)) = &content
            && entry.bytes == spec.bytes
            && entry.root == *root
            && !self.core.is_top_doubted()
        {
            return Ok(DiskWrite { disk, entry: entry.clone(), destination: WriteTarget::Nothing });
        }
        let file = point_name(&spec.target, set.tip.sequence);
        let leaves = self.ensure_leaf_hashes(set, disk, digest)?;
        // A file gets its final name only when complete, so an existing file needs no work.
        let destination = match content {
            _ if self.layout().path(&file).exists() => WriteTarget::Nothing,
            Some(DiskContent::Point(entry))
                if self.intake.rewriting || (entry.bytes == spec.bytes && self.is_base_of_parts(&entry)?) =>
            {
                WriteTarget::OldBase { name: entry.file }
            }
            Some(DiskContent::Point(entry)) => WriteTarget::Overlay { backing: entry.file, old_bytes: entry.bytes },
            _ => {
                self.open_filling(spec)?;
                WriteTarget::Base
            }
        };
        let entry = DiskEntry { target: spec.target.clone(), bytes: spec.bytes, root: *root, file, leaves };
        Ok(DiskWrite { disk, entry, destination })
    }

    fn ensure_leaf_hashes(&mut self, set: &ChangeSet, disk: usize, digest: &Digest) -> Result<String, Refusal> {
        let (spec, root) = &set.disks[disk];
        // Staging has either written a new file, or logged the changes to the previous one.
        let previous = self
            .intake
            .top_disk(&self.core, &spec.target)
            .filter(|entry| entry.bytes == spec.bytes)
            .map(|entry| entry.leaves);
        for leaves in [leaves_name(&spec.target, set.tip.sequence)].into_iter().chain(previous) {
            let entry =
                DiskEntry { target: spec.target.clone(), bytes: spec.bytes, root: *root, file: String::new(), leaves };
            if open_stored_leaves(self.layout(), &entry)?.is_some() {
                return Ok(entry.leaves);
            }
        }
        let (actual_root, leaves) = self.write_new_leaves(set, disk, digest)?;
        if actual_root == *root {
            return Ok(leaves);
        }
        let message = format!(
            "the replica of disk {} is damaged and cannot be updated to recovery point {}",
            spec.target, set.tip.sequence
        );
        Err(Refusal::new(Class::Failed, Code::Damaged.word(), message).remedy("restore the replica from another copy"))
    }

    /// Updates a disk's index from the point `before` to the new point. An index that turns out to be wrong is removed,
    /// and rebuilt on demand.
    fn advance_index(
        &mut self,
        set: &ChangeSet,
        disk: usize,
        digest: &Digest,
        before: Option<&PointEntry>,
    ) -> Result<(), Refusal> {
        let (spec, root) = &set.disks[disk];
        let path = self.layout().index(&spec.target);
        let was_filling = self.intake.filling.remove(&spec.target).is_some();
        let Some(mut index) = HashIndex::open_writable(&path)? else { return Ok(()) };
        if index.root() == Some(*root) && index.disk_bytes() == spec.bytes {
            return Ok(());
        }
        let before = before.and_then(|before| {
            before.disk(&spec.target).or_else(|| before.disk(self.intake.renamed_disks.get(&spec.target)?))
        });
        let is_trusted = self.intake.trusted_indexes.remove(&spec.target);
        let own_leaves = leaves_name(&spec.target, set.tip.sequence);
        if self
            .intake
            .top_disk(&self.core, &spec.target)
            .is_none_or(|entry| entry.leaves != own_leaves || entry.root != *root)
        {
            // The hash log has the changes, or there are none. An index from before a fork is updated on demand.
            return Ok(());
        }
        let is_reliable = was_filling || is_trusted || before.is_some_and(|before| index.root() == Some(before.root));
        if index.disk_bytes() > spec.bytes {
            return durable::remove(&path);
        }
        if index.disk_bytes() < spec.bytes {
            index.grow(spec.bytes)?;
        }
        digest.changes(disk).try_for_each(|change| patch_index(&mut index, &change?))?;
        // After a crash, the previous point may be gone. Checking the index costs 1/128 of reading the disk.
        if !is_reliable && index.compute_root()? != Some(*root) {
            return durable::remove(&path);
        }
        // Sync the hashes first: a power failure must not leave the new root with the old hashes.
        index.sync()?;
        index.set_root(Some(*root))?;
        index.sync()?;
        self.intake.trusted_indexes.extend(is_trusted.then(|| spec.target.clone()));
        Ok(())
    }
}

/// The planned write of one disk of a change set.
struct DiskWrite {
    /// The disk's index in the change set.
    disk: usize,
    /// The disk's future manifest entry.
    entry: DiskEntry,
    destination: WriteTarget,
}

/// The file that receives a disk's changes.
enum WriteTarget {
    /// No write is needed: the disk is unchanged, or its file was completed before a crash.
    Nothing,
    /// A new overlay.
    Overlay {
        /// The previous point's file.
        backing: String,
        /// The disk's size at the previous point.
        old_bytes: u64,
    },
    /// An existing base image that no point needs any more, or that only parts (batches) have written.
    OldBase {
        /// The base image's file name.
        name: String,
    },
    /// The initial replication image, which becomes the base of the disk's chain.
    Base,
}

impl DiskWrite {
    /// Writes and syncs the file, then gives it its final name. The caller must sync the folder.
    fn write(&self, layout: &Layout, digest: &Digest, filling: &BTreeMap<DiskTarget, Filling>) -> Result<(), Refusal> {
        let DiskEntry { target, bytes, file, .. } = &self.entry;
        let apply = |write: &dyn Fn(&Extent) -> Result<(), Refusal>| {
            digest.for_each_extent(&layout.path(APPLYING), self.disk, |extent| {
                write(extent).map(|()| layout.pulse.beat())
            })
        };
        let write_base = |base: &Base, path: &Path| {
            apply(&|extent| base.apply(extent))?;
            base.sync()?;
            durable::set_read_only(path, true)?;
            durable::rename(path, &layout.path(file))
        };
        match &self.destination {
            WriteTarget::Nothing => Ok(()),
            WriteTarget::Overlay { backing, old_bytes } => {
                let overlay = Overlay::create(layout, file, backing, *bytes)?;
                let tail_bytes = old_bytes % BLOCK_BYTES;
                if old_bytes < bytes && tail_bytes > 0 {
                    // Once the disk has grown, its former short last block is hashed as zeroes.
                    overlay.write(old_bytes - tail_bytes, &vec![0; tail_bytes as usize])?;
                }
                apply(&|extent| overlay.apply(extent))?;
                overlay.finish()
            }
            WriteTarget::OldBase { name } => {
                let path = layout.path(name);
                durable::set_read_only(&path, false)?;
                write_base(&Base::open(&path, *bytes)?, &path)
            }
            WriteTarget::Base => match filling.get(target) {
                Some(Filling { base, .. }) => write_base(base, &layout.filling(target)),
                None => Err(Refusal::not_found("disk", target.as_str())),
            },
        }
    }
}

/// Runs `work` on `items` with at most `limit` threads, or on the current thread if only one is needed. Starts no new
/// item after a failure, and returns the error of the earliest failed item.
fn run_parallel<T: Sync>(
    limit: usize,
    items: &[T],
    work: impl Fn(&T) -> Result<(), Refusal> + Sync,
) -> Result<(), Refusal> {
    let workers = limit.min(items.len());
    if workers <= 1 {
        return items.iter().try_for_each(work);
    }
    let (next, failed) = (AtomicUsize::new(0), Mutex::new(BTreeMap::new()));
    let failures = || failed.lock();
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while failures().is_empty() {
                    let at = next.fetch_add(1, Ordering::Relaxed);
                    let Some(item) = items.get(at) else { return };
                    if let Err(refusal) = work(item) {
                        failures().insert(at, refusal);
                    }
                }
            });
        }
    });
    match failures().pop_first() {
        Some((_, refusal)) => Err(refusal),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn parallel_executor_reaches_but_never_exceeds_its_concurrency_limit() {
        for limit in [0, 1, 3, 9] {
            let (now, most) = (AtomicUsize::new(0), AtomicUsize::new(0));
            let together = limit.clamp(1, 6);
            run_parallel(limit, &[0; 6], |_| {
                most.fetch_max(now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                // Each worker waits until enough workers run concurrently, so too little concurrency causes a timeout.
                let begun = Instant::now();
                while most.load(Ordering::SeqCst) < together {
                    assert!(begun.elapsed() < Duration::from_secs(30), "{together} workers never ran concurrently");
                    std::thread::yield_now();
                }
                now.fetch_sub(1, Ordering::SeqCst);
                Ok(())
            })
            .unwrap();
            assert_eq!(most.load(Ordering::SeqCst), together);
        }
    }

    #[test]
    fn parallel_executor_returns_first_error_and_starts_no_further_items() {
        for limit in [1, 4] {
            let begun = AtomicUsize::new(0);
            let items: Vec<u64> = (0..1_000).collect();
            let refusal = run_parallel(limit, &items, |item| {
                begun.fetch_add(1, Ordering::SeqCst);
                if *item < 2 { Ok(()) } else { Err(Refusal::not_found("disk", &item.to_string())) }
            })
            .unwrap_err();
            assert!(refusal.message.contains('2'), "{refusal}");
            assert!(begun.load(Ordering::SeqCst) <= 2 + limit, "{begun:?}");
        }
    }
}
