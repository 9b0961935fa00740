//! What failovers do to a replica: begin and close runs, fork and prune its points, and record a VM's old images.
//!
//! A *fork* continues a replica from an earlier recovery point. All functions perform blocking I/O.

mod chain_depth;
mod move_in;
pub mod old_copy;
pub mod old_images;
pub(super) mod prune;

#[cfg(test)]
mod outage_tests;
#[cfg(test)]
mod run_tests;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::model::{FailoverId, PointName};
use landfall_proto::seam::Clock;

use self::old_images::OldImages;
use self::prune::{OwnPoints, Surplus};
use super::branches::branch::{Branch, all_of, described_in};
use super::branches::closing::{self, End, Host};
use super::branches::instance::InstanceDir;
use super::manifest::PointEntry;
use super::reading::export::Progress;
use super::store::{Epochs, ReplicaStore};
use crate::evidence::{Evidence, Uses};
use crate::image::tree::{BLOCK_BYTES, Hash};
use crate::image::{FileStamp, Image, IndexFolder, durable};

/// Enough free space for a new manifest and its related records.
const MANIFEST_SPACE_BYTES: u64 = 512 << 10;

impl ReplicaStore {
    /// Creates or reopens a run on a listed point, which then remains listed, even across restarts. Fails if the
    /// point's root hash has changed.
    pub fn begin_instance(&mut self, id: FailoverId, point: PointName, is_test: bool) -> Result<InstanceDir, Refusal> {
        self.intake.ensure_not_rewriting()?;
        self.branches.begin_instance(&self.core, id, point, is_test)
    }

    /// Releases the base point of a run whose images no longer depend on it.
    pub fn release_instance(&mut self, id: FailoverId) -> Result<(), Refusal> {
        self.branches.release_instance(&self.core, id)
    }

    /// Makes the failover or test `id` start from the disks of `branch` instead of its recovery point. Call before the
    /// site commits to that run. `own_disks` names Landfall's internal disks.
    pub fn begin_from(&self, id: FailoverId, branch: &Branch, own_disks: &[&str]) -> Result<(), Refusal> {
        self.branches.begin_from(&self.core, id, branch, own_disks)
    }

    /// Returns the ids of this replica's runs.
    pub fn runs(&self) -> Vec<FailoverId> {
        self.branches.runs.keys().copied().collect()
    }

    /// Keeps `point` as the branch `id`, unless that branch exists.
    pub fn hold_point(&mut self, id: FailoverId, point: PointName) -> Result<(), Refusal> {
        if self.branches.saved.contains_key(&id) {
            return Ok(());
        }
        self.begin_instance(id, point, false)?.make(&|_| false, &mut |_| Ok(()))?;
        self.branches.keep_as_branch(&self.core, &mut self.verifier, id, false)
    }

    /// Removes a branch and releases its base point. Returns true if the branch existed.
    pub fn drop_branch(&mut self, id: FailoverId, evidence: &Evidence) -> Result<bool, Refusal> {
        if !self.branches.saved.contains_key(&id) {
            return Ok(false);
        }
        self.branches.delete_branch(&self.core, &mut self.verifier, id, evidence)?;
        self.apply_retention().map(|()| true)
    }

    /// Returns the ids of the replica's branches on this node.
    pub fn branches(&self) -> Vec<FailoverId> {
        all_of(self.layout().folder())
    }

    /// Ends the failover `run` by making its folder the branch `branch` again, which does not expire. Needs no space.
    /// Does nothing if the branch still has files, or if a VM uses the run's files. Performs blocking I/O.
    pub fn return_images(&mut self, run: FailoverId, branch: FailoverId, uses: &Uses) -> Result<(), Refusal> {
        if !self.branches.has_unused_images(&self.core, run, uses)? {
            return Ok(());
        }
        if let Some(emptied) = described_in(self.folder()).into_iter().find(|other| other.id == branch) {
            if !emptied.files.is_empty() {
                return Ok(());
            }
            self.drop_branch(branch, &emptied.discarded(uses)?)?;
        }
        self.branches.return_images(&self.core, &mut self.verifier, run, branch)
    }

    /// Ends a run. If the run is kept as a branch, returns the reason.
    pub fn close_instance(&mut self, id: FailoverId, end: &End, host: &Host) -> Result<Option<Refusal>, Refusal> {
        self.branches.close_instance(&self.core, &mut self.verifier, id, end, host)
    }

    /// Ends every run that is not a test. Returns the runs that are kept as branches, with the reasons.
    pub fn close_failovers(&mut self, end: &End, host: &Host) -> Result<Vec<(FailoverId, Refusal)>, Refusal> {
        let mut kept = Vec::new();
        for id in self.branches.failovers() {
            kept.extend(self.close_instance(id, end, host)?.map(|why| (id, why)));
        }
        Ok(kept)
    }

    /// Records that the images with `stamps`, which the VM used here until failover `id`, were saved as a point.
    /// Set `is_branch` if the other site never received their data, so that they are kept as a branch.
    pub fn record_taken(&mut self, id: FailoverId, is_branch: bool, stamps: &[FileStamp]) -> Result<(), Refusal> {
        closing::record_taken(self.layout(), id, is_branch, stamps)
    }

    /// Returns true if the VM's former disks were saved as a point for failover `id`.
    pub fn has_taken(&self, id: FailoverId) -> bool {
        closing::taken_file(self.layout(), id).exists()
    }

    /// Returns the reason for ending the failovers that ran here before failover `id`.
    pub fn end_by(&self, id: FailoverId) -> Result<End, Refusal> {
        closing::read_taken(&closing::taken_file(self.layout(), id))
    }

    /// Shortens the backing chains of `run`, whose VM must not be running yet. Idempotent.
    ///
    /// Fails if `progress` fails or half of the initially free space is used up. Other runs need that space, and most
    /// libvirt versions can start the VM anyway.
    pub fn shorten_below(&mut self, run: &InstanceDir, progress: Progress<'_>) -> Result<(), Refusal> {
        let long_chains = run.long_chains()?;
        if long_chains.is_empty() {
            return Ok(());
        }
        self.verifier.ensure_not_overwritten()?;
        self.detect_external_changes()?;
        self.merge_queue.abandon();
        self.core.shared.merge_later();
        chain_depth::shorten(&self.core, &mut self.verifier, &long_chains, progress)?;
        // A change set that is being applied has files that no point lists yet.
        if self.intake.applying.is_some() { Ok(()) } else { self.remove_unused_files() }
    }

    /// Saves the images of `run` as a recovery point for the failover `next`. The VM must be off.
    pub fn take_in_instance(
        &mut self,
        run: &InstanceDir,
        next: FailoverId,
        epochs: &Epochs,
        clock: &dyn Clock,
    ) -> Result<PointName, Refusal> {
        let sequence = run.point().entry().sequence;
        let stamps = run.image_stamps();
        let point = run.read_disks(|disks| self.take_in(epochs, disks, (sequence, clock.wall()), clock))?;
        run.ensure_unmodified(&stamps)?;
        self.record_taken(next, false, &stamps)?;
        Ok(PointName { sequence: point.sequence, root: point.root })
    }

    /// Records that the point of failover `next` contains the current content of the images of `run`.
    pub fn record_instance_taken(&mut self, run: &InstanceDir, next: FailoverId) -> Result<(), Refusal> {
        self.record_taken(next, false, &run.image_stamps())
    }

    /// Returns the earlier failover whose images were saved as the starting point of failover `id`, if it has not
    /// ended yet, with the reason for ending it.
    pub fn moved_out_for(&self, id: FailoverId) -> Result<Option<(FailoverId, End)>, Refusal> {
        let earlier = self.branches.failovers().into_iter().find(|other| *other != id).filter(|_| self.has_taken(id));
        earlier.map(|earlier| Ok((earlier, self.end_by(id)?))).transpose()
    }

    /// Applies or drops any staged change set and returns the sequence number for a new fork. One number is skipped,
    /// because another copy may have staged a change set that this copy lacks.
    pub fn fork_number(&mut self) -> Result<u64, Refusal> {
        self.settle_staged()?;
        Ok(self.points().last().map_or(0, |point| point.sequence).saturating_add(2))
    }

    /// Commits a fully staged change set, which may have been acknowledged, and drops any other pending data.
    fn settle_staged(&mut self) -> Result<(), Refusal> {
        self.drop_parts()?;
        if self.state().staged_whole {
            self.commit()?;
        }
        self.drop_staged()
    }

    /// Returns true if this copy has already made the fork with sequence `number`.
    pub fn has_fork(&self, number: u64) -> bool {
        self.core.manifest.newest().is_some_and(|newest| newest.sequence >= number)
    }

    /// Lists the content of `from` as the newest point, with sequence `number`. Idempotent.
    ///
    /// The new point shares the files of `from` and none is written, so a VM that runs from them is unaffected.
    pub fn fork(&mut self, from: PointName, number: u64) -> Result<(), Refusal> {
        self.fork_at(from, number, &[], None)
    }

    /// Like `fork`, but also unlists the points `to_remove`, and gives the new point the timestamp `at`, if set.
    pub fn fork_at(
        &mut self,
        from: PointName,
        number: u64,
        to_remove: &[u64],
        at: Option<UnixMillis>,
    ) -> Result<(), Refusal> {
        if self.has_fork(number) {
            return Ok(());
        }
        self.settle_staged()?;
        self.detect_external_changes()?;
        self.ensure_writable()?;
        let with_same_root = || self.core.manifest.points.iter().filter(|point| point.root == from.root);
        let exact = with_same_root().find(|point| point.sequence == from.sequence);
        let source = exact.or_else(|| with_same_root().next_back()).cloned();
        let source = source.ok_or_else(|| Refusal::not_found("point", &from.sequence.to_string()))?;
        let before = self.core.manifest.clone();
        let Some(newest) = before.newest() else { return Ok(()) };
        // The indexes are updated to the new point on demand.
        self.intake.trusted_indexes.clear();
        let taken_at = at.unwrap_or(source.taken_at);
        let entry = PointEntry { sequence: number, bytes: 0, stays: false, taken_at, ..source.clone() };
        if let Some(proof) = self.verifier.proofs.of(&source).cloned() {
            *self.verifier.proofs.of_mut(&entry) = proof;
            self.verifier.proofs.save(self.layout())?;
        }
        self.core.manifest.doubted =
            self.verifier.is_damaged(&self.core, &source) || (before.doubted && newest.disks == source.disks);
        self.core.manifest.points.retain(|point| !to_remove.contains(&point.sequence));
        self.core.manifest.points.push(entry);
        self.core.manifest.filling.clear();
        self.core.save_manifest().inspect_err(|_| self.core.manifest = before)?;
        self.intake.renamed_disks.clear();
        self.intake.filling.clear();
        if !to_remove.is_empty() {
            // Free the files first, because folding needs disk space.
            self.remove_unused_files()?;
        }
        self.verifier.record_stamps(&self.core)?;
        self.apply_retention()
    }

    /// Copies the newest point's indexes to a sender on this host, which saves the sender from reading its disks.
    ///
    /// Returns that point, or `None` if it failed verification or has parts (batches) on top. `check_space` is called
    /// with each disk and the size of its data, and can refuse for lack of disk space.
    pub fn lend_indexes(
        &mut self,
        sender: &IndexFolder,
        check_space: &dyn Fn(&DiskTarget, u64) -> Result<(), Refusal>,
    ) -> Result<Option<PointEntry>, Refusal> {
        let Some(newest) = self.core.top_entry().filter(|top| !top.tip().is_part()).cloned() else { return Ok(None) };
        for disk in &newest.disks {
            if sender.find(&disk.target, &disk.root)?.is_some() {
                continue;
            }
            let index = self.content_index(&disk.target)?;
            let index_bytes = index.stored_bytes()?;
            check_space(&disk.target, disk.bytes.min(index_bytes / size_of::<Hash>() as u64 * BLOCK_BYTES))?;
            let mut writer = sender.begin(&disk.target, disk.bytes)?;
            writer.push_index(&index)?;
            if writer.finish()? != disk.root {
                return Ok(None);
            }
            sender.keep(&disk.target, &disk.root)?;
        }
        Ok((!self.core.manifest.doubted).then_some(newest))
    }

    /// Returns the `own_points` that are not held, except by the rewind journal, and on which no held point depends.
    pub fn surplus(&self, own_points: OwnPoints) -> Result<Surplus, Refusal> {
        prune::surplus(&self.core, own_points)
    }

    /// Prunes the [`ReplicaStore::surplus`] and returns it. Ends the current replication session.
    pub fn give_way(&mut self, own_points: OwnPoints) -> Result<Surplus, Refusal> {
        self.verifier.ensure_not_overwritten()?;
        self.core.ensure_not_frozen()?;
        self.detect_external_changes()?;
        self.intake.is_session_stale = true;
        if durable::free_bytes(self.folder())? < MANIFEST_SPACE_BYTES {
            self.make_space_for_manifest()?;
        }
        let number = self.fork_number()?;
        let surplus = self.surplus(own_points)?;
        let is_kept = |point: &PointEntry| !surplus.points.contains(&point.sequence);
        if self.core.manifest.newest().is_none_or(is_kept) {
            self.core.change_points(|points| points.retain(is_kept))?;
            self.remove_unused_files()?;
            return self.apply_retention().map(|()| surplus);
        }
        let last = self.core.manifest.points.iter().rfind(|point| point.sequence >= own_points.fork && is_kept(point));
        let from = last.map_or(own_points.start, |point| PointName { sequence: point.sequence, root: point.root });
        self.fork_at(from, number, &surplus.points, None).map(|()| surplus)
    }

    /// Deletes the indexes, which are rebuilt on demand, and any pending change set, whose data the VM's images have too.
    /// On a full disk, that change set could never be applied, and would block the pruning.
    fn make_space_for_manifest(&mut self) -> Result<(), Refusal> {
        self.intake.trusted_indexes.clear();
        for disk in self.core.manifest.newest().iter().flat_map(|newest| &newest.disks) {
            durable::remove(&self.layout().index(&disk.target))?;
        }
        if self.intake.rewriting { Ok(()) } else { self.drop_unlisted_data() }
    }

    /// Unlists all points except `sequence`, held points, those used by a test, and those numbered `first_own` or
    /// later, which were made of the failed-over VM. Call once a failover is final.
    pub fn retain_only_and_from(&mut self, sequence: u64, first_own: u64) -> Result<(), Refusal> {
        let shared = std::sync::Arc::clone(&self.core.shared);
        let listed = self.core.manifest.points.iter().map(|point| point.sequence);
        let mut needed: Vec<u64> = listed.filter(|point| self.branches.is_tested(*point)).collect();
        // The rewind journal remains, so its sequence numbers must not be reused.
        needed.extend(self.core.manifest.newest().filter(|_| shared.has_journal()).map(|newest| newest.sequence));
        let is_kept = |point: &PointEntry| {
            let is_wanted = point.sequence == sequence || point.sequence >= first_own;
            is_wanted || shared.is_retained(point.sequence) || needed.contains(&point.sequence)
        };
        if !self.verifier.overwritten.is_empty() {
            return Ok(());
        }
        self.core.manifest.point(sequence).ok_or_else(|| Refusal::not_found("point", &sequence.to_string()))?;
        if self.core.manifest.points.iter().all(is_kept) {
            return Ok(());
        }
        if !self.has_fork(first_own) {
            self.drop_staged()?;
            self.drop_parts()?;
            // The indexes describe the former newest point.
            self.intake.trusted_indexes.clear();
        } else if self.intake.applying.is_some() {
            self.commit()?;
        }
        let before = self.core.manifest.clone();
        self.core.manifest.points.retain(is_kept);
        self.core.manifest.elsewhere.clear();
        self.core.save_manifest().inspect_err(|_| self.core.manifest = before)?;
        self.detect_external_changes()?;
        self.apply_retention()
    }

    /// Records that `images` contain the point `sequence`. The other site started from the root hash `sent_root`.
    pub fn record_old_images(
        &self,
        left_by: FailoverId,
        sent_root: Root,
        sequence: u64,
        images: &[Image],
    ) -> Result<(), Refusal> {
        let point = self.core.manifest.point(sequence);
        let point = point.ok_or_else(|| Refusal::not_found("point", &sequence.to_string()))?;
        OldImages::empty(self.folder(), left_by).record(point, sent_root, images)
    }

    /// Returns the record of the images that the VM left behind in the failover `left_by`.
    pub fn old_images(&self, left_by: FailoverId) -> Option<OldImages> {
        OldImages::read(self.folder()).filter(|old| old.left_by == left_by)
    }

    /// Returns an empty record, for a VM that has no images on this node.
    pub fn no_old_images(&self, left_by: FailoverId) -> OldImages {
        OldImages::empty(self.folder(), left_by)
    }

    /// Keeps the content of the images as a branch. If the other site received all of it, the branch expires at
    /// `until`, which each call postpones until the first image is written.
    pub fn hold_old_point(&mut self, old: &mut OldImages, until: UnixMillis) -> Result<(), Refusal> {
        if !old.is_held {
            let Some(point) = old.point_to_hold(self.manifest()) else { return Ok(()) };
            self.hold_point(old.left_by, point)?;
            old.mark_held(point);
        }
        old.postpone_expiry(self.folder(), until)
    }
}
