//! Holds on replaced points.

use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::level::{Form, Level};
use landfall_proto::model::{Command, ImageName, PointName, SeenDisk, SiteChange};
use landfall_proto::unusual_change::{ChangeStep, DataLoss, Replacement};

use crate::state::fixture::{Bench, vm};
use crate::state::vms::history::holds::DAY_MS;
use crate::state::vms::history::holds::REPLACED_POINT_MS;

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
    bench.state.vm(vm(1).id).replaced_holds(UnixMillis(bench.at)).into_iter().map(|(point, _)| point).collect()
}

fn held_for_losses(bench: &Bench) -> Vec<u64> {
    bench.state.vm(vm(1).id).change_holds(UnixMillis(bench.at)).iter().map(|hold| hold.point.sequence).collect()
}

fn warning(bench: &Bench) -> Option<&DataLoss> {
    bench.state.vm(vm(1).id).change_history()?.loss.0.as_ref()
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
    assert!(!bench.state.vm(vm(1).id).replica().is_some() && warning(&bench).is_none());
    assert_eq!(held(&bench), [3]);
    bench.at += REPLACED_POINT_MS;
    commit(&mut bench, SiteChange::Changes(vm(1).id, ChangeStep::Acknowledge));
    assert!(!bench.state.vm(vm(1).id).replaced_points().is_some());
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
        Vec::from_iter(bench.state.vm(vm(1).id).disks_at(point).unwrap().disks.iter().map(|disk| disk.id))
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
