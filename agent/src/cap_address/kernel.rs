//! Reads and changes this machine's IP addresses through rtnetlink. Requests are synchronous, so that nothing runs
//! between the caller reading the clock and the kernel applying the change.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsRawFd, OwnedFd};

use landfall_proto::id::InterfaceName;
use landfall_proto::model::{Family, HostAddress};
use netlink_packet_core::{
    Emitable, ErrorBuffer, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkBuffer, NetlinkHeader, Parseable,
};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{
    AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeaderFlags, AddressMessage, AddressScope,
};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkHeader, LinkMessage};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use nix::libc;
use nix::sys::socket::{MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, send, socket};

use crate::decide::cluster::cap_address::{LIFETIME, Link};

/// Size of the receive buffer: twice the kernel's limit for one datagram of a dump.
const REPLY_BUFFER_BYTES: usize = 64 * 1024;

/// Maximum number of datagrams in one reply. A machine with a thousand addresses needs a few dozen.
const REPLY_DATAGRAMS_MAX: usize = 4096;

/// The metric of the route to the floating IP's subnet, high enough for other routes to take precedence.
const ROUTE_METRIC: u32 = 7443;

/// An IP address assigned to one of this machine's interfaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InterfaceAddress {
    /// The interface index.
    pub index: u32,
    /// The address.
    pub ip: IpAddr,
    /// The prefix length.
    pub prefix_len: u8,
    /// Whether the address never expires. Addresses added by the agent always have a lifetime.
    pub permanent: bool,
}

/// An rtnetlink socket, bound to the network namespace in which it was opened.
#[derive(Debug)]
pub struct Rtnetlink {
    socket: OwnedFd,
    sequence: u32,
}

impl Rtnetlink {
    /// Opens a socket in the current network namespace.
    pub fn open() -> io::Result<Self> {
        let protocol = SockProtocol::NetlinkRoute;
        let socket = socket(nix::sys::socket::AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
        bind(socket.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
        Ok(Self { socket, sequence: 0 })
    }

    /// Looks up an interface by name.
    pub fn link(&mut self, interface: &InterfaceName) -> io::Result<Option<Link>> {
        let mut query = LinkMessage::default();
        query.attributes.push(LinkAttribute::IfName(interface.to_string()));
        let mut link_header = None;
        let result = self.request(libc::RTM_GETLINK, NLM_F_REQUEST, &query, |kind, payload| {
            if kind == libc::RTM_NEWLINK {
                link_header = LinkHeader::parse(payload).ok();
            }
        });
        match result {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => return Ok(None),
            result => result?,
        }
        Ok(link_header.map(|header| Link {
            index: header.index,
            up: header.flags.contains(LinkFlags::Up),
            running: header.flags.contains(LinkFlags::Running),
        }))
    }

    /// Lists the addresses of all interfaces.
    pub fn addresses(&mut self) -> io::Result<Vec<InterfaceAddress>> {
        let mut addresses = Vec::new();
        let dump_request = AddressMessage::default();
        self.request(libc::RTM_GETADDR, NLM_F_REQUEST | NLM_F_DUMP, &dump_request, |kind, payload| {
            if kind == libc::RTM_NEWADDR
                && let Ok(message) = AddressMessage::parse(payload)
            {
                addresses.extend(parse_address(&message));
            }
        })?;
        Ok(addresses)
    }

    /// Adds or renews `address` for [`LIFETIME`]. Also adds a route to its subnet, unless `has_route` is set (in IPv6,
    /// the existing route would inherit the address's lifetime).
    ///
    /// An IPv4 address is added as a /32. Otherwise, if added before the host's own address, it would become the
    /// subnet's primary address, and removing it would remove the host's too (`promote_secondaries` in ip-sysctl.rst).
    pub fn add_address(&mut self, index: u32, address: &HostAddress, has_route: bool) -> io::Result<()> {
        let flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        let mut message = address_message(index, address);
        let seconds = u32::try_from(LIFETIME.as_secs()).unwrap_or(1);
        let mut lifetime = AddressCacheInfo::default();
        (lifetime.ifa_valid, lifetime.ifa_preferred) = (seconds, seconds);
        let mut address_flags = AddressFlags::empty();
        if address.ip().is_ipv6() {
            // Deprecate the address, so that outgoing connections never use it: they would break when it moves.
            lifetime.ifa_preferred = 0;
            // Duplicate address detection would leave the address unusable for a second, or forever after a conflict.
            address_flags |= AddressFlags::NoDad;
            message.header.flags = AddressHeaderFlags::NoDad;
            if has_route {
                address_flags |= AddressFlags::NoPrefixRoute;
            }
        }
        message.attributes.extend([AddressAttribute::CacheInfo(lifetime), AddressAttribute::Flags(address_flags)]);
        let IpAddr::V4(ip) = address.ip() else { return self.request(libc::RTM_NEWADDR, flags, &message, |_, _| {}) };
        message.header.prefix_len = Family::Ipv4.bits();
        self.request(libc::RTM_NEWADDR, flags, &message, |_, _| {})?;
        if has_route || address.length() == Family::Ipv4.bits() { Ok(()) } else { self.add_route(index, address, ip) }
    }

    /// Adds a route to the subnet of `address`, with `ip` as the preferred source. The kernel therefore removes the
    /// route together with the address (fib_sync_down_addr in net/ipv4/fib_semantics.c).
    fn add_route(&mut self, index: u32, address: &HostAddress, ip: Ipv4Addr) -> io::Result<()> {
        let mut message = RouteMessage::default();
        message.header.address_family = AddressFamily::Inet;
        message.header.destination_prefix_length = address.length();
        message.header.table = RouteHeader::RT_TABLE_MAIN;
        message.header.protocol = RouteProtocol::Static;
        message.header.scope = RouteScope::Link;
        message.header.kind = RouteType::Unicast;
        message.attributes = vec![
            RouteAttribute::Destination(address.subnet().network().into()),
            RouteAttribute::PrefSource(RouteAddress::Inet(ip)),
            RouteAttribute::Oif(index),
            RouteAttribute::Priority(ROUTE_METRIC),
        ];
        let flags = NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        match self.request(libc::RTM_NEWROUTE, flags, &message, |_, _| {}) {
            Err(error) if error.raw_os_error() == Some(libc::EEXIST) => Ok(()),
            result => result,
        }
    }

    /// Removes `address` from the interface. Returns false if it was not assigned.
    pub fn delete_address(&mut self, index: u32, address: &HostAddress) -> io::Result<bool> {
        let message = address_message(index, address);
        match self.request(libc::RTM_DELADDR, NLM_F_REQUEST | NLM_F_ACK, &message, |_, _| {}) {
            Ok(()) => Ok(true),
            Err(error) if matches!(error.raw_os_error(), Some(libc::EADDRNOTAVAIL | libc::ENODEV)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sends a request and calls `on_message` for each message of the reply.
    pub(super) fn request(
        &mut self,
        kind: u16,
        flags: u16,
        body: &impl Emitable,
        mut on_message: impl FnMut(u16, &[u8]),
    ) -> io::Result<()> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut payload = Vec::new();
        body.emit(&mut payload).map_err(io::Error::other)?;
        let mut header = NetlinkHeader::default();
        header.length = u32::try_from(size_of::<libc::nlmsghdr>() + payload.len()).unwrap_or(u32::MAX);
        (header.message_type, header.flags, header.sequence_number) = (kind, flags, self.sequence);
        let mut bytes = Vec::new();
        header.emit(&mut bytes).map_err(io::Error::other)?;
        bytes.extend(payload);
        let socket = self.socket.as_raw_fd();
        send(socket, &bytes, MsgFlags::empty())?;
        let mut reply = vec![0; REPLY_BUFFER_BYTES];
        for _ in 0..REPLY_DATAGRAMS_MAX {
            let length = recv(socket, &mut reply, MsgFlags::empty())?;
            if self.parse_datagram(&reply[..length], flags, &mut on_message)? {
                return Ok(());
            }
        }
        Err(io::Error::other("the kernel's answer is too long"))
    }

    /// Parses one datagram of a reply. Returns true if the reply is complete.
    fn parse_datagram(&self, mut rest: &[u8], flags: u16, on_message: &mut impl FnMut(u16, &[u8])) -> io::Result<bool> {
        let malformed = |error: &dyn std::fmt::Display| io::Error::new(io::ErrorKind::InvalidData, error.to_string());
        while !rest.is_empty() {
            let message = NetlinkBuffer::new(rest).map_err(|error| malformed(&error))?;
            let length = usize::try_from(message.length()).unwrap_or(usize::MAX).next_multiple_of(4).min(rest.len());
            rest = &rest[length..];
            // Skip replies to an earlier, abandoned request.
            if message.sequence_number() != self.sequence {
                continue;
            }
            match i32::from(message.message_type()) {
                libc::NLMSG_ERROR => {
                    let error =
                        ErrorBuffer::new(message.payload(), message.flags()).map_err(|error| malformed(&error))?;
                    let code = error.code();
                    return if code == 0 { Ok(true) } else { Err(io::Error::from_raw_os_error(code.saturating_abs())) };
                }
                libc::NLMSG_DONE => return Ok(true),
                _ => on_message(message.message_type(), message.payload()),
            }
            if flags & (NLM_F_DUMP | NLM_F_ACK) == 0 {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn address_message(index: u32, address: &HostAddress) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = if address.ip().is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    message.header.prefix_len = address.length();
    message.header.scope = AddressScope::Universe;
    message.header.index = index;
    message.attributes.push(AddressAttribute::Address(address.ip()));
    message.attributes.push(AddressAttribute::Local(address.ip()));
    message
}

/// Parses one message of an address dump. Prefers `Local`, because `Address` is the remote end of a point-to-point
/// link.
fn parse_address(message: &AddressMessage) -> Option<InterfaceAddress> {
    let mut permanent = message.header.flags.contains(AddressHeaderFlags::Permanent);
    let (mut local, mut remote) = (None, None);
    for attribute in &message.attributes {
        match attribute {
            AddressAttribute::Local(ip) => local = Some(*ip),
            AddressAttribute::Address(ip) => remote = Some(*ip),
            AddressAttribute::Flags(flags) => permanent = flags.contains(AddressFlags::Permanent),
            _ => {}
        }
    }
    let ip = local.or(remote)?;
    Some(InterfaceAddress { index: message.header.index, ip, prefix_len: message.header.prefix_len, permanent })
}
