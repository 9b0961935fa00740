//! A replica goes on from an earlier point: that point is listed once more, as the newest, with the same files.
//!
//! No file of a point is written, so a VM that runs from one of them notices nothing. Everything blocks.

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, UnixMillis};
use landfall_proto::model::PointName;

use crate::folder::manifest::PointEntry;
use crate::folder::store::ReplicaStore;
use crate::image::IndexFolder;
use crate::image::tree::{BLOCK_BYTES, Hash};

impl ReplicaStore {
    /// The number that a fork gets now. One is skipped: another copy may have staged a change set that this one lacks.
    pub fn fork_number(&mut self) -> Result<u64, Refusal> {
        self.end_staging()?;
        Ok(self.points().last().map_or(0, |point| point.sequence).saturating_add(2))
    }

    /// Lists what is staged whole, because it may have been acknowledged, and drops the rest.
    fn end_staging(&mut self) -> Result<(), Refusal> {
        self.drop_parts()?;
        if self.state().staged_whole {
            self.commit()?;
        }
        self.drop_staged()
    }

    /// Whether the fork of this `number` has been made here.
    pub fn has_fork(&self, number: u64) -> bool {
        self.manifest.newest().is_some_and(|newest| newest.sequence >= number)
    }

    /// Lists the content of `from` as the newest point, under `number`. Repeating it is harmless.
    pub fn fork(&mut self, from: PointName, number: u64) -> Result<(), Refusal> {
        self.fork_without(from, number, &[])
    }

    /// The same, and in the same step the points `going` leave the list.
    pub(super) fn fork_without(&mut self, from: PointName, number: u64, going: &[u64]) -> Result<(), Refusal> {
        self.fork_at(from, number, going, None)
    }

    /// The same, and the new point gets the time `at`, if that is given.
    pub(crate) fn fork_at(
        &mut self,
        from: PointName,
        number: u64,
        going: &[u64],
        at: Option<UnixMillis>,
    ) -> Result<(), Refusal> {
        if self.has_fork(number) {
            return Ok(());
        }
        self.end_staging()?;
        self.check_untouched()?;
        self.check_open()?;
        let same = || self.manifest.points.iter().filter(|point| point.root == from.root);
        let source = same().find(|point| point.sequence == from.sequence).or_else(|| same().next_back()).cloned();
        let source = source.ok_or_else(|| Refusal::not_found("point", &from.sequence.to_string()))?;
        let before = self.manifest.clone();
        let Some(newest) = before.newest() else { return Ok(()) };
        // The indexes are turned when they are needed.
        self.trusted.clear();
        let entry = PointEntry {
            sequence: number,
            bytes: 0,
            stays: false,
            taken_at: at.unwrap_or(source.taken_at),
            ..source.clone()
        };
        if let Some(proof) = self.proofs.of(&source).cloned() {
            *self.proofs.of_mut(&entry) = proof;
            self.proofs.save(self.layout())?;
        }
        self.manifest.doubted = self.is_damaged(&source) || (before.doubted && newest.disks == source.disks);
        self.manifest.points.retain(|point| !going.contains(&point.sequence));
        self.manifest.points.push(entry);
        self.manifest.filling.clear();
        self.save().inspect_err(|_| self.manifest = before)?;
        self.moved.clear();
        self.filling.clear();
        if !going.is_empty() {
            // Before anything is folded, which needs room.
            self.collect()?;
        }
        self.record_stamps()?;
        self.retain()
    }

    /// Gives a sender on this host the indexes of the newest point, so that it need not read its disks for them.
    /// Returns that point, unless it is in doubt or has parts above it. `check_room` gets each disk with the bytes of its data.
    pub fn lend_indexes(
        &mut self,
        sender: &IndexFolder,
        check_room: &dyn Fn(&DiskTarget, u64) -> Result<(), Refusal>,
    ) -> Result<Option<PointEntry>, Refusal> {
        let Some(newest) = self.top().filter(|top| !top.tip().is_part()).cloned() else { return Ok(None) };
        for disk in &newest.disks {
            if sender.find(&disk.target, &disk.root)?.is_some() {
                continue;
            }
            let index = self.content_index(&disk.target)?;
            let stored = index.stored_bytes()?;
            check_room(&disk.target, disk.bytes.min(stored / size_of::<Hash>() as u64 * BLOCK_BYTES))?;
            let mut writer = sender.begin(&disk.target, disk.bytes)?;
            writer.push_index(&index)?;
            if writer.finish()? != disk.root {
                return Ok(None);
            }
            sender.keep(&disk.target, &disk.root)?;
        }
        Ok(Some(newest).filter(|_| !self.manifest.doubted))
    }
}
