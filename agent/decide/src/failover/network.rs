//! Chooses the IP addresses of a VM's network adapters when the VM fails over to this site.
//!
//! The precedence follows Hyper-V: the adapter's own setting, then a subnet mapping rule applied to the primary's
//! address, then the primary's address unchanged. For a VM that returns to its home site, its former addresses replace
//! the last option. IPv4 and IPv6 are decided separately.

use std::collections::BTreeMap;

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{
    Adapter, AdapterKind, Addresses, Family, GuestAdapter, HostAddress, IpAddr, Readdressing, Replica, RuleServers,
    Subnet, VmSpec,
};
use landfall_proto::refusal::quoted;
use landfall_proto::replica_record::MappingRule;
use landfall_store::State;

/// A subnet mapping rule: (subnet at the primary site, subnet at this site), with equal prefix lengths.
pub type SubnetRule = (Subnet, Subnet);

/// The source of an adapter's planned addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The addresses were configured for this adapter.
    Setting,
    /// The addresses were translated by mapping rules. Contains the first rule that applied.
    Rule(SubnetRule),
    /// The addresses, if any, that the VM had when it left this site, its home.
    Home,
    /// Taken from the primary; this site has no override.
    Primary,
    /// Not specified: the guest keeps its addresses or uses DHCP.
    Unknown,
}

/// An adapter's planned addresses in one IP family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FamilyPlan {
    /// The source of the addresses.
    pub origin: Origin,
    /// The addresses, gateways and DNS servers.
    pub addresses: Addresses,
}

/// The planned network configuration of one adapter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdapterPlan {
    /// The adapter as the primary describes it.
    pub adapter: Adapter,
    /// The adapter's former addresses, if this site is the VM's home.
    pub at_home: Option<Addresses>,
    /// The static addresses that the guest's agent has reported at the VM's home, or at the primary.
    pub reported: Addresses,
    /// The plan for each IP family, IPv4 first.
    pub families: [(Family, FamilyPlan); 2],
}

impl AdapterPlan {
    /// Returns the adapter with its planned addresses applied.
    pub fn planned_adapter(&self) -> Adapter {
        let mut network = Addresses::default();
        self.families.iter().for_each(|(_, planned)| network.extend(planned.addresses.clone()));
        Adapter { network, ..self.adapter.clone() }
    }

    /// Returns the addresses for cloud-init. Unchanged ones are included, because it replaces the whole configuration.
    pub fn for_cloud_init(&self) -> Addresses {
        let mut network = Addresses::default();
        for (family, FamilyPlan { addresses, .. }) in &self.families {
            network.extend(if addresses.is_empty() { self.reported.of(*family) } else { addresses.clone() });
        }
        network
    }

    /// Returns true if the plan overrides the addresses that the adapter has at the primary site.
    pub fn has_changes(&self) -> bool {
        self.changed_families().next().is_some()
    }

    /// Returns the IP families in which the plan overrides the primary's addresses.
    pub fn changed_families(&self) -> impl Iterator<Item = &(Family, FamilyPlan)> {
        self.families.iter().filter(|(family, planned)| match planned.origin {
            Origin::Setting | Origin::Rule(_) => true,
            Origin::Home => planned.addresses != self.adapter.network.of(*family),
            Origin::Primary | Origin::Unknown => false,
        })
    }

    /// Returns true if the guest must use DHCP: no IPv4 address is planned, and no static address of either family is
    /// known from the VM's home or primary site.
    pub fn needs_dhcp(&self) -> bool {
        let static_addresses = self.at_home.as_ref().unwrap_or(&self.adapter.network);
        static_addresses.is_empty() && !self.for_cloud_init().has(Family::Ipv4)
    }

    /// Returns the IP families in which the adapter keeps the primary's static addresses because nothing overrides
    /// them.
    pub fn unmapped_families(&self) -> impl Iterator<Item = Family> {
        let synthetic = self.adapter.kind == AdapterKind::Synthetic;
        let unmapped = self.families.iter().filter(move |(_, planned)| synthetic && planned.origin == Origin::Primary);
        unmapped.map(|(family, _)| *family)
    }
}

/// Plans the addresses of each adapter.
///
/// `settings` has the addresses configured here, by adapter name, and `home` has the VM's former adapters if this site
/// is its home. As in Hyper-V, a legacy (emulated) adapter always keeps the primary's addresses.
pub fn plan_adapters(
    adapters: &[Adapter],
    settings: &BTreeMap<&str, &Addresses>,
    rules: &[SubnetRule],
    home: &[Adapter],
) -> Vec<AdapterPlan> {
    let plan_adapter = |adapter: &Adapter| {
        let is_synthetic = adapter.kind == AdapterKind::Synthetic;
        let settings = settings.get(adapter.name.as_str()).filter(|_| is_synthetic);
        let rules = if is_synthetic { rules } else { &[] };
        let at_home = home.iter().find(|before| is_synthetic && before.name == adapter.name);
        let at_home = at_home.map(|before| before.network.clone());
        let families = Family::BOTH.map(|family| {
            let chosen = match settings.filter(|settings| settings.has(family)) {
                Some(settings) => FamilyPlan { origin: Origin::Setting, addresses: settings.of(family) },
                None => {
                    let primary = adapter.network.of(family);
                    let former = at_home.as_ref().map(|network| network.of(family));
                    apply_rules(&primary, rules).unwrap_or_else(|| default_plan(primary, former))
                }
            };
            (family, chosen)
        });
        AdapterPlan { adapter: adapter.clone(), at_home, reported: Addresses::default(), families }
    };
    adapters.iter().map(plan_adapter).collect()
}

/// Returns the plan for an IP family to which no setting or rule applies.
fn default_plan(primary: Addresses, at_home: Option<Addresses>) -> FamilyPlan {
    match at_home {
        Some(addresses) => FamilyPlan { origin: Origin::Home, addresses },
        None if primary.addresses.is_empty() => FamilyPlan { origin: Origin::Unknown, addresses: primary },
        None => FamilyPlan { origin: Origin::Primary, addresses: primary },
    }
}

/// Applies `rules` to the primary's addresses of one IP family. Returns `None` if no rule matches any address.
fn apply_rules(primary: &Addresses, rules: &[SubnetRule]) -> Option<FamilyPlan> {
    let matches: Vec<(HostAddress, Option<SubnetRule>)> =
        primary.addresses.iter().map(|address| (*address, rule_for(address, rules))).collect();
    let first = matches.iter().find_map(|(_, rule)| *rule)?;
    let mut addresses = Addresses::default();
    for (address, rule) in &matches {
        let mapped = rule.map_or(*address, |(_, to)| {
            // Only prefix bits change, so the result is still a valid host address.
            HostAddress::new(to.with_host_of(&address.ip()), address.length()).unwrap_or(*address)
        });
        push_unique(&mut addresses.addresses, mapped);
    }
    for gateway in &primary.gateways {
        // A gateway follows the rule of the address whose subnet contains it.
        let subnet_match = matches.iter().find(|(address, _)| address.subnet().contains(gateway));
        let mapped = subnet_match.and_then(|(_, rule)| *rule).map_or(*gateway, |(_, to)| to.with_host_of(gateway));
        push_unique(&mut addresses.gateways, mapped);
    }
    for server in &primary.dns {
        push_unique(
            &mut addresses.dns,
            longest_match(rules, |from| from.contains(server)).map_or(*server, address_mapper(server)),
        );
    }
    Some(FamilyPlan { origin: Origin::Rule(first), addresses })
}

fn address_mapper(address: &IpAddr) -> impl Fn(SubnetRule) -> IpAddr {
    move |(_, to)| to.with_host_of(address)
}

fn push_unique<T: PartialEq>(list: &mut Vec<T>, value: T) {
    if !list.contains(&value) {
        list.push(value);
    }
}

/// Returns the rule with the longest prefix that covers the whole subnet of `address`.
fn rule_for(address: &HostAddress, rules: &[SubnetRule]) -> Option<SubnetRule> {
    longest_match(rules, |from| from.length() <= address.length() && from.contains(&address.ip()))
}

fn longest_match(rules: &[SubnetRule], covers: impl Fn(&Subnet) -> bool) -> Option<SubnetRule> {
    rules.iter().filter(|(from, _)| covers(from)).max_by_key(|(from, _)| from.length()).copied()
}

/// Plans the adapters' addresses for a failover of `replica`.
pub fn plan_for_replica(state: &State, replica: &Replica) -> Vec<AdapterPlan> {
    plan_for_vm(state, &replica.vm, &state.vm(replica.vm.id).mapping_rules(&replica.primary))
}

fn subnet_rules(rules: &[MappingRule]) -> Vec<SubnetRule> {
    rules.iter().map(|rule| (rule.from, rule.to)).collect()
}

fn plan_for_vm(state: &State, vm: &VmSpec, with_servers: &[MappingRule]) -> Vec<AdapterPlan> {
    let home = state.vm(vm.id).home_adapters().map_or(&[][..], Vec::as_slice);
    let rules = subnet_rules(with_servers);
    let mut plans = plan_adapters(&vm.adapters, &state.vm(vm.id).addresses().collect(), &rules, home);
    // Only a report from Landfall's script in the guest is exact. The guest agent's own list lacks gateways and shows
    // leases as static.
    let is_from_script = |adapter: &GuestAdapter| !adapter.leased.is_empty() || !adapter.fixed.gateways.is_empty();
    let script_report = state.vm(vm.id).guest_network().filter(|report| report.adapters.iter().any(is_from_script));
    for plan in &mut plans {
        let Some(report) = script_report.and_then(|report| report.adapter(&plan.adapter.mac)) else { continue };
        // A static address next to a lease is an alias or a floating address, and the adapter needs DHCP.
        let unleased = Family::BOTH.into_iter().filter(|family| !report.leased.has(*family));
        unleased.for_each(|family| plan.reported.extend(report.fixed.of(family)));
    }
    let report = state.vm(vm.id).guest_network().filter(|_| !state.vm(vm.id).is_home());
    for plan in plans.iter_mut().filter(|plan| plan.adapter.kind == AdapterKind::Synthetic) {
        for (family, planned) in &mut plan.families {
            // Addresses that the guest reported are used only if a rule matches. Otherwise the guest is left unchanged.
            let fixed =
                report.and_then(|report| report.adapter(&plan.adapter.mac)).map(|report| report.fixed.of(*family));
            if let Some(by_rule) =
                fixed.filter(|_| planned.origin == Origin::Unknown).and_then(|fixed| apply_rules(&fixed, &rules))
            {
                *planned = by_rule;
            }
            if let Origin::Rule((from, _)) = planned.origin
                && let Some(rule) = with_servers.iter().find(|rule| rule.from == from)
            {
                override_servers(&mut planned.addresses, &rule.servers);
            }
        }
    }
    plans
}

fn override_servers(addresses: &mut Addresses, RuleServers { gateways, dns }: &RuleServers) {
    let fits = |gateway: &IpAddr| Addresses { gateways: vec![*gateway], ..addresses.clone() }.check().is_ok();
    let reachable_gateways: Vec<IpAddr> = gateways.iter().copied().filter(fits).take(Addresses::GATEWAYS_MAX).collect();
    for (planned, overrides) in [(&mut addresses.gateways, &reachable_gateways), (&mut addresses.dns, dns)] {
        if !overrides.is_empty() {
            planned.clone_from(overrides);
        }
    }
}

/// Returns the addresses of `vm` that this site controls: from a setting, from its record as the VM's home, or within a
/// rule's target subnet. Neither another site nor a guest can add any other address.
pub fn locally_assigned_addresses(state: &State, vm: VmId, peer: &Fqdn) -> Vec<IpAddr> {
    let rules = state.vm(vm).mapping_rules(peer);
    let is_in_mapped_subnet = |address: &HostAddress| rules.iter().any(|rule| rule.to.contains(&address.ip()));
    let at_home = state.vm(vm).guest_network().filter(|_| state.vm(vm).is_home());
    let mut chosen = Vec::new();
    for plan in state.vm(vm).spec().map(|spec| plan_for_vm(state, spec, &rules)).unwrap_or_default() {
        for (family, FamilyPlan { origin, addresses }) in plan.families {
            let is_set = matches!(origin, Origin::Setting | Origin::Home) && !addresses.is_empty();
            // A guest that returns home uses the addresses configured on its disk.
            let guest_adapter =
                at_home.and_then(|report| report.adapter(&plan.adapter.mac)).filter(|_| addresses.is_empty());
            let candidates = guest_adapter.map_or(addresses, |guest_adapter| guest_adapter.fixed.of(family)).addresses;
            chosen.extend(
                candidates.iter().filter(|address| is_set || is_in_mapped_subnet(address)).map(HostAddress::ip),
            );
        }
    }
    chosen
}

/// Returns a warning for each emulated adapter of `replica` that matches a rule but cannot be readdressed.
pub fn emulated_adapter_warnings(state: &State, replica: &Replica) -> Vec<String> {
    let rules = subnet_rules(&state.vm(replica.vm.id).mapping_rules(&replica.primary));
    let report = state.vm(replica.vm.id).guest_network().filter(|_| !state.vm(replica.vm.id).is_home());
    let is_covered = |adapter: &&Adapter| {
        let addresses =
            report.and_then(|report| report.adapter(&adapter.mac)).map_or(&adapter.network, |report| &report.fixed);
        apply_rules(addresses, &rules).is_some()
    };
    let emulated = replica.vm.adapters.iter().filter(|adapter| adapter.kind != AdapterKind::Synthetic);
    let names = emulated.filter(is_covered).map(|adapter| quoted(&adapter.name));
    names.map(|name| format!("a network mapping rule matches adapter {name}, but the addresses of an emulated adapter cannot be changed")).collect()
}

/// Returns the cause and remedy if the planned addresses cannot be applied in the guest of `replica`.
pub fn readdress_problem(state: &State, replica: &Replica) -> Option<(&'static str, &'static str)> {
    let report = state.vm(replica.vm.id).guest_network().filter(|_| !state.vm(replica.vm.id).is_home())?;
    let why = match report.readdressing {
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
    plan_for_replica(state, replica).iter().any(AdapterPlan::has_changes).then_some(why)
}

/// Returns the network part of a failover plan: a step for each adapter that gets new addresses, and warnings, for
/// example about static addresses that remain unchanged.
pub fn steps_and_warnings(state: &State, replica: &Replica) -> (Vec<String>, Vec<String>) {
    let (mut steps, mut warnings) = (Vec::new(), Vec::new());
    for plan in plan_for_replica(state, replica) {
        let name = quoted(&plan.adapter.name);
        for (family, FamilyPlan { origin, addresses }) in plan.changed_families() {
            let assigned: Vec<String> = addresses.addresses.iter().map(ToString::to_string).collect();
            let assigned =
                if assigned.is_empty() { format!("no static {family} address") } else { assigned.join(", ") };
            let why = match origin {
                Origin::Setting => "as set here",
                Origin::Rule(_) => "by a subnet rule",
                Origin::Home | Origin::Primary | Origin::Unknown => "as it had here before the failover",
            };
            steps.push(format!("configure the guest's adapter {name} with {assigned}, {why}"));
        }
        for family in plan.unmapped_families() {
            warnings.push(format!(
                "adapter {name} has a static {family} address at the primary, but none for a failover: set one with \
                 `landfall network set`"
            ));
        }
    }
    warnings.extend(
        readdress_problem(state, replica)
            .map(|(why, _)| format!("{why}, so only cloud-init can set the guest's addresses")),
    );
    warnings.extend(emulated_adapter_warnings(state, replica));
    (steps, warnings)
}

#[cfg(test)]
#[path = "network_tests.rs"]
mod tests;
