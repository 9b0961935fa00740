//! Prunes the recovery points of a failed-over VM to free disk space for the VM, whose images have the same data.
//!
//! The newest such point contains all of the VM's writes, so it is pruned too. In its place, the last remaining point
//! is listed again with its original time, so that no sequence number is reused. All functions perform blocking I/O.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;

use landfall_proto::Refusal;
use landfall_proto::model::{HoldReason, PointName};

use crate::folder::chains::chain::chain;
use crate::folder::manifest::PointEntry;
use crate::folder::store::ReplicaStore;
use crate::image::durable;

/// Enough free space for a new manifest and its related records.
const MANIFEST_SPACE_BYTES: u64 = 512 << 10;

/// Identifies the recovery points that were made of a VM after it failed over.
#[derive(Clone, Copy, Debug)]
pub struct OwnPoints {
    /// The sequence number of the first point since the failover.
    pub first: u64,
    /// The sequence number of the first point since the VM was last started from a point.
    pub fork: u64,
    /// The point from which the VM was last started.
    pub start: PointName,
}

/// The recovery points that can be pruned.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Surplus {
    /// The sequence numbers, oldest first.
    pub points: Vec<u64>,
    /// The disk space used only by these points and by the parts (batches) on top of them.
    pub bytes: u64,
}

impl ReplicaStore {
    /// Returns the `own_points` that are not held, except by the rewind journal, and on which no held point depends.
    pub fn surplus(&self, own_points: OwnPoints) -> Result<Surplus, Refusal> {
        let is_unheld = |point: &&PointEntry| {
            let holds = self.core.shared.holds(point.sequence);
            point.sequence >= own_points.first && holds.iter().all(|hold| hold.reason == HoldReason::Trail)
        };
        let (mut prunable, held): (Vec<_>, Vec<_>) = self.core.manifest.points.iter().partition(is_unheld);
        let needed = self.chain_files(&held)?;
        prunable.retain(|point| point.disks.iter().any(|disk| !needed.contains(&disk.file)));
        let points = prunable.iter().map(|point| point.sequence).collect();
        prunable.extend(self.last_part());
        let size = |name: &String| self.layout().path(name).metadata().map_or(0, |file| 512 * file.blocks());
        let bytes = self.chain_files(&prunable)?.difference(&needed).map(size).sum();
        Ok(Surplus { points, bytes })
    }

    fn chain_files(&self, points: &[&PointEntry]) -> Result<BTreeSet<String>, Refusal> {
        let mut layers = BTreeSet::new();
        for disk in points.iter().flat_map(|point| &point.disks) {
            layers.extend(chain(self.layout(), &disk.file)?);
        }
        Ok(layers)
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
        self.fork_without(from, number, &surplus.points).map(|()| surplus)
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
        let is_tested = |point: &u64| {
            self.branches
                .runs
                .values()
                .any(|state| state.is_test && state.pin.as_ref().is_some_and(|pin| pin.contains(*point)))
        };
        let mut needed: Vec<u64> =
            self.core.manifest.points.iter().map(|point| point.sequence).filter(is_tested).collect();
        // The rewind journal remains, so its sequence numbers must not be reused.
        needed.extend(self.core.manifest.newest().filter(|_| shared.has_trail()).map(|newest| newest.sequence));
        let is_kept = |point: &PointEntry| {
            let is_wanted = point.sequence == sequence || point.sequence >= first_own;
            is_wanted || shared.is_retained(point.sequence) || needed.contains(&point.sequence)
        };
        let has_no_other =
            self.core.manifest.points.iter().all(is_kept) && self.core.manifest.point(sequence).is_some();
        if has_no_other || !self.verifier.overwritten.is_empty() {
            return Ok(());
        }
        if self.core.manifest.point(sequence).is_none() {
            return Err(Refusal::not_found("point", &sequence.to_string()));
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
}
