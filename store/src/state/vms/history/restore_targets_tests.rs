//! What a primary's restore can and cannot do to the points at the replica site.

use landfall_proto::id::{Root, UnixMillis};
use landfall_proto::level::{Form, Level};
use landfall_proto::model::{Command, Label, PointName, RecoveryStep, SiteChange};

use crate::state::fixture::{Bench, HOUR, vm};
use crate::state::introduced;
use crate::state::vms::history::retention::is_relisting;
use crate::state::vms::history::retention::{PREVIOUS_LABEL, TARGET_LABEL};

const SOON: UnixMillis = UnixMillis(2 * HOUR);
const LATER: UnixMillis = UnixMillis(100 * HOUR);

fn replica_site() -> Bench {
    let (mut bench, [host, ..]) = Bench::ready();
    bench.state.cluster.level = introduced::RECOVERY;
    bench.acknowledged(1, host, &[]);
    bench
}

fn point(sequence: u64) -> PointName {
    PointName { sequence, root: Root([sequence as u8; 32]) }
}

fn pin(sequence: u64) -> Command {
    RecoveryStep::Pin(point(sequence), LATER).command(vm(1).id)
}

fn label(sequence: u64, undoes: bool) -> Command {
    let label = Label { point: point(sequence), text: "other".to_owned(), until: SOON, undoes };
    Command::Site(Box::new(SiteChange::Label(vm(1).id, label)))
}

fn relist(bench: &Bench, from: u64, previous: u64) -> Command {
    let epoch = bench.replica(1).epoch;
    RecoveryStep::Relist { epoch, from: point(from), number: previous + 1, previous: point(previous), until: LATER }
        .command(vm(1).id)
}

/// The points whose label has `text` and is still valid at `time`.
fn labelled(bench: &Bench, text: &str, time: UnixMillis) -> Vec<u64> {
    let labels = bench.state.vm(vm(1).id).labels(time);
    labels.filter(|label| label.text == text).map(|label| label.point.sequence).collect()
}

#[test]
fn only_two_newest_restore_targets_stay_protected_and_they_evict_no_labelled_recovery_point() {
    let mut bench = replica_site();
    for sequence in 1..=8 {
        bench.ok(label(sequence, sequence > 5));
    }
    for sequence in 1..=20 {
        bench.ok(pin(sequence));
    }
    assert_eq!(labelled(&bench, TARGET_LABEL, UnixMillis(0)), [19, 20]);
    assert_eq!(labelled(&bench, "other", UnixMillis(0)), Vec::from_iter(1..=8));
}

#[test]
fn source_of_a_new_vm_neither_displaces_nor_releases_the_target_of_a_restore() {
    let mut bench = replica_site();
    bench.state.cluster.level = Level::OWN;
    let source = |sequence, until| RecoveryStep::PinSource(Form, point(sequence), until).command(vm(1).id);
    let readable = |bench: &Bench| Vec::from_iter(bench.state.vm(vm(1).id).readable_points().map(|it| it.sequence));
    for command in [pin(8), pin(9), source(1, LATER), source(2, LATER)] {
        bench.ok(command);
    }
    assert_eq!(readable(&bench), [8, 9, 2]);
    assert_eq!(bench.refused(relist(&bench, 2, 9)), "run_moved_on");
    bench.ok(source(9, LATER));
    bench.ok(source(9, UnixMillis(0)));
    assert_eq!(readable(&bench), [8, 9]);
}

#[test]
fn republishing_an_old_recovery_point_requires_it_be_a_restore_target_and_keeps_newer_ones() {
    let mut bench = replica_site();
    assert_eq!(bench.refused(relist(&bench, 2, 5)), "run_moved_on");
    bench.ok(pin(2));
    bench.ok(relist(&bench, 2, 5));
    let fork = bench.state.vm(vm(1).id).fork().unwrap();
    assert!(is_relisting(&fork));
    assert_eq!((fork.from, fork.number), (point(2), 6));
    let stays = bench.state.vm(vm(1).id).own_stays();
    assert!((1..=6).all(|sequence| stays.iter().all(|stay| !stay.abandons(sequence))));
    assert_eq!(labelled(&bench, PREVIOUS_LABEL, SOON), [5]);
}

#[test]
fn replica_site_admin_can_unprotect_a_recovery_point_reserved_for_a_restore() {
    let mut bench = replica_site();
    bench.ok(pin(2));
    bench.ok(pin(3));
    // `point remove` commits this.
    bench.ok(Command::Site(Box::new(SiteChange::Unlabel(vm(1).id, vec![point(2)]))));
    assert_eq!(Vec::from_iter(bench.state.vm(vm(1).id).pinned_points()), [point(3)]);
    assert_eq!(bench.refused(relist(&bench, 2, 5)), "run_moved_on");
}

fn keep(sequence: u64, until: UnixMillis) -> Command {
    RecoveryStep::KeepPrevious(point(sequence), until).command(vm(1).id)
}

#[test]
fn last_recovery_point_before_a_restore_is_kept_after_its_other_labels_expire() {
    let mut bench = replica_site();
    bench.ok(label(5, false));
    bench.ok(pin(5));
    for until in [SOON, LATER, SOON] {
        bench.ok(keep(5, until));
    }
    assert_eq!(labelled(&bench, PREVIOUS_LABEL, UnixMillis(0)), [5]);
    assert_eq!(labelled(&bench, PREVIOUS_LABEL, SOON), [5]);
}

#[test]
fn restore_succeeds_at_the_limit_of_undo_recovery_points_and_keeps_the_existing_ones() {
    let mut bench = replica_site();
    for sequence in 1..=5 {
        bench.ok(keep(sequence, LATER));
    }
    assert_eq!(labelled(&bench, PREVIOUS_LABEL, SOON), [1, 2]);
}
