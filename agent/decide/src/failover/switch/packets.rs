//! Parses and builds the ARP, DHCP, ICMP and TCP packets that the drill switch handles itself.

use core::net::{Ipv4Addr, SocketAddrV4};

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DhcpMessageType, DhcpPacket, DhcpRepr,
    ETHERNET_HEADER_LEN, EthernetAddress, EthernetFrame, EthernetProtocol, EthernetRepr, Icmpv4Message, Icmpv4Packet,
    IpProtocol, Ipv4Packet, Ipv4Repr, TcpControl, TcpPacket, TcpRepr, TcpSeqNumber, UdpPacket, UdpRepr,
};

/// The switch's MAC address.
pub(super) const SWITCH_MAC: EthernetAddress = EthernetAddress([0x02, 0x4c, 0x46, 0, 0, 1]);
/// The source port of probes, chosen to lie outside the ephemeral port ranges.
pub(super) const PROBE_PORT: u16 = 7_446;
/// The DHCP lease time. It is short, so that a test VM's DHCP server takes over soon after booting.
const LEASE_SECONDS: u32 = 120;
/// Minimum length of a DHCP message. Some clients drop shorter ones.
const DHCP_BYTES_MIN: usize = 300;

/// The contents of a frame that are relevant to the switch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ParsedFrame {
    /// An ARP packet from the address `from`. In a request, `wants` is the address to resolve.
    Arp { mac: EthernetAddress, from: Ipv4Addr, wants: Option<Ipv4Addr> },
    /// A TCP segment. In a response to a SYN, `answer` has whether the port is open and the acknowledgement number.
    Tcp { mac: EthernetAddress, from: SocketAddrV4, to: SocketAddrV4, answer: Option<(bool, TcpSeqNumber)> },
    /// A request from a DHCP client.
    Asks(DhcpRequest),
    /// A reply from a DHCP server.
    Offer,
}

/// A DHCP discover or request message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DhcpRequest {
    pub(super) mac: EthernetAddress,
    pub(super) transaction: u32,
    /// The requested address, or `None` in a discover message.
    pub(super) requested_address: Option<Ipv4Addr>,
    /// Whether the client is renewing an address that it already has.
    pub(super) is_renewal: bool,
    /// The server whose offer the client accepts.
    pub(super) server: Option<Ipv4Addr>,
}

/// Returns the bytes that follow the Ethernet header.
pub(super) fn payload(frame: &[u8]) -> &[u8] {
    frame.get(ETHERNET_HEADER_LEN..).unwrap_or_default()
}

fn parse_ipv4(frame: &[u8]) -> Option<Ipv4Packet<&[u8]>> {
    let is_ip = EthernetFrame::new_checked(frame).ok()?.ethertype() == EthernetProtocol::Ipv4;
    Ipv4Packet::new_checked(payload(frame)).ok().filter(|_| is_ip)
}

/// Parses a frame. Checksums are not verified, because a guest may offload them to its adapter.
pub(super) fn parse_frame(frame: &[u8]) -> Option<ParsedFrame> {
    let header = EthernetFrame::new_checked(frame).ok()?;
    let mac = header.src_addr();
    if header.ethertype() == EthernetProtocol::Arp {
        let arp = ArpRepr::parse(&ArpPacket::new_checked(header.payload()).ok()?).ok()?;
        let ArpRepr::EthernetIpv4 { operation, source_protocol_addr: from, target_protocol_addr: to, .. } = arp else {
            return None;
        };
        return Some(ParsedFrame::Arp { mac, from, wants: (operation == ArpOperation::Request).then_some(to) });
    }
    let ip = parse_ipv4(frame).filter(|ip| ip.frag_offset() == 0)?;
    if ip.next_header() == IpProtocol::Tcp {
        let tcp = TcpPacket::new_checked(ip.payload()).ok()?;
        let answer = (tcp.ack() && (tcp.syn() || tcp.rst())).then(|| (tcp.syn(), tcp.ack_number()));
        let from = SocketAddrV4::new(ip.src_addr(), tcp.src_port());
        return Some(ParsedFrame::Tcp { mac, from, to: SocketAddrV4::new(ip.dst_addr(), tcp.dst_port()), answer });
    }
    let udp = UdpPacket::new_checked(ip.payload()).ok().filter(|_| ip.next_header() == IpProtocol::Udp)?;
    let packet = DhcpPacket::new_checked(udp.payload()).ok();
    let packet = packet.filter(|_| [DHCP_SERVER_PORT, DHCP_CLIENT_PORT].contains(&udp.dst_port()))?;
    let message = DhcpRepr::parse(&packet).ok()?;
    let (mac, transaction, server) =
        (message.client_hardware_address, message.transaction_id, message.server_identifier);
    let dhcp_request = |requested_address, is_renewal| {
        Some(ParsedFrame::Asks(DhcpRequest { mac, transaction, requested_address, is_renewal, server }))
    };
    match message.message_type {
        DhcpMessageType::Discover => dhcp_request(None, false),
        DhcpMessageType::Request => {
            dhcp_request(message.requested_ip.or(Some(message.client_ip)), !message.client_ip.is_unspecified())
        }
        DhcpMessageType::Offer | DhcpMessageType::Ack | DhcpMessageType::Nak => Some(ParsedFrame::Offer),
        _ => None,
    }
}

/// Returns the destination of an IP packet that was sent to the switch as a gateway.
pub(super) fn routed_destination(frame: &[u8]) -> Option<Ipv4Addr> {
    parse_ipv4(frame).map(|ip| ip.dst_addr()).filter(|_| frame.starts_with(SWITCH_MAC.as_bytes()))
}

/// Wraps an IP packet in a frame from the switch to `mac`.
pub(super) fn wrap_in_frame(mac: EthernetAddress, packet: &[u8]) -> Vec<u8> {
    ethernet_frame(mac, EthernetProtocol::Ipv4, packet.len(), |bytes| bytes.copy_from_slice(packet))
}

/// Builds a frame that forwards the packet to `mac` with a decremented TTL. Returns `None` if the TTL expires.
pub(super) fn forwarded_frame(frame: &[u8], mac: EthernetAddress) -> Option<Vec<u8>> {
    let mut packet = Ipv4Packet::new_checked(payload(frame).to_vec()).ok().filter(|packet| packet.hop_limit() > 1)?;
    packet.set_hop_limit(packet.hop_limit() - 1);
    packet.fill_checksum();
    Some(wrap_in_frame(mac, &packet.into_inner()))
}

/// Builds the reply to a ping. Some guests consider the network down if the gateway does not reply.
pub(super) fn echo_reply(frame: &[u8]) -> Option<Vec<u8>> {
    let request = parse_ipv4(frame).filter(|ip| ip.next_header() == IpProtocol::Icmp && ip.frag_offset() == 0)?;
    Icmpv4Packet::new_checked(request.payload()).ok().filter(|icmp| icmp.msg_type() == Icmpv4Message::EchoRequest)?;
    let (src_addr, dst_addr, payload_len) = (request.dst_addr(), request.src_addr(), request.payload().len());
    let header = Ipv4Repr { src_addr, dst_addr, next_header: IpProtocol::Icmp, payload_len, hop_limit: 64 };
    Some(ipv4_frame(EthernetFrame::new_unchecked(frame).src_addr(), header, |bytes| {
        bytes.copy_from_slice(request.payload());
        let mut reply = Icmpv4Packet::new_unchecked(bytes);
        reply.set_msg_type(Icmpv4Message::EchoReply);
        reply.fill_checksum();
    }))
}

fn ethernet_frame(
    to: EthernetAddress,
    ethertype: EthernetProtocol,
    bytes: usize,
    fill: impl FnOnce(&mut [u8]),
) -> Vec<u8> {
    let header = EthernetRepr { src_addr: SWITCH_MAC, dst_addr: to, ethertype };
    let mut frame = EthernetFrame::new_unchecked(vec![0; header.buffer_len() + bytes]);
    header.emit(&mut frame);
    fill(frame.payload_mut());
    frame.into_inner()
}

fn ipv4_frame(mac: EthernetAddress, header: Ipv4Repr, fill: impl FnOnce(&mut [u8])) -> Vec<u8> {
    ethernet_frame(mac, EthernetProtocol::Ipv4, header.buffer_len() + header.payload_len, |bytes| {
        let mut packet = Ipv4Packet::new_unchecked(bytes);
        header.emit(&mut packet, &ChecksumCapabilities::default());
        fill(packet.payload_mut());
    })
}

/// Builds an ARP reply which tells the guest that the switch has the address `switch_address`.
pub(super) fn arp_reply(switch_address: Ipv4Addr, mac: EthernetAddress, guest: Ipv4Addr) -> Vec<u8> {
    let reply = ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Reply,
        source_hardware_addr: SWITCH_MAC,
        source_protocol_addr: switch_address,
        target_hardware_addr: mac,
        target_protocol_addr: guest,
    };
    ethernet_frame(mac, EthernetProtocol::Arp, reply.buffer_len(), |bytes| {
        reply.emit(&mut ArpPacket::new_unchecked(bytes))
    })
}

pub(super) fn tcp_syn(from: Ipv4Addr, mac: EthernetAddress, to: SocketAddrV4) -> Vec<u8> {
    tcp_frame(from, mac, to, TcpControl::Syn, TcpSeqNumber(1))
}

/// Builds the TCP reset that ends a probe before any program in the guest sees a connection.
pub(super) fn tcp_reset(from: Ipv4Addr, mac: EthernetAddress, to: SocketAddrV4, number: TcpSeqNumber) -> Vec<u8> {
    tcp_frame(from, mac, to, TcpControl::Rst, number)
}

fn tcp_frame(
    from: Ipv4Addr,
    mac: EthernetAddress,
    to: SocketAddrV4,
    control: TcpControl,
    number: TcpSeqNumber,
) -> Vec<u8> {
    let (to, port) = (*to.ip(), to.port());
    let segment = TcpRepr {
        src_port: PROBE_PORT,
        dst_port: port,
        control,
        seq_number: number,
        ack_number: None,
        window_len: 1024,
        window_scale: None,
        max_seg_size: None,
        sack_permitted: false,
        sack_ranges: [None; 3],
        timestamp: None,
        payload: &[],
    };
    let (next_header, payload_len) = (IpProtocol::Tcp, segment.buffer_len());
    ipv4_frame(mac, Ipv4Repr { src_addr: from, dst_addr: to, next_header, payload_len, hop_limit: 64 }, |bytes| {
        segment.emit(&mut TcpPacket::new_unchecked(bytes), &from.into(), &to.into(), &ChecksumCapabilities::default());
    })
}

/// The contents of a DHCP offer or acknowledgement.
pub(super) struct Lease {
    pub(super) kind: DhcpMessageType,
    pub(super) mac: EthernetAddress,
    pub(super) transaction: u32,
    pub(super) address: Ipv4Addr,
    /// Whether the client is renewing an address that it already has.
    pub(super) is_renewal: bool,
    pub(super) mask: Ipv4Addr,
    pub(super) gateway: Option<Ipv4Addr>,
    pub(super) dns: Vec<Ipv4Addr>,
    pub(super) server: Ipv4Addr,
}

pub(super) fn dhcp_reply(lease: &Lease) -> Option<Vec<u8>> {
    let answer = DhcpRepr {
        client_ip: if lease.is_renewal { lease.address } else { Ipv4Addr::UNSPECIFIED },
        your_ip: lease.address,
        router: lease.gateway,
        subnet_mask: Some(lease.mask),
        server_identifier: Some(lease.server),
        dns_servers: (!lease.dns.is_empty()).then(|| lease.dns.iter().copied().take(3).collect()),
        lease_duration: Some(LEASE_SECONDS),
        ..dhcp_message(lease.kind, lease.mac, lease.transaction)
    };
    let to = if lease.is_renewal { lease.address } else { Ipv4Addr::BROADCAST };
    let ports = UdpRepr { src_port: DHCP_SERVER_PORT, dst_port: DHCP_CLIENT_PORT };
    dhcp_frame(lease.mac, (lease.server, to), ports, &answer)
}

/// Builds a DHCP discover message, to detect whether a test VM runs a DHCP server.
pub(super) fn dhcp_discover(transaction: u32) -> Option<Vec<u8>> {
    let ports = UdpRepr { src_port: DHCP_CLIENT_PORT, dst_port: DHCP_SERVER_PORT };
    let ends = (Ipv4Addr::UNSPECIFIED, Ipv4Addr::BROADCAST);
    dhcp_frame(
        EthernetAddress::BROADCAST,
        ends,
        ports,
        &dhcp_message(DhcpMessageType::Discover, SWITCH_MAC, transaction),
    )
}

fn dhcp_message(message_type: DhcpMessageType, mac: EthernetAddress, transaction_id: u32) -> DhcpRepr<'static> {
    DhcpRepr {
        message_type,
        transaction_id,
        secs: 0,
        client_hardware_address: mac,
        client_ip: Ipv4Addr::UNSPECIFIED,
        your_ip: Ipv4Addr::UNSPECIFIED,
        server_ip: Ipv4Addr::UNSPECIFIED,
        router: None,
        subnet_mask: None,
        relay_agent_ip: Ipv4Addr::UNSPECIFIED,
        broadcast: true,
        requested_ip: None,
        client_identifier: None,
        server_identifier: None,
        parameter_request_list: None,
        dns_servers: None,
        max_size: None,
        lease_duration: None,
        renew_duration: None,
        rebind_duration: None,
        additional_options: &[],
    }
}

fn dhcp_frame(
    mac: EthernetAddress,
    (from, to): (Ipv4Addr, Ipv4Addr),
    ports: UdpRepr,
    message: &DhcpRepr<'_>,
) -> Option<Vec<u8>> {
    let mut payload = vec![0; message.buffer_len().max(DHCP_BYTES_MIN)];
    message.emit(&mut DhcpPacket::new_unchecked(&mut payload[..])).ok()?;
    let (next_header, payload_len) = (IpProtocol::Udp, ports.header_len() + payload.len());
    Some(ipv4_frame(mac, Ipv4Repr { src_addr: from, dst_addr: to, next_header, payload_len, hop_limit: 64 }, |bytes| {
        let (mut packet, fill) = (UdpPacket::new_unchecked(bytes), |bytes: &mut [u8]| bytes.copy_from_slice(&payload));
        ports.emit(&mut packet, &from.into(), &to.into(), payload.len(), fill, &ChecksumCapabilities::default());
    }))
}
