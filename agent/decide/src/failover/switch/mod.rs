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

use packets::{OWN, PROBE_PORT, Said};

/// Maximum size of each table of learned addresses, since a guest can invent any number of them.
const LEARNED_MAX: usize = 4096;
/// Maximum number of IP addresses that are probed per adapter.
const ADDRESSES_MAX: usize = 6;
/// Maximum number of TCP ports per adapter for which probe results are kept.
const ANSWERS_MAX: usize = 256;
/// A probe source outside every guest's subnet (RFC 2544). A guest with a /32 replies only through its gateway.
const FAR: Ipv4Addr = Ipv4Addr::new(198, 18, 76, 70);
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
    pub length: Option<u8>,
    /// The adapter's gateways, starting with those for the first address.
    pub gateways: Vec<Ipv4Addr>,
    /// The adapter's DNS servers.
    pub dns: Vec<Ipv4Addr>,
}

/// The route over which a guest's TCP port responded to a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Way {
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
    asked: u32,
    /// The address that the switch has leased to the adapter.
    leased: Option<Ipv4Addr>,
    /// Number of ARP requests from the adapter for each address that no test VM has claimed.
    sought: BTreeMap<Ipv4Addr, u32>,
    /// The source addresses that the switch has used towards the adapter.
    spoken_as: BTreeSet<Ipv4Addr>,
    /// Whether a probe is waiting for a response from the adapter.
    is_probed: bool,
    answers: BTreeMap<u16, Way>,
}

/// A frame or packet that the switch emits, with its destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Out {
    /// A frame for the local adapter with this index.
    Port(usize, Vec<u8>),
    /// A frame for this segment on the other nodes.
    Nodes(String, Vec<u8>),
    /// An IP packet for this node's TCP connection with this local port.
    Connection(u16, Vec<u8>),
}

fn to_port(number: usize, mut frame: Vec<u8>) -> Out {
    frame.resize(frame.len().max(FRAME_MIN), 0);
    Out::Port(number, frame)
}

/// The state of one node's drill switch.
#[derive(Debug, Default)]
pub struct Switch {
    ports: Vec<Port>,
    /// The switch port of each learned MAC address, or `None` if the address is on another node.
    learned: BTreeMap<(String, EthernetAddress), Option<usize>>,
    /// The MAC address that has claimed each IP address through ARP, per segment.
    claimed: BTreeMap<Ipv4Addr, BTreeMap<String, EthernetAddress>>,
    /// The segments in which a test VM runs a DHCP server.
    served: BTreeSet<String>,
    /// The route and guest port of each of this node's TCP connections, by local port.
    connections: BTreeMap<u16, (Way, u16)>,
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
        let own = self.ports.iter_mut().enumerate().filter(|(_, port)| port.adapter.vm == Some(vm));
        own.map(|(number, port)| {
            port.is_plugged = true;
            (number, port.adapter.mac.clone())
        })
        .collect()
    }

    /// Processes a frame from adapter `number` and returns the output to deliver.
    pub fn take(&mut self, number: usize, frame: &[u8]) -> Vec<Out> {
        let said = packets::read(frame);
        // Ignore the destination MAC: the switch may have used another test VM's address, or be reached through one.
        if let Some(out) = said.as_ref().and_then(|said| self.take_own(number, said, frame)) {
            return out;
        }
        let segment = self.ports[number].adapter.segment.clone();
        let mut out = self.pass(Some(number), &segment, frame, said.as_ref());
        match said {
            Some(Said::Arp { mac, from, wants }) => {
                self.learn(number, from);
                let wants = wants.filter(|wants| self.stands_in(number, from, *wants));
                out.extend(wants.map(|wants| to_port(number, packets::arp_reply(wants, mac, from))));
            }
            Some(Said::Asks(asking)) => out.extend(self.lease(number, &asking)),
            _ => out.extend(self.route(number, &segment, frame).into_iter().flatten()),
        }
        out
    }

    /// Processes a frame from another node's switch.
    pub fn take_from_node(&mut self, segment: &str, frame: &[u8]) -> Vec<Out> {
        self.pass(None, segment, frame, packets::read(frame).as_ref())
    }

    /// Handles a probe response or a packet of one of this node's connections. Returns `None` for any other frame.
    fn take_own(&mut self, number: usize, said: &Said, frame: &[u8]) -> Option<Vec<Out>> {
        let Said::Tcp { mac, from, to, answer } = *said else { return None };
        if self.connections.get(&to.port()).is_some_and(|(way, port)| {
            (way.adapter, way.from, SocketAddrV4::new(way.to, *port)) == (number, *to.ip(), from)
        }) {
            return Some(vec![Out::Connection(to.port(), packets::payload(frame).to_vec())]);
        }
        let port = &mut self.ports[number];
        let (is_open, acknowledged) = answer.filter(|_| to.port() == PROBE_PORT && port.spoken_as.contains(to.ip()))?;
        port.is_probed = false;
        let is_news = port.answers.get(&from.port()).map_or(port.answers.len() < ANSWERS_MAX, |known| !known.is_open);
        if is_news {
            port.answers.insert(from.port(), Way { adapter: number, from: *to.ip(), to: *from.ip(), is_open });
        }
        Some(Vec::from_iter(is_open.then(|| to_port(number, packets::reset(*to.ip(), mac, from, acknowledged)))))
    }

    fn pass(&mut self, from: Option<usize>, segment: &str, frame: &[u8], said: Option<&Said>) -> Vec<Out> {
        let is_known = self.ports.iter().any(|port| port.adapter.segment == segment);
        let Some(header) = EthernetFrame::new_checked(frame).ok().filter(|_| is_known) else { return Vec::new() };
        if header.src_addr().is_unicast() && self.learned.len() < LEARNED_MAX {
            self.learned.insert((segment.to_owned(), header.src_addr()), from);
        }
        match said {
            Some(Said::Offer) => _ = self.served.insert(segment.to_owned()),
            Some(Said::Arp { mac, from, .. }) if !from.is_unspecified() && self.claimed.len() < LEARNED_MAX => {
                self.claimed.entry(*from).or_default().insert(segment.to_owned(), *mac);
            }
            _ => {}
        }
        if header.dst_addr() == OWN {
            return Vec::new();
        }
        let mut out = self.deliver(from, segment, header.dst_addr(), frame);
        out.retain(|out| from.is_some() || matches!(out, Out::Port(..)));
        out
    }

    /// Forwards `frame` to the MAC address `to`, or floods `segment` if that is unknown. Skips the port `except`.
    fn deliver(&self, except: Option<usize>, segment: &str, to: EthernetAddress, frame: &[u8]) -> Vec<Out> {
        let to = self.learned.get(&(segment.to_owned(), to)).copied();
        let gets = |(number, port): &(usize, &Port)| {
            let is_meant = to.is_none_or(|to| to == Some(*number));
            port.is_plugged && port.adapter.segment == segment && Some(*number) != except && is_meant
        };
        let elsewhere = to.flatten().is_none().then(|| Out::Nodes(segment.to_owned(), frame.to_vec()));
        let here = self.ports.iter().enumerate().filter(gets);
        here.map(|(number, _)| to_port(number, frame.to_vec())).chain(elsewhere).collect()
    }

    fn is_claimed(&self, number: usize, address: Ipv4Addr) -> bool {
        self.claimed.get(&address).is_some_and(|by| by.contains_key(&self.ports[number].adapter.segment))
    }

    fn is_gateway(&self, number: usize, address: Ipv4Addr) -> bool {
        self.in_segment(number).any(|port| port.adapter.gateways.contains(&address))
    }

    /// Returns true if the switch should answer an ARP request for `wanted`. Test VMs get the first chance to answer.
    fn stands_in(&mut self, number: usize, from: Ipv4Addr, wanted: Ipv4Addr) -> bool {
        // A guest that checks whether its own address is free must not get an answer.
        if from.is_unspecified() || self.is_claimed(number, wanted) {
            return false;
        }
        let is_known = self.is_gateway(number, wanted) || self.ports[number].spoken_as.contains(&wanted);
        let port = &mut self.ports[number];
        if port.sought.len() >= LEARNED_MAX {
            port.sought.clear();
        }
        let count = port.sought.entry(wanted).or_default();
        *count = count.saturating_add(1);
        // To answer a probe, the guest may be resolving a gateway that the switch does not know.
        (is_known && *count >= 2) || (port.is_probed && *count >= 3)
    }

    /// Routes a frame that was sent to the switch as a gateway. Drops the packet if no test VM has its destination.
    fn route(&self, number: usize, segment: &str, frame: &[u8]) -> Option<Vec<Out>> {
        let to = packets::routed_to(frame)?;
        let claimed = self.claimed.get(&to).and_then(|by| by.get_key_value(segment).or(by.first_key_value()));
        if claimed.is_none() && self.is_gateway(number, to) {
            return Some(vec![to_port(number, packets::echo_reply(frame)?)]);
        }
        let expected = || {
            let has_it = |port: &&Port| port.adapter.addresses.contains(&to);
            let port = self.in_segment(number).find(has_it).or_else(|| self.ports.iter().find(has_it))?;
            Some((&port.adapter.segment, port.adapter.mac.parse().ok()?))
        };
        let (segment, mac) = claimed.map(|(segment, mac)| (segment, *mac)).or_else(expected)?;
        Some(self.deliver(None, segment, mac, &packets::forwarded(frame, mac)?))
    }

    fn learn(&mut self, number: usize, address: Ipv4Addr) {
        let addresses = &mut self.ports[number].adapter.addresses;
        if !address.is_unspecified() && !addresses.contains(&address) {
            addresses.truncate(ADDRESSES_MAX - 1);
            addresses.push(address);
        }
    }

    fn in_segment(&self, number: usize) -> impl Iterator<Item = &Port> {
        let segment = &self.ports[number].adapter.segment;
        self.ports.iter().filter(move |port| port.adapter.segment == *segment)
    }

    /// Sends a SYN to each of `ports` at each possible address of `vm`. The sources are the three nearest addresses and
    /// a distant one, so the guest can reply to at least one whatever its netmask.
    pub fn probe(&mut self, vm: VmId, ports: &[u16]) -> Vec<Out> {
        let mut out = Vec::new();
        for (number, mac) in self.plug(vm) {
            let Ok(mac) = mac.parse::<EthernetAddress>() else { continue };
            let port = &mut self.ports[number];
            port.is_probed = port.answers.is_empty();
            if port.spoken_as.len() >= LEARNED_MAX {
                port.spoken_as.clear();
            }
            for to in port.adapter.addresses.iter().copied() {
                for from in [1, 2, 3].map(|bits| Ipv4Addr::from_bits(to.to_bits() ^ bits)).into_iter().chain([FAR]) {
                    port.spoken_as.insert(from);
                    let syn = |port: &u16| to_port(number, packets::syn(from, mac, SocketAddrV4::new(to, *port)));
                    out.extend(ports.iter().map(syn));
                }
            }
        }
        out
    }

    /// Returns the route over which `port` of `vm` responded to a probe, if any.
    pub fn way(&self, vm: VmId, port: u16) -> Option<Way> {
        let own = self.ports.iter().filter(|one| one.adapter.vm == Some(vm));
        own.filter_map(|one| one.answers.get(&port).copied()).max_by_key(|way| way.is_open)
    }

    /// Returns the first of `ports` that a probe found open on `vm`.
    pub fn open(&self, vm: VmId, ports: &[u16]) -> Option<u16> {
        ports.iter().copied().find(|port| self.way(vm, *port).is_some_and(|way| way.is_open))
    }

    /// Discards the probe result for `port` of `vm` unless a connection uses it. The guest's address may have changed.
    pub fn doubt(&mut self, vm: VmId, port: u16) {
        let is_used = |way: Way| self.connections.values().any(|used| *used == (way, port));
        if !self.way(vm, port).is_some_and(is_used) {
            self.ports
                .iter_mut()
                .filter(|one| one.adapter.vm == Some(vm))
                .for_each(|one| _ = one.answers.remove(&port));
        }
    }

    /// Registers a connection from `local_port` to a guest's port, or removes it if `to` is `None`.
    pub fn connect(&mut self, own: u16, to: Option<(Way, u16)>) {
        self.connections.remove(&own);
        self.connections.extend(to.map(|to| (own, to)));
    }

    /// Wraps an IP packet of a registered connection in a frame for the guest.
    pub fn send(&self, way: Way, packet: &[u8]) -> Option<Out> {
        Some(to_port(way.adapter, packets::framed(self.ports[way.adapter].adapter.mac.parse().ok()?, packet)))
    }
}

#[cfg(test)]
mod tests;
