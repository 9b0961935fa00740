//! The few packets that the switch reads and writes itself.

use core::net::Ipv4Addr;

use smoltcp::phy::ChecksumCapabilities;
use smoltcp::wire::{
    ArpOperation, ArpPacket, ArpRepr, DHCP_CLIENT_PORT, DHCP_SERVER_PORT, DhcpMessageType, DhcpPacket, DhcpRepr,
    EthernetAddress, EthernetFrame, EthernetProtocol, EthernetRepr, IpProtocol, Ipv4Packet, Ipv4Repr, TcpControl,
    TcpPacket, TcpRepr, TcpSeqNumber, UdpPacket, UdpRepr,
};

/// The switch's own hardware address.
pub(super) const OWN: EthernetAddress = EthernetAddress([0x02, 0x4c, 0x46, 0, 0, 1]);
/// The port that probes come from.
const PROBE_PORT: u16 = 47_446;
/// Longer than a drill is kept, so that no lease is renewed.
const LEASE_SECONDS: u32 = 4 * 24 * 3600;
/// Some clients drop a shorter answer.
const DHCP_BYTES_MIN: usize = 300;

/// What a frame says to the switch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Said {
    /// The sender has the address `from`, and may want to know who has another.
    Arp { mac: EthernetAddress, from: Ipv4Addr, wants: Option<Ipv4Addr> },
    /// It accepts a probe.
    Accepts { mac: EthernetAddress, from: Ipv4Addr, to: Ipv4Addr, port: u16, acknowledged: TcpSeqNumber },
    /// It asks for a lease, of a certain address or of any.
    Asks { mac: EthernetAddress, transaction: u32, wants: Option<Ipv4Addr> },
    /// It leases addresses.
    Offer,
}

/// Checksums are not compared: a guest may leave them to its adapter.
pub(super) fn read(frame: &[u8]) -> Option<Said> {
    let frame = EthernetFrame::new_checked(frame).ok()?;
    let mac = frame.src_addr();
    if frame.ethertype() == EthernetProtocol::Arp {
        let arp = ArpRepr::parse(&ArpPacket::new_checked(frame.payload()).ok()?).ok()?;
        let ArpRepr::EthernetIpv4 { operation, source_protocol_addr: from, target_protocol_addr: to, .. } = arp else {
            return None;
        };
        return Some(Said::Arp { mac, from, wants: (operation == ArpOperation::Request).then_some(to) });
    }
    let ip = Ipv4Packet::new_checked(frame.payload()).ok().filter(|_| frame.ethertype() == EthernetProtocol::Ipv4)?;
    if ip.next_header() == IpProtocol::Tcp {
        let tcp = TcpPacket::new_checked(ip.payload()).ok().filter(|tcp| tcp.syn() && tcp.ack())?;
        let (from, to, port, acknowledged) = (ip.src_addr(), ip.dst_addr(), tcp.src_port(), tcp.ack_number());
        return (frame.dst_addr() == OWN).then_some(Said::Accepts { mac, from, to, port, acknowledged });
    }
    let udp = UdpPacket::new_checked(ip.payload()).ok().filter(|_| ip.next_header() == IpProtocol::Udp)?;
    let packet = DhcpPacket::new_checked(udp.payload()).ok();
    let packet = packet.filter(|_| [DHCP_SERVER_PORT, DHCP_CLIENT_PORT].contains(&udp.dst_port()))?;
    let DhcpRepr { message_type, transaction_id: transaction, requested_ip, .. } = DhcpRepr::parse(&packet).ok()?;
    match message_type {
        DhcpMessageType::Discover => Some(Said::Asks { mac, transaction, wants: None }),
        DhcpMessageType::Request => Some(Said::Asks { mac, transaction, wants: Some(requested_ip?) }),
        DhcpMessageType::Offer | DhcpMessageType::Ack => Some(Said::Offer),
        _ => None,
    }
}

fn ethernet(to: EthernetAddress, ethertype: EthernetProtocol, bytes: usize, fill: impl FnOnce(&mut [u8])) -> Vec<u8> {
    let header = EthernetRepr { src_addr: OWN, dst_addr: to, ethertype };
    let mut frame = EthernetFrame::new_unchecked(vec![0; header.buffer_len() + bytes]);
    header.emit(&mut frame);
    fill(frame.payload_mut());
    frame.into_inner()
}

fn ip(mac: EthernetAddress, header: Ipv4Repr, fill: impl FnOnce(&mut [u8])) -> Vec<u8> {
    ethernet(mac, EthernetProtocol::Ipv4, header.buffer_len() + header.payload_len, |bytes| {
        let mut packet = Ipv4Packet::new_unchecked(bytes);
        header.emit(&mut packet, &ChecksumCapabilities::default());
        fill(packet.payload_mut());
    })
}

/// Tells the guest that the switch has the address `own`.
pub(super) fn arp_reply(own: Ipv4Addr, mac: EthernetAddress, guest: Ipv4Addr) -> Vec<u8> {
    let reply = ArpRepr::EthernetIpv4 {
        operation: ArpOperation::Reply,
        source_hardware_addr: OWN,
        source_protocol_addr: own,
        target_hardware_addr: mac,
        target_protocol_addr: guest,
    };
    ethernet(mac, EthernetProtocol::Arp, reply.buffer_len(), |bytes| reply.emit(&mut ArpPacket::new_unchecked(bytes)))
}

pub(super) fn syn(from: Ipv4Addr, mac: EthernetAddress, to: (Ipv4Addr, u16)) -> Vec<u8> {
    tcp(from, mac, to, TcpControl::Syn, TcpSeqNumber(1))
}

/// Ends a probe before any program of the guest sees a connection.
pub(super) fn reset(from: Ipv4Addr, mac: EthernetAddress, to: (Ipv4Addr, u16), number: TcpSeqNumber) -> Vec<u8> {
    tcp(from, mac, to, TcpControl::Rst, number)
}

fn tcp(
    from: Ipv4Addr,
    mac: EthernetAddress,
    (to, port): (Ipv4Addr, u16),
    control: TcpControl,
    number: TcpSeqNumber,
) -> Vec<u8> {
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
    ip(mac, Ipv4Repr { src_addr: from, dst_addr: to, next_header, payload_len, hop_limit: 64 }, |bytes| {
        segment.emit(&mut TcpPacket::new_unchecked(bytes), &from.into(), &to.into(), &ChecksumCapabilities::default());
    })
}

/// An answer to a request for an address.
pub(super) struct Lease {
    pub(super) kind: DhcpMessageType,
    pub(super) mac: EthernetAddress,
    pub(super) transaction: u32,
    pub(super) address: Ipv4Addr,
    pub(super) server: Ipv4Addr,
}

/// It names no router and no name server: there is none.
pub(super) fn lease(&Lease { kind, mac, transaction, address, server }: &Lease) -> Option<Vec<u8>> {
    let answer = DhcpRepr {
        message_type: kind,
        transaction_id: transaction,
        secs: 0,
        client_hardware_address: mac,
        client_ip: Ipv4Addr::UNSPECIFIED,
        your_ip: address,
        server_ip: server,
        router: None,
        subnet_mask: Some(Ipv4Addr::new(255, 255, 255, 0)),
        relay_agent_ip: Ipv4Addr::UNSPECIFIED,
        broadcast: true,
        requested_ip: None,
        client_identifier: None,
        server_identifier: Some(server),
        parameter_request_list: None,
        dns_servers: None,
        max_size: None,
        lease_duration: Some(LEASE_SECONDS),
        renew_duration: None,
        rebind_duration: None,
        additional_options: &[],
    };
    let mut payload = vec![0; answer.buffer_len().max(DHCP_BYTES_MIN)];
    answer.emit(&mut DhcpPacket::new_unchecked(&mut payload[..])).ok()?;
    let (ports, to) = (UdpRepr { src_port: DHCP_SERVER_PORT, dst_port: DHCP_CLIENT_PORT }, Ipv4Addr::BROADCAST);
    let (next_header, payload_len) = (IpProtocol::Udp, ports.header_len() + payload.len());
    Some(ip(mac, Ipv4Repr { src_addr: server, dst_addr: to, next_header, payload_len, hop_limit: 64 }, |bytes| {
        let (mut packet, fill) = (UdpPacket::new_unchecked(bytes), |bytes: &mut [u8]| bytes.copy_from_slice(&payload));
        ports.emit(&mut packet, &server.into(), &to.into(), payload.len(), fill, &ChecksumCapabilities::default());
    }))
}
