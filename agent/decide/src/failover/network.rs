//! Which addresses a VM's adapters have where this cluster brings it up, and why.
//!
//! Hyper-V's order: what was set for the adapter; else what a rule makes of the primary's address; else what the
//! primary has. A VM that comes home gets back what it had there before it takes anything from the other site. Each
//! family is decided separately.

use std::collections::BTreeMap;

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{
    Adapter, AdapterKind, Addresses, Family, GuestAdapter, HostAddress, IpAddr, Readdressing, Replica, RuleServers,
    Subnet, VmSpec,
};
use landfall_proto::refusal::quoted;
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
    /// The static addresses that the guest's agent has reported at the VM's home, or at the primary.
    pub reported: Addresses,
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

    /// What cloud-init is to configure. It replaces all that the guest has, so what stays must be repeated.
    pub fn for_cloud_init(&self) -> Addresses {
        let mut network = Addresses::default();
        for (family, Planned { addresses, .. }) in &self.families {
            network.extend(if addresses.is_empty() { self.reported.of(*family) } else { addresses.clone() });
        }
        network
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
        known.is_empty() && !self.for_cloud_init().has(Family::Ipv4)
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
        AdapterPlan { adapter: adapter.clone(), at_home, reported: Addresses::default(), families }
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
    // An agent's own list has no gateways, and shows a lease as a static address. Only the script's report is exact.
    let is_from_script = |one: &GuestAdapter| !one.leased.is_empty() || !one.fixed.gateways.is_empty();
    let exact = state.site.guest_networks.get(&vm.id).filter(|said| said.adapters.iter().any(is_from_script));
    for plan in &mut plans {
        let Some(said) = exact.and_then(|said| said.adapter(&plan.adapter.mac)) else { continue };
        // Beside a lease, a static address is an alias or floats between guests, and the adapter needs DHCP.
        let unleased = Family::BOTH.into_iter().filter(|family| !said.leased.has(*family));
        unleased.for_each(|family| plan.reported.extend(said.fixed.of(family)));
    }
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

/// A warning for each emulated adapter of `replica` whose addresses a rule covers in vain.
pub fn passed_over(state: &State, replica: &Replica) -> Vec<String> {
    let rules = state.rules_for(&replica.primary);
    let said = state.site.guest_networks.get(&replica.vm.id).filter(|_| !state.homes.contains(&replica.vm.id));
    let is_covered = |adapter: &&Adapter| {
        let has = said.and_then(|said| said.adapter(&adapter.mac)).map_or(&adapter.network, |said| &said.fixed);
        translated(has, &rules).is_some()
    };
    let emulated = replica.vm.adapters.iter().filter(|adapter| adapter.kind != AdapterKind::Synthetic);
    let names = emulated.filter(is_covered).map(|adapter| quoted(&adapter.name));
    names.map(|name| format!("a network mapping rule matches adapter {name}, but the addresses of an emulated adapter cannot be changed")).collect()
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
            "the guest agent refuses guest-exec",
            "allow guest-exec and guest-exec-status in the guest (RHEL: /etc/sysconfig/qemu-ga), and restart the \
             guest agent",
        ),
    };
    planned(state, replica).iter().any(AdapterPlan::changes).then_some(why)
}

#[cfg(test)]
#[path = "network_tests.rs"]
mod tests;
