//! Presents several transports to quinn as one IPv6 socket: the UDP socket, a second UDP socket if the first cannot
//! reach IPv6, and the TCP streams.
//!
//! Each stream has a *virtual address*: its real address, with the stream number as IPv6 flow information. Logs and
//! limits thus see the real IP address, and no UDP packet can spoof a stream's address.

use std::collections::BTreeMap;
use std::io::{self, IoSliceMut};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::num::NonZeroU32;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use arc_swap::ArcSwap;
use futures_util::task::AtomicWaker;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::endpoint::stream::Streams;
use crate::seam::Net;

/// Returns the virtual address of TCP stream `number`, whose remote end is `real`.
pub(crate) fn virtual_address(real: SocketAddr, number: NonZeroU32) -> SocketAddr {
    let mut address = as_v6(real);
    address.set_flowinfo(number.get());
    address.into()
}

/// Returns true if `address` is the virtual address of a TCP stream.
pub(crate) fn is_virtual(address: SocketAddr) -> bool {
    matches!(address, SocketAddr::V6(address) if address.flowinfo() != 0)
}

/// Returns `address` without its stream number, converting an IPv4-mapped address to IPv4.
pub(crate) fn real_address(address: SocketAddr) -> SocketAddr {
    let SocketAddr::V6(mut v6) = address else { return address };
    v6.set_flowinfo(0);
    v6.ip().to_ipv4_mapped().map_or(v6.into(), |ip| (ip, v6.port()).into())
}

fn as_v6(address: SocketAddr) -> SocketAddrV6 {
    match address {
        SocketAddr::V4(v4) => SocketAddrV6::new(v4.ip().to_ipv6_mapped(), v4.port(), 0, 0),
        SocketAddr::V6(v6) => SocketAddrV6::new(*v6.ip(), v6.port(), 0, v6.scope_id()),
    }
}

/// The UDP sockets and TCP streams of one endpoint.
#[derive(Debug)]
pub(crate) struct Socket {
    udp: Arc<dyn AsyncUdpSocket>,
    /// The address of `udp`.
    pub(crate) bound: SocketAddr,
    /// An extra IPv6 socket. Bound on first use, so that a node configured for IPv4 has no idle IPv6 port.
    ipv6: OnceLock<Arc<dyn AsyncUdpSocket>>,
    /// Wakes the receiving task when `ipv6` is bound.
    recv_waker: AtomicWaker,
    pub(crate) streams: Arc<Streams>,
    /// The source address for each destination that may drop packets from the kernel's default source address.
    sources: ArcSwap<BTreeMap<SocketAddr, IpAddr>>,
    /// A round-robin counter for the transport to read first, so that a busy transport cannot starve the others.
    next_transport: AtomicUsize,
}

impl Socket {
    pub(crate) fn bind(net: &dyn Net, address: SocketAddr) -> io::Result<Self> {
        let udp = net.bind(address)?;
        let (bound, streams) = (udp.local_addr()?, Arc::new(Streams::new()));
        Ok(Self {
            udp,
            bound,
            ipv6: OnceLock::new(),
            recv_waker: AtomicWaker::new(),
            streams,
            sources: ArcSwap::default(),
            next_transport: 0.into(),
        })
    }

    /// Sets the source IP for `address`; `None` lets the kernel choose. Removes other entries that are not `in_use`.
    pub(crate) fn set_source_ip(
        &self,
        address: SocketAddr,
        source: Option<IpAddr>,
        in_use: impl Fn(SocketAddr) -> bool,
    ) {
        self.sources.rcu(|sources| {
            let others = sources.iter().map(|(to, from)| (*to, *from)).filter(|(to, _)| *to != address && in_use(*to));
            others.chain(source.map(|source| (address, source))).collect::<BTreeMap<_, _>>()
        });
    }

    /// Binds the IPv6 socket if `address` needs it. Fails if this host cannot send to IPv6 addresses.
    pub(crate) fn ensure_socket_for(&self, net: &dyn Net, address: SocketAddr) -> Result<(), String> {
        if is_virtual(address) || self.bound.is_ipv6() || real_address(address).is_ipv4() || self.ipv6.get().is_some() {
            return Ok(());
        }
        if !self.bound.ip().is_unspecified() {
            return Err(format!("this host listens only on {}, so it cannot reach IPv6 addresses", self.bound.ip()));
        }
        let socket = net.bind((Ipv6Addr::UNSPECIFIED, 0).into());
        let _ = self.ipv6.set(socket.map_err(|error| format!("this machine has no IPv6: {error}"))?);
        self.recv_waker.wake();
        Ok(())
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(Poller { udp: Arc::clone(&self.udp).create_io_poller(), ipv6: None, socket: self })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if is_virtual(transmit.destination) {
            self.streams.send(transmit);
            return Ok(());
        }
        let destination = real_address(transmit.destination);
        let src_ip = transmit.src_ip.or_else(|| self.sources.load().get(&destination).copied());
        let transmit = &Transmit { src_ip, ..*transmit };
        match destination {
            _ if self.bound.is_ipv6() => self.udp.try_send(transmit),
            SocketAddr::V4(_) => self.udp.try_send(&Transmit { destination, ..*transmit }),
            SocketAddr::V6(_) => self.ipv6.get().map_or(Ok(()), |socket| socket.try_send(transmit)),
        }
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.recv_waker.register(cx.waker());
        let first = self.next_transport.fetch_add(1, Ordering::Relaxed) % 3;
        for transport in first..first + 3 {
            let received = match (transport % 3, self.ipv6.get()) {
                (0, _) => poll_recv_udp(&*self.udp, cx, bufs, meta),
                (1, Some(socket)) => poll_recv_udp(&**socket, cx, bufs, meta),
                (1, None) => Poll::Pending,
                _ => self.streams.poll_recv(cx, bufs, meta).map(Ok),
            };
            if received.is_ready() {
                return received;
            }
        }
        Poll::Pending
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(as_v6(self.bound).into())
    }

    fn max_transmit_segments(&self) -> usize {
        let max = self.udp.max_transmit_segments();
        self.ipv6.get().map_or(max, |socket| socket.max_transmit_segments().min(max))
    }

    fn max_receive_segments(&self) -> usize {
        self.udp.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.udp.may_fragment()
    }
}

fn poll_recv_udp(
    socket: &dyn AsyncUdpSocket,
    cx: &mut Context<'_>,
    bufs: &mut [IoSliceMut<'_>],
    meta: &mut [RecvMeta],
) -> Poll<io::Result<usize>> {
    let count = ready!(socket.poll_recv(cx, bufs, meta))?;
    for meta in meta.iter_mut().take(count) {
        meta.addr = as_v6(meta.addr).into();
    }
    Poll::Ready(Ok(count))
}

/// Polls the UDP sockets for writability. TCP streams never block a sender: they drop datagrams, like a router.
#[derive(Debug)]
struct Poller {
    socket: Arc<Socket>,
    udp: Pin<Box<dyn UdpPoller>>,
    ipv6: Option<Pin<Box<dyn UdpPoller>>>,
}

impl UdpPoller for Poller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if let Some(socket) = this.socket.ipv6.get() {
            ready!(this.ipv6.get_or_insert_with(|| Arc::clone(socket).create_io_poller()).as_mut().poll_writable(cx))?;
        }
        this.udp.as_mut().poll_writable(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synthetic_address_of_tcp_tunnel_maps_to_real_address_and_differs_from_udp_addresses() {
        for address in ["192.0.2.1:443", "[2001:db8::1]:443"].map(|text| text.parse().unwrap()) {
            let [one, other] = [NonZeroU32::MIN, NonZeroU32::MAX].map(|number| virtual_address(address, number));
            assert!(is_virtual(one) && one != other);
            assert_eq!(real_address(one), address);
            assert!(!is_virtual(address) && !is_virtual(as_v6(one).into()));
        }
    }
}
