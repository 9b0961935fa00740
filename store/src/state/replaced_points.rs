//! Holds a replica's newest point for a week when content that may not descend from it takes its place (invariant R26).
//!
//! Every cause shares this one table: a resync that found differences, a takeover by another primary site, and another
//! version of the VM at a third site. The rows outlast the replication, so disabling and enabling a VM loses no hold.

use landfall_proto::feature;
use landfall_proto::id::{DiskTarget, UnixMillis, VmId};
use landfall_proto::model::{KnownDisk, SeenDisk};
use landfall_proto::unusual_change::{ChangeHold, DataLoss, Replacement};

use super::{Entry, State};

const DAY_MS: u64 = 86_400_000;

/// How long a replaced point is retained. Its operator should notice within a week, and it uses space.
pub const REPLACED_POINT_MS: u64 = 7 * DAY_MS;

/// How many of a VM's latest holds remain, besides the first of each day. Volumes are resynced after each start, so a
/// VM that restarts in a loop would otherwise fill its replica.
pub const LATEST_HOLDS: usize = 3;

fn is_current(since: UnixMillis, now: UnixMillis) -> bool {
    now.0 < since.0.saturating_add(REPLACED_POINT_MS)
}

impl State {
    /// Returns the unexpired holds on replaced points of `vm`: each point's number, and when its hold began.
    pub fn replaced_holds(&self, vm: VmId, now: UnixMillis) -> Vec<(u64, UnixMillis)> {
        self.replaced.get(&vm).into_iter().flatten().copied().filter(|(_, since)| is_current(*since, now)).collect()
    }

    /// Holds the point numbered `point`. Never fails, because a hold must not stall replication.
    pub(super) fn hold_replaced_point(&mut self, entry: Entry, vm: VmId, point: u64) {
        let mut held = self.replaced_holds(vm, entry.at);
        // The week starts again, because the point is still the newest if an earlier transfer has failed.
        held.pop_if(|(number, _)| *number == point);
        if held.iter().all(|(number, _)| *number != point) {
            held.push((point, entry.at));
        }
        let day = |position: usize| held[position].1.0 / DAY_MS;
        let stays = |position: &usize| {
            position + LATEST_HOLDS >= held.len() || (0..*position).all(|earlier| day(earlier) != day(*position))
        };
        self.replaced.put(vm, (0..held.len()).filter(stays).map(|position| held[position]).collect());
    }

    pub(super) fn record_replacement(&mut self, entry: Entry, vm: VmId, replacement: &Replacement) {
        let Replacement { point, arrived_at, next, emptied } = replacement;
        self.hold_replaced_point(entry, vm, point.sequence);
        self.break_forwarded_history(vm, 0);
        let disks_at = |point: u64| self.site.disks_at(vm, point).map_or(Vec::new(), |row| row.disks.to_vec());
        let (before, after) = (disks_at(point.sequence), next.map(disks_at).unwrap_or_default());
        let id_before = |target: &DiskTarget| before.iter().find(|disk| disk.target == *target).map(|disk| disk.id);
        // Disks that have swapped their names have lost nothing.
        let is_renamed =
            |target: &DiskTarget| after.iter().any(|disk| Some(disk.id) == id_before(target) && disk.target != *target);
        let disks: Vec<DiskTarget> = emptied.iter().filter(|target| !is_renamed(target)).cloned().collect();
        if disks.is_empty() {
            return;
        }
        let is_other_disk = |disk: &KnownDisk| disks.contains(&disk.target) && Some(disk.id) == id_before(&disk.target);
        if let Some(next) = next.filter(|_| after.iter().any(is_other_disk)) {
            let identify = |disk: &KnownDisk| SeenDisk {
                target: disk.target.clone(),
                image: disk.image.filter(|_| !is_other_disk(disk)),
                keeps_data: !is_other_disk(disk),
            };
            self.site.record_disks(entry, vm, next, next, &Vec::from_iter(after.iter().map(identify)));
        }
        let hold = ChangeHold { point: *point, arrived_at: *arrived_at, until: ChangeHold::UNTIL_ACKNOWLEDGED };
        self.warn_of_loss(entry, vm, DataLoss { since: entry.at, point: *point, disks }, hold);
    }

    /// Deletes the rows whose holds have all expired.
    pub(super) fn forget_expired_holds(&mut self, now: UnixMillis) {
        if self.level >= feature::DESCENT {
            self.replaced.remove_where(|_, held| !held.iter().any(|(_, since)| is_current(*since, now)));
        }
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Root;
    use landfall_proto::level::{Form, Level};
    use landfall_proto::model::{Command, ImageName, PointName, SiteChange};
    use landfall_proto::unusual_change::ChangeStep;

    use super::super::fixture::{Bench, vm};
    use super::super::unusual_change::{change_history, change_holds};
    use super::*;

    fn with_replica() -> Bench {
        let (mut bench, [r1, r2, _]) = Bench::ready();
        bench.ok(Command::Raise(Level::OWN));
        bench.acknowledged(1, r1, &[r2]);
        bench.at = 100 * DAY_MS;
        bench
    }

    fn commit(bench: &mut Bench, change: SiteChange) {
        bench.ok(Command::Site(Box::new(change)));
    }

    fn replace(bench: &mut Bench, sequence: u64, emptied: &[&str]) {
        let replacement = Replacement {
            point: PointName { sequence, root: Root([1; 32]) },
            arrived_at: UnixMillis(5),
            next: Some(sequence + 1),
            emptied: emptied.iter().map(|disk| disk.parse().unwrap()).collect(),
        };
        commit(bench, SiteChange::Changes(vm(1).id, ChangeStep::Replace(Form, replacement)));
    }

    /// Announces that `point` has these disks, each with the number of its image.
    fn announce(bench: &mut Bench, point: u64, disks: &[(&str, u8)]) {
        let seen = |(target, image): &(&str, u8)| SeenDisk {
            target: target.parse().unwrap(),
            image: Some(ImageName([*image; 8])),
            keeps_data: true,
        };
        commit(bench, SiteChange::Disks { vm: vm(1).id, since: point, disks: disks.iter().map(seen).collect() });
    }

    fn held(bench: &Bench) -> Vec<u64> {
        bench.state.replaced_holds(vm(1).id, UnixMillis(bench.at)).into_iter().map(|(point, _)| point).collect()
    }

    fn held_for_losses(bench: &Bench) -> Vec<u64> {
        change_holds(&bench.state, vm(1).id, UnixMillis(bench.at)).iter().map(|hold| hold.point.sequence).collect()
    }

    fn warning(bench: &Bench) -> Option<&DataLoss> {
        change_history(&bench.state, vm(1).id)?.loss.0.as_ref()
    }

    #[test]
    fn first_hold_of_each_day_and_the_three_latest_remain_for_a_week() {
        let mut bench = with_replica();
        for day in 0..9 {
            bench.at = (100 + day) * DAY_MS + 1000 * (9 - day);
            (0..6).for_each(|restart| replace(&mut bench, 10 * day + restart, &[]));
        }
        assert_eq!(held(&bench), [10, 20, 30, 40, 50, 60, 70, 80, 83, 84, 85]);
        bench.at += REPLACED_POINT_MS;
        assert!(held(&bench).is_empty());
    }

    #[test]
    fn repeated_hold_restarts_the_week_of_the_newest_point_only() {
        let mut bench = with_replica();
        [1, 2].into_iter().for_each(|point| replace(&mut bench, point, &[]));
        bench.at += DAY_MS;
        [1, 2].into_iter().for_each(|point| replace(&mut bench, point, &[]));
        bench.at += REPLACED_POINT_MS - DAY_MS / 2;
        assert_eq!(held(&bench), [2]);
    }

    #[test]
    fn hold_does_not_block_disabling_and_outlasts_the_replica() {
        let mut bench = with_replica();
        replace(&mut bench, 3, &[]);
        let primary = bench.replica(1).primary.clone();
        bench.ok(Command::RemoveReplica { vm: vm(1).id, primary: Some(primary) });
        assert!(!bench.state.replicas.contains(&vm(1).id) && warning(&bench).is_none());
        assert_eq!(held(&bench), [3]);
        bench.at += REPLACED_POINT_MS;
        commit(&mut bench, SiteChange::Changes(vm(1).id, ChangeStep::Acknowledge));
        assert!(!bench.state.replaced.contains(&vm(1).id));
    }

    #[test]
    fn point_before_an_emptied_disk_is_held_until_a_week_after_the_acknowledgement() {
        let mut bench = with_replica();
        replace(&mut bench, 3, &["vda"]);
        replace(&mut bench, 7, &["vda"]);
        bench.at += 60 * DAY_MS;
        assert_eq!(warning(&bench).map(|loss| loss.point.sequence), Some(3), "the warning names the last good point");
        commit(&mut bench, SiteChange::Changes(vm(1).id, ChangeStep::Acknowledge));
        bench.at += REPLACED_POINT_MS - DAY_MS;
        assert_eq!((warning(&bench), held_for_losses(&bench)), (None, vec![3, 7]));
        bench.at += 2 * DAY_MS;
        assert!(held_for_losses(&bench).is_empty());
    }

    #[test]
    fn repeated_losses_of_a_scratch_disk_leave_a_hold_for_the_loss_of_another_disk() {
        for (acknowledges, expected) in [(true, [1, 2, 6, 9]), (false, [1, 2, 3, 9])] {
            let mut bench = with_replica();
            for point in 1..=6 {
                replace(&mut bench, point, &["vdb"]);
                if acknowledges {
                    commit(&mut bench, SiteChange::Changes(vm(1).id, ChangeStep::Acknowledge));
                }
            }
            replace(&mut bench, 9, &["vda"]);
            assert_eq!(held_for_losses(&bench), expected);
        }
    }

    #[test]
    fn emptied_disk_is_another_disk_even_with_the_same_image_but_swapped_disks_are_not() {
        let mut bench = with_replica();
        let ids = |bench: &Bench, point| {
            Vec::from_iter(bench.state.site.disks_at(vm(1).id, point).unwrap().disks.iter().map(|disk| disk.id))
        };
        announce(&mut bench, 1, &[("vda", 1), ("vdb", 2)]);
        let first = ids(&bench, 1);
        announce(&mut bench, 4, &[("vda", 2), ("vdb", 1)]);
        replace(&mut bench, 3, &["vda", "vdb"]);
        assert_eq!((ids(&bench, 4), warning(&bench)), (vec![first[1], first[0]], None));

        replace(&mut bench, 5, &["vdb"]);
        let renewed = ids(&bench, 6);
        assert!(renewed[0] == first[1] && !first.contains(&renewed[1]) && ids(&bench, 5) == ids(&bench, 4));
        replace(&mut bench, 5, &["vdb"]);
        announce(&mut bench, 7, &[("vda", 2), ("vdb", 1)]);
        assert_eq!(ids(&bench, 7), renewed);
    }
}
