use landfall_proto::model::{Command, GuestNetwork, NetworkChange, NetworkRule, SiteChange};
use proptest::prelude::*;

use super::*;
use crate::vms::two_sites_tests::{Sites, VM, commit};

fn network(addresses: &[&str], gateways: &[&str], dns: &[&str]) -> Addresses {
    Addresses {
        addresses: addresses.iter().map(|text| text.parse().unwrap()).collect(),
        gateways: gateways.iter().map(|text| text.parse().unwrap()).collect(),
        dns: dns.iter().map(|text| text.parse().unwrap()).collect(),
    }
}

fn adapter(kind: AdapterKind, network: Addresses) -> Adapter {
    Adapter { name: "eth0".into(), kind, mac: "52:54:00:aa:bb:01".into(), network }
}

fn rule(from: &str, to: &str) -> SubnetRule {
    (from.parse().unwrap(), to.parse().unwrap())
}

fn plan_single_adapter(adapter: Adapter, set: Option<&Addresses>, rules: &[SubnetRule]) -> AdapterPlan {
    let set = set.map(|set| ("eth0", set)).into_iter().collect();
    plan_adapters(&[adapter], &set, rules, &[]).remove(0)
}

fn origins(plan: &AdapterPlan) -> [Origin; 2] {
    plan.families.each_ref().map(|(_, planned)| planned.origin)
}

#[test]
fn explicit_failover_ips_override_subnet_mapping_per_address_family() {
    let primary = network(&["10.1.0.5/16", "fd00:1::5/64"], &["10.1.0.1", "fe80::1"], &["10.1.0.53", "192.0.2.1"]);
    let rules = [rule("10.1.0.0/16", "10.9.0.0/16"), rule("fd00:1::/48", "fd00:9::/48")];
    let synthetic = || adapter(AdapterKind::Synthetic, primary.clone());
    let by_rule = plan_single_adapter(synthetic(), None, &rules);
    let expected = network(&["10.9.0.5/16", "fd00:9::5/64"], &["10.9.0.1", "fe80::1"], &["10.9.0.53", "192.0.2.1"]);
    assert_eq!(by_rule.planned_adapter().network, expected);
    assert_eq!(origins(&by_rule), [Origin::Rule(rules[0]), Origin::Rule(rules[1])]);

    let set = network(&["10.7.0.5/24"], &[], &[]);
    let overridden = plan_single_adapter(synthetic(), Some(&set), &rules);
    assert_eq!(origins(&overridden), [Origin::Setting, Origin::Rule(rules[1])]);
    assert_eq!(overridden.planned_adapter().network.of(Family::Ipv4), set);

    let legacy = plan_single_adapter(adapter(AdapterKind::Legacy, primary.clone()), Some(&set), &rules);
    assert_eq!((origins(&legacy), legacy.has_changes()), ([Origin::Primary, Origin::Primary], false));
    assert_eq!(legacy.planned_adapter().network, primary);
    let none = plan_single_adapter(adapter(AdapterKind::Synthetic, Addresses::default()), None, &rules);
    assert_eq!((origins(&none), none.has_changes()), ([Origin::Unknown, Origin::Unknown], false));
    assert_eq!(
        plan_single_adapter(synthetic(), Some(&set), &[]).unmapped_families().collect::<Vec<_>>(),
        [Family::Ipv6]
    );
}

#[test]
fn failback_restores_original_ips_unless_explicit_ips_or_subnet_mapping_apply() {
    let away = || adapter(AdapterKind::Synthetic, network(&["10.9.0.5/24", "fd00:9::5/64"], &["10.9.0.1"], &[]));
    let back = |home: Addresses, set: &Addresses, rules: &[SubnetRule]| {
        let set = [("eth0", set)].into_iter().filter(|(_, set)| !set.is_empty()).collect();
        plan_adapters(&[away()], &set, rules, &[adapter(AdapterKind::Synthetic, home)]).remove(0)
    };
    let (none, had) = (Addresses::default(), network(&["10.1.0.5/24"], &["10.1.0.1"], &["10.1.0.53"]));
    let plan = back(had.clone(), &none, &[]);
    assert_eq!((origins(&plan), plan.has_changes(), plan.needs_dhcp()), ([Origin::Home, Origin::Home], true, false));
    assert_eq!(plan.planned_adapter().network, had);
    // Without a known original address, the guest is configured for DHCP.
    let plan = back(none.clone(), &none, &[]);
    assert_eq!((plan.planned_adapter().network, plan.has_changes(), plan.needs_dhcp()), (none.clone(), true, true));
    assert_eq!(plan.unmapped_families().count(), 0);
    // The addresses are the same at both sites, so nothing changes.
    assert!(!back(away().network, &none, &[]).has_changes());
    let set = network(&["fd00:1::7/64"], &[], &[]);
    let rules = [rule("10.9.0.0/16", "10.1.0.0/16")];
    assert_eq!(origins(&back(had.clone(), &set, &rules)), [Origin::Rule(rules[0]), Origin::Setting]);
    let legacy = adapter(AdapterKind::Legacy, away().network);
    let plan =
        plan_adapters(std::slice::from_ref(&legacy), &BTreeMap::new(), &[], &[adapter(AdapterKind::Legacy, had)]);
    assert_eq!(plan[0].planned_adapter(), legacy, "a legacy one is as it is at the primary");
}

#[test]
fn subnet_mapping_with_longest_prefix_wins_and_gateway_is_mapped_like_the_guest_ip() {
    let rules =
        [rule("10.0.0.0/8", "11.0.0.0/8"), rule("10.1.0.0/16", "10.9.0.0/16"), rule("10.1.0.128/25", "192.0.2.128/25")];
    let of = |addresses: &[&str], gateways: &[&str], dns: &[&str]| {
        let adapter = adapter(AdapterKind::Synthetic, network(addresses, gateways, dns));
        plan_single_adapter(adapter, None, &rules).planned_adapter().network
    };
    assert_eq!(
        of(&["10.1.0.5/24"], &["10.1.0.254"], &["10.1.0.200"]),
        network(&["10.9.0.5/24"], &["10.9.0.254"], &["192.0.2.200"])
    );
    assert_eq!(of(&["10.1.0.5/12"], &[], &[]), network(&["11.1.0.5/12"], &[], &[]));
    assert_eq!(
        of(&["10.1.0.5/24", "172.16.0.5/24"], &["172.16.0.1"], &[]),
        network(&["10.9.0.5/24", "172.16.0.5/24"], &["172.16.0.1"], &[])
    );
    // A name server alone changes nothing: the addresses are the primary's.
    let dns_only = network(&["172.16.0.5/24"], &[], &["10.1.0.53"]);
    assert_eq!(of(&["172.16.0.5/24"], &[], &["10.1.0.53"]), dns_only);
}

/// Generates an IPv4 or IPv6 address and a rule that covers it.
fn cases() -> impl Strategy<Value = (HostAddress, SubnetRule)> {
    (any::<bool>(), any::<u128>(), any::<u128>(), 1..=128u8, 1..=128u8).prop_filter_map(
        "addresses that hosts can have",
        |(four, from, to, length, rule)| {
            let bits = if four { 32 } else { 128 };
            let length = 1 + length % bits;
            let rule = 1 + rule % length;
            let ip = |number: u128| -> IpAddr {
                if four {
                    std::net::Ipv4Addr::from_bits(number as u32).into()
                } else {
                    std::net::Ipv6Addr::from_bits(number).into()
                }
            };
            let low = if rule == 128 { 0 } else { u128::MAX >> (128 - (bits - rule)).min(127) };
            let low = if bits == rule { 0 } else { low };
            let cut = |number: u128| Subnet::new(ip(number & !low), rule).ok();
            Some((HostAddress::new(ip(from), length).ok()?, (cut(from)?, cut(to)?)))
        },
    )
}

proptest! {
    #[test]
    fn subnet_mapping_keeps_host_bits_and_is_reversible((address, (from, to)) in cases()) {
        let primary = Addresses { addresses: vec![address], ..Addresses::default() };
        let there = plan_single_adapter(adapter(AdapterKind::Synthetic, primary.clone()), None, &[(from, to)]).planned_adapter();
        let moved = there.network.addresses[0];
        prop_assert!(to.contains(&moved.ip()));
        prop_assert_eq!(moved.length(), address.length());
        prop_assert_eq!(there.network.check(), Ok(()));
        prop_assert_eq!(from.with_host_of(&moved.ip()), address.ip());
        let back = plan_single_adapter(there, None, &[(to, from)]).planned_adapter();
        prop_assert_eq!(back.network, primary);
    }
}

/// A site with a rule for 10.1.0.0/16, and the replica of a VM whose one adapter has reported these addresses.
fn reported(kind: AdapterKind, fixed: Addresses, leased: &[&str]) -> (State, Replica) {
    let [_, mut state] = Sites::new().states;
    let mut replica = state.vm(VM).replica().unwrap().clone();
    replica.vm.adapters = vec![adapter(kind, Addresses::default())];
    let (from, to) = rule("10.1.0.0/16", "10.9.0.0/16");
    let rule = NetworkRule { peer: replica.primary.clone(), from, to };
    commit(&mut state, Command::Network(Box::new(NetworkChange::AddRule(rule)))).unwrap();
    let said = GuestAdapter { mac: replica.vm.adapters[0].mac.clone(), fixed, leased: network(leased, &[], &[]) };
    let said = vec![(VM, GuestNetwork { readdressing: Readdressing::ByAgent, adapters: vec![said] })];
    let change = SiteChange::GuestNetworks(replica.primary.clone(), said);
    commit(&mut state, Command::Site(Box::new(change))).unwrap();
    (state, replica)
}

#[test]
fn cloud_init_keeps_guest_reported_ip_only_if_known_to_be_static() {
    let given = |fixed: Addresses, leased: &[&str]| {
        let (state, replica) = reported(AdapterKind::Synthetic, fixed, leased);
        let plan = plan_for_replica(&state, &replica).remove(0);
        assert!(!plan.has_changes());
        (!plan.needs_dhcp()).then(|| plan.for_cloud_init())
    };
    let by_script = network(&["10.2.0.5/24"], &["10.2.0.1"], &[]);
    assert_eq!(given(by_script.clone(), &["10.2.0.77/24"]), None);
    assert_eq!(given(by_script.clone(), &[]), Some(by_script));
    assert_eq!(given(network(&["10.2.0.5/24"], &[], &[]), &[]), None);
}

#[test]
fn emulated_nic_covered_by_failover_subnet_mapping_gets_warning() {
    let warnings = |kind, address| {
        let (state, replica) = reported(kind, network(&[address], &[], &[]), &[]);
        emulated_adapter_warnings(&state, &replica).len()
    };
    assert_eq!(warnings(AdapterKind::Legacy, "10.1.0.5/24"), 1);
    assert_eq!(warnings(AdapterKind::Legacy, "10.2.0.5/24"), 0);
    assert_eq!(warnings(AdapterKind::Synthetic, "10.1.0.5/24"), 0);
}
