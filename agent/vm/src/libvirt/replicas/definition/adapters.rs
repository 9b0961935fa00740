//! The network adapters of a derived domain: on the network of the same name here, or on none.

use landfall_proto::refusal::quoted;

use super::Deriving;
use super::tree::Element;
use crate::codes;

/// The attributes of an adapter that say how it is attached to its host.
pub(super) const ATTACHMENT_ATTRIBUTES: [&str; 3] = ["type", "managed", "trustGuestRxFilters"];
/// And its elements that do.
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

/// The first libvirt that gives a port of a Linux bridge its VLAN.
const TAGS_ON_BRIDGES_SINCE: (u32, u32) = (11, 0);

/// The port group or the only VLAN of `adapter`.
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

/// Puts an adapter on no bridge at all: with its cable unplugged alone, it would still have a port there.
pub(super) fn unplug(adapter: &mut Element) {
    if !adapter.is("type", &["bridge", "network", "ethernet", "direct"]) {
        adapter.remove(&["driver"]);
    }
    adapter.unset(&ATTACHMENT_ATTRIBUTES);
    adapter.set("type", "ethernet");
    adapter.remove(&ATTACHMENT);
    adapter.children.push(Element::new("link").with("state", "down"));
}

/// Connects an unplugged adapter to the test network. No frame of it reaches an interface of the host.
fn plug(adapter: &mut Element, kind: &str, source: Element) {
    adapter.remove(&["link", "driver", "mtu", "tune", "coalesce"]);
    adapter.set("type", kind);
    adapter.children.push(source);
}

fn on_loopback(name: &str, port: u16) -> Element {
    Element::new(name).with("address", "127.0.0.1").with("port", &port.to_string())
}

impl Deriving<'_> {
    /// The adapter of a test reaches only the agent's test network, if that has a place for it.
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
                // One that was not connected before is no news.
                if adapter.of_child("link", "state") != Some("down") {
                    self.note_unconnected(&mac, "it used a tap device that was set up by the original host", None);
                }
                return unplug(adapter);
            }
            // Only a trusted or own definition has other kinds.
            _ => return,
        };
        let name = adapter.of_child("source", key).unwrap_or_default().to_owned();
        let is_switch = adapter.of_child("virtualport", "type") == Some("openvswitch");
        if is_own && self.network(&kind, &name, is_switch).is_some_and(|(found, _)| found == kind) {
            return;
        }
        // The operator may have named a network that is this VLAN or port group.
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
        // One that the operator has named is taken for a bridge of Open vSwitch if it is none of the kernel's.
        let is_named = own_network.is_some() || self.host.renamed.contains_key(&name);
        let found = self.network(&kind, here, is_switch || is_named);
        let why_unfit = found.and_then(|(kind_now, _)| self.loses_lane(adapter, kind_now, here));
        // At home, a bridge of the same name does not stand in for a network that is down.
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
        // With the same kind, how it is attached stays: a mode, or a group of ports.
        if kind != kind_now {
            adapter.remove(&["source"]);
            adapter.set("type", kind_now);
        }
        let source = adapter.ensure("source");
        source.unset(&["bridge", "network", "dev"]);
        source.set(key, here);
        // A bridge of Open vSwitch takes adapters in another way than the kernel's own.
        let is_switch_now = kind_now == "bridge" && self.host.interfaces.contains(here);
        if !(is_switch && is_switch_now) {
            adapter.remove(&["virtualport"]);
            adapter.children.extend(is_switch_now.then(|| Element::new("virtualport").with("type", "openvswitch")));
        }
    }

    /// Why `adapter` would not be in its VLAN or port group, if it joined the network `name` as `kind`.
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

    /// A VM that comes home must not lose an adapter because a network is down for a moment.
    fn miss_own_network(&mut self, mac: &str, name: &str) {
        let message = format!("the network {} of adapter {} is not active on this host", quoted(name), quoted(mac));
        self.missing(
            codes::NETWORK_INACTIVE,
            message,
            &format!("run `virsh net-start {}`, or bring the bridge up", quoted(name)),
        );
    }

    /// How an adapter of `kind` joins what is called `name` here: its kind, and the attribute for the name.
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
             also attach the adapter to that network with `virsh edit {}`, then stop and start the VM",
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

    /// `network` is the name that the adapter's network has at the other site.
    pub(super) fn note_unconnected(&mut self, mac: &str, why: &str, network: Option<&str>) {
        if self.is_test() {
            return;
        }
        // The adapter has an interface of its own on this host, which can be put on any bridge while the VM runs.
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
