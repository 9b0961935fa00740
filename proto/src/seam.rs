//! Abstractions over time, randomness and the network, so that a simulator can replace the real implementations.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use rustls::crypto::CryptoProvider;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::id::UnixMillis;

/// A monotonic timestamp: the time since an arbitrary start, including suspend.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Time(pub Duration);

impl Time {
    /// Adds `duration`, saturating on overflow.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(duration))
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

/// A source of time. Measure durations with the monotonic clock; the wall clock is for display and certificates,
/// and never decides what expires.
pub trait Clock: Send + Sync + fmt::Debug {
    /// Returns the monotonic time.
    fn now(&self) -> Time;
    /// Returns the wall clock time.
    fn wall(&self) -> UnixMillis;
}

/// A source of random bytes.
pub trait Random: Send + Sync + fmt::Debug {
    /// Fills `bytes` with random data.
    fn fill(&self, bytes: &mut [u8]);
}

impl dyn Random {
    /// Returns a random `u64`.
    pub fn u64(&self) -> u64 {
        let mut bytes = [0; 8];
        self.fill(&mut bytes);
        u64::from_le_bytes(bytes)
    }

    /// Returns a random `u128`, which is large enough to serve as a unique ID.
    pub fn u128(&self) -> u128 {
        let mut bytes = [0; 16];
        self.fill(&mut bytes);
        u128::from_le_bytes(bytes)
    }
}

/// A TCP stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A TCP stream that is being opened.
pub type Connecting = BoxFuture<'static, std::io::Result<Box<dyn ByteStream>>>;

/// The connections accepted on a TCP port, each with its remote address.
pub type Accepting = futures_util::stream::BoxStream<'static, std::io::Result<(Box<dyn ByteStream>, SocketAddr)>>;

/// Sockets, and the runtime that drives QUIC over them.
pub trait Net: Send + Sync + fmt::Debug {
    /// Binds a UDP socket to `address`. Port 0 picks a free port.
    fn bind(&self, address: SocketAddr) -> std::io::Result<Arc<dyn quinn::AsyncUdpSocket>>;
    /// Listens for TCP streams on `address`.
    fn listen_tcp(&self, _address: SocketAddr) -> std::io::Result<Accepting> {
        Err(std::io::ErrorKind::Unsupported.into())
    }
    /// Opens a TCP stream to `address`.
    fn connect_tcp(&self, _address: SocketAddr) -> Connecting {
        Box::pin(async { Err(std::io::ErrorKind::Unsupported.into()) })
    }
    /// Returns the runtime for quinn's timers and tasks.
    fn runtime(&self) -> Arc<dyn quinn::Runtime>;
    /// Returns the local IP addresses, or an empty list if they are unknown.
    fn addresses(&self) -> Vec<IpAddr> {
        Vec::new()
    }
    /// Resolves a host name. Returns an empty list on failure.
    fn resolve(&self, _name: &str) -> BoxFuture<'static, Vec<IpAddr>> {
        Box::pin(async { Vec::new() })
    }
}

/// The injected dependencies of the protocol code.
#[derive(Clone, Debug)]
pub struct Outside {
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The random source.
    pub random: Arc<dyn Random>,
    /// The network.
    pub net: Arc<dyn Net>,
    /// TLS cryptography.
    pub crypto: Arc<CryptoProvider>,
}
