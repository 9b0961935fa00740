//! Stores the [parts](landfall_proto::message::part) (batches) of a large transfer on top of the newest point.
//!
//! A part is applied like any change set, but is recorded in a separate file and never listed. A disk that belongs to a
//! point gets overlays; any other disk is written directly to its base. Dropping the parts therefore leaves every point
//! unchanged. All functions perform blocking I/O.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;

use landfall_proto::message::data::ChangeSet;
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Code, Refusal};

use crate::folder::chains::chain;
use crate::folder::layout::PARTS;
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::store::ReplicaStore;
use crate::image::durable;

/// Returns true if `set` is based on a part.
pub(super) fn follows_part(set: &ChangeSet) -> bool {
    set.base.is_some_and(|base| base.is_part())
}

/// Returns the error for a change set that is based on parts which are missing or damaged.
pub(super) fn parts_lost_error() -> Refusal {
    Refusal::new(
        Class::Refused,
        Code::BaseMismatch.word(),
        "earlier batches of this transfer are damaged or missing on the replica host",
    )
    .remedy("Landfall resends the batches automatically")
}

impl ReplicaStore {
    /// Returns true if `set` is based on parts that this replica does not have.
    pub fn lacks_parts_of(&self, set: &ChangeSet) -> bool {
        follows_part(set) && !self.core.is_applied(set) && set.base != self.last_part().map(PointEntry::tip)
    }

    /// Returns true if the file of `disk` is a base image that no point uses, so it may be overwritten.
    pub(super) fn is_base_of_parts(&self, disk: &DiskEntry) -> Result<bool, Refusal> {
        let is_listed =
            self.core.manifest.points.iter().flat_map(|point| &point.disks).any(|entry| entry.file == disk.file);
        let is_protected = is_listed && !(planted::is(Bug::PartOverwritesPoint) && self.is_applying_part());
        Ok(!is_protected && chain::chain(self.layout(), &disk.file)?.len() == 1)
    }

    /// Returns the disk space that dropping the parts would free if the next part does not fit.
    ///
    /// Returns 0 during initial replication, when the parts are the replica's only data, and during a fold, which will
    /// free space when it ends.
    pub fn space_for_parts(&self) -> u64 {
        let may_drop = !self.core.manifest.points.is_empty() && !self.merge_queue.is_folding();
        let Some(last) = self.last_part().filter(|_| may_drop) else { return 0 };
        let files = |entry: &PointEntry| -> Vec<String> {
            entry.disks.iter().flat_map(|disk| chain::chain(self.layout(), &disk.file).unwrap_or_default()).collect()
        };
        let listed: BTreeSet<String> = self.core.manifest.points.iter().flat_map(files).collect();
        let size = |name: &String| self.layout().path(name).metadata().map_or(0, |file| 512 * file.blocks());
        files(last).iter().filter(|name| !listed.contains(*name)).map(size).sum()
    }

    fn is_applying_part(&self) -> bool {
        self.intake.applying.as_ref().is_some_and(|set| set.tip.is_part())
    }

    /// Drops the parts if they cannot lead to a point with `disks`, because a file is missing or a disk has shrunk.
    pub(in crate::folder) fn drop_unusable_parts(&mut self, disks: &[DiskSpec]) -> Result<(), Refusal> {
        let is_useless = |entry: &DiskEntry| {
            disks.iter().any(|disk| disk.target == entry.target && disk.bytes < entry.bytes)
                || chain::chain(self.layout(), &entry.file).is_err()
        };
        match self.last_part().filter(|_| self.intake.applying.is_none()) {
            Some(part) if part.disks.iter().any(is_useless) => self.drop_parts(),
            _ => Ok(()),
        }
    }

    /// Drops the parts, and any change set staged on them, after the content below them was found damaged.
    pub(in crate::folder) fn drop_damaged_parts(&mut self) -> Result<(), Refusal> {
        if self.intake.staging.as_ref().is_some_and(|staging| follows_part(&staging.set)) {
            self.drop_staged()?;
        }
        self.drop_parts()
    }

    /// Drops all parts and frees their space. Reads no data, so it does not delay a failover.
    ///
    /// Keeps the parts if their final change set is fully staged, because that may have been acknowledged.
    pub fn drop_parts(&mut self) -> Result<(), Refusal> {
        let staged = self.intake.staging.as_ref().map(|staging| &staging.set);
        let pending = self.intake.applying.as_ref().or(staged);
        let is_part = pending.is_some_and(|set| set.tip.is_part());
        if !is_part && (self.last_part().is_none() || self.state().staged_whole) {
            return Ok(());
        }
        self.drop_unlisted_data()
    }

    /// Drops all parts and any pending change set, which must not have modified a file of a listed point.
    pub(in crate::folder) fn drop_unlisted_data(&mut self) -> Result<(), Refusal> {
        self.drop_staged()?;
        // Remove the `parts` file first, so that a partly overwritten base never counts as complete.
        durable::remove(&self.layout().path(PARTS))?;
        self.core.parts = None;
        self.intake.trusted_indexes.clear();
        self.merge_queue.abandon();
        durable::sync_folder(self.layout().folder())?;
        self.intake.abandon_commit(&self.core)?;
        if self.verifier.overwritten.is_empty() { self.remove_unused_files() } else { Ok(()) }
    }
}
