//! A replica goes on from an earlier point: that point is listed once more, as the newest, with the same files.
//!
//! No file of a point is written, so a VM that runs from one of them notices nothing. Everything blocks.

use std::os::unix::fs::MetadataExt;

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::model::PointName;

use crate::folder::chains::chain::PointDisk;
use crate::folder::damage::verify::range_of;
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::reading::read_back::sound_leaves;
use crate::folder::store::ReplicaStore;
use crate::image::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES};
use crate::image::{HashIndex, IndexFolder, Readable, durable};

/// The leaves whose hashes are compared at a time: 256 MiB of a disk.
const LEAVES_AT_ONCE: u64 = 4096;

impl ReplicaStore {
    /// The number that a fork gets now. One is skipped: another copy may have staged a change set that this one lacks.
    pub fn fork_number(&mut self) -> Result<u64, Refusal> {
        self.end_staging()?;
        Ok(self.points().last().map_or(0, |point| point.sequence).saturating_add(2))
    }

    /// Lists what is staged whole, because it may have been acknowledged, and drops the rest.
    fn end_staging(&mut self) -> Result<(), Refusal> {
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
        for disk in &source.disks {
            self.turn_index(newest.disk(&disk.target), disk)?;
        }
        let entry = PointEntry { sequence: number, bytes: 0, stays: false, ..source.clone() };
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
        // Before anything is folded, which needs room.
        self.collect()?;
        self.record_stamps()?;
        self.retain()
    }

    /// Brings the index of a disk from `old` to `new`. If that fails it is removed, and made anew when it is needed.
    fn turn_index(&mut self, old: Option<&DiskEntry>, new: &DiskEntry) -> Result<(), Refusal> {
        let path = self.layout().index(&new.target);
        let is_old =
            |index: &HashIndex| old.is_some_and(|old| index.root() == Some(old.root) && old.bytes == new.bytes);
        let index = HashIndex::open_writable(&path)?.filter(|index| is_old(index) && !self.manifest.doubted);
        if index.as_ref().is_some_and(|index| index.root() == Some(new.root)) {
            return Ok(());
        }
        self.trusted.remove(&new.target);
        match index.zip(old).map(|(index, old)| self.patch_index(index, old, new)) {
            Some(Ok(true)) => Ok(()),
            _ => durable::remove(&path),
        }
    }

    /// Reads only the leaves that differ. Whether `index` describes `new` then.
    fn patch_index(&self, mut index: HashIndex, old: &DiskEntry, new: &DiskEntry) -> Result<bool, Refusal> {
        let layout = self.layout();
        let Some((before, after)) = sound_leaves(layout, old).zip(sound_leaves(layout, new)) else { return Ok(false) };
        let content = PointDisk::open(layout, &new.file, new.bytes)?;
        index.set_root(None)?;
        index.sync()?;
        let mut buffer = vec![0; LEAF_BYTES as usize];
        for first in (0..after.count()).step_by(LEAVES_AT_ONCE as usize) {
            let pairs = before.stored(first, LEAVES_AT_ONCE)?.into_iter().zip(after.stored(first, LEAVES_AT_ONCE)?);
            for (leaf, _) in (first..).zip(pairs).filter(|(_, (before, after))| before != after) {
                let range = range_of(new, leaf);
                let data = &mut buffer[..(range.end - range.start) as usize];
                content.read_at(range.start, data)?;
                let blocks = (range.start..).step_by(BLOCK_BYTES as usize).zip(data.chunks(BLOCK_BYTES as usize));
                let hashes: Vec<Hash> = blocks.map(|(at, block)| tree::data_hash(new.bytes, at, block)).collect();
                index.patch(range.start / BLOCK_BYTES, &hashes)?;
                layout.pulse.beat();
            }
        }
        if index.compute_root()? != Some(new.root) {
            return Ok(false);
        }
        // The hashes first: a power cut must not leave the new root over old hashes.
        index.sync()?;
        index.set_root(Some(new.root))?;
        index.sync().map(|()| true)
    }

    /// Gives a sender on this host the indexes of the newest point, so that it need not read its disks for them.
    /// Returns that point, unless its content is in doubt. `check_room` gets each disk with the bytes of its data.
    pub fn lend_indexes(
        &mut self,
        sender: &IndexFolder,
        check_room: &dyn Fn(&DiskTarget, u64) -> Result<(), Refusal>,
    ) -> Result<Option<PointEntry>, Refusal> {
        let Some(newest) = self.manifest.newest().cloned() else { return Ok(None) };
        for disk in &newest.disks {
            if sender.find(&disk.target, &disk.root)?.is_some() {
                continue;
            }
            let index = self.content_index(&disk.target)?;
            let stored = std::fs::metadata(self.layout().index(&disk.target)).map_or(0, |file| 512 * file.blocks());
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
