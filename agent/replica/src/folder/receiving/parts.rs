//! The [parts](landfall_proto::message::part) that lie above the newest point, on the way to the next one.
//!
//! They land as any change set does, but are recorded in a file of their own and never listed. A disk that a point has gets
//! overlays; any other takes them into its base. So dropping them leaves every point as it was. Everything blocks.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;

use landfall_proto::id::DiskTarget;
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Code, Refusal};

use crate::folder::chains::chain;
use crate::folder::layout::{APPLYING, PARTS};
use crate::folder::manifest::{DiskEntry, Manifest, PointEntry};
use crate::folder::store::ReplicaStore;
use crate::image::durable;

/// What the parts so far have made.
#[derive(Clone, Debug)]
pub(in crate::folder) struct Parts {
    /// The point below them. Once another one is the newest, they are over.
    upon: Option<Tip>,
    last: PointEntry,
}

/// Whether `set` builds on a part.
pub(super) fn follows_part(set: &ChangeSet) -> bool {
    set.base.is_some_and(|base| base.is_part())
}

/// The refusal for what builds on parts that are no longer here.
pub(super) fn parts_lost() -> Refusal {
    Refusal::new(
        Class::Refused,
        Code::BaseMismatch.word(),
        "earlier batches of this transfer are damaged or missing on the replica host",
    )
    .remedy("Landfall resends the batches automatically")
}

impl ReplicaStore {
    /// Reads their record, which has the form of a manifest. Parts whose record is damaged are sent again.
    pub(in crate::folder) fn load_parts(&mut self) {
        let record = Manifest::load(&self.layout().path(PARTS)).ok().flatten();
        self.parts = record.and_then(|mut record| {
            let last = record.points.pop().filter(|last| last.tip().is_part())?;
            Some(Parts { upon: record.newest().map(PointEntry::tip), last })
        });
    }

    /// Records `last` as the last part, durably. Its files are complete.
    pub(super) fn record_part(&mut self, last: PointEntry) -> Result<(), Refusal> {
        let newest = self.manifest.newest();
        let points = newest.into_iter().chain([&last]).cloned().collect();
        Manifest { points, ..Manifest::empty(self.manifest.vm) }.save(&self.layout().path(PARTS))?;
        self.parts = Some(Parts { upon: newest.map(PointEntry::tip), last });
        if std::mem::take(&mut self.manifest.filling).is_empty() { Ok(()) } else { self.save() }
    }

    /// Removes the record of parts that a point has closed. The folder is for the caller to sync.
    pub(super) fn forget_closed_parts(&mut self) -> Result<(), Refusal> {
        if self.parts.is_some() && self.last_part().is_none() {
            durable::remove(&self.layout().path(PARTS))?;
            self.parts = None;
        }
        Ok(())
    }

    /// The content after the last part, if parts are under way. Its `bytes` are those of all parts.
    pub fn last_part(&self) -> Option<&PointEntry> {
        let newest = self.manifest.newest().map(PointEntry::tip);
        self.parts.as_ref().filter(|parts| parts.upon == newest).map(|parts| &parts.last)
    }

    /// What the next change set builds on: the last part, or else the newest point.
    pub(in crate::folder) fn top(&self) -> Option<&PointEntry> {
        self.last_part().or(self.manifest.newest())
    }

    /// The listed points, and then the last part.
    pub(in crate::folder) fn entries(&self) -> impl Iterator<Item = &PointEntry> {
        self.manifest.points.iter().chain(self.last_part())
    }

    /// Whether the content on top must be compared. Parts above a doubted point were verified against what it really holds.
    pub(in crate::folder) fn is_top_doubted(&self) -> bool {
        self.manifest.doubted && self.last_part().is_none()
    }

    /// Whether `set` builds on parts that are not here.
    pub fn lacks_parts_of(&self, set: &ChangeSet) -> bool {
        follows_part(set) && !self.has_landed(set) && set.base != self.last_part().map(PointEntry::tip)
    }

    /// Whether `set` is on top already, or below it.
    pub(super) fn has_landed(&self, set: &ChangeSet) -> bool {
        self.manifest.newest().is_some_and(|point| point.sequence >= set.tip.point_number())
            || self.last_part().is_some_and(|part| match set.tip.is_part() {
                true => part.sequence >= set.tip.sequence,
                false => part.tip().point_number() > set.tip.sequence,
            })
    }

    /// Whether the file of `disk` is a base that only parts have, so that it may be overwritten.
    pub(super) fn is_base_of_parts(&self, disk: &DiskEntry) -> Result<bool, Refusal> {
        let is_listed = self.manifest.points.iter().flat_map(|point| &point.disks).any(|one| one.file == disk.file);
        let is_spared = is_listed && !(planted::is(Bug::PartOverwritesPoint) && self.is_applying_part());
        Ok(!is_spared && chain::chain(self.layout(), &disk.file)?.len() == 1)
    }

    /// The room of the parts that are to go if the next one does not fit. Those of a first copy stay, since they are all
    /// that the replica has. So do all while a fold is under way, whose end frees room.
    pub fn room_of_parts(&self) -> u64 {
        let may_go = !self.manifest.points.is_empty() && !self.merging.is_folding();
        let Some(last) = self.last_part().filter(|_| may_go) else { return 0 };
        let files = |entry: &PointEntry| -> Vec<String> {
            entry.disks.iter().flat_map(|disk| chain::chain(self.layout(), &disk.file).unwrap_or_default()).collect()
        };
        let listed: BTreeSet<String> = self.manifest.points.iter().flat_map(files).collect();
        let size = |name: &String| self.layout().path(name).metadata().map_or(0, |file| 512 * file.blocks());
        files(last).iter().filter(|name| !listed.contains(*name)).map(size).sum()
    }

    fn is_applying_part(&self) -> bool {
        self.applying.as_ref().is_some_and(|set| set.tip.is_part())
    }

    /// Drops parts that cannot lead to a point of `disks`: a file is gone, or a disk has become smaller.
    pub(in crate::folder) fn drop_useless_parts(&mut self, disks: &[DiskSpec]) -> Result<(), Refusal> {
        let is_useless = |entry: &DiskEntry| {
            disks.iter().any(|disk| disk.target == entry.target && disk.bytes < entry.bytes)
                || chain::chain(self.layout(), &entry.file).is_err()
        };
        match self.last_part().filter(|_| self.applying.is_none()) {
            Some(part) if part.disks.iter().any(is_useless) => self.drop_parts(),
            _ => Ok(()),
        }
    }

    /// Drops parts that were verified against content which has turned out to be damaged, and what builds on them.
    pub(in crate::folder) fn drop_unsound_parts(&mut self) -> Result<(), Refusal> {
        if self.staging.as_ref().is_some_and(|staging| follows_part(&staging.set)) {
            self.drop_staged()?;
        }
        self.drop_parts()
    }

    /// Gives up all parts, and their room. It reads no data, so a failover need not wait.
    /// They stay if the point that closes them is staged whole, because that may have been acknowledged.
    pub fn drop_parts(&mut self) -> Result<(), Refusal> {
        let staged = self.staging.as_ref().map(|staging| &staging.set);
        let under_way = self.applying.as_ref().or(staged);
        let is_part = under_way.is_some_and(|set| set.tip.is_part());
        if !is_part && (self.last_part().is_none() || self.state().staged_whole) {
            return Ok(());
        }
        self.drop_staged()?;
        // First, so that a base which is overwritten in part never counts as whole.
        durable::remove(&self.layout().path(PARTS))?;
        self.parts = None;
        self.trusted.clear();
        self.merging.abandon();
        durable::sync_folder(self.layout().folder())?;
        self.abandon_commit()?;
        if self.overwritten.is_empty() { self.collect() } else { Ok(()) }
    }

    /// Gives up the commit that has begun, if one has. No file of a listed point may have been written for it.
    pub(super) fn abandon_commit(&mut self) -> Result<(), Refusal> {
        let Some(set) = &self.applying else { return Ok(()) };
        let targets: Vec<DiskTarget> = set.disks.iter().map(|(disk, _)| disk.target.clone()).collect();
        // Their indexes may be patched in part, under the old root.
        targets.iter().try_for_each(|target| self.withdraw_index(target))?;
        durable::remove(&self.layout().path(APPLYING))?;
        self.applying = None;
        self.filling.clear();
        self.set_fault(None);
        durable::sync_folder(self.layout().folder())
    }
}
