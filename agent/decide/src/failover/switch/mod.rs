//! The virtual Ethernet switch of a drill's isolated test network, on one node.
//!
//! Frames pass between the test VMs' adapters and to the switches on other nodes, never to a host interface. Each
//! network of the VMs' primary site is a separate segment. The switch also emulates gateways and a DHCP server unless a
//! test VM provides them, and probes TCP ports with a single SYN.

mod leases;
mod packets;

use core::net::{Ipv4Addr, SocketAddrV4};
use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::id::VmId;
use smoltcp::wire::{EthernetAddress, EthernetFrame};

use packets::{PROBE_PORT, ParsedFrame, SWITCH_MAC};

/// Maximum size of each table of learned addresses, since a guest can invent any number of them.
const LEARNED_MAX: usize = 4096;
/// Maximum number of IP addresses that are probed per adapter.
const ADDRESSES_MAX: usize = 6;
/// Maximum number of TCP ports per adapter for which probe results are kept.
const PROBE_RESULTS_MAX: usize = 256;
/// A probe source outside every guest's subnet (RFC 2544). A guest with a /32 replies only through its gateway.
const OFF_SUBNET_SOURCE: Ipv4Addr = Ipv4Addr::new(198, 18, 76, 70);
/// Minimum frame length. Some adapters drop shorter frames.
const FRAME_MIN: usize = 60;

/// A network adapter of a test VM in the drill, on any node.
#[derive(Clone, Debug, Default)]
pub struct Adapter {
    /// The VM that the adapter belongs to.
    pub vm: Option<VmId>,
    /// The adapter's MAC address.
    pub mac: String,
    /// The network segment that the adapter is attached to.
    pub segment: String,
    /// The adapter's possible IP addresses, most likely first.
    pub addresses: Vec<Ipv4Addr>,
    /// The prefix length of the first address.
    pub prefix_length: Option<u8>,
    /// The adapter's gateways, starting with those for the first address.
    pub gateways: Vec<Ipv4Addr>,
    /// The adapter's DNS servers.
    pub dns: Vec<Ipv4Addr>,
}

/// The route over which a guest's TCP port responded to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GuestRoute {
    /// The index of the guest's adapter.
    pub adapter: usize,
    /// The source address of the probe.
    pub from: Ipv4Addr,
    /// The guest's address.
    pub to: Ipv4Addr,
    /// Whether the port accepts connections.
    pub is_open: bool,
}

#[derive(Debug, Default)]
struct Port {
    adapter: Adapter,
    is_plugged: bool,
    /// Number of DHCP requests from the adapter.
    dhcp_requests: u32,
    /// The address that the switch has leased to the adapter.
    leased: Option<Ipv4Addr>,
    /// Number of ARP requests from the adapter for each address that no test VM has claimed.
    arp_requests: BTreeMap<Ipv4Addr, u32>,
    /// The source addresses that the switch has used towards the adapter.
    used_sources: BTreeSet<Ipv4Addr>,
    /// Whether a probe is waiting for a response from the adapter.
    is_probed: bool,
    probe_results: BTreeMap<u16, GuestRoute>,
}

/// A frame or packet that the switch emits, with its destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SwitchOutput {
    /// A frame for the local adapter with this index.
    Port(usize, Vec<u8>),
    /// A frame for this segment on the other nodes.
    Nodes(String, Vec<u8>),
    /// An IP packet for this node's TCP connection with this local port.
    Connection(u16, Vec<u8>),
}

fn to_port(number: usize, mut frame: Vec<u8>) -> SwitchOutput {
    frame.resize(frame.len().max(FRAME_MIN), 0);
    SwitchOutput::Port(number, frame)
}

/// The state of one node's drill switch.
#[derive(Debug, Default)]
pub struct Switch {
    ports: Vec<Port>,
    /// The switch port of each learned MAC address, or `None` if the address is on another node.
    mac_table: BTreeMap<(String, EthernetAddress), Option<usize>>,
    /// The MAC address that has claimed each IP address through ARP, per segment.
    arp_table: BTreeMap<Ipv4Addr, BTreeMap<String, EthernetAddress>>,
    /// The segments in which a test VM runs a DHCP server.
    guest_dhcp_segments: BTreeSet<String>,
    /// The route and guest port of each of this node's TCP connections, by local port.
    connections: BTreeMap<u16, (GuestRoute, u16)>,
}

impl Switch {
    /// Creates a switch for all adapters of a drill, with none plugged in yet.
    pub fn new(adapters: Vec<Adapter>) -> Self {
        Self {
            ports: adapters.into_iter().map(|adapter| Port { adapter, ..Port::default() }).collect(),
            ..Self::default()
        }
    }

    /// Plugs in the adapters of `vm`, which runs on this node. Returns the index and MAC address of each.
    pub fn plug(&mut self, vm: VmId) -> Vec<(usize, String)> {
        let vm_ports = self.ports.iter_mut().enumerate().filter(|(_, port)| port.adapter.vm == Some(vm));
        vm_ports
            .map(|(number, port)| {
                port.is_plugged = true;
                (number, port.adapter.mac.clone())
            })
            .collect()
    }

    /// Processes a frame from adapter `number` and returns the output to deliver.
    pub fn receive(&mut self, number: usize, frame: &[u8]) -> Vec<SwitchOutput> {
        let parsed = packets::parse_frame(frame);
        // Ignore the destination MAC: the switch may have used another test VM's address, or be reached through one.
        if let Some(out) = parsed.as_ref().and_then(|parsed| self.receive_local_tcp(number, parsed, frame)) {
            return out;
        }
        let segment = self.ports[number].adapter.segment.clone();
        let mut out = self.learn_and_forward(Some(number), &segment, frame, parsed.as_ref());
        match parsed {
            Some(ParsedFrame::Arp { mac, from, wants }) => {
                self.learn_address(number, from);
                let wants = wants.filter(|wants| self.should_proxy_arp(number, from, *wants));
                out.extend(wants.map(|wants| to_port(number, packets::arp_reply(wants, mac, from))));
            }
            Some(ParsedFrame::Asks(request)) => out.extend(self.answer_dhcp(number, &request)),
            _ => out.extend(self.route(number, &segment, frame).into_iter().flatten()),
        }
        out
    }

    /// Processes a frame from another node's switch.
    pub fn receive_from_node(&mut self, segment: &str, frame: &[u8]) -> Vec<SwitchOutput> {
        self.learn_and_forward(None, segment, frame, packets::parse_frame(frame).as_ref())
    }

    /// Handles a probe response or a packet of one of this node's connections. Returns `None` for any other frame.
    fn receive_local_tcp(&mut self, number: usize, parsed: &ParsedFrame, frame: &[u8]) -> Option<Vec<SwitchOutput>> {
        let ParsedFrame::Tcp { mac, from, to, answer } = *parsed else { return None };
        if self.connections.get(&to.port()).is_some_and(|(route, port)| {
            (route.adapter, route.from, SocketAddrV4::new(route.to, *port)) == (number, *to.ip(), from)
        }) {
            return Some(vec![SwitchOutput::Connection(to.port(), packets::payload(frame).to_vec())]);
        }
        let port = &mut self.ports[number];
        let (is_open, acknowledged) =
            answer.filter(|_| to.port() == PROBE_PORT && port.used_sources.contains(to.ip()))?;
        port.is_probed = false;
        let should_record = port
            .probe_results
            .get(&from.port())
            .map_or(port.probe_results.len() < PROBE_RESULTS_MAX, |known| !known.is_open);
        if should_record {
            port.probe_results
                .insert(from.port(), GuestRoute { adapter: number, from: *to.ip(), to: *from.ip(), is_open });
        }
        Some(Vec::from_iter(is_open.then(|| to_port(number, packets::tcp_reset(*to.ip(), mac, from, acknowledged)))))
    }

    fn learn_and_forward(
        &mut self,
        from: Option<usize>,
        segment: &str,
        frame: &[u8],
        parsed: Option<&ParsedFrame>,
    ) -> Vec<SwitchOutput> {
        let is_known = self.ports.iter().any(|port| port.adapter.segment == segment);
        let Some(header) = EthernetFrame::new_checked(frame).ok().filter(|_| is_known) else { return Vec::new() };
        if header.src_addr().is_unicast() && self.mac_table.len() < LEARNED_MAX {
            self.mac_table.insert((segment.to_owned(), header.src_addr()), from);
        }
        match parsed {
            Some(ParsedFrame::Offer) => _ = self.guest_dhcp_segments.insert(segment.to_owned()),
            Some(ParsedFrame::Arp { mac, from, .. })
                if !from.is_unspecified() && self.arp_table.len() < LEARNED_MAX =>
            {
                self.arp_table.entry(*from).or_default().insert(segment.to_owned(), *mac);
            }
            _ => {}
        }
        if header.dst_addr() == SWITCH_MAC {
            return Vec::new();
        }
        let mut out = self.deliver(from, segment, header.dst_addr(), frame);
        out.retain(|out| from.is_some() || matches!(out, SwitchOutput::Port(..)));
        out
    }

    /// Forwards `frame` to the MAC address `to`, or floods `segment` if that is unknown. Skips the port `except`.
    fn deliver(&self, except: Option<usize>, segment: &str, to: EthernetAddress, frame: &[u8]) -> Vec<SwitchOutput> {
        let to = self.mac_table.get(&(segment.to_owned(), to)).copied();
        let is_recipient = |(number, port): &(usize, &Port)| {
            let is_addressed = to.is_none_or(|to| to == Some(*number));
            port.is_plugged && port.adapter.segment == segment && Some(*number) != except && is_addressed
        };
        let to_other_nodes = to.flatten().is_none().then(|| SwitchOutput::Nodes(segment.to_owned(), frame.to_vec()));
        let local = self.ports.iter().enumerate().filter(is_recipient);
        local.map(|(number, _)| to_port(number, frame.to_vec())).chain(to_other_nodes).collect()
    }

    fn is_claimed(&self, number: usize, address: Ipv4Addr) -> bool {
        self.arp_table.get(&address).is_some_and(|claims| claims.contains_key(&self.ports[number].adapter.segment))
    }

    fn is_gateway(&self, number: usize, address: Ipv4Addr) -> bool {
        self.segment_ports(number).any(|port| port.adapter.gateways.contains(&address))
    }

    /// Returns true if the switch should answer an ARP request for `wanted`. Test VMs get the first chance to answer.
    fn should_proxy_arp(&mut self, number: usize, from: Ipv4Addr, wanted: Ipv4Addr) -> bool {
        // A guest that checks whether its own address is free must not get an answer.
        if from.is_unspecified() || self.is_claimed(number, wanted) {
            return false;
        }
        let is_known = self.is_gateway(number, wanted) || self.ports[number].used_sources.contains(&wanted);
        let port = &mut self.ports[number];
        if port.arp_requests.len() >= LEARNED_MAX {
            port.arp_requests.clear();
        }
        let count = port.arp_requests.entry(wanted).or_default();
        *count = count.saturating_add(1);
        // To answer a probe, the guest may be resolving a gateway that the switch does not know.
        (is_known && *count >= 2) || (port.is_probed && *count >= 3)
    }

    /// Routes a frame that was sent to the switch as a gateway. Drops the packet if no test VM has its destination.
    fn route(&self, number: usize, segment: &str, frame: &[u8]) -> Option<Vec<SwitchOutput>> {
        let to = packets::routed_destination(frame)?;
        let claimed =
            self.arp_table.get(&to).and_then(|claims| claims.get_key_value(segment).or(claims.first_key_value()));
        if claimed.is_none() && self.is_gateway(number, to) {
            return Some(vec![to_port(number, packets::echo_reply(frame)?)]);
        }
        let configured_target = || {
            let has_address = |port: &&Port| port.adapter.addresses.contains(&to);
            let port = self.segment_ports(number).find(has_address).or_else(|| self.ports.iter().find(has_address))?;
            Some((&port.adapter.segment, port.adapter.mac.parse().ok()?))
        };
        let (segment, mac) = claimed.map(|(segment, mac)| (segment, *mac)).or_else(configured_target)?;
        Some(self.deliver(None, segment, mac, &packets::forwarded_frame(frame, mac)?))
    }

    fn learn_address(&mut self, number: usize, address: Ipv4Addr) {
        let addresses = &mut self.ports[number].adapter.addresses;
        if !address.is_unspecified() && !addresses.contains(&address) {
            addresses.truncate(ADDRESSES_MAX - 1);
            addresses.push(address);
        }
    }

    fn segment_ports(&self, number: usize) -> impl Iterator<Item = &Port> {
        let segment = &self.ports[number].adapter.segment;
        self.ports.iter().filter(move |port| port.adapter.segment == *segment)
    }

    /// Sends a SYN to each of `ports` at each possible address of `vm`. The sources are the three nearest addresses and
    /// a distant one, so the guest can reply to at least one whatever its netmask.
    pub fn probe(&mut self, vm: VmId, ports: &[u16]) -> Vec<SwitchOutput> {
        let mut out = Vec::new();
        for (number, mac) in self.plug(vm) {
            let Ok(mac) = mac.parse::<EthernetAddress>() else { continue };
            let port = &mut self.ports[number];
            port.is_probed = port.probe_results.is_empty();
            if port.used_sources.len() >= LEARNED_MAX {
                port.used_sources.clear();
            }
            for to in port.adapter.addresses.iter().copied() {
                for from in [1, 2, 3]
                    .map(|bits| Ipv4Addr::from_bits(to.to_bits() ^ bits))
                    .into_iter()
                    .chain([OFF_SUBNET_SOURCE])
                {
                    port.used_sources.insert(from);
                    let syn = |port: &u16| to_port(number, packets::tcp_syn(from, mac, SocketAddrV4::new(to, *port)));
                    out.extend(ports.iter().map(syn));
                }
            }
        }
        out
    }

    /// Returns the route over which `port` of `vm` responded to a probe, if any.
    pub fn guest_route(&self, vm: VmId, port: u16) -> Option<GuestRoute> {
        let vm_ports = self.ports.iter().filter(|entry| entry.adapter.vm == Some(vm));
        vm_ports.filter_map(|entry| entry.probe_results.get(&port).copied()).max_by_key(|route| route.is_open)
    }

    /// Returns the first of `ports` that a probe found open on `vm`.
    pub fn first_open_port(&self, vm: VmId, ports: &[u16]) -> Option<u16> {
        ports.iter().copied().find(|port| self.guest_route(vm, *port).is_some_and(|route| route.is_open))
    }

    /// Discards the probe result for `port` of `vm` unless a connection uses it. The guest's address may have changed.
    pub fn forget_route(&mut self, vm: VmId, port: u16) {
        let is_used = |route: GuestRoute| self.connections.values().any(|used| *used == (route, port));
        if !self.guest_route(vm, port).is_some_and(is_used) {
            self.ports
                .iter_mut()
                .filter(|entry| entry.adapter.vm == Some(vm))
                .for_each(|entry| _ = entry.probe_results.remove(&port));
        }
    }

    /// Registers a connection from `local_port` to a guest's port, or removes it if `to` is `None`.
    pub fn set_connection(&mut self, local_port: u16, to: Option<(GuestRoute, u16)>) {
        self.connections.remove(&local_port);
        self.connections.extend(to.map(|to| (local_port, to)));
    }

    /// Wraps an IP packet of a registered connection in a frame for the guest.
    pub fn send(&self, route: GuestRoute, packet: &[u8]) -> Option<SwitchOutput> {
        Some(to_port(
            route.adapter,
            packets::wrap_in_frame(self.ports[route.adapter].adapter.mac.parse().ok()?, packet),
        ))
    }
}

#[cfg(test)]
mod tests;
