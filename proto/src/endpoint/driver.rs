//! quinn's endpoint task, watched: when it ends, the agent must see that and get a new one.
//!
//! It ends when the socket fails. A panic in quinn is beyond this file: quinn 0.11.12 takes a lock that the panic has
//! poisoned while it unwinds, which aborts the process (tried); the service manager must start the agent again.

use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use futures_util::stream::{FuturesUnordered, StreamExt};
use quinn::{AsyncTimer, AsyncUdpSocket, ClientConfig, ConnectError, Connection, ConnectionError, Runtime};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::certificate::NodeKey;
use crate::endpoint::Role;
use crate::limits::DIAL_ANEW_AFTER;
use crate::seam::Outside;
use crate::{tls, transport};

/// One quinn endpoint and its task's fate.
#[derive(Debug)]
pub(crate) struct Driver {
    pub(crate) quinn: quinn::Endpoint,
    ended: watch::Receiver<bool>,
}

impl Driver {
    /// Starts the task. One that replaces another takes the same socket: old connections still hold it, so no other could
    /// have its port. Where the socket itself is broken, the new task ends immediately.
    pub(crate) fn start(
        outside: &Outside,
        role: Role,
        key: &NodeKey,
        socket: Arc<dyn AsyncUdpSocket>,
    ) -> std::io::Result<Self> {
        let (sender, ended) = watch::channel(false);
        let runtime = Watched { inner: outside.net.runtime(), ended: sender, started: AtomicBool::new(false) };
        let config = transport::endpoint(role, key, &*outside.random);
        let quinn = quinn::Endpoint::new_with_abstract_socket(config, None, socket, Arc::new(runtime))?;
        Ok(Self { quinn, ended })
    }

    /// Connects to `address`, by the first of several attempts that ends: one that began while the address moved from one
    /// node to another never does. The caller bounds the time, and with it their number.
    pub(crate) async fn connect(
        &self,
        config: &ClientConfig,
        address: SocketAddr,
    ) -> Result<Result<Connection, ConnectionError>, ConnectError> {
        let mut attempts = FuturesUnordered::new();
        loop {
            attempts.push(self.quinn.connect_with(config.clone(), address, tls::SERVER_NAME)?);
            tokio::select! {
                biased;
                Some(ended) = attempts.next() => return Ok(ended),
                () = sleep(DIAL_ANEW_AFTER) => {}
            }
        }
    }

    /// Whether the task is gone.
    pub(crate) fn is_lost(&self) -> bool {
        *self.ended.borrow()
    }

    /// Becomes `true` when the task is gone.
    pub(crate) fn ended(&self) -> watch::Receiver<bool> {
        self.ended.clone()
    }
}

/// A runtime that reports the end of the first task given to it, which is the endpoint's own.
#[derive(Debug)]
struct Watched {
    inner: Arc<dyn Runtime>,
    ended: watch::Sender<bool>,
    started: AtomicBool,
}

impl Runtime for Watched {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        self.inner.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        if self.started.swap(true, Ordering::Relaxed) {
            return self.inner.spawn(future);
        }
        let signal = EndSignal(self.ended.clone());
        self.inner.spawn(Box::pin(async move {
            future.await;
            drop(signal);
        }));
    }

    fn wrap_udp_socket(&self, socket: std::net::UdpSocket) -> std::io::Result<Arc<dyn AsyncUdpSocket>> {
        self.inner.wrap_udp_socket(socket)
    }

    fn now(&self) -> Instant {
        self.inner.now()
    }
}

/// Reports the task's end when it is dropped, whichever way that happens.
struct EndSignal(watch::Sender<bool>);

impl Drop for EndSignal {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}
