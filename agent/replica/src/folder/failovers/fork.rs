//! Forks: continues a replica from an earlier recovery point by listing that point again as the newest.
//!
//! The new point shares the earlier point's files and none is written, so a VM that runs from them is unaffected. All
//! functions perform blocking I/O.

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, UnixMillis};
use landfall_proto::model::PointName;

use crate::folder::manifest::PointEntry;
use crate::folder::store::ReplicaStore;
use crate::image::IndexFolder;
use crate::image::tree::{BLOCK_BYTES, Hash};

impl ReplicaStore {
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
    pub fn fork(&mut self, from: PointName, number: u64) -> Result<(), Refusal> {
        self.fork_without(from, number, &[])
    }

    /// Like `fork`, but unlists the points `to_remove` in the same manifest update.
    pub(super) fn fork_without(&mut self, from: PointName, number: u64, to_remove: &[u64]) -> Result<(), Refusal> {
        self.fork_at(from, number, to_remove, None)
    }

    /// Like `fork_without`, but gives the new point the timestamp `at`, if set.
    pub(crate) fn fork_at(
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
        let source = with_same_root()
            .find(|point| point.sequence == from.sequence)
            .or_else(|| with_same_root().next_back())
            .cloned();
        let source = source.ok_or_else(|| Refusal::not_found("point", &from.sequence.to_string()))?;
        let before = self.core.manifest.clone();
        let Some(newest) = before.newest() else { return Ok(()) };
        // The indexes are updated to the new point on demand.
        self.intake.trusted_indexes.clear();
        let entry = PointEntry {
            sequence: number,
            bytes: 0,
            stays: false,
            taken_at: at.unwrap_or(source.taken_at),
            ..source.clone()
        };
        if let Some(proof) = self.verifier.proofs.of(&source).cloned() {
            *self.verifier.proofs.of_mut(&entry) = proof;
            self.verifier.proofs.save(self.layout())?;
        }
        self.core.manifest.doubted = self.is_damaged(&source) || (before.doubted && newest.disks == source.disks);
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
    /// Returns that point, or `None` if it failed verification or has parts (batches) on top. `check_room` is called
    /// with each disk and the size of its data, and can refuse for lack of disk space.
    pub fn lend_indexes(
        &mut self,
        sender: &IndexFolder,
        check_room: &dyn Fn(&DiskTarget, u64) -> Result<(), Refusal>,
    ) -> Result<Option<PointEntry>, Refusal> {
        let Some(newest) = self.core.top_entry().filter(|top| !top.tip().is_part()).cloned() else { return Ok(None) };
        for disk in &newest.disks {
            if sender.find(&disk.target, &disk.root)?.is_some() {
                continue;
            }
            let index = self.content_index(&disk.target)?;
            let index_bytes = index.stored_bytes()?;
            check_room(&disk.target, disk.bytes.min(index_bytes / size_of::<Hash>() as u64 * BLOCK_BYTES))?;
            let mut writer = sender.begin(&disk.target, disk.bytes)?;
            writer.push_index(&index)?;
            if writer.finish()? != disk.root {
                return Ok(None);
            }
            sender.keep(&disk.target, &disk.root)?;
        }
        Ok(Some(newest).filter(|_| !self.core.manifest.doubted))
    }
}
