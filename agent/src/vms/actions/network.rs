//! The `network` commands: per-adapter failover addresses, subnet mapping rules, and a preview of their effect.

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{Addresses, Command, Family, NetworkChange, NetworkRule, RuleServers, SiteChange};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;
use crate::decide::failover::network::{FamilyPlan, Origin, plan_adapters, plan_for_replica};
use crate::node::Node;
use crate::vms::census::resolve;
use landfall_api::events::Happening;
use landfall_api::shapes::network::{
    AdapterNetwork, AddressSource, FamilyPreview, NetworkClear, NetworkMapCreate, NetworkMapRemove, NetworkMapRule,
    NetworkMapStatus, NetworkSet, NetworkStatus,
};
use landfall_api::shapes::vm::VmSelector;
use landfall_vm::service::VmRole;

/// Returns the addresses that each of the VM's adapters would get in a failover.
pub async fn show(node: &Node, vm: &VmSelector) -> Result<NetworkStatus, Refusal> {
    let id = resolve(node, vm).await?;
    network_status(&node.state(), id)
}

/// Sets an adapter's failover addresses.
pub async fn set(node: &Node, vm: &VmSelector, request: NetworkSet) -> Result<NetworkStatus, Refusal> {
    let NetworkSet { adapter, addresses, gateways, dns } = request;
    let addresses = Addresses { addresses, gateways, dns };
    let message = format!("failover addresses were set for adapter {}", quoted(&adapter));
    commit_change(node, vm, message, |state, vm| {
        let adapter = resolve_adapter(state, vm, adapter);
        NetworkChange::Set { vm, adapter, addresses }
    })
    .await
}

/// Clears an adapter's failover addresses.
pub async fn clear(node: &Node, vm: &VmSelector, request: NetworkClear) -> Result<NetworkStatus, Refusal> {
    let NetworkClear { adapter, families } = request;
    let families = if families.is_empty() { Family::BOTH.to_vec() } else { families };
    let message = format!("failover addresses were cleared for adapter {}", quoted(&adapter));
    commit_change(node, vm, message, |state, vm| {
        let adapter = resolve_adapter(state, vm, adapter);
        NetworkChange::Clear { vm, adapter, families }
    })
    .await
}

/// Resolves `input`, an adapter name or a MAC address in any notation, to a name. Returns `input` if nothing matches.
fn resolve_adapter(state: &State, vm: VmId, input: String) -> String {
    let replica = state.vm(vm).replica().map(|replica| &replica.vm);
    let Some(spec) = replica.or_else(|| state.vm(vm).primary().map(|primary| &primary.vm)) else { return input };
    if spec.adapters.iter().any(|adapter| adapter.name == input) {
        return input;
    }
    let input_mac = normalize_mac(&input);
    let adapter = spec.adapters.iter().find(|adapter| input_mac.is_some() && normalize_mac(&adapter.mac) == input_mac);
    adapter.map_or(input, |adapter| adapter.name.clone())
}

/// Normalizes a MAC address written with colons, hyphens or dots to twelve lowercase hex digits.
fn normalize_mac(address: &str) -> Option<String> {
    let digits: String = address.chars().filter(|letter| !":-.".contains(*letter)).collect();
    let is_valid = digits.len() == 12 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_valid.then(|| digits.to_ascii_lowercase())
}

async fn commit_change(
    node: &Node,
    vm: &VmSelector,
    message: String,
    change: impl FnOnce(&State, VmId) -> NetworkChange,
) -> Result<NetworkStatus, Refusal> {
    let id = resolve(node, vm).await?;
    let change = change(&node.state(), id);
    node.proposer.commit(Command::Network(Box::new(change))).await?;
    node.events.record(Happening::info("network_changed", message).vm(id).node(&node.name));
    network_status(&node.state(), id)
}

fn network_status(state: &State, vm: VmId) -> Result<NetworkStatus, Refusal> {
    let (spec, role, peer) = match (state.vm(vm).replica(), state.vm(vm).primary()) {
        (Some(replica), _) => (&replica.vm, VmRole::Replica, replica.primary.clone()),
        (None, Some(primary)) => (&primary.vm, VmRole::Primary, primary.to.clone()),
        (None, None) => {
            let message = format!("VM {vm} is not replicated, so it has no failover addresses");
            return Err(Refusal::new(Class::Refused, codes::NOT_REPLICATED, message)
                .field("vm")
                .remedy("run `landfall vm enable` at the primary site to enable replication first"));
        }
    };
    let mut adapters = spec.adapters.clone();
    let mut home_adapters = state.vm(vm).home_adapters().map_or(&[][..], Vec::as_slice);
    if role == VmRole::Primary {
        // The VM's addresses at the other site are unknown, so use only this site's settings and the home addresses.
        adapters.iter_mut().for_each(|adapter| adapter.network = Addresses::default());
        home_adapters = if state.vm(vm).is_home() { &spec.adapters } else { &[] };
    }
    let plans = match state.vm(vm).replica() {
        Some(replica) => plan_for_replica(state, replica),
        None => {
            plan_adapters(&adapters, &state.vm(vm).addresses().collect(), &state.peers.rules_for(&peer), home_adapters)
        }
    };
    let reported = state.vm(vm).guest_network();
    let rows = plans.iter().zip(&spec.adapters).map(|(plan, current)| {
        let configured = state.vms.failover_addresses.get(&(vm, current.name.clone())).cloned().unwrap_or_default();
        let [ipv4, ipv6] = plan.families.each_ref().map(|(_, planned)| preview(planned, role, &peer));
        let (adapter, mac) = (current.name.clone(), current.mac.clone());
        let reported = reported.and_then(|reported| reported.adapter(&mac)).filter(|_| current.network.is_empty());
        let current_addresses = reported.map_or(&current.network, |reported| &reported.fixed).clone();
        AdapterNetwork { adapter, kind: current.kind, mac, now: current_addresses, set: configured, ipv4, ipv6 }
    });
    let orphaned =
        state.vm(vm).addresses().filter(|(name, _)| !spec.adapters.iter().any(|adapter| adapter.name == *name));
    let orphaned = orphaned.map(|(name, _)| {
        format!("adapter {} has failover addresses here, but the VM no longer has this adapter", quoted(name))
    });
    let unmapped = plans.iter().flat_map(|plan| {
        plan.unmapped_families().map(|family| {
            format!(
                "adapter {} has a static {family} address, but none for a failover; set one with `landfall \
                 network set`",
                quoted(&plan.adapter.name)
            )
        })
    });
    let warnings = orphaned.chain(unmapped).collect();
    let adapters = rows.collect();
    Ok(NetworkStatus { uuid: vm, name: spec.name.to_string(), role, peer, adapters, warnings })
}

fn preview(planned: &FamilyPlan, role: VmRole, peer: &Fqdn) -> FamilyPreview {
    let (source, reason) = match planned.origin {
        Origin::Setting => (AddressSource::Setting, "set at this site for this adapter".to_owned()),
        Origin::Rule((from, to)) => (AddressSource::Rule, format!("a rule maps {from} of {peer} to {to}")),
        Origin::Home if role == VmRole::Primary => {
            let message =
                format!("the addresses that the VM has here when it fails over, unless a rule for {peer} changes them");
            (AddressSource::Home, message)
        }
        Origin::Home => {
            (AddressSource::Home, "the addresses that the VM had at this site before the failover".to_owned())
        }
        Origin::Primary => (AddressSource::Primary, "taken from the primary; this site has no override".to_owned()),
        Origin::Unknown if role == VmRole::Primary => {
            let message = format!(
                "the addresses that the VM has at {peer} when it fails back, translated by the rules for {peer}"
            );
            (AddressSource::Unknown, message)
        }
        Origin::Unknown => {
            let message = "the addresses at the primary are not known, or no rule covers them: the guest keeps its own \
                addresses, or uses DHCP";
            (AddressSource::Unknown, message.to_owned())
        }
    };
    let Addresses { addresses, gateways, dns } = planned.addresses.clone();
    FamilyPreview { source, addresses, gateways, dns, reason }
}

/// Returns the failback warning about adapters that were given addresses at this site, if there are any.
pub fn failback_warning(state: &State, vm: VmId) -> Option<String> {
    let primary = state.vm(vm).primary().filter(|_| !state.vm(vm).is_home())?;
    let readdressed =
        primary.vm.adapters.iter().filter(|adapter| state.vm(vm).addresses().any(|(name, _)| name == adapter.name));
    let readdressed: Vec<String> = readdressed.map(|adapter| quoted(&adapter.name)).collect();
    (!readdressed.is_empty()).then(|| {
        format!(
            "adapter {} has an address of this site. At {} it gets the address configured at that site with \
             `landfall network set`, or else its previous address. If Landfall knows neither, the guest's own \
             cloud-init disk or DHCP assigns one",
            readdressed.join(", "),
            primary.to
        )
    })
}

/// Returns all subnet mapping rules, ordered by paired site.
pub fn map_list(node: &Node) -> Vec<NetworkMapRule> {
    let state = node.state();
    let rules = state.peers.network_rules.iter();
    rules.map(|((peer, from), to)| NetworkRule { peer: peer.clone(), from: *from, to: *to }).collect()
}

/// Returns all subnet mapping rules with their gateways and DNS servers.
pub fn map_status(node: &Node) -> Vec<NetworkMapStatus> {
    let state = node.state();
    let with_servers = |rule: NetworkRule| {
        let servers = state.peers.rule_servers.get(&(rule.peer.clone(), rule.from));
        let RuleServers { gateways, dns } = servers.cloned().unwrap_or_default();
        NetworkMapStatus { rule, gateways, dns }
    };
    map_list(node).into_iter().map(with_servers).collect()
}

/// Adds a subnet mapping rule, unless the same rule exists.
pub async fn map_add(node: &Node, request: NetworkMapCreate) -> Result<NetworkMapStatus, Refusal> {
    let NetworkMapCreate { peer, from, to, gateways, dns } = request;
    let state = node.state();
    let peer = match (peer, state.peers.keys().collect::<Vec<_>>().as_slice()) {
        (Some(peer), _) => peer,
        (None, [only]) => (*only).clone(),
        (None, peers) => {
            let message =
                format!("this site is paired with {} sites, and the command does not specify one", peers.len());
            return Err(Refusal::new(Class::Usage, codes::NO_PEER, message)
                .field("peer")
                .remedy("add --peer CAP with a site from `landfall peer list`"));
        }
    };
    let rule = NetworkRule { peer, from, to };
    let servers = RuleServers { gateways: gateways.clone(), dns: dns.clone() };
    let status = NetworkMapStatus { rule: rule.clone(), gateways, dns };
    if map_status(node).contains(&status) {
        return Ok(status);
    }
    let command = if servers == RuleServers::default() {
        Command::Network(Box::new(NetworkChange::AddRule(rule.clone())))
    } else {
        Command::Site(Box::new(SiteChange::AddRule(rule.clone(), servers)))
    };
    node.proposer.commit(command).await?;
    let message = format!("added a rule that maps subnet {from} of {} to {to}", rule.peer);
    node.events.record(Happening::info("network_changed", message).node(&node.name));
    Ok(status)
}

/// Removes a subnet mapping rule.
pub async fn map_remove(node: &Node, request: NetworkMapRemove) -> Result<NetworkMapRule, Refusal> {
    let NetworkMapRemove { peer, from } = request;
    let rules = map_list(node);
    let mut matching =
        rules.into_iter().filter(|rule| rule.from == from && peer.as_ref().is_none_or(|cap| *cap == rule.peer));
    let remedy = "run `landfall network map list` to see the rules, and specify FROM exactly as it is listed";
    let rule =
        matching.next().ok_or_else(|| Refusal::not_found("rule", &from.to_string()).field("from").remedy(remedy))?;
    if matching.next().is_some() {
        let message = format!("more than one paired site has a rule for {from}");
        return Err(Refusal::new(Class::Usage, codes::NO_PEER, message)
            .field("peer")
            .remedy("specify the site with --peer CAP"));
    }
    let change = NetworkChange::RemoveRule { peer: rule.peer.clone(), from };
    node.proposer.commit(Command::Network(Box::new(change))).await?;
    let message = format!("the rule for {from} of {} was removed", rule.peer);
    node.events.record(Happening::info("network_changed", message).node(&node.name));
    Ok(rule)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mac_address_notations_normalize_to_the_same_value() {
        for text in ["52:54:00:aa:bb:01", "52-54-00-AA-BB-01", "5254.00aa.bb01", "525400AABB01"] {
            assert_eq!(normalize_mac(text).as_deref(), Some("525400aabb01"), "{text}");
        }
        for text in ["eth0", "", "52:54:00:aa:bb", "52:54:00:aa:bb:0g", "52:54:00:aa:bb:01:02"] {
            assert_eq!(normalize_mac(text), None, "{text}");
        }
    }
}
