//! The switch of a drill's test network, on one node. Frames go from adapter to adapter and to the other nodes' switches,
//! and never to an interface of a host. Each network of the VMs' own site is a segment of its own.
//!
//! It also stands in for gateways that no copy is, leases addresses if no copy does, and tries ports with a single SYN.

mod leases;
mod packets;

use core::net::{Ipv4Addr, SocketAddrV4};
use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::id::VmId;
use smoltcp::wire::{EthernetAddress, EthernetFrame};

use packets::{OWN, PROBE_PORT, Said};

/// The most addresses of each kind that are remembered: a guest can invent any number.
const LEARNED_MAX: usize = 4096;
/// The most addresses that are tried of one adapter.
const ADDRESSES_MAX: usize = 6;
/// The most ports of one adapter whose answers are remembered.
const ANSWERS_MAX: usize = 256;
/// An address in no guest's subnet (RFC 2544). A guest with a /32 answers only through its gateway.
const FAR: Ipv4Addr = Ipv4Addr::new(198, 18, 76, 70);
/// Some adapters drop a shorter frame.
const FRAME_MIN: usize = 60;

/// An adapter of a VM of the drill, on any node.
#[derive(Clone, Debug, Default)]
pub struct Adapter {
    /// The VM.
    pub vm: Option<VmId>,
    /// Its hardware address.
    pub mac: String,
    /// Its network.
    pub segment: String,
    /// The addresses that it may have, the likeliest first.
    pub addresses: Vec<Ipv4Addr>,
    /// The bits of the first one's mask.
    pub length: Option<u8>,
    /// Its gateways, those for the first address first.
    pub gateways: Vec<Ipv4Addr>,
    /// Its name servers.
    pub dns: Vec<Ipv4Addr>,
}

/// How a port of a guest has answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Way {
    /// The number of its adapter.
    pub adapter: usize,
    /// The address from which it was asked.
    pub from: Ipv4Addr,
    /// Its own.
    pub to: Ipv4Addr,
    /// Whether it accepts connections.
    pub is_open: bool,
}

#[derive(Debug, Default)]
struct Port {
    adapter: Adapter,
    is_plugged: bool,
    /// How often it has asked for a lease.
    asked: u32,
    /// The address that it gets by one.
    leased: Option<Ipv4Addr>,
    /// How often it has asked who has an address that no copy has claimed.
    sought: BTreeMap<Ipv4Addr, u32>,
    /// The addresses under which the switch has spoken to it.
    spoken_as: BTreeSet<Ipv4Addr>,
    /// Whether a probe waits for its answer.
    is_probed: bool,
    answers: BTreeMap<u16, Way>,
}

/// Where a frame goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Out {
    /// To the adapter of this number, on this node.
    Port(usize, Vec<u8>),
    /// To this segment on the other nodes.
    Nodes(String, Vec<u8>),
    /// As an IP packet to the connection that this node has from this port.
    Connection(u16, Vec<u8>),
}

fn to_port(number: usize, mut frame: Vec<u8>) -> Out {
    frame.resize(frame.len().max(FRAME_MIN), 0);
    Out::Port(number, frame)
}

/// The switch.
#[derive(Debug, Default)]
pub struct Switch {
    ports: Vec<Port>,
    /// Behind which port a hardware address is; `None` for another node.
    learned: BTreeMap<(String, EthernetAddress), Option<usize>>,
    /// Who has claimed an address, in which segment.
    claimed: BTreeMap<Ipv4Addr, BTreeMap<String, EthernetAddress>>,
    /// The segments in which a VM leases addresses.
    served: BTreeSet<String>,
    /// This node's connections by their own ports: the way, and the guest's port.
    connections: BTreeMap<u16, (Way, u16)>,
}

impl Switch {
    /// For all adapters of a drill, none of them plugged in yet.
    pub fn new(adapters: Vec<Adapter>) -> Self {
        Self {
            ports: adapters.into_iter().map(|adapter| Port { adapter, ..Port::default() }).collect(),
            ..Self::default()
        }
    }

    /// The VM runs on this node. Returns the number and the hardware address of each of its adapters.
    pub fn plug(&mut self, vm: VmId) -> Vec<(usize, String)> {
        let own = self.ports.iter_mut().enumerate().filter(|(_, port)| port.adapter.vm == Some(vm));
        own.map(|(number, port)| {
            port.is_plugged = true;
            (number, port.adapter.mac.clone())
        })
        .collect()
    }

    /// Takes a frame from the adapter `number`.
    pub fn take(&mut self, number: usize, frame: &[u8]) -> Vec<Out> {
        let said = packets::read(frame);
        // Whatever its hardware address: the switch may have spoken as another copy, or through one.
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

    /// Takes a frame from another node.
    pub fn take_from_node(&mut self, segment: &str, frame: &[u8]) -> Vec<Out> {
        self.pass(None, segment, frame, packets::read(frame).as_ref())
    }

    /// `None` unless the frame answers a probe or belongs to a connection of this node.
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

    /// To all in `segment` but `except` who may have the hardware address `to`.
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

    /// Whether the switch answers when the adapter, as `from`, asks who has `wanted`. A copy has the first chance.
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
        // It may seek a gateway that nobody has named, to answer the probe.
        (is_known && *count >= 2) || (port.is_probed && *count >= 3)
    }

    /// What a gateway does with a frame that is sent to it. Without a copy that has the address, the packet ends here.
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

    /// A SYN to each of `ports` at each address that `vm` may have. Whatever its mask is, it can answer one of its three
    /// nearest neighbours, or a host that is far away.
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

    /// How `port` of `vm` has answered.
    pub fn way(&self, vm: VmId, port: u16) -> Option<Way> {
        let own = self.ports.iter().filter(|one| one.adapter.vm == Some(vm));
        own.filter_map(|one| one.answers.get(&port).copied()).max_by_key(|way| way.is_open)
    }

    /// The first of `ports` that `vm` has accepted a connection at.
    pub fn open(&self, vm: VmId, ports: &[u16]) -> Option<u16> {
        ports.iter().copied().find(|port| self.way(vm, *port).is_some_and(|way| way.is_open))
    }

    /// Forgets how `port` of `vm` has answered, unless a connection goes that way: the guest may have another address by now.
    pub fn doubt(&mut self, vm: VmId, port: u16) {
        let is_used = |way: Way| self.connections.values().any(|used| *used == (way, port));
        if !self.way(vm, port).is_some_and(is_used) {
            self.ports
                .iter_mut()
                .filter(|one| one.adapter.vm == Some(vm))
                .for_each(|one| _ = one.answers.remove(&port));
        }
    }

    /// Begins or ends a connection of this node from its port `own`, by a way to a port of a guest.
    pub fn connect(&mut self, own: u16, to: Option<(Way, u16)>) {
        self.connections.remove(&own);
        self.connections.extend(to.map(|to| (own, to)));
    }

    /// Sends an IP packet of such a connection.
    pub fn send(&self, way: Way, packet: &[u8]) -> Option<Out> {
        Some(to_port(way.adapter, packets::framed(self.ports[way.adapter].adapter.mac.parse().ok()?, packet)))
    }
}

#[cfg(test)]
mod tests;
