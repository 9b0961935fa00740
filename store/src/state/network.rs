//! Failover addresses and subnet mapping rules, which set a VM's IP addresses when this cluster starts it.
//!
//! Each site has its own: the replica site uses them for a failover, and the primary site for a failback. They remain
//! while the VM is a primary or a replica here. The home site also saves the addresses that the VM had when it left,
//! and restores them unless others are configured.

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{
    Adapter, AdapterKind, AddressList, Addresses, Answer, Family, GuestNetwork, HOME_DEFINITION_MAX, HomeDefinition,
    IpAddr, NetworkChange, NetworkRule, Outcome, RuleServers, Subnet, VmSpec, unusable,
};
use landfall_proto::{Class, Refusal};

use super::{Entry, State};
use crate::codes;
use crate::limits;

impl State {
    pub(super) fn change_network(&mut self, change: &NetworkChange) -> Answer {
        match change {
            NetworkChange::Set { vm, adapter, addresses } => self.set_addresses(*vm, adapter, addresses),
            NetworkChange::Clear { vm, adapter, families } => self.clear_addresses(*vm, adapter, families),
            NetworkChange::AddRule(rule) => self.add_network_rule(rule),
            NetworkChange::RemoveRule { peer, from } => self.remove_network_rule(peer, *from),
        }
    }

    /// Returns the specification of `vm` if it is a replica or a primary here.
    pub fn replicated(&self, vm: VmId) -> Option<&VmSpec> {
        let replica = self.replicas.get(&vm).map(|replica| &replica.vm);
        replica.or_else(|| self.primaries.get(&vm).map(|primary| &primary.vm))
    }

    fn require_replicated(&self, vm: VmId) -> Result<&VmSpec, Refusal> {
        self.replicated(vm).ok_or_else(|| {
            let message = format!("VM {vm} is not replicated, so it has no failover addresses");
            Refusal::new(Class::Refused, codes::NOT_REPLICATED, message)
                .field("vm")
                .remedy("first enable its replication with `landfall vm enable` at the primary site")
        })
    }

    /// The failover addresses of a VM's adapters, by name.
    pub fn addresses_of(&self, vm: VmId) -> impl Iterator<Item = (&str, &Addresses)> {
        self.failover_addresses
            .iter()
            .filter(move |((row_vm, _), _)| *row_vm == vm)
            .map(|((_, name), row)| (&**name, row))
    }

    fn set_addresses(&mut self, vm: VmId, adapter: &str, requested: &Addresses) -> Answer {
        let spec = self.require_replicated(vm)?;
        let vm_adapter = find_adapter(spec, adapter).ok_or_else(|| unknown_adapter_error(spec, adapter))?;
        if vm_adapter.kind == AdapterKind::Legacy {
            let message = format!(
                "adapter {} of {} is a legacy adapter, which cannot be given addresses",
                vm_adapter.name, spec.name
            );
            return Err(Refusal::new(Class::Refused, codes::LEGACY_ADAPTER, message).field("adapter").remedy(
                "change it to a synthetic adapter at the primary site, or configure the addresses inside the \
                     guest",
            ));
        }
        if requested.is_empty() {
            let message = format!("no address is given for adapter {}", vm_adapter.name);
            return Err(Refusal::new(Class::Usage, codes::NO_ADDRESS, message)
                .field("ipv4")
                .remedy("specify --ipv4 or --ipv6; to remove addresses, run `landfall network clear`"));
        }
        requested.check().map_err(|fault| {
            fault.refusal(match fault.list {
                AddressList::Addresses => match fault.family {
                    Family::Ipv4 => "ipv4",
                    Family::Ipv6 => "ipv6",
                },
                AddressList::Gateways => "gateway",
                AddressList::Dns => "dns",
            })
        })?;
        let name = vm_adapter.name.clone();
        for (other, other_addresses) in self.addresses_of(vm).filter(|(other, _)| *other != name) {
            let is_in_use = |ip| other_addresses.addresses.iter().any(|taken| taken.ip() == ip);
            if let Some(address) = requested.addresses.iter().find(|address| is_in_use(address.ip())) {
                let family = address.family().to_string();
                let remedy = format!(
                    "the VM's adapter {other} already uses this address; choose another, or run `landfall \
                     network clear` for that adapter first"
                );
                return Err(Refusal::invalid(&family, &address.to_string(), &remedy));
            }
        }
        let key = (vm, name);
        if !self.failover_addresses.contains(&key) {
            Self::check_limit(self.failover_addresses.len(), limits::FAILOVER_ADDRESSES, "failover addresses")?;
            let adapter_count = self.addresses_of(vm).count();
            // The count includes adapters that were since removed from the VM.
            Self::check_limit(adapter_count, limits::ADAPTERS, "adapters of this VM with failover addresses")?;
        }
        let before = self.failover_addresses.get(&key).cloned().unwrap_or_default();
        let mut after = Addresses::default();
        for family in Family::BOTH {
            after.extend(if requested.has(family) { requested.of(family) } else { before.of(family) });
        }
        self.failover_addresses.put(key, after);
        Ok(Outcome::Done)
    }

    fn clear_addresses(&mut self, vm: VmId, adapter: &str, families: &[Family]) -> Answer {
        let spec = self.require_replicated(vm)?;
        // A removed adapter can be identified only by name.
        let name = find_adapter(spec, adapter).map_or(adapter, |vm_adapter| &vm_adapter.name).to_owned();
        let key = (vm, name);
        let before = self.failover_addresses.get(&key);
        if before.is_none() && find_adapter(spec, adapter).is_none() {
            return Err(unknown_adapter_error(spec, adapter));
        }
        let Some(before) = before.cloned() else { return Ok(Outcome::Done) };
        let mut after = Addresses::default();
        for family in Family::BOTH.into_iter().filter(|family| !families.contains(family)) {
            after.extend(before.of(family));
        }
        self.failover_addresses.set(key, (!after.is_empty()).then_some(after));
        Ok(Outcome::Done)
    }

    /// Saves the adapters of `vm` as it leaves. Does nothing unless this site is its home.
    pub(super) fn save_home_adapters(&mut self, vm: &VmSpec) {
        if let Some(adapters) = self.homes.edit(&vm.id) {
            adapters.clone_from(&vm.adapters);
        }
    }

    /// The definition that `vm` had when it last left this cluster, its home.
    pub fn home_definition(&self, vm: VmId) -> Option<&HomeDefinition> {
        self.home_definitions.get(&vm)
    }

    pub(super) fn retain_definition(&mut self, vm: VmId, definition: &HomeDefinition) -> Answer {
        let bytes = definition.xml.len();
        if bytes > HOME_DEFINITION_MAX {
            let message = format!(
                "the XML definition of VM {vm} is too large to save ({bytes} bytes; the limit is \
                 {HOME_DEFINITION_MAX})"
            );
            return Err(Refusal::new(Class::Refused, codes::TOO_LARGE, message)
                .field("definition")
                .remedy("shorten it with `virsh edit`, for example by removing unused metadata"));
        }
        if self.homes.contains(&vm) {
            self.home_definitions.put(vm, definition.clone());
        }
        Ok(Outcome::Done)
    }

    /// Returns `vm` with the network settings that it had when it left home. If it was given other addresses here, the
    /// host that replicates it commits those once it has observed them.
    pub(super) fn with_home_addresses(&self, mut vm: VmSpec) -> VmSpec {
        for home_adapter in self.homes.get(&vm.id).into_iter().flatten() {
            if let Some(adapter) = vm.adapters.iter_mut().find(|adapter| adapter.name == home_adapter.name) {
                adapter.network = home_adapter.network.clone();
            }
        }
        vm
    }

    /// Deletes the failover addresses and other per-VM records if `vm` is no longer a primary or replica here.
    pub(super) fn clean_up_unreplicated(&mut self, entry: Entry, vm: VmId) {
        if self.replicated(vm).is_some() {
            return;
        }
        self.failover_addresses.remove_where(|(row_vm, _), _| *row_vm == vm);
        self.forget_retained_records(vm);
        self.site.forget_vm(vm);
        self.forget_unreplicated_changes(entry.at);
    }

    fn add_network_rule(&mut self, rule: &NetworkRule) -> Answer {
        let NetworkRule { peer, from, to } = rule;
        self.require_peer(peer)
            .map_err(|unknown| unknown.remedy("run `landfall peer list` to see the paired sites"))?;
        if from.family() != to.family() || from.length() != to.length() {
            let remedy =
                format!("specify an {} subnet with a mask of {} bits, to match {from}", from.family(), from.length());
            return Err(Refusal::invalid("to", &to.to_string(), &remedy));
        }
        if let Some(existing_target) = self.network_rules.get(&(peer.clone(), *from)) {
            let message = format!("{from} of {peer} already has a rule, which maps it to {existing_target}");
            return Err(Refusal::new(Class::Refused, codes::RULE_EXISTS, message)
                .field("from")
                .remedy(format!("first remove that rule with `landfall network map remove {from} --peer {peer}`")));
        }
        let overlaps = |((rule_peer, _), target): &(&(Fqdn, Subnet), &Subnet)| rule_peer == peer && target.overlaps(to);
        if let Some(((_, other), target)) = self.network_rules.iter().find(overlaps) {
            let message =
                format!("{to} overlaps {target}, to which {other} is mapped: two VMs could get the same address");
            return Err(Refusal::new(Class::Refused, codes::RULES_OVERLAP, message)
                .field("to")
                .remedy("choose a target subnet that no other rule for this site uses"));
        }
        Self::check_limit(self.network_rules.len(), limits::NETWORK_RULES, "subnet mapping rules")?;
        self.network_rules.put((peer.clone(), *from), *to);
        Ok(Outcome::Done)
    }

    pub(super) fn add_rule_with_servers(&mut self, rule: &NetworkRule, servers: &RuleServers) -> Answer {
        let (to, family) = (rule.to, rule.to.family());
        let lists = [("gateway", &servers.gateways, limits::RULE_GATEWAYS), ("dns", &servers.dns, Addresses::DNS_MAX)];
        for (field, values, limit) in lists {
            if values.len() > limit {
                return Err(Refusal::invalid(
                    field,
                    &format!("{} values", values.len()),
                    &format!("give at most {limit}"),
                ));
            }
            if let Some(wrong) = values.iter().find(|value| Family::of(value) != family || unusable(value).is_some()) {
                return Err(Refusal::invalid(
                    field,
                    &wrong.to_string(),
                    &format!("give the {family} address of a host"),
                ));
            }
        }
        let is_link_local = |gateway: &IpAddr| matches!(gateway, IpAddr::V6(v6) if v6.is_unicast_link_local());
        if let Some(wrong) = servers.gateways.iter().find(|gateway| !to.contains(gateway) && !is_link_local(gateway)) {
            return Err(Refusal::invalid(
                "gateway",
                &wrong.to_string(),
                &format!("give the address of a router in {to}"),
            ));
        }
        self.add_network_rule(rule)?;
        self.site.rule_servers.put((rule.peer.clone(), rule.from), servers.clone());
        Ok(Outcome::Done)
    }

    /// Returns true if `site` may report the guest network settings of `vm`. A home site trusts only itself.
    pub fn speaks_for_guest(&self, site: &Fqdn, vm: VmId) -> bool {
        match self.homes.contains(&vm) {
            true => self.cap() == Some(site) && self.primaries.contains(&vm),
            false => self.replicas.get(&vm).is_some_and(|replica| replica.primary == *site),
        }
    }

    pub(super) fn record_guest_networks(&mut self, site: &Fqdn, networks: &[(VmId, GuestNetwork)]) {
        for (vm, network) in networks {
            if self.speaks_for_guest(site, *vm) {
                self.site.guest_networks.put(*vm, network.clone().bounded());
            }
        }
    }

    fn remove_network_rule(&mut self, peer: &Fqdn, from: Subnet) -> Answer {
        self.site.rule_servers.take(&(peer.clone(), from));
        if self.network_rules.take(&(peer.clone(), from)).is_none() {
            let remedy = "run `landfall network map list`, and specify FROM exactly as it is listed";
            return Err(Refusal::not_found("rule", &format!("{from} of {peer}")).field("from").remedy(remedy));
        }
        Ok(Outcome::Done)
    }

    /// Returns the subnet mappings for `peer` as `(remote, local)`, sorted by remote subnet.
    pub fn rules_for(&self, peer: &Fqdn) -> Vec<(Subnet, Subnet)> {
        self.network_rules
            .iter()
            .filter(|((rule_peer, _), _)| rule_peer == peer)
            .map(|((_, from), to)| (*from, *to))
            .collect()
    }
}

/// Finds an adapter by name, or else by MAC address.
fn find_adapter<'a>(spec: &'a VmSpec, name: &str) -> Option<&'a Adapter> {
    let named = spec.adapters.iter().find(|adapter| adapter.name == name);
    named.or_else(|| spec.adapters.iter().find(|adapter| adapter.mac.eq_ignore_ascii_case(name)))
}

fn unknown_adapter_error(spec: &VmSpec, adapter: &str) -> Refusal {
    let adapters: Vec<String> =
        spec.adapters.iter().map(|adapter| format!("{} ({})", adapter.name, adapter.mac)).collect();
    Refusal::not_found("adapter", adapter).remedy(match adapters.is_empty() {
        true => format!("{} has no adapter: add [[adapter]] to its vm.toml", spec.name),
        false => format!("{} has {}", spec.name, adapters.join(", ")),
    })
}

#[cfg(test)]
#[path = "network_tests.rs"]
mod tests;
