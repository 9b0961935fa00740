//! Failover addresses and subnet mapping rules in the committed state.

use landfall_proto::id::{Root, SenderEpoch};
use landfall_proto::model::{
    Adapter, AdapterKind, Addresses, Command, FailoverId, FailoverStep, Family, Frequency, HOME_DEFINITION_MAX,
    HomeDefinition, HostAddress, Loss, NetworkChange, NetworkRule, PointName, Return, VmSpec,
};

use crate::state::State;
use crate::state::fixture::{Bench, R1, cap, peer, vm};

fn adapters() -> Vec<Adapter> {
    let adapter = |name: &str, kind, mac: &str| Adapter {
        name: name.into(),
        kind,
        mac: mac.into(),
        network: Addresses::default(),
    };
    vec![
        adapter("eth0", AdapterKind::Synthetic, "52:54:00:aa:bb:01"),
        adapter("eth1", AdapterKind::Synthetic, "52:54:00:aa:bb:02"),
        adapter("old", AdapterKind::Legacy, "52:54:00:aa:bb:03"),
    ]
}

fn spec(number: u128) -> VmSpec {
    VmSpec { adapters: adapters(), ..vm(number) }
}

fn given(addresses: &[&str], gateways: &[&str], dns: &[&str]) -> Addresses {
    Addresses {
        addresses: addresses.iter().map(|text| text.parse::<HostAddress>().unwrap()).collect(),
        gateways: gateways.iter().map(|text| text.parse().unwrap()).collect(),
        dns: dns.iter().map(|text| text.parse().unwrap()).collect(),
    }
}

/// A replica of VM 1, of p, with three adapters.
fn ready() -> Bench {
    let (mut bench, [r1, ..]) = Bench::ready();
    let Command::Place { primary, host, frequency, recovery_points, instead_of, lineage, .. } =
        bench.place_command(1, 'p', r1)
    else {
        unreachable!()
    };
    bench.ok(Command::Place {
        vm: Box::new(spec(1)),
        primary,
        host,
        frequency,
        recovery_points,
        instead_of,
        lineage,
        allocated: Default::default(),
    });
    bench
}

fn change(change: NetworkChange) -> Command {
    Command::Network(Box::new(change))
}

fn set(number: u128, adapter: &str, addresses: Addresses) -> Command {
    change(NetworkChange::Set { vm: vm(number).id, adapter: adapter.into(), addresses })
}

fn clear(number: u128, adapter: &str, families: &[Family]) -> Command {
    change(NetworkChange::Clear { vm: vm(number).id, adapter: adapter.into(), families: families.into() })
}

fn rule(letter: char, from: &str, to: &str) -> Command {
    let rule = NetworkRule { peer: cap(letter), from: from.parse().unwrap(), to: to.parse().unwrap() };
    change(NetworkChange::AddRule(rule))
}

fn stored_addresses(bench: &Bench, adapter: &str) -> Option<Addresses> {
    bench.state.vms.failover_addresses.get(&(vm(1).id, adapter.to_owned())).cloned()
}

#[test]
fn ipv4_and_ipv6_failover_addresses_are_set_and_cleared_independently() {
    let mut bench = ready();
    let (four, six) =
        (given(&["10.9.0.5/24"], &["10.9.0.1"], &["10.9.0.53"]), given(&["fd00:9::5/64"], &["fe80::1"], &[]));
    bench.ok(set(1, "eth0", four.clone()));
    bench.ok(set(1, "52:54:00:AA:BB:01", six.clone()));
    let mut both = four.clone();
    both.extend(six.clone());
    assert_eq!(stored_addresses(&bench, "eth0"), Some(both));
    // A family is replaced as a whole.
    let other = given(&["10.9.0.6/24", "10.9.1.6/24"], &[], &[]);
    bench.ok(set(1, "eth0", other.clone()));
    assert_eq!(stored_addresses(&bench, "eth0").unwrap().of(Family::Ipv4), other);
    bench.ok(clear(1, "eth0", &[Family::Ipv4]));
    assert_eq!(stored_addresses(&bench, "eth0"), Some(six));
    bench.ok(clear(1, "eth0", &Family::BOTH));
    bench.ok(clear(1, "eth0", &Family::BOTH));
    assert_eq!(stored_addresses(&bench, "eth0"), None);
}

#[test]
fn invalid_failover_address_or_rule_is_rejected_with_field_and_remedy() {
    let mut bench = ready();
    let four = || given(&["10.9.0.5/24"], &[], &[]);
    let six: Vec<String> = (1..=6).map(|last| format!("10.9.0.{last}")).collect();
    let six: Vec<&str> = six.iter().map(String::as_str).collect();
    for (command, code, field) in [
        (set(7, "eth0", four()), "not_replicated", "vm"),
        (clear(7, "eth0", &Family::BOTH), "not_replicated", "vm"),
        (set(1, "eth9", four()), "not_found", "adapter"),
        (clear(1, "eth9", &Family::BOTH), "not_found", "adapter"),
        (set(1, "old", four()), "legacy_adapter", "adapter"),
        (set(1, "eth0", Addresses::default()), "no_address", "ipv4"),
        (set(1, "eth0", given(&["10.9.0.55/24"], &six, &[])), "invalid_value", "gateway"),
        (set(1, "eth0", given(&["10.9.0.5/24"], &["10.8.0.1"], &[])), "invalid_value", "gateway"),
        (set(1, "eth0", given(&["10.9.0.5/24"], &[], &six[..4])), "invalid_value", "dns"),
        (set(1, "eth0", given(&["fd00::5/64", "fd00::5/64"], &[], &[])), "invalid_value", "ipv6"),
        (rule('x', "10.1.0.0/16", "10.9.0.0/16"), "not_found", "peer"),
        (rule('p', "10.1.0.0/16", "10.9.0.0/24"), "invalid_value", "to"),
        (rule('p', "10.1.0.0/16", "fd00::/16"), "invalid_value", "to"),
    ] {
        let refusal = bench.run(command.clone()).unwrap_err();
        assert_eq!((refusal.code.as_str(), refusal.field.as_deref()), (code, Some(field)), "{command:?}: {refusal}");
        assert!(refusal.remedy.is_some(), "{refusal}");
    }
    bench.ok(set(1, "eth0", four()));
    let taken = bench.run(set(1, "eth1", given(&["10.9.0.5/16"], &[], &[]))).unwrap_err();
    assert!(taken.field.as_deref() == Some("ipv4") && taken.to_string().contains("eth0"), "{taken}");
}

#[test]
fn failover_addresses_of_primary_and_replica_are_deleted_when_replication_ends() {
    let mut bench = ready();
    bench.ok(Command::Enable {
        vm: Box::new(spec(2)),
        to: cap('p'),
        frequency: Frequency::HalfMinute,
        recovery_points: 0,
        starts_at: None,
        limit: None,
        excluded: Vec::new(),
        formats: Default::default(),
    });
    bench.ok(set(1, "eth0", given(&["10.9.0.5/24"], &[], &[])));
    bench.ok(set(2, "eth0", given(&["10.9.0.5/24"], &[], &[])));
    bench.ok(Command::Disable(vm(2).id));
    assert_eq!(bench.state.vms.failover_addresses.len(), 1);
    // The primary removes the adapter. Its addresses remain, and can be cleared by name.
    bench.ok(Command::Respecify {
        vm: Box::new(VmSpec { adapters: adapters().split_off(1), ..spec(1) }),
        primary: cap('p'),
    });
    assert!(stored_addresses(&bench, "eth0").is_some());
    assert_eq!(bench.refused(set(1, "eth0", given(&["10.9.0.5/24"], &[], &[]))), "not_found");
    bench.ok(clear(1, "eth0", &Family::BOTH));
    bench.ok(set(1, "eth1", given(&["10.9.0.5/24"], &[], &[])));
    bench.ok(Command::RemoveReplica { vm: vm(1).id, primary: None });
    assert!(bench.state.vms.failover_addresses.is_empty());
}

const POINT: PointName = PointName { sequence: 3, root: Root([9; 32]) };

fn enable_command(vm: VmSpec) -> Command {
    let (vm, frequency) = (Box::new(vm), Frequency::HalfMinute);
    Command::Enable {
        vm,
        to: cap('p'),
        frequency,
        recovery_points: 0,
        starts_at: None,
        limit: None,
        excluded: vec![],
        formats: Default::default(),
    }
}

fn step(step: FailoverStep) -> Command {
    Command::Failover { vm: vm(1).id, step: Box::new(step) }
}

/// The VM is failed over to p as planned, and p replicates it back.
fn move_away(bench: &mut Bench, number: u128) {
    let (id, parent) = (FailoverId(number), bench.state.vm(vm(1).id).lineage());
    let epoch = bench.state.vm(vm(1).id).primary().map_or(SenderEpoch::default(), |primary| primary.sender_epoch);
    bench.ok(bench.claims(1, R1, epoch, false));
    bench.ok(step(FailoverStep::Depart { id }));
    bench.ok(step(FailoverStep::Release { id, point: POINT }));
    bench.ok(step(FailoverStep::Departed { id }));
    let back = Return { id, point: POINT, branch: false };
    bench.ok(step(FailoverStep::Return { back, parent, from: cap('p') }));
    bench.ok(step(FailoverStep::Returned { id }));
}

/// Fails the VM over to this site and reverses replication.
fn move_here(bench: &mut Bench, number: u128) {
    let (id, epoch) = (FailoverId(number), bench.replica(1).epoch);
    bench.ok(step(FailoverStep::Unplanned {
        epoch,
        id,
        point: POINT,
        loss: Loss::default(),
        if_died: Default::default(),
    }));
    bench.ok(step(FailoverStep::Complete { id }));
    bench.ok(step(FailoverStep::Reverse { id }));
    bench.ok(step(FailoverStep::Reversed { id }));
}

#[test]
fn only_the_original_site_remembers_the_ip_addresses_of_a_failed_over_vm() {
    let with = |addresses: &[&str]| {
        let mut vm = spec(1);
        vm.adapters[0].network = given(addresses, &[], &[]);
        vm
    };
    let (mut home, _) = Bench::ready();
    home.ok(enable_command(spec(1)));
    // The site remembers the addresses that the VM has when it leaves.
    home.ok(Command::Reshape(Box::new(with(&["10.1.0.5/24"]))));
    move_away(&mut home, 1);
    home.ok(Command::Respecify { vm: Box::new(with(&["10.9.0.5/24"])), primary: cap('p') });
    assert_eq!(home.state.vm(vm(1).id).home_adapters(), Some(&with(&["10.1.0.5/24"]).adapters));
    assert_eq!(State::from_archive(&home.state.archive().unwrap()).unwrap(), home.state);
    move_here(&mut home, 2);
    let here = home.state.vm(vm(1).id).primary().unwrap();
    assert_eq!(here.vm, with(&["10.1.0.5/24"]), "lost before anything was seen of it, it has still been at home");
    home.ok(Command::Reshape(Box::new(spec(1))));
    move_away(&mut home, 3);
    assert_eq!(home.state.vm(vm(1).id).home_adapters(), Some(&adapters()), "none is an address, too");
    home.ok(Command::RemoveReplica { vm: vm(1).id, primary: None });
    assert!(home.state.vms.homes.is_empty());

    let mut away = ready();
    away.ok(Command::Acknowledged { vm: vm(1).id, epoch: away.replica(1).epoch });
    move_here(&mut away, 1);
    move_away(&mut away, 2);
    assert!(away.state.vms.homes.is_empty(), "what it had there is not to stand in the way of what its home says now");
    // Enabling replication again makes this site the VM's home.
    move_here(&mut away, 3);
    away.ok(Command::Disable(vm(1).id));
    away.ok(enable_command(spec(1)));
    assert!(away.state.vm(vm(1).id).is_home());
}

#[test]
fn subnet_rules_are_per_peer_and_may_overlap_in_source_but_not_target() {
    let mut bench = ready();
    bench.ok(Command::Pair { peer: Box::new(peer('q', 5)), ticket: None });
    bench.ok(rule('p', "10.1.0.0/16", "10.9.0.0/16"));
    bench.ok(rule('p', "10.1.5.0/24", "172.16.5.0/24"));
    bench.ok(rule('p', "fd00:1::/48", "fd00:9::/48"));
    bench.ok(rule('q', "10.1.0.0/16", "10.9.0.0/16"));
    assert_eq!(bench.refused(rule('p', "10.1.0.0/16", "10.8.0.0/16")), "rule_exists");
    assert_eq!(bench.refused(rule('p', "10.2.0.0/16", "10.9.0.0/16")), "rules_overlap");
    assert_eq!(bench.refused(rule('p', "10.1.6.0/24", "10.9.6.0/24")), "rules_overlap");
    let rules = bench.state.peers.rules_for(&cap('p'));
    assert_eq!(
        rules.iter().map(|(from, _)| from.to_string()).collect::<Vec<_>>(),
        ["10.1.0.0/16", "10.1.5.0/24", "fd00:1::/48"]
    );
    let remove = |from: &str| change(NetworkChange::RemoveRule { peer: cap('p'), from: from.parse().unwrap() });
    bench.ok(remove("10.1.5.0/24"));
    assert_eq!(bench.refused(remove("10.1.5.0/24")), "not_found");
    // Rules survive unpairing, so that they apply after pairing again.
    bench.ok(Command::Unpair(cap('q')));
    assert_eq!(bench.state.peers.rules_for(&cap('q')).len(), 1);
}

#[test]
fn failover_addresses_and_subnet_rules_survive_snapshot() {
    let mut bench = ready();
    bench.ok(set(1, "eth0", given(&["10.9.0.5/24", "fd00::5/64"], &["10.9.0.1"], &[])));
    bench.ok(rule('p', "fd00:1::/48", "fd00:9::/48"));
    let read = State::from_archive(&bench.state.archive().unwrap()).unwrap();
    assert_eq!(read, bench.state);
}

#[test]
fn definition_of_a_failed_over_vm_is_kept_only_at_its_original_site_until_replica_removal() {
    let of = |bytes| HomeDefinition { left_by: FailoverId(1), node: "r1".parse().unwrap(), xml: "x".repeat(bytes) };
    let retain = |bytes| Command::RetainDefinition { vm: vm(1).id, definition: Box::new(of(bytes)) };
    let mut away = ready();
    away.ok(retain(9));
    assert_eq!(away.state.vm(vm(1).id).home_definition(), None);

    let (mut home, _) = Bench::ready();
    home.ok(enable_command(spec(1)));
    move_away(&mut home, 1);
    home.ok(retain(HOME_DEFINITION_MAX));
    assert_eq!(home.refused(retain(HOME_DEFINITION_MAX + 1)), "too_large");
    assert_eq!(home.state.vm(vm(1).id).home_definition(), Some(&of(HOME_DEFINITION_MAX)));
    assert_eq!(State::from_archive(&home.state.archive().unwrap()).unwrap(), home.state);
    home.ok(Command::RemoveReplica { vm: vm(1).id, primary: None });
    assert_eq!(home.state.vm(vm(1).id).home_definition(), None);
}
