//! The real clock, random source and network that the daemon uses, and a seeded random source for reproducible tests.
//!
//! A statically linked program cannot load the modules in nsswitch.conf, so the resolver runs `getent`. If `getent` is
//! missing, it falls back to the linked C library.

use std::net::{IpAddr, SocketAddr};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime};
use rand_chacha::ChaCha20Rng;
use rand_chacha::rand_core::{Rng, SeedableRng};
use ring::rand::{SecureRandom, SystemRandom};
use rustix::net::sockopt;
use rustix::time::{ClockId, clock_gettime};
use socket2::{Domain, Protocol, SockRef, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

use crate::id::UnixMillis;
use crate::limits::{GREETINGS_MAX, SOCKET_BUFFER, STREAM_UNSENT};
use crate::seam::{Accepting, ByteStream, Clock, Connecting, Net, Outside, Random, Time};

impl Outside {
    /// Returns the real clock, random source and network. The network needs a tokio runtime.
    pub fn machine() -> Self {
        Self {
            clock: Arc::new(MachineClock),
            random: Arc::new(MachineRandom(SystemRandom::new())),
            net: Arc::new(MachineNet),
            #[expect(
                deprecated,
                reason = "ring has no post-quantum key exchange, but it builds quickly with cc alone"
            )]
            crypto: Arc::new(rustls::crypto::ring::default_provider()),
        }
    }
}

/// The system clocks. Monotonic time advances during suspend (`CLOCK_BOOTTIME`), so that leases still expire.
#[derive(Clone, Copy, Debug)]
pub struct MachineClock;

impl Clock for MachineClock {
    fn now(&self) -> Time {
        let now = clock_gettime(ClockId::Boottime);
        let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
        let nanos = u32::try_from(now.tv_nsec).unwrap_or(0);
        Time(Duration::new(seconds, nanos))
    }

    fn wall(&self) -> UnixMillis {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
        UnixMillis(u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX))
    }
}

/// The kernel's randomness.
#[derive(Clone, Debug)]
pub struct MachineRandom(SystemRandom);

impl Random for MachineRandom {
    #[expect(clippy::expect_used, reason = "a key from a predictable source would be worse than no agent at all")]
    fn fill(&self, bytes: &mut [u8]) {
        self.0.fill(bytes).expect("cannot get random bytes from the kernel");
    }
}

/// A deterministic random source for tests and simulations. Never use it for real keys.
#[derive(Debug)]
pub struct SeededRandom(Mutex<ChaCha20Rng>);

impl SeededRandom {
    /// Creates a generator from `seed`.
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(ChaCha20Rng::seed_from_u64(seed)))
    }
}

impl Random for SeededRandom {
    fn fill(&self, bytes: &mut [u8]) {
        self.0.lock().fill_bytes(bytes);
    }
}

/// The real network, driven by tokio.
#[derive(Clone, Copy, Debug)]
pub struct MachineNet;

/// Enlarges a socket's buffers if possible. Distributions cap them at 208 KiB (`net.core.rmem_max`) without
/// `CAP_NET_ADMIN`. Smaller buffers only cost throughput.
fn enlarge_buffers(socket: &Socket) {
    if sockopt::set_socket_recv_buffer_size_force(socket, SOCKET_BUFFER).is_err() {
        _ = socket.set_recv_buffer_size(SOCKET_BUFFER);
    }
    if sockopt::set_socket_send_buffer_size_force(socket, SOCKET_BUFFER).is_err() {
        _ = socket.set_send_buffer_size(SOCKET_BUFFER);
    }
}

impl Net for MachineNet {
    fn bind(&self, address: SocketAddr) -> std::io::Result<Arc<dyn AsyncUdpSocket>> {
        let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        if address.is_ipv6() {
            // Use a dual-stack socket. If the system forbids that, IPv6 alone still works.
            let _ = socket.set_only_v6(false);
        }
        enlarge_buffers(&socket);
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        TokioRuntime.wrap_udp_socket(socket.into())
    }

    fn listen_tcp(&self, address: SocketAddr) -> std::io::Result<Accepting> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        if address.is_ipv6() {
            let _ = socket.set_only_v6(false);
        }
        // After a restart, the previous process's connections hold the port for a minute (TIME_WAIT).
        socket.set_reuse_address(true)?;
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(GREETINGS_MAX as i32)?;
        let listener = TcpListener::from_std(socket.into())?;
        Ok(Box::pin(futures_util::stream::poll_fn(move |cx| {
            listener.poll_accept(cx).map_ok(|(stream, remote)| (tune_for_datagrams(stream), remote)).map(Some)
        })))
    }

    fn connect_tcp(&self, address: SocketAddr) -> Connecting {
        Box::pin(async move { TcpStream::connect(address).await.map(tune_for_datagrams) })
    }

    fn runtime(&self) -> Arc<dyn Runtime> {
        Arc::new(TokioRuntime)
    }

    fn addresses(&self) -> Vec<IpAddr> {
        interface_addresses().into_iter().map(|(_, address)| address).collect()
    }

    fn resolve(&self, name: &str) -> futures_util::future::BoxFuture<'static, Vec<IpAddr>> {
        Box::pin(resolve(name.to_owned()))
    }
}

/// Minimizes the kernel's send buffering, which QUIC would mistake for a slow link. Failures are harmless.
fn tune_for_datagrams(stream: TcpStream) -> Box<dyn ByteStream> {
    let _ = stream.set_nodelay(true);
    let _ = SockRef::from(&stream).set_tcp_notsent_lowat(STREAM_UNSENT);
    Box::new(stream)
}

/// Returns this host's addresses, each with the name of its interface. Skips link-local IPv6 addresses, which are
/// meaningless without that.
pub fn interface_addresses() -> Vec<(String, IpAddr)> {
    let with_name = |entry: nix::ifaddrs::InterfaceAddress| {
        let address = entry.address?;
        let ipv6 = address.as_sockaddr_in6().map(|address| address.ip()).filter(|ip| !ip.is_unicast_link_local());
        let ip = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip())).or(ipv6.map(IpAddr::V6))?;
        Some((entry.interface_name, ip))
    };
    nix::ifaddrs::getifaddrs().into_iter().flatten().filter_map(with_name).collect()
}

/// Returns the addresses of `name` in the system's order of preference, or an empty list if it does not resolve.
pub(crate) async fn resolve(name: String) -> Vec<IpAddr> {
    let mut getent = Command::new("getent");
    getent.args(["ahosts", &name]).stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let mut addresses: Vec<IpAddr> = match getent.output().await {
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stdout);
            text.lines().filter_map(|line| line.split_whitespace().next()?.parse().ok()).collect()
        }
        Err(_) => tokio::net::lookup_host((name, 0)).await.into_iter().flatten().map(|address| address.ip()).collect(),
    };
    // `getent` repeats each address for every socket type.
    addresses.dedup();
    addresses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_buffers_exceed_system_limit_if_privileged_and_never_shrink() {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, Some(Protocol::UDP)).unwrap();
        let before = socket.recv_buffer_size().unwrap();
        let may_force = sockopt::set_socket_recv_buffer_size_force(&socket, before / 2).is_ok();
        enlarge_buffers(&socket);
        let least = if may_force { SOCKET_BUFFER } else { before };
        assert!(socket.recv_buffer_size().unwrap() >= least && socket.send_buffer_size().unwrap() >= least);
    }

    #[test]
    fn same_seed_gives_same_random_bytes() {
        let draw = |seed| {
            let mut bytes = [0; 40];
            SeededRandom::new(seed).fill(&mut bytes);
            bytes
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
    }

    #[test]
    fn local_addresses_can_all_be_bound() {
        let here = MachineNet.addresses();
        assert!(here.contains(&IpAddr::from([127, 0, 0, 1])), "{here:?}");
        for address in here {
            let bound = std::net::UdpSocket::bind((address, 0));
            assert!(bound.is_ok(), "{address}: {bound:?}");
        }
    }

    #[test]
    fn monotonic_clock_never_goes_backwards() {
        let first = MachineClock.now();
        assert!(MachineClock.now() >= first);
        assert!(MachineClock.wall().0 > 1_700_000_000_000);
    }

    #[tokio::test]
    async fn localhost_resolves_to_loopback_addresses_without_duplicates() {
        let found = resolve("localhost".to_owned()).await;
        assert!((1..=2).contains(&found.len()) && found.iter().all(IpAddr::is_loopback), "{found:?}");
    }
}
