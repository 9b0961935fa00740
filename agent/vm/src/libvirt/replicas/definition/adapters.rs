//! Connects each adapter of a derived domain to the corresponding local network, or leaves it disconnected.

use landfall_proto::refusal::quoted;

use super::Derivation;
use super::tree::Element;
use crate::codes;

/// The attributes that specify how an adapter is attached to its host.
pub(super) const ATTACHMENT_ATTRIBUTES: [&str; 3] = ["type", "managed", "trustGuestRxFilters"];
/// The child elements that specify how an adapter is attached to its host.
pub(super) const ATTACHMENT_ELEMENTS: [&str; 15] = [
    "source",
    "target",
    "script",
    "downscript",
    "backend",
    "portForward",
    "virtualport",
    "vlan",
    "filterref",
    "port",
    "link",
    "teaming",
    "bandwidth",
    "ip",
    "route",
];

/// The first libvirt version that supports VLAN tags on Linux bridges.
const BRIDGE_VLANS_SINCE: (u32, u32) = (11, 0);

/// A taken network's name of this length may be only the beginning of it: a VM's profile has 32 bytes for name and VLAN.
const TRUNCATED_NAME_MIN: usize = 24;

/// Returns the adapter's single VLAN tag, or else its port group.
fn vlan_or_port_group(adapter: &Element) -> Option<String> {
    let tag = match adapter.all("vlan/tag")[..] {
        [only] if adapter.of_child("vlan", "trunk") != Some("yes") => only.get("id"),
        _ => None,
    };
    tag.or(adapter.of_child("source", "portgroup")).map(str::to_owned)
}

fn remove_vlan(adapter: &mut Element) {
    adapter.remove(&["vlan"]);
    adapter.ensure("source").unset(&["portgroup"]);
}

/// Plugs `adapter` into the network `name`. `attachment` is its new type, and the attribute that names the network.
fn attach(adapter: &mut Element, (kind, key): (&str, &str), name: &str, is_ovs: bool) {
    let was_ovs = adapter.of_child("virtualport", "type") == Some("openvswitch");
    // If the type is unchanged, keep source settings such as the mode and port group.
    if adapter.get("type") != Some(kind) {
        adapter.remove(&["source"]);
        adapter.set("type", kind);
    }
    let source = adapter.ensure("source");
    source.unset(&["bridge", "network", "dev"]);
    source.set(key, name);
    // Open vSwitch bridges need a `virtualport` element, and Linux bridges must not have one. A direct adapter
    // keeps its port profile, by which the switch restricts it.
    if kind != "direct" && !(was_ovs && is_ovs) {
        adapter.remove(&["virtualport"]);
        adapter.children.extend(is_ovs.then(|| Element::new("virtualport").with("type", "openvswitch")));
    }
}

pub(super) fn mac_address(adapter: &Element) -> String {
    adapter.of_child("mac", "address").unwrap_or_default().to_ascii_lowercase()
}

/// Detaches an adapter from every network. Only setting its link down would still leave a port on the bridge.
pub(super) fn unplug(adapter: &mut Element) {
    if !adapter.is("type", &["bridge", "network", "ethernet", "direct"]) {
        adapter.remove(&["driver"]);
    }
    adapter.unset(&ATTACHMENT_ATTRIBUTES);
    adapter.set("type", "ethernet");
    adapter.remove(&ATTACHMENT_ELEMENTS);
    adapter.children.push(Element::new("link").with("state", "down"));
}

impl<'a> Derivation<'a> {
    /// Isolates a test VM's adapter, and connects it to the agent's test network if that has a port for it.
    fn connect_test(&self, adapter: &mut Element, mac: &str) {
        unplug(adapter);
        if let Some(port) = self.terms.cable_ports.get(mac) {
            adapter.remove(&["link", "driver", "mtu", "tune", "coalesce"]);
            adapter.set("type", "client");
            adapter.children.push(Element::new("source").with("address", "127.0.0.1").with("port", &port.to_string()));
        }
    }

    pub(super) fn connect_adapter(&mut self, adapter: &mut Element) {
        let (kind, mac) = (adapter.get("type").unwrap_or_default().to_owned(), mac_address(adapter));
        let is_local = self.is_local && self.local_adapters.contains(&mac);
        let keeps_attachment = is_local && self.is_persistent;
        if self.is_isolated() {
            return self.connect_test(adapter, &mac);
        }
        if let Some(filter) = self.missing_filter(adapter).filter(|_| !keeps_attachment) {
            self.note_missing_filter(&mac, filter);
            return unplug(adapter);
        }
        let key = match kind.as_str() {
            "bridge" | "network" => kind.as_str(),
            "direct" => "dev",
            "ethernet" if !is_local && adapter.child("script").is_none() => {
                // Do not report an adapter that was already disconnected.
                if adapter.of_child("link", "state") != Some("down") {
                    self.note_unconnected(&mac, "it used a tap device that was set up by the original host", None);
                }
                return unplug(adapter);
            }
            // Other types occur only in trusted or local definitions.
            _ => return,
        };
        let name = adapter.of_child("source", key).unwrap_or_default().to_owned();
        let was_ovs = adapter.of_child("virtualport", "type") == Some("openvswitch");
        if is_local && self.resolve_network(&kind, &name, was_ovs).is_some_and(|(local_kind, _)| local_kind == kind) {
            return;
        }
        let assigned = if is_local { None } else { self.apply_site_mapping(adapter, &name) };
        let name = assigned.map_or(name, str::to_owned);
        // The configuration can map this VLAN or port group to a separate network.
        let vlan = vlan_or_port_group(adapter).map(|vlan| format!("{name}/{vlan}"));
        let vlan_network = vlan.as_ref().and_then(|vlan| self.host.renamed.get(vlan));
        if vlan_network.is_some() {
            remove_vlan(adapter);
        }
        let local_name = vlan_network.map_or(self.host.name_of(&name), String::as_str);
        if let Some(why) = self.forbids(local_name).filter(|_| !is_local && assigned.is_none()) {
            self.note_forbidden(&mac, &why);
            return unplug(adapter);
        }
        // An explicitly mapped interface that is not a Linux bridge is assumed to be an Open vSwitch bridge.
        let is_mapped = assigned.is_some() || vlan_network.is_some() || self.host.renamed.contains_key(&name);
        let attachment = self.resolve_network(&kind, local_name, was_ovs || is_mapped);
        let mismatch = attachment.and_then(|(new_kind, _)| self.vlan_mismatch(adapter, new_kind, local_name));
        // At the home site, a bridge with the same name is no substitute for an inactive network.
        if is_local && (!is_mapped || attachment.is_none() || mismatch.is_some()) {
            if keeps_attachment {
                return;
            }
            self.note_home_network_down(&mac, local_name);
        }
        if attachment.is_none() && self.extras.inactive_networks.contains(local_name) {
            self.note_inactive(&mac, local_name);
            return unplug(adapter);
        }
        let Some((new_kind, key)) = attachment else {
            self.note_unconnected(&mac, &format!("this host has no network {}", quoted(local_name)), Some(&name));
            return unplug(adapter);
        };
        if let Some(why) = mismatch {
            self.note_unconnected(&mac, &why, vlan.as_deref());
            return unplug(adapter);
        }
        attach(adapter, (new_kind, key), local_name, new_kind == "bridge" && self.host.interfaces.contains(local_name));
    }

    /// Returns the network to which the site's authorization maps `name`, or the adapter's VLAN or port group on it.
    fn apply_site_mapping(&self, adapter: &mut Element, name: &str) -> Option<&'a str> {
        let terms = self.terms;
        let find = |name: &str| terms.networks.mapping().find(|(from, _)| *from == name).map(|(_, to)| to);
        let of_vlan = vlan_or_port_group(adapter).and_then(|vlan| find(&format!("{name}/{vlan}")));
        of_vlan.inspect(|_| remove_vlan(adapter)).or_else(|| find(name))
    }

    /// Returns why the VM may not join this host's network `local_name`, if so.
    fn forbids(&self, local_name: &str) -> Option<String> {
        let (host, networks, network) = (self.host, &self.terms.networks, quoted(local_name));
        // A failed-over VM that moves to another host already has the mapped name in its definition.
        if !networks.allows(local_name) && networks.mapping().all(|(_, to)| host.name_of(to) != local_name) {
            return Some(format!("VMs from {} are not authorized to use network {network}", self.primary_name()));
        }
        let mut taken = self.terms.taken_networks.iter().flat_map(|name| host.names_of(name));
        let is_start = |name: &str| name.len() >= TRUNCATED_NAME_MIN && local_name.starts_with(name);
        let is_taken = taken.any(|name| host.bridge_of(name) == host.bridge_of(local_name) || is_start(name));
        is_taken.then(|| format!("another site's VMs use network {network}"))
    }

    /// Returns the reason, if any, why `adapter` would lose its VLAN or port group on the network `name`.
    fn vlan_mismatch(&self, adapter: &Element, kind: &str, name: &str) -> Option<String> {
        let host = self.host;
        let network = host.described.get(name).filter(|_| kind == "network");
        if let Some(group) = adapter.of_child("source", "portgroup")
            && network.is_none_or(|network| !network.groups.contains(group))
        {
            return Some(format!("{} has no port group {} on this host", quoted(name), quoted(group)));
        }
        let filters_vlans = |bridge: &str| host.version >= BRIDGE_VLANS_SINCE && host.filtering.contains(bridge);
        let takes_tags = match kind {
            "bridge" => host.interfaces.contains(name) || filters_vlans(name),
            "direct" => adapter.of_child("source", "mode") == Some("passthrough"),
            _ => network
                .is_some_and(|net| net.is_switch || net.is_card || net.bridge.as_deref().is_some_and(filters_vlans)),
        };
        (adapter.child("vlan").is_some() && !takes_tags).then(|| {
            format!(
                "{} does not support VLAN tags on this host (they need Open vSwitch, or libvirt 11 and \
                 `vlan_filtering`)",
                quoted(name)
            )
        })
    }

    /// Reports an inactive network at the VM's home site as a missing resource. A planned failover is then refused, so
    /// that a brief outage does not bring the VM back with a disconnected adapter.
    fn note_home_network_down(&mut self, mac: &str, name: &str) {
        let message = format!("the network {} of adapter {} is not active on this host", quoted(name), quoted(mac));
        self.add_missing(
            codes::NETWORK_INACTIVE,
            message,
            &format!("run `virsh net-start {}`, or bring the bridge up", quoted(name)),
        );
    }

    /// Returns the interface type and `source` attribute that connect an adapter of type `kind` to the local network
    /// `name`. With `is_ovs`, an interface that is not a Linux bridge counts as an Open vSwitch bridge.
    fn resolve_network(&self, kind: &str, name: &str, is_ovs: bool) -> Option<(&'static str, &'static str)> {
        let host = self.host;
        match kind {
            "direct" if host.interfaces.contains(name) => Some(("direct", "dev")),
            "network" if host.networks.contains(name) => Some(("network", "network")),
            _ if host.bridges.contains(name) || is_ovs && host.interfaces.contains(name) => Some(("bridge", "bridge")),
            _ => host.networks.contains(name).then_some(("network", "network")),
        }
    }

    fn missing_filter<'e>(&self, adapter: &'e Element) -> Option<&'e str> {
        adapter.of_child("filterref", "filter").filter(|name| !self.host.filters.contains(*name))
    }

    /// Reports the filter as missing, which refuses a planned failover, and the adapter as disconnected.
    fn note_missing_filter(&mut self, mac: &str, filter: &str) {
        let why = format!("this host has no network filter {}", quoted(filter));
        let fix = "export the filter with `virsh nwfilter-dumpxml FILTER` at the primary site, then run `virsh \
             nwfilter-define FILE` on this host";
        self.add_missing(codes::FILTER_MISSING, format!("{why}, so adapter {} stays disconnected", quoted(mac)), fix);
        self.note_until_fixed(mac, &why, fix, "its network with that <filterref>");
    }

    fn note_inactive(&mut self, mac: &str, network: &str) {
        let network = quoted(network);
        let fix = format!("run `virsh net-start {network}` and `virsh net-autostart {network}`");
        self.note_until_fixed(mac, &format!("the network {network} is inactive"), &fix, "that network");
    }

    /// Adds a note about an adapter that can be attached to `network` only after `fix`.
    fn note_until_fixed(&mut self, mac: &str, why: &str, fix: &str, network: &str) {
        let message = format!("adapter {} is not connected, because {why}", quoted(mac));
        let remedy = format!(
            "{fix}. If the VM has already failed over, also run `virsh edit {}`, attach the adapter to {network} and \
             remove its <link state='down'/>. Then stop and start the VM",
            self.wanted.id
        );
        self.add_note(codes::ADAPTER_UNCONNECTED, message, &remedy);
    }

    fn note_forbidden(&mut self, mac: &str, why: &str) {
        let primary = self.primary_name();
        let remedy = format!(
            "at the replica site, run `landfall authorization list` to see the allowed networks, and `landfall \
             authorization add {primary} --networks THEIRS=OURS` to change them for future failovers"
        );
        self.add_note(codes::ADAPTER_UNCONNECTED, format!("adapter {} is not connected: {why}", quoted(mac)), &remedy);
    }

    /// Adds a note about a disconnected adapter. `network` is its network's name at the other site.
    pub(super) fn note_unconnected(&mut self, mac: &str, why: &str, network: Option<&str>) {
        if self.is_isolated() {
            return;
        }
        // The adapter still has a tap device, which can be added to any bridge while the VM runs.
        let mut remedy = format!(
            "to connect the running VM, find its interface with `virsh domiflist {vm}`, then run `ip link set \
             INTERFACE master BRIDGE` and `virsh domif-setlink {vm} INTERFACE up`",
            vm = self.wanted.id,
        );
        if let Some(network) = network {
            let key = quoted(network);
            remedy += &format!(
                ". For future failovers, add {key} = \"BRIDGE\" under [vm_service.networks] in this host's \
                 configuration file"
            );
        }
        self.add_note(codes::ADAPTER_UNCONNECTED, format!("adapter {} is not connected: {why}", quoted(mac)), &remedy);
    }
}
