//! Receives an initial replication ("filling"), and maintains the hash index of a replica's newest content.
//!
//! Initial data is written directly into the future base image of the first point. It becomes a point only once a
//! change set without a base has verified all of it. After an interruption, the index is rebuilt from the image and the
//! sender resyncs against it. Once there are points, the same index describes the newest one.

use std::io;

use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::message::data::Extent;
use landfall_proto::model::DiskSpec;
use landfall_proto::refusal::Class;
use landfall_proto::seam::{Clock, Time};
use landfall_proto::{Code, Refusal};

use super::parts::parts_lost_error;
use crate::codes;
use crate::folder::chains::base::Base;
use crate::folder::chains::chain::{self, PointDisk};
use crate::folder::intake::direct::ZeroedFrom;
use crate::folder::intake::{DiskContent, Filling};
use crate::folder::layout::{Layout, Pulse, filling_name, hash_log_name};
use crate::folder::manifest::DiskEntry;
use crate::folder::reading::read_back;
use crate::folder::store::{Epochs, ReplicaStore};
use crate::image::change_set::digest::ExtentDigest;
use crate::image::durable::{self, fault};
use crate::image::index::hash_log::HashFile;
use crate::image::index::{HashIndex, IndexWriter};
use crate::image::scan::{Baseline, ExtentSink, scan};
use crate::image::source::Readable;
use crate::image::tree::{BLOCK_BYTES, Hash};
use crate::image::{extent, zeroes};

/// A stopped clock, for index builds whose duration does not matter.
#[derive(Debug)]
struct StoppedClock;

impl Clock for StoppedClock {
    fn now(&self) -> Time {
        Time::default()
    }

    fn wall(&self) -> UnixMillis {
        UnixMillis::default()
    }
}

impl ReplicaStore {
    /// Sets the disks of a replica without points. Discards the data of any disk that was resized or removed.
    pub(in crate::folder) fn set_filling_disks(&mut self, disks: &[DiskSpec]) -> Result<(), Refusal> {
        for old in self.core.manifest.filling.clone() {
            if !disks.contains(&old) {
                self.intake.drop_filling(&self.core, &old.target)?;
            }
        }
        self.core.manifest.filling = disks.to_vec();
        Ok(())
    }

    /// Returns hashes of a disk's newest content, for a resync. The result is empty for a newly added disk.
    ///
    /// The first call after an interruption may read the whole disk.
    pub fn hashes(
        &mut self,
        target: &DiskTarget,
        node_bytes: u32,
        first: u64,
        count: u32,
    ) -> Result<Vec<Hash>, Refusal> {
        if self.intake.newest_content(&self.core, target).is_none() && self.core.top_entry().is_some() {
            return Ok(Vec::new());
        }
        let (index, node_bytes) = (self.content_index(target)?, u64::from(node_bytes));
        // A sender whose disk has grown finds the old size by requesting the node past its end.
        if node_bytes > 0 && first == index.disk_bytes().div_ceil(node_bytes) {
            return Ok(Vec::new());
        }
        let mut hashes = index.node_hashes(node_bytes, first, count)?;
        // Growing a disk zeroes its short last block, so report that block as zeroes.
        let grown =
            self.intake.session_disks.iter().find(|disk| disk.target == *target && disk.bytes > index.disk_bytes());
        let last_block = index.disk_bytes() / BLOCK_BYTES;
        if let Some(grown) = grown.filter(|_| node_bytes == BLOCK_BYTES)
            && let Some(hash) = last_block.checked_sub(first).and_then(|at| hashes.get_mut(at as usize))
        {
            *hash = zeroes::node(grown.bytes, BLOCK_BYTES, last_block);
        }
        Ok(hashes)
    }

    /// Returns the index of a disk's newest content, rebuilding it if it is missing or out of date.
    pub(in crate::folder) fn content_index(&mut self, target: &DiskTarget) -> Result<HashIndex, Refusal> {
        match self.intake.newest_content(&self.core, target) {
            None => Err(Refusal::not_found("disk", target.as_str()).remedy("send the VM's disks with the session")),
            Some(DiskContent::Filling(disk)) => {
                self.open_filling(&disk)?;
                self.open_index(target)
            }
            Some(DiskContent::Point(entry)) => {
                let expected_root =
                    (!self.core.is_top_doubted() || self.intake.trusted_indexes.contains(target)).then_some(entry.root);
                let mut stored_index = HashIndex::open(&self.layout().index(target))?;
                if !self.intake.trusted_indexes.contains(target) {
                    let log = self.layout().path(&hash_log_name(&entry.leaves));
                    let follow = |index: HashIndex| index.follow_log(&log, HashFile::Index, entry.root);
                    stored_index = stored_index.map(follow).transpose()?;
                }
                let is_usable = |index: &HashIndex| {
                    index.disk_bytes() == entry.bytes
                        && (self.intake.trusted_indexes.contains(target)
                            || (expected_root.is_some() && index.root() == expected_root))
                };
                match stored_index.filter(is_usable) {
                    Some(index) => Ok(index),
                    None if !self.core.is_top_doubted()
                        && self.intake.realign_index(&self.core, &entry).unwrap_or(false) =>
                    {
                        self.open_index(target)
                    }
                    None => {
                        let had_parts = self.last_part().is_some();
                        if self.rebuild_index(&entry)? != entry.root && had_parts {
                            return Err(parts_lost_error());
                        }
                        self.open_index(target)
                    }
                }
            }
        }
    }

    fn open_index(&self, target: &DiskTarget) -> Result<HashIndex, Refusal> {
        let path = self.layout().index(target);
        HashIndex::open(&path)?.ok_or_else(|| fault("read", &path, &io::Error::other("the hash index is damaged")))
    }

    /// Rebuilds a disk's index by reading its content, and returns the actual root hash. On a mismatch with `entry`,
    /// durably marks the replica as doubted, which forces a resync.
    pub(in crate::folder) fn rebuild_index(&mut self, entry: &DiskEntry) -> Result<Root, Refusal> {
        let layout = self.layout().clone();
        let content = {
            let _open_guard = self.core.shared.lock_for_open();
            PointDisk::open(&layout, &entry.file, entry.bytes)?
        };
        let root =
            if self.last_part().is_none() || self.intake.top_disk(&self.core, &entry.target).as_ref() == Some(entry) {
                let start = self.intake.direct.tail_start(&entry.file);
                let root = build_index(&layout, &entry.target, &ZeroedFrom { content: &content, start })?;
                self.intake.trusted_indexes.insert(entry.target.clone());
                root
            } else {
                // The index describes the parts (batches) on top of this point, so leave it alone.
                let root_hash = read_back::compute_root(&content, &mut |_, _| ProgressSink(&layout.pulse).progress(0))?;
                Root(root_hash.unwrap_or_default())
            };
        if root != entry.root {
            self.drop_damaged_parts()?;
            if !self.core.manifest.doubted && !self.core.manifest.points.is_empty() {
                self.core.manifest.doubted = true;
                self.core.save_manifest()?;
            }
        }
        Ok(root)
    }

    /// Reads every disk of the newest point and fails if one does not match its root hash. Performs blocking I/O.
    pub fn verify_newest(&mut self) -> Result<(), Refusal> {
        let Some(point) = self.core.manifest.newest().cloned() else { return Ok(()) };
        for disk in &point.disks {
            if self.rebuild_index(disk)? != disk.root {
                let message = format!("disk {} of recovery point {} is damaged", disk.target, point.sequence);
                return Err(Refusal::new(Class::Failed, Code::Damaged.word(), message).field("point").remedy(
                    "the next replication cycle repairs the disk with a resync; run `landfall vm resync` to \
                         start now",
                ));
            }
        }
        Ok(())
    }

    /// Opens or creates a disk's initial replication image, with an up-to-date index.
    pub(super) fn open_filling(&mut self, disk: &DiskSpec) -> Result<&mut Filling, Refusal> {
        if !self.intake.filling.contains_key(&disk.target) {
            let (path, index_path) = (self.layout().filling(&disk.target), self.layout().index(&disk.target));
            let zero_from = if path.try_exists().map_err(|error| fault("inspect", &path, &error))? {
                // A crash just before the image became a point may have left it read-only.
                durable::set_read_only(&path, false)?;
                self.intake.direct.tail_start(&filling_name(&disk.target))
            } else {
                chain::create_base(&path, disk.bytes)?;
                0
            };
            let base = Base::open(&path, disk.bytes)?;
            build_index(self.layout(), &disk.target, &ZeroedFrom { content: &base, start: zero_from })?;
            let index = HashIndex::open_writable(&index_path)?
                .ok_or_else(|| fault("read", &index_path, &io::Error::other("the hash index is damaged")))?;
            self.intake.trusted_indexes.insert(disk.target.clone());
            self.intake.filling.insert(disk.target.clone(), Filling { base, index, zero_from });
        }
        self.intake.filling.get_mut(&disk.target).ok_or_else(|| Refusal::not_found("disk", disk.target.as_str()))
    }

    /// Resumes initial replication, dropping any partly staged final change set, which the sender has abandoned.
    pub fn resume_filling(&mut self, epochs: &Epochs) -> Result<(), Refusal> {
        self.check_session(epochs)?;
        self.ensure_writable()?;
        let is_abandoned = self.core.manifest.points.is_empty() && self.partly_staged_bytes().is_some();
        if is_abandoned { self.drop_staged() } else { Ok(()) }
    }

    /// Writes initial replication data. It becomes durable, and a point, only when a later change set is committed.
    pub fn fill(&mut self, epochs: &Epochs, extent: &Extent) -> Result<(), Refusal> {
        self.resume_filling(epochs)?;
        if self.core.top_entry().is_some() || self.intake.staging.is_some() || self.intake.applying.is_some() {
            return Err(Refusal::new(
                Class::Refused,
                codes::NOT_FILLING,
                "cannot accept initial replication data, because the replica already has a recovery point or is \
                 creating one",
            )
            .remedy("send a change set"));
        }
        let sizes: Vec<u64> = self.core.manifest.filling.iter().map(|disk| disk.bytes).collect();
        extent::check(extent, &sizes)?;
        let disk = self.core.manifest.filling[usize::from(extent.disk)].clone();
        let filling = self.open_filling(&disk)?;
        let result = fill_extent(filling, extent);
        if result.is_err() {
            // The image and its index may now disagree, so rebuild the index on next use.
            self.intake.filling.remove(&disk.target);
            self.intake.trusted_indexes.remove(&disk.target);
        }
        result
    }
}

pub(super) fn fill_extent(filling: &mut Filling, extent: &Extent) -> Result<(), Refusal> {
    if filling.index.root().is_some() {
        filling.index.set_root(None)?;
    }
    filling.zero_from = filling.zero_from.max(extent.offset + extent::length(extent));
    filling.base.apply(extent)?;
    patch_index(&mut filling.index, &ExtentDigest::compute(extent))
}

/// Applies `change` to a hash index.
pub(in crate::folder) fn patch_index(index: &mut HashIndex, change: &ExtentDigest) -> Result<(), Refusal> {
    match change.hashes.is_empty() {
        true => index.zero_nodes(change.blocks.clone()),
        false => index.patch(change.blocks.start, &change.hashes),
    }
}

/// A sink that only signals progress, and discards extents.
struct ProgressSink<'a>(&'a Pulse);

impl ExtentSink for ProgressSink<'_> {
    fn extent(&mut self, _extent: Extent) -> Result<(), Refusal> {
        Ok(())
    }

    fn progress(&mut self, _offset: u64) -> Result<(), Refusal> {
        self.0.beat();
        Ok(())
    }
}

/// Builds the index of disk `target` from `content`, and returns the root hash.
pub(in crate::folder) fn build_index(
    layout: &Layout,
    target: &DiskTarget,
    content: &dyn Readable,
) -> Result<Root, Refusal> {
    let writer = IndexWriter::create_thin(&layout.index(target), content.bytes())?;
    scan(content, 0, Baseline::None, writer, &StoppedClock, &mut ProgressSink(&layout.pulse)).map(|report| report.root)
}
