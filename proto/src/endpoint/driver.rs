//! Monitors quinn's endpoint task, so that the agent can restart the task if it exits.
//!
//! The task exits when the socket fails. A panic in quinn cannot be handled here: while unwinding, quinn 0.11.12 takes
//! a lock that the panic poisoned, which aborts the process. The service manager must then restart the agent.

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
use crate::endpoint::{Role, tls, transport};
use crate::limits::DIAL_ANEW_AFTER;
use crate::seam::Outside;

/// A quinn endpoint, and a signal for the exit of its task.
#[derive(Debug)]
pub(crate) struct Driver {
    pub(crate) quinn: quinn::Endpoint,
    exited: watch::Receiver<bool>,
}

impl Driver {
    /// Starts the endpoint task. A restart must reuse the socket, because old connections still keep its port bound. If
    /// the socket itself is broken, the new task exits immediately.
    pub(crate) fn start(
        outside: &Outside,
        role: Role,
        key: &NodeKey,
        socket: Arc<dyn AsyncUdpSocket>,
    ) -> std::io::Result<Self> {
        let (sender, exited) = watch::channel(false);
        let runtime =
            MonitoredRuntime { inner: outside.net.runtime(), exited: sender, started: AtomicBool::new(false) };
        let config = transport::endpoint_config(role, key, &*outside.random);
        let quinn = quinn::Endpoint::new_with_abstract_socket(config, None, socket, Arc::new(runtime))?;
        Ok(Self { quinn, exited })
    }

    /// Connects to `address`, periodically starting another attempt and returning the first result.
    ///
    /// An attempt that starts while the address moves between nodes never completes. The caller must apply a timeout,
    /// which also bounds the number of attempts.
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
                Some(result) = attempts.next() => return Ok(result),
                () = sleep(DIAL_ANEW_AFTER) => {}
            }
        }
    }

    /// Returns true if the endpoint task has exited.
    pub(crate) fn has_exited(&self) -> bool {
        *self.exited.borrow()
    }

    /// Returns a channel that becomes `true` when the endpoint task exits.
    pub(crate) fn watch_exit(&self) -> watch::Receiver<bool> {
        self.exited.clone()
    }
}

/// A runtime wrapper that signals the exit of the first spawned task, which is the endpoint task.
#[derive(Debug)]
struct MonitoredRuntime {
    inner: Arc<dyn Runtime>,
    exited: watch::Sender<bool>,
    started: AtomicBool,
}

impl Runtime for MonitoredRuntime {
    fn new_timer(&self, at: Instant) -> Pin<Box<dyn AsyncTimer>> {
        self.inner.new_timer(at)
    }

    fn spawn(&self, future: Pin<Box<dyn Future<Output = ()> + Send>>) {
        if self.started.swap(true, Ordering::Relaxed) {
            return self.inner.spawn(future);
        }
        let signal = ExitGuard(self.exited.clone());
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

/// Signals the task's exit on drop, whether the task finishes or is aborted.
struct ExitGuard(watch::Sender<bool>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.send_replace(true);
    }
}
