//! Tracks disks that were renamed since the newest point, so that a bus change (hda to vda) keeps the disk's data.
//!
//! Disks are matched by size and order only, so every node with the same point and change set gets the same result. A
//! wrong match only increases the amount of data to send.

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
        Ok(())
    }

    /// Returns a disk's entry in the newest point or last part, following a rename.
    pub(in crate::folder) fn top_disk(&self, core: &Core, target: &DiskTarget) -> Option<DiskEntry> {
        let newest = core.top_entry()?;
        let by_old_name = || newest.disk(self.renamed_disks.get(target)?);
        newest.disk(target).or_else(by_old_name).map(|entry| DiskEntry { target: target.clone(), ..entry.clone() })
    }
}
