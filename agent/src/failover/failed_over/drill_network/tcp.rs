//! A user-space TCP client for test VMs, so that a drill's packets never reach the host's network stack.

use std::collections::VecDeque;
use std::net::SocketAddrV4;
use std::time::Duration;

use smoltcp::iface::{Config, Interface, SocketSet};
use smoltcp::phy::{self, DeviceCapabilities, Medium};
use smoltcp::socket::tcp::{Socket, SocketBuffer, State};
use smoltcp::wire::{HardwareAddress, IpCidr};
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

/// Buffer size for each direction.
pub(super) const WINDOW: usize = 128 << 10;
/// How long the test VM may be unresponsive before the connection is dropped.
const PEER_TIMEOUT: Duration = Duration::from_secs(60);

/// A smoltcp device made of a queue of received packets and a function that sends packets.
struct PacketDevice<F>(VecDeque<Vec<u8>>, F);
struct ReceiveToken(Vec<u8>);
struct TransmitToken<'a, F>(&'a F);

impl phy::RxToken for ReceiveToken {
    fn consume<R, T: FnOnce(&[u8]) -> R>(self, read: T) -> R {
        read(&self.0)
    }
}

impl<F: Fn(&[u8])> phy::TxToken for TransmitToken<'_, F> {
    fn consume<R, T: FnOnce(&mut [u8]) -> R>(self, length: usize, fill: T) -> R {
        let mut packet = vec![0; length];
        let filled = fill(&mut packet);
        self.0(&packet);
        filled
    }
}

impl<F: Fn(&[u8])> phy::Device for PacketDevice<F> {
    type RxToken<'a>
        = ReceiveToken
    where
        F: 'a;
    type TxToken<'a>
        = TransmitToken<'a, F>
    where
        F: 'a;

    fn receive(&mut self, _: smoltcp::time::Instant) -> Option<(ReceiveToken, TransmitToken<'_, F>)> {
        Some((ReceiveToken(self.0.pop_front()?), TransmitToken(&self.1)))
    }

    fn transmit(&mut self, _: smoltcp::time::Instant) -> Option<TransmitToken<'_, F>> {
        Some(TransmitToken(&self.1))
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = 1500;
        capabilities
    }
}

/// Connects `from` to `to`, and relays bytes between the test VM and `user` until both sides or `arrivals` close.
pub(super) async fn run_connection(
    (from, to): (SocketAddrV4, SocketAddrV4),
    seed: u64,
    user: DuplexStream,
    mut arrivals: mpsc::Receiver<Vec<u8>>,
    send: impl Fn(&[u8]),
) {
    let started_at = Instant::now();
    let now = || smoltcp::time::Instant::ZERO + started_at.elapsed().into();
    let mut device = PacketDevice(VecDeque::new(), send);
    let mut config = Config::new(HardwareAddress::Ip);
    config.random_seed = seed;
    let mut interface = Interface::new(config, &mut device, now());
    interface.update_ip_addrs(|addresses| _ = addresses.push(IpCidr::new((*from.ip()).into(), 0)));
    let mut socket = Socket::new(SocketBuffer::new(vec![0; WINDOW]), SocketBuffer::new(vec![0; WINDOW]));
    socket.set_timeout(Some(PEER_TIMEOUT.into()));
    socket.set_keep_alive(Some((PEER_TIMEOUT / 3).into()));
    socket.set_nagle_enabled(false);
    // On failure the socket stays closed, which ends the loop below.
    _ = socket.connect(interface.context(), to, from);
    let mut sockets = SocketSet::new(Vec::new());
    let handle = sockets.add(socket);
    let (mut reading, mut writing) = tokio::io::split(user);
    let mut buffer = vec![0; WINDOW];
    loop {
        interface.poll(now(), &mut device, &mut sockets);
        let pause = interface.poll_delay(now(), &sockets).map_or(PEER_TIMEOUT, Duration::from);
        let socket: &mut Socket<'_> = sockets.get_mut(handle);
        let received = socket.peek(WINDOW).map(<[u8]>::to_vec).unwrap_or_default();
        if received.is_empty() && !socket.is_open() {
            return;
        }
        if !socket.may_recv() && socket.state() != State::SynSent {
            _ = writing.shutdown().await;
        }
        let send_capacity = if socket.may_send() { WINDOW - socket.send_queue() } else { 0 };
        tokio::select! {
            packet = arrivals.recv() => match packet {
                Some(packet) => device.0.push_back(packet),
                None => break,
            },
            read = reading.read(&mut buffer[..send_capacity]), if send_capacity > 0 => match read {
                Ok(length @ 1..) => _ = socket.send_slice(&buffer[..length]),
                _ => socket.close(),
            },
            written = writing.write(&received), if !received.is_empty() => match written {
                Ok(length) => _ = socket.recv(|_| (length, ())),
                Err(_) => break,
            },
            () = sleep(pause) => {}
        }
    }
    sockets.get_mut::<Socket<'_>>(handle).abort();
    interface.poll(now(), &mut device, &mut sockets);
}
