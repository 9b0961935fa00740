//! The core of an open replica: its folder, the manifest, and the parts (batches) on top of the newest point.

use std::path::Path;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::{Class, Refusal};

use super::identity::FolderIdentity;
use super::layout::{Layout, MANIFEST, PARTS};
use super::manifest::{Manifest, PointEntry};
use super::open_check::load_manifest;
use super::pins::{FolderLock, Pin, Shared, Wants};
use super::reading::export::PinnedPoint;
use crate::codes;
use crate::image::durable;

/// What all other components of a store work on. Methods perform blocking I/O.
#[derive(Debug)]
pub(super) struct Core {
    pub(super) shared: Arc<Shared>,
    pub(super) manifest: Manifest,
    pub(super) parts: Option<Parts>,
    pub(super) identity: FolderIdentity,
    _lock: FolderLock,
}

/// The result of the parts applied so far.
#[derive(Clone, Debug)]
pub(super) struct Parts {
    /// The point that the parts build on. They are obsolete once a different point is the newest.
    base_point: Option<Tip>,
    last: PointEntry,
}

impl Core {
    /// Locks `folder` and loads its manifest.
    pub(super) fn open(folder: &Path, vm: VmId, wants: Arc<dyn Wants>) -> Result<Self, Refusal> {
        let layout = Layout::new(folder);
        let identity = FolderIdentity::read(folder)?;
        let lock = FolderLock::acquire(&layout)?;
        let manifest = load_manifest(&layout, vm)?;
        Ok(Self { shared: Shared::new(layout, wants), manifest, parts: None, identity, _lock: lock })
    }

    pub(super) fn layout(&self) -> &Layout {
        &self.shared.layout
    }

    pub(super) fn folder(&self) -> &Path {
        self.layout().folder()
    }

    pub(super) fn pin(&self, sequence: Option<u64>) -> Result<PinnedPoint, Refusal> {
        let entry = match sequence {
            Some(sequence) => self.manifest.point(sequence),
            None => self.manifest.newest(),
        };
        let Some(entry) = entry else {
            let name = sequence.map_or_else(|| "newest".to_owned(), |sequence| sequence.to_string());
            return Err(Refusal::not_found("point", &name)
                .remedy("run `landfall point list` to see the available recovery points"));
        };
        let pin = Pin::new(&self.shared, vec![entry.sequence], false);
        Ok(PinnedPoint::new(pin, self.manifest.vm, entry.clone()))
    }

    pub(super) fn save_manifest(&self) -> Result<(), Refusal> {
        self.identity.ensure_unchanged()?;
        self.manifest.save(&self.layout().path(MANIFEST))
    }

    /// Saves the manifest if it differs from `before`. Rolls back if saving fails.
    pub(super) fn save_changes(&mut self, before: Manifest) -> Result<(), Refusal> {
        if self.manifest == before { Ok(()) } else { self.save_manifest().inspect_err(|_| self.manifest = before) }
    }

    /// Applies `change` to the list of points and saves the manifest. Rolls back if saving fails.
    pub(super) fn change_points(&mut self, change: impl FnOnce(&mut Vec<PointEntry>)) -> Result<(), Refusal> {
        let before = self.manifest.points.clone();
        change(&mut self.manifest.points);
        self.save_manifest().inspect_err(|_| self.manifest.points = before)
    }

    /// Fails if a reader has frozen the replica. This also stops a change set that started before the freeze.
    pub(super) fn ensure_not_frozen(&self) -> Result<(), Refusal> {
        if self.shared.is_frozen() {
            return Err(Refusal::new(Class::Unreachable, codes::FROZEN, "the replica is being moved to another host")
                .remedy("wait for the move to finish, then try again"));
        }
        Ok(())
    }

    /// Loads the `parts` file, which has the manifest format. If the file is damaged, the parts are sent again.
    pub(super) fn load_parts(&mut self) {
        let record = Manifest::load(&self.layout().path(PARTS)).ok().flatten();
        self.parts = record.and_then(|mut record| {
            let last = record.points.pop().filter(|last| last.tip().is_part())?;
            Some(Parts { base_point: record.newest().map(PointEntry::tip), last })
        });
    }

    /// Durably records `last` as the latest part. Its files must be complete.
    pub(super) fn record_part(&mut self, last: PointEntry) -> Result<(), Refusal> {
        let newest = self.manifest.newest();
        let points = newest.into_iter().chain([&last]).cloned().collect();
        Manifest { points, ..Manifest::empty(self.manifest.vm) }.save(&self.layout().path(PARTS))?;
        self.parts = Some(Parts { base_point: newest.map(PointEntry::tip), last });
        if std::mem::take(&mut self.manifest.filling).is_empty() { Ok(()) } else { self.save_manifest() }
    }

    /// Removes the `parts` file once a point has completed the transfer. If the file returns, it is obsolete.
    pub(super) fn remove_finished_parts(&mut self) -> Result<(), Refusal> {
        if self.parts.is_some() && self.last_part().is_none() {
            durable::remove(&self.layout().path(PARTS))?;
            self.parts = None;
        }
        Ok(())
    }

    pub(super) fn last_part(&self) -> Option<&PointEntry> {
        let newest = self.manifest.newest().map(PointEntry::tip);
        self.parts.as_ref().filter(|parts| parts.base_point == newest).map(|parts| &parts.last)
    }

    /// Returns the base for the next change set: the latest part, or else the newest point.
    pub(super) fn top_entry(&self) -> Option<&PointEntry> {
        self.last_part().or(self.manifest.newest())
    }

    /// Returns the listed points, followed by the latest part.
    pub(super) fn entries(&self) -> impl Iterator<Item = &PointEntry> {
        self.manifest.points.iter().chain(self.last_part())
    }

    /// Returns true if the newest content needs a resync. Parts on top of a point that failed verification do not,
    /// because they were verified against its actual content.
    pub(super) fn is_top_doubted(&self) -> bool {
        self.manifest.doubted && self.last_part().is_none()
    }

    /// Returns true if `set` or a later change set has already been applied.
    pub(super) fn is_applied(&self, set: &ChangeSet) -> bool {
        self.manifest.newest().is_some_and(|point| point.sequence >= set.tip.point_number())
            || self.last_part().is_some_and(|part| match set.tip.is_part() {
                true => part.sequence >= set.tip.sequence,
                false => part.tip().point_number() > set.tip.sequence,
            })
    }

    pub(super) fn record_remote_points(&mut self, remote: &[Point]) {
        let newest = self.manifest.newest().map_or(0, |point| point.sequence);
        for point in remote.iter().filter(|point| point.sequence > newest) {
            if !self.manifest.elsewhere.iter().any(|recorded| recorded.sequence == point.sequence) {
                let point = Point { copies: point.copies.clone(), state: PointState::Unreachable, ..*point };
                self.manifest.elsewhere.push(point);
            }
        }
        self.manifest.elsewhere.sort_by_key(|point| point.sequence);
        self.trim_remote_points();
    }

    /// Drops points of other nodes once retention would have expired them here, counting newer points on any node.
    pub(super) fn trim_remote_points(&mut self) {
        let keep = usize::from(self.manifest.recovery_points) + 1;
        let local = self.manifest.points.iter().map(|point| point.sequence);
        let sequences: Vec<u64> = local.chain(self.manifest.elsewhere.iter().map(|point| point.sequence)).collect();
        let newer_than = |sequence: u64| sequences.iter().filter(|other| **other > sequence).count();
        self.manifest.elsewhere.retain(|point| newer_than(point.sequence) < keep);
    }
}
