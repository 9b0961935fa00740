//! Which recovery points a VM descends from after a failover and a failback.

use landfall_proto::level::Level;
use landfall_proto::model::{Command, FailoverStep, HistoryStep, Loss, PointName, SiteChange, TakenIn};

use crate::state::fixture::{Bench, R1};
use crate::state::vms::history::disks_tests::{disks_command, seen};
use crate::state::vms::operation::reversal_tests::{POINT, VM, id, replica, returns, step, vm_id};

fn fail_over(site: &mut Bench, number: u128, sequence: u64) {
    let epoch = site.replica(VM).epoch;
    let point = PointName { sequence, ..POINT };
    site.ok(step(FailoverStep::Unplanned {
        epoch,
        id: id(number),
        point,
        loss: Loss::default(),
        if_died: Default::default(),
    }));
}

/// Reverses failover `number` and moves the VM home. Its disks at this site become `point`.
fn fail_back(site: &mut Bench, number: u128, point: u64) {
    site.ok(step(FailoverStep::Complete { id: id(number) }));
    site.ok(step(FailoverStep::Reverse { id: id(number) }));
    site.ok(step(FailoverStep::Reversed { id: id(number) }));
    let back = id(number + 100);
    let epoch = site.state.vm(vm_id()).primary().unwrap().sender_epoch;
    site.ok(site.claims(VM, R1, epoch, false));
    site.ok(step(FailoverStep::Depart { id: back }));
    site.ok(step(FailoverStep::Release { id: back, point: POINT }));
    site.ok(step(FailoverStep::Departed { id: back }));
    site.ok(returns(number + 100, Some(id(number)), false));
    let taken = TakenIn { point, is_abandoned: false, disks: vec![seen("vda", "overlay", true)] };
    site.ok(Command::Site(Box::new(SiteChange::History(vm_id(), HistoryStep::TakenIn(back, taken)))));
}

fn site() -> Bench {
    let mut site = replica();
    site.state.cluster.level = Level(6);
    site.ok(disks_command(1, &[seen("vda", "a", true)]));
    site
}

fn abandoned(site: &Bench) -> Vec<u64> {
    let stays = site.state.vm(vm_id()).own_stays();
    (1..=12).filter(|point| stays.iter().any(|stay| stay.abandons(*point))).collect()
}

#[test]
fn failover_to_older_recovery_point_marks_later_ones_abandoned_and_keeps_disk_identity() {
    let mut site = site();
    fail_over(&mut site, 1, 3);
    assert_eq!(abandoned(&site), Vec::from_iter(4..=12));
    fail_back(&mut site, 1, 7);
    assert_eq!(abandoned(&site), [4, 5, 6]);
    let disk = |point| site.state.vm(vm_id()).disks_at(point).unwrap().disks[0].id;
    assert_eq!(disk(7), disk(3));
}

#[test]
fn cancelled_failover_marks_no_recovery_points_as_abandoned() {
    let mut site = site();
    fail_over(&mut site, 1, 3);
    site.ok(step(FailoverStep::Withdraw { id: id(1) }));
    site.ok(step(FailoverStep::Withdrawn { id: id(1) }));
    assert_eq!(abandoned(&site), [0; 0]);
}

#[test]
fn failover_to_recovery_point_on_abandoned_timeline_makes_that_timeline_current() {
    let mut site = site();
    fail_over(&mut site, 1, 3);
    fail_back(&mut site, 1, 7);
    fail_over(&mut site, 2, 5);
    assert_eq!(abandoned(&site), Vec::from_iter(6..=12));
}
