//! Disks that have another name since the newest point: one that changes its bus (hda becomes vda) keeps its content.
//!
//! Which disk is which is told by size and order alone, so that every node that has the point and the change set finds
//! the same. Where that is wrong more of it differs, and is sent; nothing else follows.

use std::collections::BTreeMap;

use landfall_proto::Refusal;
use landfall_proto::id::DiskTarget;
use landfall_proto::model::DiskSpec;

use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::store::ReplicaStore;
use crate::image::durable;

impl ReplicaStore {
    /// Takes in what the disks of the VM are called now. The index of one that has another name goes with it.
    pub(in crate::folder) fn follow_names(&mut self, disks: &[DiskSpec]) -> Result<(), Refusal> {
        let moved = self.top().map(|newest| renamed(newest, disks)).unwrap_or_default();
        for (now, before) in moved.iter().filter(|(now, _)| !self.moved.contains_key(*now)) {
            let (from, to) = (self.layout().index(before), self.layout().index(now));
            if from.exists() {
                durable::rename(&from, &to)?;
            }
            if self.trusted.remove(before) {
                self.trusted.insert(now.clone());
            }
        }
        self.moved = moved;
        Ok(())
    }

    /// A disk of the content on top, under whatever name.
    pub(in crate::folder) fn listed(&self, target: &DiskTarget) -> Option<DiskEntry> {
        let newest = self.top()?;
        let before = || newest.disk(self.moved.get(target)?);
        newest.disk(target).or_else(before).map(|entry| DiskEntry { target: target.clone(), ..entry.clone() })
    }

    /// Whether a disk had another name at the newest point.
    pub fn is_renamed(&self, target: &DiskTarget) -> bool {
        self.moved.contains_key(target)
    }
}

/// The disks that are new by their name, each with the name of one that is gone and was as large.
fn renamed(newest: &PointEntry, disks: &[DiskSpec]) -> BTreeMap<DiskTarget, DiskTarget> {
    let is_gone = |entry: &&DiskEntry| !disks.iter().any(|disk| disk.target == entry.target);
    let mut gone: Vec<&DiskEntry> = newest.disks.iter().filter(is_gone).collect();
    let new = disks.iter().filter(|disk| newest.disk(&disk.target).is_none());
    let pair = |disk: &DiskSpec| {
        let at = gone.iter().position(|entry| entry.bytes == disk.bytes)?;
        Some((disk.target.clone(), gone.remove(at).target.clone()))
    };
    new.filter_map(pair).collect()
}
