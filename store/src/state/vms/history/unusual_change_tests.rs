//! Holds after an unusual change.

use std::collections::BTreeMap;

use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::level::Level;
use landfall_proto::model::{Command, PointName, SiteChange};
use landfall_proto::unusual_change::{ChangeHold, ChangeStep, UnusualChange};

use crate::state::fixture::{Bench, vm};
use crate::state::vms::values::ChangeHistory;

const UNTIL: UnixMillis = UnixMillis(u64::MAX / 2);

fn point(sequence: u64) -> PointName {
    PointName { sequence, root: Root([1; 32]) }
}

fn step(bench: &mut Bench, step: ChangeStep) {
    bench.ok(Command::Site(Box::new(SiteChange::Changes(vm(1).id, step))));
}

fn warn(bench: &mut Bench, sequence: u64) {
    let (since, point) = (UnixMillis(9), Some((point(sequence), UnixMillis(5))));
    step(bench, ChangeStep::Warn(UnusualChange { since, bytes: 9, previous_maximum: 1, point, until: UNTIL }));
}

fn held(bench: &Bench, now: UnixMillis) -> Vec<u64> {
    bench.state.vm(vm(1).id).change_holds(now).iter().map(|hold| hold.point.sequence).collect()
}

fn with_replica() -> Bench {
    let (mut bench, [r1, r2, _]) = Bench::ready();
    bench.ok(Command::Raise(Level::OWN));
    bench.acknowledged(1, r1, &[r2]);
    bench
}

#[test]
fn later_unusual_write_warning_does_not_evict_a_recovery_point_kept_by_an_earlier_one() {
    let mut bench = with_replica();
    for sequence in [3, 3, 4, 5] {
        warn(&mut bench, sequence);
    }
    assert_eq!(held(&bench, UnixMillis(0)), [3, 4], "a hold was displaced");
    step(&mut bench, ChangeStep::Release(vec![point(3)]));
    warn(&mut bench, 6);
    assert_eq!(held(&bench, UnixMillis(0)), [4, 6]);
    assert!(held(&bench, UNTIL).is_empty());
}

#[test]
fn acknowledging_an_unusual_write_warning_keeps_the_preceding_recovery_point_protected() {
    let mut bench = with_replica();
    warn(&mut bench, 3);
    step(&mut bench, ChangeStep::Acknowledge);
    assert_eq!(bench.state.vm(vm(1).id).change_history().unwrap().warning, None);
    assert_eq!(held(&bench, UnixMillis(0)), [3]);
    let record = bench.state.vm(vm(1).id).replica_record(UnixMillis(0), 1000).unwrap();
    assert_eq!(record.points.held, [ChangeHold { point: point(3), arrived_at: UnixMillis(5), until: UNTIL }]);
}

#[test]
fn retention_hold_on_a_recovery_point_survives_replica_removal() {
    let mut bench = with_replica();
    warn(&mut bench, 3);
    bench.ok(Command::RemoveReplica { vm: vm(1).id, primary: None });
    assert_eq!(held(&bench, UnixMillis(0)), [3]);
}

#[test]
fn write_volume_history_of_a_removed_vm_is_deleted_once_its_retention_holds_expire() {
    let (mut bench, [r1, ..]) = Bench::ready();
    bench.ok(Command::Raise(Level::OWN));
    [1, 2].into_iter().for_each(|number| _ = bench.acknowledged(number, r1, &[]));
    warn(&mut bench, 3);
    let remove = |number| Command::RemoveReplica { vm: vm(number).id, primary: None };
    let changes = |number, step| Command::Site(Box::new(SiteChange::Changes(vm(number).id, step)));
    let measure = changes(2, ChangeStep::Measure { since: UnixMillis(9), day: 0, bytes: 1 });
    let has_row_after = |mut bench: Bench, at: u64, command: Command| {
        bench.at = at;
        bench.ok(command);
        bench.state.vm(vm(1).id).change_history().is_some()
    };
    assert!(has_row_after(bench.clone(), UNTIL.0, measure.clone()), "a replicated VM keeps its history");
    assert!(!has_row_after(bench.clone(), UNTIL.0, remove(1)));

    bench.ok(remove(1));
    for command in [measure, remove(2)] {
        assert!(has_row_after(bench.clone(), UNTIL.0 - 1, command.clone()));
        assert!(!has_row_after(bench.clone(), UNTIL.0, command));
    }
    assert!(!has_row_after(bench, UNTIL.0 - 1, changes(1, ChangeStep::Release(vec![point(3)]))));
}

#[test]
fn write_volume_history_keeps_the_daily_maximum_for_recent_days() {
    let mut history = ChangeHistory::default();
    for day in 0..100 {
        history.measure(day, 7);
        history.measure(day, 2);
    }
    assert_eq!(history.maxima, (64..100).map(|day| (day, 7)).collect::<BTreeMap<u64, u64>>());
}
