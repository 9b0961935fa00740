//! The switch of a drill's test network, on one node. Frames go from adapter to adapter and to the other nodes' switches,
//! and never to an interface of a host. Each network of the VMs' own site is a segment of its own.
//!
//! It also leases addresses if no VM does, and tries ports with a single SYN.

mod packets;

use core::net::Ipv4Addr;
use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::id::VmId;
use smoltcp::wire::{DhcpMessageType, EthernetAddress, EthernetFrame};

use packets::{Lease, Said};

/// The most hardware addresses that are remembered: a guest can invent any number.
const LEARNED_MAX: usize = 4096;
/// The most addresses that are tried of one adapter.
const ADDRESSES_MAX: usize = 6;
/// The subnet of leases in a segment in which no address is known.
const SPARE: Ipv4Addr = Ipv4Addr::new(10, 213, 0, 0);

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
}

#[derive(Debug, Default)]
struct Port {
    adapter: Adapter,
    is_plugged: bool,
    /// How often it has asked for a lease.
    asked: u32,
    /// The ports that have accepted a connection.
    open: BTreeSet<u16>,
    /// The addresses from which it is probed.
    probed_from: BTreeSet<Ipv4Addr>,
}

/// Where a frame goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Out {
    /// To the adapter of this number, on this node.
    Port(usize, Vec<u8>),
    /// To this segment on the other nodes.
    Nodes(String, Vec<u8>),
}

/// The switch.
#[derive(Debug)]
pub struct Switch {
    ports: Vec<Port>,
    /// Behind which port a hardware address is; `None` for another node.
    learned: BTreeMap<(String, EthernetAddress), Option<usize>>,
    /// The segments in which a VM leases addresses.
    served: BTreeSet<String>,
}

impl Switch {
    /// For all adapters of a drill, none of them plugged in yet.
    pub fn new(adapters: Vec<Adapter>) -> Self {
        let ports = adapters.into_iter().map(|adapter| Port { adapter, ..Port::default() }).collect();
        Self { ports, learned: BTreeMap::new(), served: BTreeSet::new() }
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
        let mut out = self.pass(Some(number), &self.ports[number].adapter.segment.clone(), frame, said.as_ref());
        out.extend(said.and_then(|said| self.answer(number, &said)).map(|frame| Out::Port(number, frame)));
        out
    }

    /// Takes a frame from another node.
    pub fn take_from_node(&mut self, segment: &str, frame: &[u8]) -> Vec<Out> {
        self.pass(None, segment, frame, packets::read(frame).as_ref())
    }

    fn pass(&mut self, from: Option<usize>, segment: &str, frame: &[u8], said: Option<&Said>) -> Vec<Out> {
        let is_known = self.ports.iter().any(|port| port.adapter.segment == segment);
        let Some(header) = EthernetFrame::new_checked(frame).ok().filter(|_| is_known) else { return Vec::new() };
        if header.src_addr().is_unicast() && self.learned.len() < LEARNED_MAX {
            self.learned.insert((segment.to_owned(), header.src_addr()), from);
        }
        if matches!(said, Some(Said::Offer)) {
            self.served.insert(segment.to_owned());
        }
        let to = self.learned.get(&(segment.to_owned(), header.dst_addr())).copied();
        let gets = |number: usize, port: &Port| {
            port.is_plugged
                && port.adapter.segment == segment
                && Some(number) != from
                && to.is_none_or(|to| to == Some(number))
        };
        if header.dst_addr() == packets::OWN {
            return Vec::new();
        }
        let here = self.ports.iter().enumerate().filter(|(number, port)| gets(*number, port));
        let elsewhere =
            (from.is_some() && to.flatten().is_none()).then(|| Out::Nodes(segment.to_owned(), frame.to_vec()));
        here.map(|(number, _)| Out::Port(number, frame.to_vec())).chain(elsewhere).collect()
    }

    fn answer(&mut self, number: usize, said: &Said) -> Option<Vec<u8>> {
        match *said {
            Said::Arp { mac, from, wants } => {
                self.learn(number, from);
                let wants = wants
                    .filter(|wants| self.ports[number].probed_from.contains(wants) && self.is_free(number, *wants));
                Some(packets::arp_reply(wants?, mac, from))
            }
            Said::Accepts { mac, from, to, port, acknowledged } => {
                self.ports[number].open.insert(port);
                Some(packets::reset(to, mac, (from, port), acknowledged))
            }
            Said::Asks { mac, transaction, wants } => {
                self.ports[number].asked = self.ports[number].asked.saturating_add(1);
                // A VM that leases addresses has had the first request to itself.
                if self.ports[number].asked < 2 || self.served.contains(&self.ports[number].adapter.segment) {
                    return None;
                }
                let address = wants.or_else(|| self.address_for(number))?;
                self.learn(number, address);
                let kind = if wants.is_some() { DhcpMessageType::Ack } else { DhcpMessageType::Offer };
                packets::lease(&Lease { kind, mac, transaction, address, server: self.neighbour(number, address)? })
            }
            Said::Offer => None,
        }
    }

    fn learn(&mut self, number: usize, address: Ipv4Addr) {
        let addresses = &mut self.ports[number].adapter.addresses;
        if !address.is_unspecified() && !addresses.contains(&address) {
            addresses.insert(0, address);
            addresses.truncate(ADDRESSES_MAX);
        }
    }

    fn in_segment(&self, number: usize) -> impl Iterator<Item = &Ipv4Addr> {
        let segment = &self.ports[number].adapter.segment;
        self.ports.iter().filter(move |port| port.adapter.segment == *segment).flat_map(|port| &port.adapter.addresses)
    }

    fn is_free(&self, number: usize, address: Ipv4Addr) -> bool {
        !matches!(address.octets()[3], 0 | 255) && self.in_segment(number).all(|known| *known != address)
    }

    /// The address that it has at its own site, or else one that no other node's switch gives away.
    fn address_for(&self, number: usize) -> Option<Ipv4Addr> {
        let subnet = self.in_segment(number).next().unwrap_or(&SPARE).to_bits() & !0xff;
        let spare = (0..254).map(|more| Ipv4Addr::from_bits(subnet + 1 + ((number + 99 + more) % 254) as u32));
        self.ports[number]
            .adapter
            .addresses
            .first()
            .copied()
            .or_else(|| { spare }.find(|one| self.is_free(number, *one)))
    }

    /// The nearest free address: the guest's mask is not known, and it must answer without a router.
    fn neighbour(&self, number: usize, address: Ipv4Addr) -> Option<Ipv4Addr> {
        (1..256).map(|bits| Ipv4Addr::from_bits(address.to_bits() ^ bits)).find(|one| self.is_free(number, *one))
    }

    /// A SYN to each of `ports` at each address that `vm` may have.
    pub fn probe(&mut self, vm: VmId, ports: &[u16]) -> Vec<Out> {
        let mut out = Vec::new();
        for (number, mac) in self.plug(vm) {
            let Ok(mac) = mac.parse::<EthernetAddress>() else { continue };
            let addresses = self.ports[number].adapter.addresses.iter();
            let pairs: Vec<_> = addresses.filter_map(|to| Some((self.neighbour(number, *to)?, *to))).collect();
            self.ports[number].probed_from = pairs.iter().map(|(from, _)| *from).collect();
            for (from, to) in pairs {
                out.extend(ports.iter().map(|port| Out::Port(number, packets::syn(from, mac, (to, *port)))));
            }
        }
        out
    }

    /// The first of `ports` that `vm` has accepted a connection at.
    pub fn open(&self, vm: VmId, ports: &[u16]) -> Option<u16> {
        let own = || self.ports.iter().filter(|port| port.adapter.vm == Some(vm));
        ports.iter().copied().find(|wanted| own().any(|port| port.open.contains(wanted)))
    }
}

#[cfg(test)]
mod tests;
