//! Unconfirmed and damaged points.

use landfall_proto::id::UnixMillis;
use landfall_proto::level::{Form, Level};
use landfall_proto::model::{Command, SiteChange};
use landfall_proto::unusual_change::ComparisonStep::{self, Begin, End, Fail};
use landfall_proto::unusual_change::{ChangeStep, Comparisons};

use crate::state::fixture::{Bench, vm};

/// Returns the confirmed point, the damaged points and the held points after `steps`.
fn after(steps: &[ComparisonStep]) -> (Option<u64>, Vec<u64>, Vec<u64>) {
    let (mut bench, [r1, r2, _]) = Bench::ready();
    bench.ok(Command::Raise(Level::OWN));
    bench.acknowledged(1, r1, &[r2]);
    for step in steps {
        bench.ok(Command::Site(Box::new(SiteChange::Changes(vm(1).id, ChangeStep::Compare(Form, *step)))));
    }
    let record = bench.state.vm(vm(1).id);
    let held = record.replaced_holds(UnixMillis(bench.at)).into_iter().map(|(point, _)| point).collect();
    (record.confirmed_point(), (0..20).filter(|point| record.lacks_writes(*point)).collect(), held)
}

#[test]
fn successful_comparison_leaves_no_damage_and_no_hold() {
    assert_eq!(after(&[Begin(3), Begin(4)]), (Some(3), vec![], vec![]));
    assert_eq!(after(&[Begin(3), End { point: 6, holds_previous: false }]), (None, vec![], vec![]));
}

#[test]
fn successful_comparison_confirms_only_its_last_point() {
    let uncompared = |known: &Comparisons| Vec::from_iter((0..9).filter(|point| known.is_uncompared(*point)));
    let pending = Comparisons::default().after(Begin(3));
    assert_eq!(uncompared(&pending), [4, 5, 6, 7, 8]);
    assert_eq!(uncompared(&pending.clone().after(End { point: 6, holds_previous: false })), [4, 5]);
    assert!(uncompared(&pending.after(End { point: 4, holds_previous: false })).is_empty());
}

#[test]
fn failed_comparison_marks_only_the_unconfirmed_points_and_holds_the_confirmed_one() {
    assert_eq!(after(&[Fail(5)]), (None, vec![], vec![]));
    assert_eq!(after(&[Begin(3), Fail(3)]), (Some(3), vec![], vec![]));
    assert_eq!(after(&[Begin(3), Fail(5)]), (Some(3), vec![4, 5], vec![]));
    let end = End { point: 7, holds_previous: true };
    assert_eq!(after(&[Begin(3), Fail(5), Fail(6), Fail(4), end]), (None, vec![4, 5, 6], vec![3]));
}

#[test]
fn late_steps_of_an_earlier_comparison_change_nothing() {
    let first = [Begin(3), Fail(5), End { point: 6, holds_previous: true }];
    assert_eq!(after(&[&first[..], &[Begin(3)]].concat()), (None, vec![4, 5], vec![3]));
    assert_eq!(after(&[&first[..], &[Begin(6)], &first[..]].concat()), (Some(6), vec![4, 5], vec![3]));
}

#[test]
fn number_of_ranges_is_limited_and_no_doubt_is_forgotten() {
    let steps = |at: u64| [Begin(2 * at), Fail(2 * at + 1), End { point: 2 * at + 2, holds_previous: true }];
    let known = (0..=Comparisons::RANGES_MAX as u64).flat_map(steps).fold(Comparisons::default(), Comparisons::after);
    assert_eq!((known.damaged.len(), known.damaged[0]), (Comparisons::RANGES_MAX, (3, 3)));
    assert_eq!((known.uncompared.len(), known.uncompared[0]), (Comparisons::RANGES_MAX, (1, 3)));
}
