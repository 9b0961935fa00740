//! Matches the disks of an older recovery point to those of a newer one.
//!
//! Points from version 0.3.0 record no disk identity. Their disks are matched by name unless there is evidence that
//! they differ.

use landfall_proto::id::DiskTarget;
use landfall_proto::model::{DiskSpec, KnownDisk, Overlap, SameDisk};
use landfall_store::state::VmRecord;
use landfall_vm::launching::is_disk_of_guest;

/// A recovery point and its disks.
#[derive(Clone, Debug)]
pub struct PointDisks {
    /// The point's sequence number.
    pub sequence: u64,
    /// The disks in the point.
    pub disks: Vec<DiskSpec>,
}

impl PointDisks {
    fn disk_size(&self, target: &DiskTarget) -> Option<u64> {
        self.disks.iter().find(|disk| disk.target == *target).map(|disk| disk.bytes)
    }
}

/// The recorded history of one VM's disks.
#[derive(Clone, Copy, Debug)]
pub struct DiskHistory<'a> {
    /// The VM.
    pub vm: VmRecord<'a>,
    /// The VM's recovery points, oldest first.
    pub points: &'a [PointDisks],
}

/// Compares a disk of the older point with a disk of the newer one. Returns `None` if that would take too long.
pub type Compare<'a> = &'a dyn Fn(&DiskTarget, &DiskTarget) -> Option<Overlap>;

impl DiskHistory<'_> {
    /// Returns the guest disks that are in both the older point `then` and the newer point `now`. A disk that is gone
    /// is continued by a new one of its name that `is_empty`, because that was made to restore into.
    pub fn same_disks(
        &self,
        then: &PointDisks,
        now: &PointDisks,
        compare: Compare<'_>,
        is_empty: impl Fn(&DiskTarget) -> bool,
    ) -> Vec<SameDisk> {
        let can_receive = |old: &DiskTarget, new: &DiskSpec| {
            let is_new = then.disks.iter().all(|other| !self.may_be_same(then, &other.target, now, &new.target));
            new.target == *old && is_new && then.disk_size(old) <= Some(new.bytes) && is_empty(old)
        };
        let match_disk = |old: &DiskTarget| {
            let same = now.disks.iter().find(|new| self.may_be_same(then, old, now, &new.target));
            let new = &same.or_else(|| now.disks.iter().find(|new| can_receive(old, new)))?.target;
            let overlap = compare(old, new);
            let is_recorded = self.recorded_disk(then, old).is_some();
            // Also require a different size: ransomware can replace all of a disk's data, but does not resize it.
            let looks_replaced =
                then.disk_size(old) != now.disk_size(new) && overlap.is_some_and(|overlap| !overlap.keeps_data());
            let image = self.recorded_disk(now, new).and_then(|disk| disk.image);
            (is_recorded || !looks_replaced).then(|| SameDisk { then: old.clone(), now: new.clone(), image, overlap })
        };
        then.disks
            .iter()
            .map(|disk| &disk.target)
            .filter(|old| is_disk_of_guest(old.as_str()))
            .filter_map(match_disk)
            .collect()
    }

    fn recorded_disk(&self, point: &PointDisks, target: &DiskTarget) -> Option<&KnownDisk> {
        self.vm.disks_at(point.sequence)?.disks.iter().find(|disk| disk.target == *target)
    }

    fn may_be_same(&self, then: &PointDisks, old: &DiskTarget, now: &PointDisks, new: &DiskTarget) -> bool {
        let has_name_until = |end: u64| {
            let mut between = self.points.iter().filter(|point| (then.sequence..=end).contains(&point.sequence));
            between.all(|point| point.disk_size(old).is_some())
        };
        let is_forgotten = self.vm.disks_at(then.sequence).is_some_and(|row| row.disks.is_empty());
        match (self.recorded_disk(then, old), self.recorded_disk(now, new)) {
            (Some(old), Some(new)) => old.id == new.id,
            (None, None) => old == new && !is_forgotten && has_name_until(now.sequence),
            (None, Some(new)) => self.vm.disk_rows().next().is_some_and(|row| {
                let had_old_name_first = row.disks.iter().any(|first| first.target == *old && first.id == new.id);
                then.sequence < row.first && had_old_name_first && has_name_until(row.first)
            }),
            (Some(_), None) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(sequence: u64, disks: &[(&str, u64)]) -> PointDisks {
        let disks = disks.iter().map(|(target, bytes)| DiskSpec { target: target.parse().unwrap(), bytes: *bytes });
        PointDisks { sequence, disks: disks.collect() }
    }

    fn same_by_name(points: &[PointDisks], kept_bytes: u64) -> Vec<String> {
        let state = landfall_store::State::default();
        let history = DiskHistory { vm: state.vm(landfall_proto::id::VmId(uuid::Uuid::nil())), points };
        let compare = |_: &DiskTarget, _: &DiskTarget| Some(Overlap { kept_bytes, differing_bytes: 160, new_bytes: 0 });
        let same = history.same_disks(&points[0], points.last().unwrap(), &compare, |_| false);
        same.iter().map(|disk| disk.now.to_string()).collect()
    }

    #[test]
    fn disks_without_id_match_across_recovery_points_by_name_unless_absent_in_between() {
        let both = [("vda", 9), ("vdb", 9)];
        assert_eq!(same_by_name(&[point(1, &both), point(3, &both)], 0), ["vda", "vdb"]);
        assert_eq!(same_by_name(&[point(1, &both), point(2, &both[..1]), point(3, &both)], 0), ["vda"]);
    }

    #[test]
    fn disks_with_same_name_but_different_size_and_data_do_not_match() {
        let points = [point(1, &[("vda", 9)]), point(2, &[("vda", 20)])];
        assert_eq!(same_by_name(&points, 10), ["vda"]);
        assert_eq!(same_by_name(&points, 9), [""; 0]);
    }
}
