//! Which addresses a VM's adapters have where this cluster brings it up, and why.
//!
//! Hyper-V's order: what was set for the adapter; else what a rule makes of the primary's address; else what the
//! primary has. A VM that comes home gets back what it had there before it takes anything from the other site. Each
//! family is decided separately.

use std::collections::BTreeMap;

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{
    Adapter, AdapterKind, Addresses, Family, HostAddress, IpAddr, Readdressing, Replica, RuleServers, Subnet, VmSpec,
};
use landfall_store::State;

/// A rule: (subnet at the primary, subnet here), of one length.
pub type Rule = (Subnet, Subnet);

/// Where addresses come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// They were set for this adapter.
    Setting,
    /// A rule gives them; this one the first of them.
    Rule(Rule),
    /// The VM had them here, at its home, when it left; none if it had none.
    Home,
    /// Taken from the primary; this site has no override.
    Primary,
    /// Not specified: the guest keeps its addresses, or asks a server.
    Unknown,
}

/// What an adapter has in one family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// Why.
    pub origin: Origin,
    /// What.
    pub addresses: Addresses,
}

/// What an adapter has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdapterPlan {
    /// The adapter as the primary describes it.
    pub adapter: Adapter,
    /// What it had here, if this is the VM's home.
    pub at_home: Option<Addresses>,
    /// In each family, IPv4 first.
    pub families: [(Family, Planned); 2],
}

impl AdapterPlan {
    /// The adapter as the brought-up VM has it.
    pub fn brought_up(&self) -> Adapter {
        let mut network = Addresses::default();
        self.families.iter().for_each(|(_, planned)| network.extend(planned.addresses.clone()));
        Adapter { network, ..self.adapter.clone() }
    }

    /// Whether it is to have other addresses than at the primary.
    pub fn changes(&self) -> bool {
        self.changed().next().is_some()
    }

    /// The families in which it is.
    pub fn changed(&self) -> impl Iterator<Item = &(Family, Planned)> {
        self.families.iter().filter(|(family, planned)| match planned.origin {
            Origin::Setting | Origin::Rule(_) => true,
            Origin::Home => planned.addresses != self.adapter.network.of(*family),
            Origin::Primary | Origin::Unknown => false,
        })
    }

    /// Whether the guest must ask a server for an IPv4 address: it has none, and its source (its home or the primary)
    /// has no known static address of either family.
    pub fn asks(&self) -> bool {
        let known = self.at_home.as_ref().unwrap_or(&self.adapter.network);
        known.is_empty() && !self.brought_up().network.has(Family::Ipv4)
    }

    /// The families in which it has static addresses at the primary that nothing replaces here.
    pub fn left_static(&self) -> impl Iterator<Item = Family> {
        let synthetic = self.adapter.kind == AdapterKind::Synthetic;
        let left = self.families.iter().filter(move |(_, planned)| synthetic && planned.origin == Origin::Primary);
        left.map(|(family, _)| *family)
    }
}

/// What every adapter of a VM has. `set` is what was set here, by the adapter's name; `home` are the adapters as the VM
/// had them here, if this is its home; a legacy adapter has what the primary's has, as in Hyper-V.
pub fn plan(
    adapters: &[Adapter],
    set: &BTreeMap<&str, &Addresses>,
    rules: &[Rule],
    home: &[Adapter],
) -> Vec<AdapterPlan> {
    let planned = |adapter: &Adapter| {
        let synthetic = adapter.kind == AdapterKind::Synthetic;
        let set = set.get(adapter.name.as_str()).filter(|_| synthetic);
        let rules = if synthetic { rules } else { &[] };
        let at_home = home.iter().find(|before| synthetic && before.name == adapter.name);
        let at_home = at_home.map(|before| before.network.clone());
        let families = Family::BOTH.map(|family| {
            let chosen = match set.filter(|set| set.has(family)) {
                Some(set) => Planned { origin: Origin::Setting, addresses: set.of(family) },
                None => {
                    let there = adapter.network.of(family);
                    let here = at_home.as_ref().map(|network| network.of(family));
                    translated(&there, rules).unwrap_or_else(|| untranslated(there, here))
                }
            };
            (family, chosen)
        });
        AdapterPlan { adapter: adapter.clone(), at_home, families }
    };
    adapters.iter().map(planned).collect()
}

/// What an adapter has in one family if nothing was given.
fn untranslated(there: Addresses, here: Option<Addresses>) -> Planned {
    match here {
        Some(addresses) => Planned { origin: Origin::Home, addresses },
        None if there.addresses.is_empty() => Planned { origin: Origin::Unknown, addresses: there },
        None => Planned { origin: Origin::Primary, addresses: there },
    }
}

/// What rules make of the addresses of one family at the primary; `None` if no rule covers any of them.
fn translated(primary: &Addresses, rules: &[Rule]) -> Option<Planned> {
    let of: Vec<(HostAddress, Option<Rule>)> =
        primary.addresses.iter().map(|address| (*address, rule_for(address, rules))).collect();
    let first = of.iter().find_map(|(_, rule)| *rule)?;
    let mut addresses = Addresses::default();
    for (address, rule) in &of {
        let here = rule.map_or(*address, |(_, to)| {
            // Only bits above the mask change, so that it stays an address that a host can have.
            HostAddress::new(to.with_host_of(&address.ip()), address.length()).unwrap_or(*address)
        });
        add(&mut addresses.addresses, here);
    }
    for gateway in &primary.gateways {
        // A gateway follows the rule of the address whose subnet contains it.
        let through = of.iter().find(|(address, _)| address.subnet().contains(gateway));
        let here = through.and_then(|(_, rule)| *rule).map_or(*gateway, |(_, to)| to.with_host_of(gateway));
        add(&mut addresses.gateways, here);
    }
    for server in &primary.dns {
        add(&mut addresses.dns, longest(rules, |from| from.contains(server)).map_or(*server, moved(server)));
    }
    Some(Planned { origin: Origin::Rule(first), addresses })
}

fn moved(address: &IpAddr) -> impl Fn(Rule) -> IpAddr {
    move |(_, to)| to.with_host_of(address)
}

fn add<T: PartialEq>(list: &mut Vec<T>, value: T) {
    if !list.contains(&value) {
        list.push(value);
    }
}

/// The rule for an address: the longest whose subnet has all of the address's own subnet in it.
fn rule_for(address: &HostAddress, rules: &[Rule]) -> Option<Rule> {
    longest(rules, |from| from.length() <= address.length() && from.contains(&address.ip()))
}

fn longest(rules: &[Rule], covers: impl Fn(&Subnet) -> bool) -> Option<Rule> {
    rules.iter().filter(|(from, _)| covers(from)).max_by_key(|(from, _)| from.length()).copied()
}

/// The adapters of a replica as its failover brings them up.
pub fn planned(state: &State, replica: &Replica) -> Vec<AdapterPlan> {
    planned_for(state, &replica.vm, &replica.primary)
}

fn planned_for(state: &State, vm: &VmSpec, peer: &Fqdn) -> Vec<AdapterPlan> {
    let home = state.homes.get(&vm.id).map_or(&[][..], Vec::as_slice);
    let rules = state.rules_for(peer);
    let mut plans = plan(&vm.adapters, &state.addresses_of(vm.id).collect(), &rules, home);
    let said = state.site.guest_networks.get(&vm.id).filter(|_| !state.homes.contains(&vm.id));
    for plan in plans.iter_mut().filter(|plan| plan.adapter.kind == AdapterKind::Synthetic) {
        for (family, planned) in &mut plan.families {
            // What the guest has said counts only through a rule: without one, it is left alone.
            let fixed = said.and_then(|said| said.adapter(&plan.adapter.mac)).map(|said| said.fixed.of(*family));
            if let Some(by_rule) =
                fixed.filter(|_| planned.origin == Origin::Unknown).and_then(|fixed| translated(&fixed, &rules))
            {
                *planned = by_rule;
            }
            if let Origin::Rule((from, _)) = planned.origin
                && let Some(servers) = state.site.rule_servers.get(&(peer.clone(), from))
            {
                name_servers(&mut planned.addresses, servers);
            }
        }
    }
    plans
}

fn name_servers(addresses: &mut Addresses, RuleServers { gateways, dns }: &RuleServers) {
    let fits = |gateway: &IpAddr| Addresses { gateways: vec![*gateway], ..addresses.clone() }.check().is_ok();
    let reached: Vec<IpAddr> = gateways.iter().copied().filter(fits).take(Addresses::GATEWAYS_MAX).collect();
    for (own, named) in [(&mut addresses.gateways, &reached), (&mut addresses.dns, dns)] {
        if !named.is_empty() {
            own.clone_from(named);
        }
    }
}

/// The addresses of `vm` that this site has chosen: by a setting, as its home, or within the subnet of a rule. No other
/// site and no guest can put another one among them.
pub fn chosen_here(state: &State, vm: VmId, peer: &Fqdn) -> Vec<IpAddr> {
    let rules = state.rules_for(peer);
    let is_ours = |address: &HostAddress| rules.iter().any(|(_, to)| to.contains(&address.ip()));
    let at_home = state.site.guest_networks.get(&vm).filter(|_| state.homes.contains(&vm));
    let mut chosen = Vec::new();
    for plan in state.replicated(vm).map(|spec| planned_for(state, spec, peer)).unwrap_or_default() {
        for (family, Planned { origin, addresses }) in plan.families {
            let is_set = matches!(origin, Origin::Setting | Origin::Home) && !addresses.is_empty();
            // A guest that comes home has what its disk says.
            let own = at_home.and_then(|said| said.adapter(&plan.adapter.mac)).filter(|_| addresses.is_empty());
            let all = own.map_or(addresses, |own| own.fixed.of(family)).addresses;
            chosen.extend(all.iter().filter(|address| is_set || is_ours(address)).map(HostAddress::ip));
        }
    }
    chosen
}

/// Why the guest of `replica` would not get the addresses that are planned for it, and what helps.
pub fn cannot_readdress(state: &State, replica: &Replica) -> Option<(&'static str, &'static str)> {
    let said = state.site.guest_networks.get(&replica.vm.id).filter(|_| !state.homes.contains(&replica.vm.id))?;
    let why = match said.readdressing {
        Readdressing::ByAgent | Readdressing::BySeed => return None,
        Readdressing::NoAgent => {
            ("no guest agent answers", "install qemu-guest-agent in the guest, and give the VM a channel for it")
        }
        Readdressing::NoExec => (
            "its guest agent refuses guest-exec",
            "allow guest-exec and guest-exec-status in the guest (RHEL: /etc/sysconfig/qemu-ga), and restart its agent",
        ),
    };
    planned(state, replica).iter().any(AdapterPlan::changes).then_some(why)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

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

    fn rule(from: &str, to: &str) -> Rule {
        (from.parse().unwrap(), to.parse().unwrap())
    }

    fn one(adapter: Adapter, set: Option<&Addresses>, rules: &[Rule]) -> AdapterPlan {
        let set = set.map(|set| ("eth0", set)).into_iter().collect();
        plan(&[adapter], &set, rules, &[]).remove(0)
    }

    fn origins(plan: &AdapterPlan) -> [Origin; 2] {
        plan.families.each_ref().map(|(_, planned)| planned.origin)
    }

    #[test]
    fn what_is_set_goes_before_rules_and_each_family_by_itself() {
        let primary = network(&["10.1.0.5/16", "fd00:1::5/64"], &["10.1.0.1", "fe80::1"], &["10.1.0.53", "192.0.2.1"]);
        let rules = [rule("10.1.0.0/16", "10.9.0.0/16"), rule("fd00:1::/48", "fd00:9::/48")];
        let synthetic = || adapter(AdapterKind::Synthetic, primary.clone());
        let by_rule = one(synthetic(), None, &rules);
        let expected = network(&["10.9.0.5/16", "fd00:9::5/64"], &["10.9.0.1", "fe80::1"], &["10.9.0.53", "192.0.2.1"]);
        assert_eq!(by_rule.brought_up().network, expected);
        assert_eq!(origins(&by_rule), [Origin::Rule(rules[0]), Origin::Rule(rules[1])]);

        let set = network(&["10.7.0.5/24"], &[], &[]);
        let overridden = one(synthetic(), Some(&set), &rules);
        assert_eq!(origins(&overridden), [Origin::Setting, Origin::Rule(rules[1])]);
        assert_eq!(overridden.brought_up().network.of(Family::Ipv4), set);

        let legacy = one(adapter(AdapterKind::Legacy, primary.clone()), Some(&set), &rules);
        assert_eq!((origins(&legacy), legacy.changes()), ([Origin::Primary, Origin::Primary], false));
        assert_eq!(legacy.brought_up().network, primary);
        let none = one(adapter(AdapterKind::Synthetic, Addresses::default()), None, &rules);
        assert_eq!((origins(&none), none.changes()), ([Origin::Unknown, Origin::Unknown], false));
        assert_eq!(one(synthetic(), Some(&set), &[]).left_static().collect::<Vec<_>>(), [Family::Ipv6]);
    }

    #[test]
    fn a_vm_that_comes_home_gets_back_what_it_had_there_unless_something_else_was_given() {
        let away = || adapter(AdapterKind::Synthetic, network(&["10.9.0.5/24", "fd00:9::5/64"], &["10.9.0.1"], &[]));
        let back = |home: Addresses, set: &Addresses, rules: &[Rule]| {
            let set = [("eth0", set)].into_iter().filter(|(_, set)| !set.is_empty()).collect();
            plan(&[away()], &set, rules, &[adapter(AdapterKind::Synthetic, home)]).remove(0)
        };
        let (none, had) = (Addresses::default(), network(&["10.1.0.5/24"], &["10.1.0.1"], &["10.1.0.53"]));
        let plan = back(had.clone(), &none, &[]);
        assert_eq!((origins(&plan), plan.changes(), plan.asks()), ([Origin::Home, Origin::Home], true, false));
        assert_eq!(plan.brought_up().network, had);
        // It had none that is known: it asks for one, and is told so.
        let plan = back(none.clone(), &none, &[]);
        assert_eq!((plan.brought_up().network, plan.changes(), plan.asks()), (none.clone(), true, true));
        assert_eq!(plan.left_static().count(), 0);
        // The same at both sites: there is nothing to tell.
        assert!(!back(away().network, &none, &[]).changes());
        let set = network(&["fd00:1::7/64"], &[], &[]);
        let rules = [rule("10.9.0.0/16", "10.1.0.0/16")];
        assert_eq!(origins(&back(had.clone(), &set, &rules)), [Origin::Rule(rules[0]), Origin::Setting]);
        let legacy = adapter(AdapterKind::Legacy, away().network);
        let plan =
            super::plan(std::slice::from_ref(&legacy), &BTreeMap::new(), &[], &[adapter(AdapterKind::Legacy, had)]);
        assert_eq!(plan[0].brought_up(), legacy, "a legacy one is as it is at the primary");
    }

    #[test]
    fn the_longest_rule_wins_and_a_gateway_goes_with_its_address() {
        let rules = [
            rule("10.0.0.0/8", "11.0.0.0/8"),
            rule("10.1.0.0/16", "10.9.0.0/16"),
            rule("10.1.0.128/25", "192.0.2.128/25"),
        ];
        let of = |addresses: &[&str], gateways: &[&str], dns: &[&str]| {
            let adapter = adapter(AdapterKind::Synthetic, network(addresses, gateways, dns));
            one(adapter, None, &rules).brought_up().network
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

    /// An address of either family, a rule over it, and where that leads.
    fn cases() -> impl Strategy<Value = (HostAddress, Rule)> {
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
        fn a_rule_keeps_the_host_bits_and_leads_back((address, (from, to)) in cases()) {
            let primary = Addresses { addresses: vec![address], ..Addresses::default() };
            let there = one(adapter(AdapterKind::Synthetic, primary.clone()), None, &[(from, to)]).brought_up();
            let moved = there.network.addresses[0];
            prop_assert!(to.contains(&moved.ip()));
            prop_assert_eq!(moved.length(), address.length());
            prop_assert_eq!(there.network.check(), Ok(()));
            prop_assert_eq!(from.with_host_of(&moved.ip()), address.ip());
            let back = one(there, None, &[(to, from)]).brought_up();
            prop_assert_eq!(back.network, primary);
        }
    }
}
