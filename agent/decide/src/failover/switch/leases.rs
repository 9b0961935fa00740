//! The drill switch's DHCP server (RFC 2131), used in segments where no test VM provides one.

use core::net::Ipv4Addr;

use smoltcp::wire::{DhcpMessageType, EthernetAddress};

use super::packets::{self, Asking, Lease};
use super::{Adapter, Out, Switch, to_port};

/// The subnet to lease from in a segment with no known addresses.
const SPARE: Ipv4Addr = Ipv4Addr::new(10, 213, 0, 0);
/// The prefix length to assume if none is known.
const USUAL_LENGTH: u8 = 24;

fn mask(length: u8) -> u32 {
    u32::MAX.checked_shl(32_u32.saturating_sub(length.into())).unwrap_or_default()
}

impl Switch {
    /// Answers a DHCP request from adapter `number`. Ignores other clients behind that adapter, and other servers'
    /// leases.
    pub(super) fn lease(&mut self, number: usize, asking: &Asking) -> Vec<Out> {
        let port = &mut self.ports[number];
        if port.adapter.mac.parse() != Ok(asking.mac) || self.served.contains(&port.adapter.segment) {
            return Vec::new();
        }
        port.asked = port.asked.saturating_add(1);
        // Ignore the first request, so that a DHCP server in a test VM can answer it.
        let Some(lease) = self.lease_for(number, asking).filter(|_| self.ports[number].asked > 1 || asking.renews)
        else {
            return Vec::new();
        };
        if asking.wants.is_some_and(|wants| wants != lease.address)
            || asking.server.is_some_and(|to| to != lease.server)
        {
            return Vec::new();
        }
        self.learn(number, lease.address);
        self.ports[number].leased = Some(lease.address);
        self.ports[number].spoken_as.insert(lease.server);
        let mut out = Vec::from_iter(packets::lease(&lease).map(|frame| to_port(number, frame)));
        // A test VM with a DHCP server may have booted since. An offer from it disables this server.
        if let Some(discover) = packets::discover(asking.transaction).filter(|_| asking.renews) {
            out.extend(self.deliver(
                Some(number),
                &self.ports[number].adapter.segment,
                EthernetAddress::BROADCAST,
                &discover,
            ));
        }
        out
    }

    fn lease_for(&self, number: usize, asking: &Asking) -> Option<Lease> {
        let own = &self.ports[number].adapter;
        let neighbours = || self.in_segment(number).map(|port| &port.adapter);
        let given = self.ports[number].leased.or(own.addresses.first().copied());
        let is_model = |adapter: &&Adapter| {
            let subnet = adapter.addresses.first().zip(adapter.length);
            subnet.is_some_and(|(its, length)| {
                given.is_none_or(|own| (own.to_bits() ^ its.to_bits()) & mask(length) == 0)
            })
        };
        let model = [own].into_iter().chain(neighbours()).find(is_model);
        let length = model.and_then(|model| model.length).unwrap_or(USUAL_LENGTH);
        let near = model.into_iter().chain(neighbours()).find_map(|adapter| adapter.addresses.first().copied());
        let address = given.or_else(|| self.spare(number, near.unwrap_or(SPARE), length))?;
        let Adapter { gateways, dns, .. } = model.cloned().unwrap_or_default();
        let nearest = (1..256).map(|bits| Ipv4Addr::from_bits(address.to_bits() ^ bits));
        let server = gateways.first().copied().into_iter().chain(nearest).find(|one| !self.is_taken(number, *one))?;
        Some(Lease {
            kind: if asking.wants.is_some() { DhcpMessageType::Ack } else { DhcpMessageType::Offer },
            mac: asking.mac,
            transaction: asking.transaction,
            address,
            renews: asking.renews,
            mask: Ipv4Addr::from_bits(mask(length)),
            gateway: gateways.first().copied(),
            dns,
            server,
        })
    }

    fn is_taken(&self, number: usize, address: Ipv4Addr) -> bool {
        self.is_claimed(number, address)
            || self.in_segment(number).any(|port| port.adapter.addresses.contains(&address))
    }

    /// Returns a free address in the subnet of `near`. The search starts from the adapter number, so that the switches
    /// on other nodes choose different addresses.
    fn spare(&self, number: usize, near: Ipv4Addr, length: u8) -> Option<Ipv4Addr> {
        let mask = mask(length.max(USUAL_LENGTH));
        let hosts = (!mask).saturating_sub(1);
        let mut all = (0..hosts)
            .map(|more| Ipv4Addr::from_bits((near.to_bits() & mask) + 1 + (number as u32 + 99 + more) % hosts));
        all.find(|one| !self.is_taken(number, *one) && !self.is_gateway(number, *one))
    }
}
