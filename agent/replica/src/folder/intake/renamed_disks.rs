//! Tracks disks that were renamed since the newest point, so that a bus change (hda to vda) keeps the disk's data.
//!
//! Disks are matched by size and order only, so every node with the same point and change set gets the same result. A
//! wrong match only increases the amount of data to send. A disk that is smaller than its namesake is a new disk.

use std::collections::BTreeMap;

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::model::DiskSpec;

use super::Intake;
use crate::folder::core::Core;
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::image::durable;

/// Maps each new disk name to the name of a removed disk of the same size.
fn match_renamed_disks(newest: &PointEntry, disks: &[DiskSpec]) -> BTreeMap<DiskTarget, DiskTarget> {
    let is_gone = |entry: &&DiskEntry| !disks.iter().any(|disk| disk.target == entry.target);
    let mut gone: Vec<&DiskEntry> = newest.disks.iter().filter(is_gone).collect();
    let new = disks.iter().filter(|disk| newest.disk(&disk.target).is_none());
    let pair = |disk: &DiskSpec| {
        let at = gone.iter().position(|entry| entry.bytes == disk.bytes)?;
        Some((disk.target.clone(), gone.remove(at).target.clone()))
    };
    new.filter_map(pair).collect()
}

impl Intake {
    /// Matches the VM's current disk names to the newest content, and renames the indexes of renamed disks.
    pub(in crate::folder) fn track_disk_renames(&mut self, core: &Core, disks: &[DiskSpec]) -> Result<(), Refusal> {
        let renames = core.top_entry().map(|newest| match_renamed_disks(newest, disks)).unwrap_or_default();
        for (new_name, old_name) in renames.iter().filter(|(new_name, _)| !self.renamed_disks.contains_key(*new_name)) {
            let (from, to) = (core.layout().index(old_name), core.layout().index(new_name));
            if from.exists() {
                durable::rename(&from, &to)?;
            }
            if self.trusted_indexes.remove(old_name) {
                self.trusted_indexes.insert(new_name.clone());
            }
        }
        self.renamed_disks = renames;
        let is_smaller = |disk: &&DiskSpec| {
            core.top_entry().and_then(|newest| newest.disk(&disk.target)).is_some_and(|old| disk.bytes < old.bytes)
        };
        let smaller: BTreeMap<DiskTarget, u64> =
            disks.iter().filter(is_smaller).map(|disk| (disk.target.clone(), disk.bytes)).collect();
        // The old and the new disk share the name of their index.
        let has_changed = |target: &&DiskTarget| smaller.get(*target) != self.smaller_disks.get(*target);
        for target in smaller.keys().chain(self.smaller_disks.keys()).filter(has_changed) {
            self.filling.remove(target);
            self.trusted_indexes.remove(target);
        }
        self.smaller_disks = smaller;
        Ok(())
    }

    /// Returns a disk's entry in the newest point or last part, following a rename.
    pub(in crate::folder) fn top_disk(&self, core: &Core, target: &DiskTarget) -> Option<DiskEntry> {
        let newest = core.top_entry()?;
        let by_old_name = || newest.disk(self.renamed_disks.get(target)?);
        let is_replaced = |entry: &&DiskEntry| {
            self.smaller_disks.get(target).is_some_and(|smaller_bytes| *smaller_bytes < entry.bytes)
        };
        let entry = newest.disk(target).or_else(by_old_name).filter(|entry| !is_replaced(entry));
        entry.map(|entry| DiskEntry { target: target.clone(), ..entry.clone() })
    }
}
