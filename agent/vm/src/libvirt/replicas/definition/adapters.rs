//! Connects each adapter of a derived domain to the corresponding local network, or leaves it disconnected.

use landfall_proto::refusal::quoted;

use super::Deriving;
use super::tree::Element;
use crate::codes;

/// The attributes that specify how an adapter is attached to its host.
pub(super) const ATTACHMENT_ATTRIBUTES: [&str; 3] = ["type", "managed", "trustGuestRxFilters"];
/// The child elements that specify how an adapter is attached to its host.
pub(super) const ATTACHMENT: [&str; 15] = [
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
const TAGS_ON_BRIDGES_SINCE: (u32, u32) = (11, 0);

/// Returns the adapter's single VLAN tag, or else its port group.
fn lane_of(adapter: &Element) -> Option<String> {
    let tag = match adapter.all("vlan/tag")[..] {
        [only] if adapter.of_child("vlan", "trunk") != Some("yes") => only.get("id"),
        _ => None,
    };
    tag.or(adapter.of_child("source", "portgroup")).map(str::to_owned)
}

pub(super) fn mac_of(adapter: &Element) -> String {
    adapter.of_child("mac", "address").unwrap_or_default().to_ascii_lowercase()
}

/// Detaches an adapter from every network. Only setting its link down would still leave a port on the bridge.
pub(super) fn unplug(adapter: &mut Element) {
    if !adapter.is("type", &["bridge", "network", "ethernet", "direct"]) {
        adapter.remove(&["driver"]);
    }
    adapter.unset(&ATTACHMENT_ATTRIBUTES);
    adapter.set("type", "ethernet");
    adapter.remove(&ATTACHMENT);
    adapter.children.push(Element::new("link").with("state", "down"));
}

/// Connects an unplugged adapter to the test network, whose frames never reach a host interface.
fn plug(adapter: &mut Element, kind: &str, source: Element) {
    adapter.remove(&["link", "driver", "mtu", "tune", "coalesce"]);
    adapter.set("type", kind);
    adapter.children.push(source);
}

fn on_loopback(name: &str, port: u16) -> Element {
    Element::new(name).with("address", "127.0.0.1").with("port", &port.to_string())
}

impl Deriving<'_> {
    /// Isolates a test VM's adapter, and connects it to the agent's test network if that has a port for it.
    fn connect_test(&self, adapter: &mut Element, mac: &str) {
        unplug(adapter);
        if let Some(port) = self.terms.cable_ports.get(mac) {
            plug(adapter, "client", on_loopback("source", *port));
        } else if let Some(cable) = self.terms.cables.iter().find(|cable| cable.mac == mac) {
            plug(adapter, "udp", on_loopback("source", cable.switch).with_child(on_loopback("local", cable.adapter)));
        }
    }

    pub(super) fn adapter(&mut self, adapter: &mut Element) {
        let (kind, mac) = (adapter.get("type").unwrap_or_default().to_owned(), mac_of(adapter));
        let is_own = self.own && self.own_adapters.contains(&mac);
        let keeps_all = is_own && self.is_lasting;
        if !keeps_all {
            self.check_filter(adapter, &mac);
        }
        if self.is_test() {
            return self.connect_test(adapter, &mac);
        }
        let key = match kind.as_str() {
            "bridge" | "network" => kind.as_str(),
            "direct" => "dev",
            "ethernet" if !is_own && adapter.child("script").is_none() => {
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
        let is_switch = adapter.of_child("virtualport", "type") == Some("openvswitch");
        if is_own && self.network(&kind, &name, is_switch).is_some_and(|(found, _)| found == kind) {
            return;
        }
        // The configuration can map this VLAN or port group to a separate network.
        let lane = lane_of(adapter).map(|lane| format!("{name}/{lane}"));
        let own_network = lane.as_ref().and_then(|lane| self.host.renamed.get(lane));
        if own_network.is_some() {
            adapter.remove(&["vlan"]);
            adapter.ensure("source").unset(&["portgroup"]);
        }
        let here = own_network.map_or(self.host.name_of(&name), String::as_str);
        if !is_own && !self.terms.networks.allows(here) {
            self.note_forbidden(&mac, here);
            return unplug(adapter);
        }
        // An explicitly mapped interface that is not a Linux bridge is assumed to be an Open vSwitch bridge.
        let is_named = own_network.is_some() || self.host.renamed.contains_key(&name);
        let found = self.network(&kind, here, is_switch || is_named);
        let why_unfit = found.and_then(|(kind_now, _)| self.loses_lane(adapter, kind_now, here));
        // At the home site, a bridge with the same name is no substitute for an inactive network.
        if is_own && (!is_named || found.is_none() || why_unfit.is_some()) {
            if keeps_all {
                return;
            }
            self.miss_own_network(&mac, here);
        }
        if found.is_none() && self.host.inactive_networks.contains(here) {
            self.note_inactive(&mac, here);
            return unplug(adapter);
        }
        let Some((kind_now, key)) = found else {
            self.note_unconnected(&mac, &format!("this host has no network {}", quoted(here)), Some(&name));
            return unplug(adapter);
        };
        if let Some(why) = why_unfit {
            self.note_unconnected(&mac, &why, lane.as_deref());
            return unplug(adapter);
        }
        // If the type is unchanged, keep source settings such as the mode and port group.
        if kind != kind_now {
            adapter.remove(&["source"]);
            adapter.set("type", kind_now);
        }
        let source = adapter.ensure("source");
        source.unset(&["bridge", "network", "dev"]);
        source.set(key, here);
        // Open vSwitch bridges need a `virtualport` element, and Linux bridges must not have one.
        let is_switch_now = kind_now == "bridge" && self.host.interfaces.contains(here);
        if !(is_switch && is_switch_now) {
            adapter.remove(&["virtualport"]);
            adapter.children.extend(is_switch_now.then(|| Element::new("virtualport").with("type", "openvswitch")));
        }
    }

    /// Returns the reason, if any, why `adapter` would lose its VLAN or port group on the network `name`.
    fn loses_lane(&self, adapter: &Element, kind: &str, name: &str) -> Option<String> {
        let host = self.host;
        let network = host.described.get(name).filter(|_| kind == "network");
        if let Some(group) = adapter.of_child("source", "portgroup")
            && network.is_none_or(|network| !network.groups.contains(group))
        {
            return Some(format!("{} has no port group {} on this host", quoted(name), quoted(group)));
        }
        let filters = |bridge: &str| host.version >= TAGS_ON_BRIDGES_SINCE && host.filtering.contains(bridge);
        let takes_tags = match kind {
            "bridge" => host.interfaces.contains(name) || filters(name),
            "direct" => adapter.of_child("source", "mode") == Some("passthrough"),
            _ => network.is_some_and(|one| one.is_switch || one.is_card || one.bridge.as_deref().is_some_and(filters)),
        };
        (adapter.child("vlan").is_some() && !takes_tags).then(|| {
            format!(
                "{} does not support VLAN tags on this host (they need Open vSwitch, or libvirt 11 and \
                 `vlan_filtering`)",
                quoted(name)
            )
        })
    }

    /// Reports an inactive home network as missing, so that a brief outage does not cost a returning VM its adapter.
    fn miss_own_network(&mut self, mac: &str, name: &str) {
        let message = format!("the network {} of adapter {} is not active on this host", quoted(name), quoted(mac));
        self.missing(
            codes::NETWORK_INACTIVE,
            message,
            &format!("run `virsh net-start {}`, or bring the bridge up", quoted(name)),
        );
    }

    /// Returns the interface type and `source` attribute that connect an adapter of type `kind` to the local `name`.
    fn network(&self, kind: &str, name: &str, is_switch: bool) -> Option<(&'static str, &'static str)> {
        let host = self.host;
        match kind {
            "direct" if host.interfaces.contains(name) => Some(("direct", "dev")),
            "network" if host.networks.contains(name) => Some(("network", "network")),
            _ if host.bridges.contains(name) || is_switch && host.interfaces.contains(name) => {
                Some(("bridge", "bridge"))
            }
            _ => host.networks.contains(name).then_some(("network", "network")),
        }
    }

    fn check_filter(&mut self, adapter: &mut Element, mac: &str) {
        let Some(filter) = adapter.of_child("filterref", "filter").filter(|name| !self.host.filters.contains(*name))
        else {
            return;
        };
        let message = format!("this host has no network filter {}, which adapter {} uses", quoted(filter), quoted(mac));
        let remedy = "export the filter with `virsh nwfilter-dumpxml FILTER` at the primary site, then run `virsh \
             nwfilter-define FILE` on this host";
        self.missing(codes::FILTER_MISSING, message, remedy);
        adapter.remove(&["filterref"]);
    }

    fn note_inactive(&mut self, mac: &str, network: &str) {
        let network = quoted(network);
        let message = format!("adapter {} is not connected, because the network {network} is inactive", quoted(mac));
        let remedy = format!(
            "run `virsh net-start {network}` and `virsh net-autostart {network}`. If the VM has already failed over, \
             also run `virsh edit {}`, attach the adapter to that network and remove its <link state='down'/>. Then \
             stop and start the VM",
            self.wanted.id
        );
        self.note(codes::ADAPTER_UNCONNECTED, message, &remedy);
    }

    fn note_forbidden(&mut self, mac: &str, network: &str) {
        let primary = self.terms.primary.as_ref().map_or("PRIMARY", |primary| primary.as_str());
        let why = format!("VMs from {primary} are not authorized to use network {}", quoted(network));
        let remedy = format!(
            "at the replica site, run `landfall authorization list` to see the allowed networks, and `landfall \
             authorization add {primary} --networks NAMES` to change them for future failovers"
        );
        self.note(codes::ADAPTER_UNCONNECTED, format!("adapter {} is not connected: {why}", quoted(mac)), &remedy);
    }

    /// Adds a note about a disconnected adapter. `network` is its network's name at the other site.
    pub(super) fn note_unconnected(&mut self, mac: &str, why: &str, network: Option<&str>) {
        if self.is_test() {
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
        self.note(codes::ADAPTER_UNCONNECTED, format!("adapter {} is not connected: {why}", quoted(mac)), &remedy);
    }
}
