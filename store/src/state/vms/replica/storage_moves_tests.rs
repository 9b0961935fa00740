//! Moves of replicas to another storage location.

use landfall_proto::id::MemberId;
use landfall_proto::level::Level;
use landfall_proto::model::{Command, StorageStep};

use crate::state::fixture::{Bench, name, vm};

/// A site that is moving the copies of VM 1 on its first two hosts to `large`.
fn moving() -> (Bench, [MemberId; 3]) {
    let (mut bench, [r1, r2, r3]) = Bench::ready();
    bench.ok(Command::Raise(Level::OWN));
    bench.acknowledged(1, r1, &[r2]);
    apply(&mut bench, StorageStep::Request(name("large")));
    (bench, [r1, r2, r3])
}

/// Commits `step`. Returns the replica's location, and whether it is still moving.
fn apply(bench: &mut Bench, step: StorageStep) -> (String, bool) {
    bench.ok(step.command(vm(1).id));
    (bench.replica(1).storage.to_string(), bench.state.vm(vm(1).id).storage_move().is_some())
}

#[test]
fn storage_location_changes_once_all_copies_have_moved_and_no_host_is_copying() {
    let (mut bench, [r1, r2, r3]) = moving();
    assert_eq!(apply(&mut bench, StorageStep::Arrived(r1, name("large"))), ("default".into(), true));
    let epoch = bench.replica(1).epoch;
    bench.ok(Command::Copy { vm: vm(1).id, epoch, to: Some(r3) });
    assert_eq!(apply(&mut bench, StorageStep::Arrived(r2, name("large"))), ("default".into(), true));
    bench.copied(1, r3);
    assert_eq!(apply(&mut bench, StorageStep::Arrived(r3, name("large"))), ("large".into(), false));
}

#[test]
fn recreated_replica_uses_the_storage_location_it_was_moved_to_until_that_choice_is_reset() {
    let (mut bench, [r1, r2, _]) = moving();
    apply(&mut bench, StorageStep::Arrived(r1, name("large")));
    apply(&mut bench, StorageStep::Arrived(r2, name("large")));
    let remove = Command::RemoveReplica { vm: vm(1).id, primary: None };
    bench.ok(remove.clone());
    bench.acknowledged(1, r1, &[]);
    assert_eq!(bench.replica(1).storage.as_str(), "large");
    bench.ok(remove);
    bench.ok(StorageStep::Request(name("default")).command(vm(1).id));
    bench.acknowledged(1, r1, &[]);
    assert_eq!(bench.replica(1).storage.as_str(), "default");
}

#[test]
fn replica_copy_that_finishes_a_storage_move_after_cancellation_is_moved_back() {
    let (mut bench, [r1, ..]) = moving();
    assert_eq!(apply(&mut bench, StorageStep::Request(name("default"))), ("default".into(), false));
    assert_eq!(apply(&mut bench, StorageStep::Arrived(r1, name("large"))), ("default".into(), true));
    assert!(bench.state.vm(vm(1).id).storage_move().unwrap().is_pending_on(bench.replica(1), r1));
    assert_eq!(apply(&mut bench, StorageStep::Arrived(r1, name("default"))), ("default".into(), false));
}
