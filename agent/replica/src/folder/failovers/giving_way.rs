//! The points that a failed-over VM has made give their room to the VM itself, whose images have the same data.
//!
//! The newest of them holds all that the VM has written, so it goes too. The last point that stays is listed once more in
//! its place, with its old time, so that no number is used twice. Everything blocks.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;

use landfall_proto::Refusal;
use landfall_proto::model::{HoldReason, PointName};

use crate::folder::chains::chain::chain;
use crate::folder::manifest::PointEntry;
use crate::folder::store::ReplicaStore;
use crate::image::durable;

/// Enough for a new manifest and the records beside it.
const LIST_BYTES: u64 = 512 << 10;

/// Where the points of a failed-over VM begin.
#[derive(Clone, Copy, Debug)]
pub struct OwnPoints {
    /// The number of the first since its failover.
    pub first: u64,
    /// The number of the first since it was last started from a point.
    pub fork: u64,
    /// That point.
    pub start: PointName,
}

/// The points that can give way.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Surplus {
    /// Their numbers, oldest first.
    pub points: Vec<u64>,
    /// The room that only they take, and the parts above them.
    pub bytes: u64,
}

impl ReplicaStore {
    /// Those of the `own` points that nothing holds, and that no held point is built upon.
    pub fn surplus(&self, own: OwnPoints) -> Result<Surplus, Refusal> {
        let is_unheld = |point: &&PointEntry| {
            let holds = self.shared.holds(point.sequence);
            point.sequence >= own.first && holds.iter().all(|hold| hold.reason == HoldReason::Trail)
        };
        let (mut going, held): (Vec<_>, Vec<_>) = self.manifest.points.iter().partition(is_unheld);
        let needed = self.layers_of(&held)?;
        going.retain(|point| point.disks.iter().any(|disk| !needed.contains(&disk.file)));
        let points = going.iter().map(|point| point.sequence).collect();
        going.extend(self.last_part());
        let size = |name: &String| self.layout().path(name).metadata().map_or(0, |file| 512 * file.blocks());
        let bytes = self.layers_of(&going)?.difference(&needed).map(size).sum();
        Ok(Surplus { points, bytes })
    }

    fn layers_of(&self, points: &[&PointEntry]) -> Result<BTreeSet<String>, Refusal> {
        let mut layers = BTreeSet::new();
        for disk in points.iter().flat_map(|point| &point.disks) {
            layers.extend(chain(self.layout(), &disk.file)?);
        }
        Ok(layers)
    }

    /// Removes the [`ReplicaStore::surplus`], and returns that of the points. The session under way ends.
    pub fn give_way(&mut self, own: OwnPoints) -> Result<Surplus, Refusal> {
        self.refuse_overwritten()?;
        self.check_frozen()?;
        self.check_untouched()?;
        self.overtaken = true;
        let number = self.fork_number()?;
        let surplus = self.surplus(own)?;
        let stays = |point: &PointEntry| !surplus.points.contains(&point.sequence);
        let Some(newest) = self.manifest.newest().filter(|newest| !stays(newest)).cloned() else {
            self.change_points(|points| points.retain(stays))?;
            self.collect()?;
            return self.retain().map(|()| surplus);
        };
        // On a full disk the new list needs the room of the indexes. They are made anew when they are needed.
        let is_full = durable::free_bytes(self.folder())? < LIST_BYTES;
        for disk in newest.disks.iter().filter(|_| is_full) {
            self.trusted.remove(&disk.target);
            durable::remove(&self.layout().index(&disk.target))?;
        }
        let last = self.manifest.points.iter().rfind(|point| point.sequence >= own.fork && stays(point));
        let from = last.map_or(own.start, |point| PointName { sequence: point.sequence, root: point.root });
        self.fork_without(from, number, &surplus.points).map(|()| surplus)
    }
}
