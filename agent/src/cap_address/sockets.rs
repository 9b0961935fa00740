//! Sends and receives Ethernet frames through packet sockets, which require CAP_NET_RAW.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

use nix::sys::socket::{LinkAddr, MsgFlags, bind, recv};
use socket2::{Domain, Protocol, SockFilter, Socket, Type};

use super::announcer::{FRAME_BYTES_MAX, FrameTransport};
use super::frame::{ETHER_ARP, ETHER_IPV6};

/// One packet socket per address family. A single socket for all protocols would make the kernel inspect every packet
/// on the hypervisor's uplink, and copy every outgoing packet.
pub struct PacketSockets(Vec<(IpAddr, Socket)>);

impl PacketSockets {
    /// Opens a socket on the interface `link` for each address in `ips`.
    pub fn open(ips: &[IpAddr], link: &LinkAddr) -> io::Result<Self> {
        ips.iter().map(|ip| Ok((*ip, open(ip, link)?))).collect::<io::Result<_>>().map(Self)
    }
}

impl FrameTransport for PacketSockets {
    fn send(&self, ip: IpAddr, frame: &[u8]) -> io::Result<()> {
        self.0.iter().filter(|(socket_ip, _)| *socket_ip == ip).try_for_each(|(_, socket)| socket.send(frame).map(drop))
    }

    fn receive(&self, ip: IpAddr, bytes: &mut [u8; FRAME_BYTES_MAX]) -> Option<usize> {
        let (_, socket) = self.0.iter().find(|(socket_ip, _)| *socket_ip == ip)?;
        recv(socket.as_raw_fd(), bytes, MsgFlags::MSG_DONTWAIT).ok()
    }
}

fn open(ip: &IpAddr, link: &LinkAddr) -> io::Result<Socket> {
    let kind = if ip.is_ipv4() { ETHER_ARP } else { ETHER_IPV6 };
    let socket = Socket::new(Domain::PACKET, Type::RAW, Some(Protocol::from(i32::from(kind.to_be()))))?;
    if ip.is_ipv6() {
        socket.attach_filter(&ADVERTISEMENT_FILTER)?;
    }
    bind(socket.as_raw_fd(), link)?;
    Ok(socket)
}

/// Classic BPF: load a byte.
const BPF_LOAD_BYTE: u16 = 0x30;
/// Classic BPF: jump if equal.
const BPF_JUMP_EQ: u16 = 0x15;
/// Classic BPF: accept the given number of bytes of the packet.
const BPF_RETURN: u16 = 0x06;

/// A BPF program that accepts only neighbour advertisements. Byte 20 is the IPv6 next header and byte 54 the ICMPv6
/// type. Jump offsets are relative to the next instruction.
const ADVERTISEMENT_FILTER: [SockFilter; 6] = [
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, 20),
    SockFilter::new(BPF_JUMP_EQ, 0, 2, 58),
    SockFilter::new(BPF_LOAD_BYTE, 0, 0, 54),
    SockFilter::new(BPF_JUMP_EQ, 1, 0, 136),
    SockFilter::new(BPF_RETURN, 0, 0, 0),
    SockFilter::new(BPF_RETURN, 0, 0, FRAME_BYTES_MAX as u32),
];
