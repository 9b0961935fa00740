//! The drill switch's DHCP server (RFC 2131), used in segments where no test VM provides one.

use core::net::Ipv4Addr;

use smoltcp::wire::{DhcpMessageType, EthernetAddress};

use super::packets::{self, DhcpRequest, Lease};
use super::{Adapter, Switch, SwitchOutput, to_port};

/// The subnet to lease from in a segment with no known addresses.
const FALLBACK_SUBNET: Ipv4Addr = Ipv4Addr::new(10, 213, 0, 0);
/// The prefix length to assume if none is known.
const DEFAULT_PREFIX_LENGTH: u8 = 24;

fn mask(length: u8) -> u32 {
    u32::MAX.checked_shl(32_u32.saturating_sub(length.into())).unwrap_or_default()
}

impl Switch {
    /// Answers a DHCP request from adapter `number`. Ignores other clients behind that adapter, and other servers'
    /// leases.
    pub(super) fn answer_dhcp(&mut self, number: usize, request: &DhcpRequest) -> Vec<SwitchOutput> {
        let port = &mut self.ports[number];
        if port.adapter.mac.parse() != Ok(request.mac) || self.guest_dhcp_segments.contains(&port.adapter.segment) {
            return Vec::new();
        }
        port.dhcp_requests = port.dhcp_requests.saturating_add(1);
        // Ignore the first request, so that a DHCP server in a test VM can answer it.
        let Some(lease) =
            self.lease_for(number, request).filter(|_| self.ports[number].dhcp_requests > 1 || request.is_renewal)
        else {
            return Vec::new();
        };
        if request.requested_address.is_some_and(|requested| requested != lease.address)
            || request.server.is_some_and(|to| to != lease.server)
        {
            return Vec::new();
        }
        self.learn_address(number, lease.address);
        self.ports[number].leased = Some(lease.address);
        self.ports[number].used_sources.insert(lease.server);
        let mut out = Vec::from_iter(packets::dhcp_reply(&lease).map(|frame| to_port(number, frame)));
        // A test VM with a DHCP server may have booted since. An offer from it disables this server.
        if let Some(discover) = packets::dhcp_discover(request.transaction).filter(|_| request.is_renewal) {
            out.extend(self.deliver(
                Some(number),
                &self.ports[number].adapter.segment,
                EthernetAddress::BROADCAST,
                &discover,
            ));
        }
        out
    }

    fn lease_for(&self, number: usize, request: &DhcpRequest) -> Option<Lease> {
        let adapter_config = &self.ports[number].adapter;
        let neighbours = || self.segment_ports(number).map(|port| &port.adapter);
        let known_address = self.ports[number].leased.or(adapter_config.addresses.first().copied());
        let is_model = |adapter: &&Adapter| {
            let subnet = adapter.addresses.first().zip(adapter.prefix_length);
            subnet.is_some_and(|(other, length)| {
                known_address.is_none_or(|address| (address.to_bits() ^ other.to_bits()) & mask(length) == 0)
            })
        };
        let model = [adapter_config].into_iter().chain(neighbours()).find(is_model);
        let length = model.and_then(|model| model.prefix_length).unwrap_or(DEFAULT_PREFIX_LENGTH);
        let near = model.into_iter().chain(neighbours()).find_map(|adapter| adapter.addresses.first().copied());
        let address = known_address.or_else(|| self.free_address(number, near.unwrap_or(FALLBACK_SUBNET), length))?;
        let Adapter { gateways, dns, .. } = model.cloned().unwrap_or_default();
        let nearest = (1..256).map(|bits| Ipv4Addr::from_bits(address.to_bits() ^ bits));
        let server = gateways
            .first()
            .copied()
            .into_iter()
            .chain(nearest)
            .find(|candidate| !self.is_taken(number, *candidate))?;
        Some(Lease {
            kind: if request.requested_address.is_some() { DhcpMessageType::Ack } else { DhcpMessageType::Offer },
            mac: request.mac,
            transaction: request.transaction,
            address,
            is_renewal: request.is_renewal,
            mask: Ipv4Addr::from_bits(mask(length)),
            gateway: gateways.first().copied(),
            dns,
            server,
        })
    }

    fn is_taken(&self, number: usize, address: Ipv4Addr) -> bool {
        self.is_claimed(number, address)
            || self.segment_ports(number).any(|port| port.adapter.addresses.contains(&address))
    }

    /// Returns a free address in the subnet of `near`. The search starts from the adapter number, so that the switches
    /// on other nodes choose different addresses.
    fn free_address(&self, number: usize, near: Ipv4Addr, length: u8) -> Option<Ipv4Addr> {
        let mask = mask(length.max(DEFAULT_PREFIX_LENGTH));
        let hosts = (!mask).saturating_sub(1);
        let mut candidates = (0..hosts)
            .map(|offset| Ipv4Addr::from_bits((near.to_bits() & mask) + 1 + (number as u32 + 99 + offset) % hosts));
        candidates.find(|candidate| !self.is_taken(number, *candidate) && !self.is_gateway(number, *candidate))
    }
}
