//! Tracks the identity of a VM's disks across recovery points. A row applies from its point up to the next row.
//!
//! A disk keeps its identity if its image is attached under another target name, or if its target gets a new image with
//! the same data. The identity ends at the first point without the disk. A disk that is attached but excluded from
//! replication stays in the rows under a placeholder name, so it keeps its identity until it is included again.

use landfall_proto::Refusal;
use landfall_proto::id::{Position, VmId};
use landfall_proto::model::{DiskId, ImageName, KnownDisk, SeenDisk};

use super::{Entry, SiteState, State};
use crate::limits;

/// The start of the placeholder names. No point has a disk of such a name, so a restore never matches one.
const EXCLUDED_PREFIX: &str = "landfall-excluded-";

/// Appends the `images` that the VM has attached but does not replicate. Only the same image continues such a disk,
/// because nothing is known about its data.
pub fn append_excluded_disks(seen: &mut Vec<SeenDisk>, images: impl IntoIterator<Item = ImageName>) {
    let placeholder = |(number, image): (usize, ImageName)| {
        let target = format!("{EXCLUDED_PREFIX}{number}").parse().ok()?;
        Some(SeenDisk { target, image: Some(image), keeps_data: false })
    };
    let room = limits::DISKS.saturating_sub(seen.len());
    seen.extend(images.into_iter().take(room).enumerate().filter_map(placeholder));
}

/// Returns true if `disk` was recorded by [`append_excluded_disks`].
pub(super) fn is_excluded(disk: &KnownDisk) -> bool {
    disk.target.as_str().starts_with(EXCLUDED_PREFIX)
}

/// The disks shared by a range of recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskRow<'a> {
    /// The number of the first point in the range.
    pub first: u64,
    /// The disks, or empty if their record was pruned.
    pub disks: &'a [KnownDisk],
}

/// Assigns each disk in `seen` the ID of the matching disk in `before`, or a new ID based on the log position `now`.
fn assign_disk_ids(before: &[KnownDisk], seen: &[SeenDisk], now: Position) -> Vec<KnownDisk> {
    let has_image = |old: &KnownDisk, disk: &SeenDisk| old.image.is_some() && old.image == disk.image;
    let mut used_ids = Vec::new();
    let mut identified = Vec::new();
    for (place, disk) in (0..).zip(seen) {
        let by_image = before.iter().find(|old| has_image(old, disk));
        let has_moved = |old: &&KnownDisk| seen.iter().any(|other| has_image(old, other));
        let by_data = before.iter().find(|old| old.target == disk.target && disk.keeps_data && !has_moved(old));
        let existing_id = by_image.or(by_data).map(|old| old.id).filter(|id| !used_ids.contains(id));
        let id = existing_id.unwrap_or(DiskId { first_seen: now, place });
        used_ids.push(id);
        identified.push(KnownDisk { id, target: disk.target.clone(), image: disk.image });
    }
    identified
}

impl SiteState {
    /// Returns the disk history of `vm`, oldest first.
    pub fn disk_rows(&self, vm: VmId) -> impl DoubleEndedIterator<Item = DiskRow<'_>> {
        self.disks.range((vm, 0)..=(vm, u64::MAX)).map(|((_, first), disks)| DiskRow { first: *first, disks })
    }

    /// Returns the row that covers `point`, or `None` if the point predates all rows.
    pub fn disks_at(&self, vm: VmId, point: u64) -> Option<DiskRow<'_>> {
        self.disk_rows(vm).rfind(|row| row.first <= point)
    }

    /// Records the disks that are `seen` in `point`, which descends from the point `parent`.
    pub(super) fn record_disks(&mut self, entry: Entry, vm: VmId, point: u64, parent: u64, seen: &[SeenDisk]) {
        let before = self.disks_at(vm, parent).map_or(&[][..], |row| row.disks);
        let disks = assign_disk_ids(before, seen, entry.position);
        // Rows from `point` on are stale: their numbers are being reused, or their change set was abandoned.
        let stale: Vec<u64> = self.disk_rows(vm).map(|row| row.first).filter(|first| *first >= point).collect();
        stale.into_iter().for_each(|first| _ = self.disks.take(&(vm, first)));
        let is_same = |old: &KnownDisk, new: &KnownDisk| old.id == new.id && old.target == new.target;
        let has_same_disks = |row: &DiskRow<'_>| {
            row.disks.len() == disks.len() && row.disks.iter().zip(&disks).all(|(old, new)| is_same(old, new))
        };
        let first = self.disks_at(vm, point).filter(has_same_disks).map_or(point, |row| row.first);
        self.disks.put((vm, first), disks);
        let rows: Vec<u64> = self.disk_rows(vm).map(|row| row.first).filter(|first| *first > 0).collect();
        if let Some(oldest) = rows.first().filter(|_| rows.len() > limits::DISK_CHANGES) {
            self.disks.take(&(vm, *oldest));
            self.disks.put((vm, 0), Vec::new());
        }
    }
}

impl State {
    /// Returns true if recording the disks `seen` for `point` would change the state.
    pub fn are_new_disks(&self, vm: VmId, point: u64, seen: &[SeenDisk]) -> bool {
        let is_known =
            |row: DiskRow<'_>| row.first <= point && assign_disk_ids(row.disks, seen, self.applied) == row.disks;
        !self.site.disk_rows(vm).next_back().is_some_and(is_known) || self.site.has_stay_beyond(vm, point)
    }

    pub(super) fn record_primary_disks(
        &mut self,
        entry: Entry,
        vm: VmId,
        point: u64,
        seen: &[SeenDisk],
    ) -> Result<(), Refusal> {
        self.require_replica(vm)?;
        self.refuse_promoted(vm)?;
        self.refuse_returning(vm)?;
        if seen.len() > limits::DISKS || point == 0 {
            return Err(Refusal::invalid("disks", &seen.len().to_string(), "name at most 128 disks of a point"));
        }
        self.prune_point_history();
        self.site.end_stays_at(vm, point);
        self.site.record_disks(entry, vm, point, point - 1, seen);
        Ok(())
    }

    /// Prunes the disk history and stays (periods of running here) of unreplicated VMs once the tables are large. Until
    /// then these records outlive the replica, as its files do.
    pub(super) fn prune_point_history(&mut self) {
        if self.site.disks.len() + self.site.stays.len() < 4 * limits::REPLICAS {
            return;
        }
        let is_unreplicated = |vm: &VmId| self.replicated(*vm).is_none();
        let rows: Vec<(VmId, u64)> = self.site.disks.keys().filter(|(vm, _)| is_unreplicated(vm)).copied().collect();
        let stays: Vec<VmId> = self.site.stays.keys().copied().filter(is_unreplicated).collect();
        rows.iter().for_each(|row| _ = self.site.disks.take(row));
        stays.iter().for_each(|vm| _ = self.site.stays.take(vm));
    }
}

#[cfg(test)]
#[path = "disks_tests.rs"]
pub(super) mod tests;
