//! Replicas: authorization, placement, moves and host removal.

use std::collections::BTreeSet;

use landfall_proto::id::{Epoch, MemberId};
use landfall_proto::level::{Level, Since};
use landfall_proto::model::{Adapter, AdapterKind, Command, DiskSpec, Frequency, Outcome, Stop};

use crate::state::fixture::{Bench, cap, entry, name, peer, vm};

fn place_again(number: u128, primary: char, host: MemberId, instead_of: Option<Epoch>) -> Command {
    Command::Place {
        vm: Box::new(vm(number)),
        primary: cap(primary),
        host,
        frequency: Frequency::QuarterHour,
        recovery_points: 2,
        instead_of,
        lineage: None,
        allocated: Default::default(),
    }
}

fn created(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Placed { created: true, .. })
}

#[test]
fn new_replica_gets_trust_group_and_storage_of_matching_authorization() {
    let (mut bench, [_, r2, _]) = Bench::ready();
    let epoch = bench.place(1, r2);
    let replica = bench.replica(1);
    assert_eq!((replica.host, replica.epoch), (r2, epoch));
    assert_eq!((replica.trust_group.as_str(), replica.storage.as_str()), ("T1", "default"));
    assert!(!replica.acknowledged && replica.in_sync.is_empty());
}

#[test]
fn invalid_replica_creation_request_is_rejected_with_field_and_remedy() {
    let (mut bench, [r1, ..]) = Bench::ready();
    bench.ok(Command::Pair { peer: Box::new(peer('q', 1)), ticket: None });
    let refusal = bench.run(bench.place_command(1, 'q', r1)).unwrap_err();
    assert_eq!((refusal.code.as_str(), refusal.field.as_deref()), ("unauthorized_primary", Some("primary")));
    assert!(refusal.remedy.unwrap().contains("landfall authorization add q-broker-cap.contoso.com"));
    let witness = bench.witness("rw", 9);
    assert_eq!(bench.refused(bench.place_command(1, 'p', witness)), "witness");
    assert_eq!(bench.refused(bench.place_command(1, 'p', MemberId::from_number(99))), "not_a_member");
    bench.set(&[("replication_enabled", "false")]);
    assert_eq!(bench.refused(bench.place_command(1, 'p', r1)), "replication_disabled");
}

#[test]
fn vm_with_invalid_disks_or_adapters_is_rejected() {
    let (mut bench, [r1, ..]) = Bench::ready();
    let disk = |target: &str, bytes| DiskSpec { target: name(target), bytes };
    let adapter = |mac: &str| Adapter {
        name: "eth0".into(),
        kind: AdapterKind::Synthetic,
        mac: mac.into(),
        network: Default::default(),
    };
    let mut bad = Vec::new();
    for disks in
        [vec![], vec![disk("vda", 0)], vec![disk("vdb", 1), disk("vda", 1)], vec![disk("vda", 1), disk("vda", 2)]]
    {
        let mut vm = vm(1);
        vm.disks = disks;
        bad.push(vm);
    }
    for adapters in [vec![adapter("52:54")], vec![adapter("52:54:00:aa:bb:01"), adapter("52:54:00:aa:bb:02")]] {
        let mut vm = vm(1);
        vm.adapters = adapters;
        bad.push(vm);
    }
    for spec in bad {
        let wish = Command::Place {
            vm: Box::new(spec.clone()),
            primary: cap('p'),
            host: r1,
            frequency: Frequency::HalfMinute,
            recovery_points: 0,
            instead_of: None,
            lineage: None,
            allocated: Default::default(),
        };
        assert_eq!(bench.refused(wish), "invalid_value", "{spec:?}");
    }
}

#[test]
fn repeated_replica_creation_changes_the_host_only_if_replica_is_empty_and_request_is_current() {
    let (mut bench, [r1, r2, r3]) = Bench::ready();
    let first = bench.place(1, r1);
    let outcome = bench.ok(place_again(1, 'p', r2, None));
    assert!(!created(&outcome));
    assert_eq!((bench.replica(1).host, bench.replica(1).epoch), (r1, first));
    assert_eq!(bench.replica(1).recovery_points, 2, "the wish of the primary holds");

    assert!(created(&bench.ok(place_again(1, 'p', r2, Some(first)))), "its host did not answer");
    let second = bench.replica(1).epoch;
    assert!(second > first && bench.replica(1).host == r2);
    assert!(!created(&bench.ok(place_again(1, 'p', r3, Some(first)))), "decided on an older epoch");
    bench.ok(Command::Acknowledged { vm: vm(1).id, epoch: second });
    assert!(!created(&bench.ok(place_again(1, 'p', r3, Some(second)))), "what is acknowledged is not simply elsewhere");
    assert_eq!(bench.replica(1).host, r2);
}

#[test]
fn changing_the_primary_site_of_a_replica_requires_the_same_trust_group() {
    let (mut bench, [r1, r2, _]) = Bench::ready();
    bench.place(1, r1);
    bench.ok(Command::Pair { peer: Box::new(peer('q', 1)), ticket: None });
    bench.ok(Command::Authorize(entry("q-broker-cap.contoso.com", "T2")));
    assert_eq!(bench.refused(place_again(1, 'q', r2, None)), "wrong_trust_group");
    let respecify = Command::Respecify { vm: Box::new(vm(1)), primary: cap('q') };
    assert_eq!(bench.refused(respecify.clone()), "wrong_trust_group");
    let remove = Command::RemoveReplica { vm: vm(1).id, primary: Some(cap('q')) };
    assert_eq!(bench.refused(remove.clone()), "wrong_trust_group");
    bench.ok(Command::Authorize(entry("q-broker-cap.contoso.com", "T1")));
    assert_eq!(bench.refused(remove.clone()), "other_primary", "only the present one ends it");
    assert!(!created(&bench.ok(place_again(1, 'q', r2, None))));
    assert_eq!(bench.replica(1).primary, cap('q'), "the replica is bound to its primary of now");
    bench.ok(respecify);
    bench.ok(remove.clone());
    assert_eq!(bench.refused(remove), "not_found");
}

/// p and q may replicate here, by entries of one trust group; p has a replica.
fn two_primaries() -> (Bench, [MemberId; 3]) {
    let (mut bench, members) = Bench::ready();
    bench.ok(Command::Pair { peer: Box::new(peer('q', 1)), ticket: None });
    bench.ok(Command::Authorize(entry("q-broker-cap.contoso.com", "T1")));
    bench.acknowledged(1, members[0], &[]);
    (bench, members)
}

#[test]
fn in_an_upgraded_cluster_a_replica_changes_primary_site_only_by_explicit_takeover() {
    let (mut bench, [r1, r2, _]) = two_primaries();
    let mut older = bench.clone();
    bench.ok(Command::Raise(Level(2)));
    let epoch = bench.replica(1).epoch;
    for wish in [place_again(1, 'q', r2, None), place_again(1, 'q', r2, Some(epoch))] {
        let refusal = bench.run(wish).unwrap_err();
        assert_eq!((refusal.code.as_str(), refusal.field.as_deref()), ("other_primary", Some("vm")));
        let (message, remedy) = (refusal.message, refusal.remedy.unwrap());
        let said = format!("{message}; {remedy}");
        assert!(!said.contains("p-broker-cap.contoso.com") && !said.contains("VM 1"), "it names another site: {said}");
        assert!(remedy.contains("UUID") && remedy.contains(&format!("landfall vm disable {}", vm(1).id)), "{remedy}");
    }
    let respecify = Command::Respecify { vm: Box::new(vm(1)), primary: cap('q') };
    assert_eq!(bench.refused(respecify), "other_primary");
    assert!(!created(&bench.ok(place_again(1, 'p', r1, None))), "its own primary goes on");
    bench.ok(Command::RemoveReplica { vm: vm(1).id, primary: Some(cap('p')) });
    assert!(created(&bench.ok(place_again(1, 'q', r2, None))), "the VM has moved: the one before has disabled it");

    // Alternatively, the new primary takes the replica over explicitly.
    let mut moved = older.clone();
    moved.ok(Command::Raise(Level(2)));
    let (before, kept) = (moved.replica(1).clone(), moved.replica(1).recovery_points);
    let takes_over = |recovery_points| Command::TakeOver {
        vm: Box::new(vm(1)),
        primary: cap('q'),
        frequency: Frequency::HalfMinute,
        recovery_points,
        lineage: None,
        retains: Default::default(),
    };
    assert_eq!(moved.refused(takes_over(kept - 1)), "fewer_points");
    moved.ok(takes_over(kept));
    let after = moved.replica(1);
    assert_eq!((&after.primary, after.recovery_points), (&cap('q'), kept));
    assert!(after.acknowledged && (after.epoch, after.host) == (before.epoch, before.host));
    assert_eq!(moved.refused(place_again(1, 'p', r1, None)), "other_primary");

    // Below level 2 the old rule applies, so that hosts of both versions reach the same state.
    assert!(!created(&older.ok(place_again(1, 'q', r2, None))));
    assert_eq!(older.replica(1).primary, cap('q'));
}

#[test]
fn removing_authorization_stops_replicas_that_depend_on_it() {
    let (mut bench, [r1, ..]) = Bench::ready();
    bench.place(1, r1);
    bench.place(2, r1);
    bench.ok(Command::Authorize(entry("*.contoso.com", "T1")));
    let pattern = || Command::Deauthorize(name("p-broker-cap.contoso.com"));
    assert_eq!(bench.ok(pattern()), Outcome::Stopped(vec![]), "another entry of the same trust group matches");
    assert_eq!(bench.ok(Command::Deauthorize(name("*.contoso.com"))), Outcome::Stopped(vec![vm(1).id, vm(2).id]));
    assert_eq!(bench.replica(1).stopped, Some(Stop::AuthorizationRemoved));
    bench.ok(Command::Authorize(entry("p-broker-cap.contoso.com", "T2")));
    assert_eq!(bench.replica(1).stopped, Some(Stop::AuthorizationRemoved), "another trust group lifts nothing");
    bench.ok(Command::Authorize(entry("*.contoso.com", "T1")));
    assert_eq!(bench.replica(1).stopped, None);
    bench.ok(Command::Authorize(entry("p-broker-cap.contoso.com", "T1")));
    bench.ok(Command::Deauthorize(name("*.contoso.com")));
    let replaced = bench.ok(Command::Authorize(entry("p-broker-cap.contoso.com", "T3")));
    assert_eq!(replaced, Outcome::Stopped(vec![vm(1).id, vm(2).id]), "an entry replaced by another trust group, too");
    bench.set(&[("allowed_from_any_server", "true"), ("default_storage_location", "default")]);
    assert_eq!(bench.replica(1).stopped, None);
}

#[test]
fn replica_commands_issued_before_the_replica_changed_hosts_are_rejected_as_stale() {
    let (mut bench, [r1, r2, r3]) = Bench::ready();
    let old = bench.acknowledged(1, r1, &[r2]);
    bench.ok(Command::Assign { vm: vm(1).id, epoch: old, to: r2 });
    let id = vm(1).id;
    let commands = [
        Command::Copy { vm: id, epoch: old, to: Some(r3) },
        Command::Admit { vm: id, epoch: old, member: r3, begun: old.0 },
        Command::Leave { vm: id, epoch: old, member: r1 },
        Command::Acknowledged { vm: id, epoch: old },
        Command::Handover { vm: id, epoch: old, to: Some(r3) },
        Command::Assign { vm: id, epoch: old, to: r1 },
        Command::Seed { vm: id, epoch: old, to: r3 },
        Command::Seeded { vm: id, epoch: old },
    ];
    for command in commands {
        assert_eq!(bench.refused(command), "stale_epoch");
    }
}

#[test]
fn new_replica_host_must_be_in_sync() {
    let (mut bench, [r1, r2, r3]) = Bench::ready();
    let id = vm(1).id;
    let epoch = bench.acknowledged(1, r1, &[r2]);
    assert_eq!(bench.replica(1).in_sync, BTreeSet::from([r1, r2]));
    assert_eq!(bench.refused(Command::Assign { vm: id, epoch, to: r3 }), "not_in_sync");
    assert_eq!(bench.refused(Command::Leave { vm: id, epoch, member: r1 }), "is_holder");
    assert_eq!(bench.ok(Command::Assign { vm: id, epoch, to: r1 }), Outcome::Epoch(epoch), "it holds it already");
    let Outcome::Epoch(next) = bench.ok(Command::Handover { vm: id, epoch, to: Some(r2) }) else { panic!() };
    let replica = bench.replica(1);
    assert!(next > epoch && replica.epoch == next && replica.host == r2 && replica.handover.is_none());
    assert_eq!(replica.in_sync, BTreeSet::from([r1, r2]), "the old holder still has every byte");
    bench.ok(Command::Leave { vm: id, epoch: next, member: r1 });
    assert_eq!(bench.refused(Command::Assign { vm: id, epoch: next, to: r1 }), "not_in_sync");
}

#[test]
fn host_joins_the_in_sync_replica_set_only_through_its_latest_copy_request() {
    let (mut bench, [r1, r2, r3]) = Bench::ready();
    let id = vm(1).id;
    let epoch = bench.place(1, r1);
    let copy = |to| Command::Copy { vm: id, epoch, to };
    assert_eq!(bench.refused(copy(Some(r2))), "no_point_yet");
    bench.ok(Command::Acknowledged { vm: id, epoch });
    assert_eq!(bench.refused(copy(Some(r1))), "in_sync");
    let admit = |member, begun| Command::Admit { vm: id, epoch, member, begun };
    bench.ok(copy(Some(r2)));
    let begun = bench.replica(1).joiner.unwrap().begun;
    bench.ok(copy(Some(r2)));
    assert_eq!(bench.replica(1).joiner.unwrap().begun, begun, "told twice, begun once");
    assert_eq!(bench.refused(admit(r3, begun)), "not_joining");
    // The host leaves and starts copying again. A delayed admission for the first attempt is rejected.
    bench.ok(Command::Leave { vm: id, epoch, member: r2 });
    assert_eq!(bench.replica(1).joiner, None);
    assert_eq!(bench.refused(admit(r2, begun)), "not_joining");
    bench.ok(copy(Some(r2)));
    assert_eq!(bench.refused(admit(r2, begun)), "not_joining");
    let anew = bench.replica(1).joiner.unwrap().begun;
    bench.ok(admit(r2, anew));
    bench.ok(admit(r2, anew));
    assert_eq!((&bench.replica(1).in_sync, bench.replica(1).joiner), (&BTreeSet::from([r1, r2]), None));

    bench.ok(copy(Some(r3)));
    bench.ok(copy(None));
    assert_eq!(bench.replica(1).joiner, None, "given up");
    bench.ok(copy(Some(r3)));
    bench.ok(Command::Remove(r3));
    assert_eq!(bench.replica(1).joiner, None);
}

#[test]
fn replica_move_is_immediate_to_an_in_sync_host_and_otherwise_drops_the_source_hosts_copy() {
    let (mut bench, [r1, r2, r3]) = Bench::ready();
    let id = vm(1).id;
    let epoch = bench.acknowledged(1, r1, &[r2]);
    let Outcome::Epoch(second) = bench.ok(Command::Handover { vm: id, epoch, to: Some(r2) }) else { panic!() };
    let replica = bench.replica(1);
    assert!(second > epoch && replica.host == r2 && replica.handover.is_none());
    assert_eq!(replica.in_sync, BTreeSet::from([r1, r2]), "nothing was copied and nobody has left");

    bench.ok(Command::Handover { vm: id, epoch: second, to: Some(r3) });
    assert_eq!(bench.refused(Command::Copy { vm: id, epoch: second, to: Some(r3) }), "handover_under_way");
    let begun = bench.replica(1).copying_since(r3).unwrap();
    bench.ok(Command::Admit { vm: id, epoch: second, member: r3, begun });
    bench.ok(Command::Assign { vm: id, epoch: second, to: r3 });
    assert_eq!(bench.replica(1).in_sync, BTreeSet::from([r1, r3]), "the host it was moved away from has left");

    bench.set(&[("copies", "1")]);
    let third = bench.replica(1).epoch;
    bench.ok(Command::Handover { vm: id, epoch: third, to: Some(r2) });
    let begun = bench.replica(1).copying_since(r2).unwrap();
    bench.ok(Command::Admit { vm: id, epoch: third, member: r2, begun });
    bench.ok(Command::Assign { vm: id, epoch: third, to: r2 });
    assert!(!bench.replica(1).in_sync.contains(&r3));
}

#[test]
fn only_one_replica_move_runs_at_a_time() {
    let (mut bench, [r1, r2, r3]) = Bench::ready();
    let epoch = bench.acknowledged(1, r1, &[]);
    let to = |to| Command::Handover { vm: vm(1).id, epoch, to };
    assert_eq!(bench.refused(to(Some(r1))), "already_holder");
    bench.ok(to(Some(r2)));
    let since = bench.replica(1).handover.clone().unwrap().since;
    bench.at += 5;
    bench.ok(to(Some(r2)));
    assert_eq!(bench.replica(1).handover.clone().unwrap().since, since);
    assert_eq!(bench.refused(to(Some(r3))), "handover_under_way");
    bench.ok(to(None));
    bench.ok(to(Some(r3)));
}

#[test]
fn reseeded_host_becomes_the_only_in_sync_copy_at_its_first_complete_recovery_point() {
    let (mut bench, [r1, r2, r3]) = Bench::ready();
    let id = vm(1).id;
    let epoch = bench.acknowledged(1, r1, &[r2]);
    assert_eq!(bench.refused(Command::Seed { vm: id, epoch, to: r2 }), "in_sync");
    let Outcome::Epoch(seeding) = bench.ok(Command::Seed { vm: id, epoch, to: r3 }) else { panic!() };
    let replica = bench.replica(1);
    assert_eq!((replica.receiver(), replica.host, replica.in_sync.len()), (r3, r1, 2), "no old copy is given up");
    assert_eq!(bench.refused(Command::Leave { vm: id, epoch: seeding, member: r2 }), "seeding");
    assert_eq!(bench.refused(Command::Acknowledged { vm: id, epoch: seeding }), "seeding");
    let mut returned = bench.clone();
    assert_eq!(bench.ok(Command::Seeded { vm: id, epoch: seeding }), Outcome::Epoch(seeding));
    let replica = bench.replica(1);
    assert_eq!((replica.host, &replica.in_sync, replica.seeding), (r3, &BTreeSet::from([r3]), None));
    assert_eq!(bench.ok(Command::Seeded { vm: id, epoch: seeding }), Outcome::Epoch(seeding), "asked again");

    let Outcome::Epoch(back) = returned.ok(Command::Assign { vm: id, epoch: seeding, to: r1 }) else { panic!() };
    let replica = returned.replica(1);
    assert!(back > seeding && replica.host == r1 && replica.seeding.is_none(), "a member of the set came back");
    assert_eq!(returned.refused(Command::Seeded { vm: id, epoch: seeding }), "stale_epoch");
}

#[test]
fn host_with_only_copy_of_replica_cannot_be_removed() {
    let (mut bench, [_, r2, r3]) = Bench::ready();
    bench.acknowledged(1, r2, &[]);
    let refusal = bench.run(Command::Remove(r2)).unwrap_err();
    assert_eq!(refusal.code, "only_copy");
    assert!(refusal.remedy.unwrap().contains("landfall vm move"));
    let epoch = bench.replica(1).epoch;
    bench.copied(1, r3);
    bench.ok(Command::Remove(r2));
    let replica = bench.replica(1);
    assert!(replica.host == r3 && replica.epoch > epoch && replica.in_sync == BTreeSet::from([r3]));
}

#[test]
fn removing_host_reassigns_its_unfinished_replicas_and_transfers() {
    let (mut bench, [r1, r2, r3]) = Bench::ready();
    let placed = bench.place(1, r2);
    let second = bench.place(2, r2);
    bench.ok(Command::Seed { vm: vm(2).id, epoch: second, to: r3 });
    let seeding = bench.replica(2).epoch;
    let third = bench.acknowledged(3, r1, &[]);
    bench.ok(Command::Handover { vm: vm(3).id, epoch: third, to: Some(r2) });
    bench.ok(Command::Remove(r2));
    assert!(bench.replica(1).host == r1 && bench.replica(1).epoch > placed);
    let filled = bench.replica(2);
    assert!(filled.host == r3 && filled.epoch == seeding && filled.seeding.is_none(), "it fills on undisturbed");
    assert_eq!(bench.replica(3).handover, None);

    let fourth = bench.acknowledged(4, r1, &[]);
    bench.ok(Command::Seed { vm: vm(4).id, epoch: fourth, to: r3 });
    let seeding = bench.replica(4).epoch;
    bench.acknowledged(5, r1, &[r3]);
    let r4 = bench.join("r4", 44);
    bench.ok(Command::Acknowledged { vm: vm(2).id, epoch: filled_epoch(&bench) });
    bench.copied(2, r4);
    bench.ok(Command::Remove(r3));
    assert!(bench.replica(4).receiver() == r1 && bench.replica(4).epoch > seeding, "its data is no longer accepted");
    assert_eq!(bench.replica(5).in_sync, BTreeSet::from([r1]));
    assert_eq!(bench.replica(2).host, r4);
}

fn filled_epoch(bench: &Bench) -> Epoch {
    bench.replica(2).epoch
}

#[test]
fn replica_size_uses_primarys_estimate_until_replica_host_measures_it() {
    let (mut bench, [r1, r2, _]) = Bench::ready();
    let allocates = |bytes| {
        let mut command = place_again(1, 'p', r1, None);
        if let Command::Place { allocated, .. } = &mut command {
            *allocated = Since(bytes);
        }
        command
    };
    bench.ok(allocates(Some(7)));
    // When the disks change, the primary places the replica again without a size.
    bench.ok(allocates(None));
    assert_eq!(bench.replica(1).allocated, Since(Some(7)));
    let epoch = bench.replica(1).epoch;
    let measured = |epoch, bytes| Command::Measured { vm: vm(1).id, epoch, bytes };
    bench.ok(Command::Acknowledged { vm: vm(1).id, epoch });
    bench.ok(measured(epoch, 9));
    bench.copied(1, r2);
    bench.ok(Command::Assign { vm: vm(1).id, epoch, to: r2 });
    assert_eq!(bench.refused(measured(epoch, 11)), "stale_epoch");
    assert_eq!(bench.replica(1).allocated, Since(Some(9)));
}
