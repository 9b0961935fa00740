//! The state of the data that a replica is receiving: the session, the change set in flight, and the indexes.

pub(super) mod direct;
mod index_realignment;
mod renamed_disks;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::message::data::{ChangeSet, Staged};
use landfall_proto::model::DiskSpec;
use landfall_proto::refusal::Class;

use super::chains::base::Base;
use super::core::Core;
use super::layout::{APPLYING, Layout, REWRITING, STAGED};
use super::manifest::{DiskEntry, Manifest, PointEntry};
use crate::codes;
use crate::image::change_set::digest::{Digest, DigestWriter};
use crate::image::change_set::{ChangeSetReader, ChangeSetWriter, Inspection};
use crate::image::durable;
use crate::image::extent::Order;
use crate::image::index::HashIndex;
use direct::{DirectWrites, images_of};

/// What a store is receiving. Methods perform blocking I/O.
#[derive(Debug, Default)]
pub(super) struct Intake {
    /// The disks of the most recently admitted session.
    pub(super) session_disks: Vec<DiskSpec>,
    /// Whether the content was changed outside a session, which invalidates the admitted session.
    pub(super) is_session_stale: bool,
    pub(super) staging: Option<Staging>,
    /// The change set being committed. No other is accepted until the commit completes.
    pub(super) applying: Option<ChangeSet>,
    /// The digest of the fully staged change set, if this process staged it.
    pub(super) digest: Option<Digest>,
    /// Whether an in-place rewrite has started, so the listed point's bases may be partly overwritten.
    pub(super) rewriting: bool,
    pub(super) direct: DirectWrites,
    pub(super) filling: BTreeMap<DiskTarget, Filling>,
    /// Maps the current name of each renamed disk to its name at the newest point.
    pub(super) renamed_disks: BTreeMap<DiskTarget, DiskTarget>,
    /// The sizes of the disks that replace larger ones of the same name.
    pub(super) smaller_disks: BTreeMap<DiskTarget, u64>,
    /// The disks whose index file has been verified against their content since the store was opened, and needs no log.
    pub(super) trusted_indexes: BTreeSet<DiskTarget>,
    pub(super) disks_at_once: usize,
    pub(super) fault: Option<Refusal>,
}

/// The open image and index of a disk during initial replication.
#[derive(Debug)]
pub(super) struct Filling {
    pub(super) base: Base,
    pub(super) index: HashIndex,
    /// The disk has only zeroes from this offset on, apart from the current change set's data.
    pub(super) zero_from: u64,
}

/// The newest content that the replica has of a disk.
pub(super) enum DiskContent {
    /// The disk in the newest point, or as modified by parts (batches).
    Point(DiskEntry),
    /// The image of an initial replication in progress.
    Filling(DiskSpec),
}

/// A change set that is being staged or is fully staged.
#[derive(Debug)]
pub(super) struct Staging {
    pub(super) set: ChangeSet,
    pub(super) writer: ChangeSetWriter,
    /// `None` unless this process has seen every extent.
    pub(super) digest: Option<DigestWriter>,
    pub(super) order: Order,
    pub(super) is_complete: bool,
    /// See `ReplicaStore::staged_padding`.
    pub(super) padding: u64,
}

impl Staging {
    pub(super) fn staged(&self) -> Staged {
        Staged { tip: self.set.tip, extents: self.writer.counts().extents }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Repeats the rename that starts a commit, if a power failure undid it although the point was listed. The rest of
    /// the commit then records the rewind point.
    pub(super) fn resume_commit(layout: &Layout, manifest: &Manifest) -> Result<(), Refusal> {
        let path = layout.path(STAGED);
        let tip = logged_set(&path).map(|set| set.tip);
        let is_listed = tip.is_some() && tip == manifest.newest().map(PointEntry::tip);
        if is_listed { durable::rename(&path, &layout.path(APPLYING)) } else { Ok(()) }
    }
}

/// Returns the change set in the header of the log at `path`, or `None` if the log is missing or unreadable.
fn logged_set(path: &Path) -> Option<ChangeSet> {
    ChangeSetReader::open(path).ok()?.change_set().cloned()
}

impl Intake {
    /// Recovers the change set that an earlier process left staged. Drops an unreadable or outdated one.
    pub(super) fn recover_staging(&mut self, core: &Core) -> Result<(), Refusal> {
        self.staging = None;
        let path = core.layout().path(STAGED);
        let newest = core.manifest.newest().map_or(0, |point| point.sequence);
        match logged_set(&path).filter(|set| set.tip.point_number() > newest) {
            Some(set) => self.resume_staging(core, set, u64::MAX),
            None if path.exists() => self.drop_staged(core),
            None => self.direct.undo(core.layout()),
        }
    }

    /// Reopens the log of `set`, and keeps at most its first `keep` intact extents.
    pub(super) fn resume_staging(&mut self, core: &Core, set: ChangeSet, keep: u64) -> Result<(), Refusal> {
        let (layout, images) = (core.layout(), images_of(core, &set));
        let (writer, Inspection { order, complete: is_complete, .. }) =
            ChangeSetWriter::resume_with_heartbeat(&layout.path(STAGED), keep, &images, &|| layout.pulse.beat())?;
        if !is_complete {
            self.direct.undo_after(layout, &order)?;
        }
        self.staging = Some(Staging { set, writer, digest: None, order, is_complete, padding: 0 });
        Ok(())
    }

    /// Drops the staged change set, if any, and undoes its direct writes.
    pub(super) fn drop_staged(&mut self, core: &Core) -> Result<(), Refusal> {
        (self.staging, self.digest) = (None, None);
        durable::remove(&core.layout().path(STAGED))?;
        self.direct.undo(core.layout())
    }

    /// Returns the newest content of a disk, or `None` if the replica does not know the disk.
    pub(super) fn newest_content(&self, core: &Core, target: &DiskTarget) -> Option<DiskContent> {
        let listed = self.top_disk(core, target);
        let filling_disk = || core.manifest.filling.iter().find(|disk| disk.target == *target).cloned();
        listed.map(DiskContent::Point).or_else(|| filling_disk().map(DiskContent::Filling))
    }

    pub(super) fn drop_filling(&mut self, core: &Core, target: &DiskTarget) -> Result<(), Refusal> {
        self.filling.remove(target);
        self.trusted_indexes.remove(target);
        durable::remove(&core.layout().index(target))?;
        durable::remove(&core.layout().filling(target))
    }

    /// Ends a rewrite once its point is listed. Staging the next change set makes that durable.
    pub(super) fn end_rewrite(&mut self, core: &Core) -> Result<(), Refusal> {
        self.rewriting = false;
        durable::remove(&core.layout().path(REWRITING))
    }

    /// Detects a rewrite that a crash interrupted. Removes a stale marker that has no log.
    pub(super) fn recover_rewrite(&mut self, core: &Core) -> Result<(), Refusal> {
        self.rewriting = core.layout().path(REWRITING).exists();
        if core.layout().path(APPLYING).exists() { Ok(()) } else { self.end_rewrite(core) }
    }

    /// Fails while the base images of the listed point are partly overwritten.
    pub(super) fn ensure_not_rewriting(&self) -> Result<(), Refusal> {
        if !self.rewriting {
            return Ok(());
        }
        let why = self.fault.as_ref().map_or("the replica's storage failed", |fault| &fault.message);
        Err(Refusal::new(
            Class::Failed,
            codes::POINT_INCOMPLETE,
            format!("the newest recovery point is only partly written: {why}"),
        )
        .remedy(
            "fix that error, and Landfall completes the recovery point automatically. Run `landfall point list` \
             to find other copies",
        ))
    }

    /// Abandons the change set that is being applied, if any. It must not have modified a file of a listed point.
    pub(super) fn abandon_commit(&mut self, core: &Core) -> Result<(), Refusal> {
        let Some(set) = &self.applying else { return Ok(()) };
        let targets: Vec<DiskTarget> = set.disks.iter().map(|(disk, _)| disk.target.clone()).collect();
        // The disks' indexes may be partly updated while still carrying the old root.
        targets.iter().try_for_each(|target| self.invalidate_index(core, target))?;
        self.direct.end(core.layout())?;
        durable::remove(&core.layout().path(APPLYING))?;
        self.applying = None;
        self.filling.clear();
        self.fault = None;
        durable::sync_folder(core.layout().folder())
    }
}
