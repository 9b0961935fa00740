//! Accepts connections on the agent's socket, limits their number, and closes them on shutdown.

use std::convert::Infallible;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::http::{HeaderValue, header};
use axum::response::{IntoResponse, Response};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, duplex};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;

use super::limits::{ACCEPT_RETRY_DELAY, CONNECTIONS_MAX, HEAD_MAX, HEAD_TIMEOUT, REJECTED_MAX, SHUTDOWN_GRACE};
use super::response::ErrorResponse;
use super::routes;
use super::socket::LocalSocket;
use crate::shapes::{Caller, Operations};

/// Serves the API on `socket` until `shutdown` completes. Then stops accepting, closes event streams, and gives
/// requests in progress a few seconds to finish. Removes the socket file before returning.
pub async fn serve(socket: LocalSocket, operations: Arc<dyn Operations>, shutdown: impl Future<Output = ()> + Send) {
    let (stop, stopping) = watch::channel(false);
    let router = routes::router(Arc::clone(&operations), stopping.clone());
    let slots = ConnectionSlots::default();
    let mut connections = JoinSet::new();
    let mut shutdown = pin!(shutdown);
    let mut has_warned = false;
    loop {
        let accept_result = tokio::select! {
            () = &mut shutdown => break,
            Some(_) = connections.join_next() => continue,
            accept_result = socket.listener.accept() => accept_result,
        };
        match accept_result {
            Ok((stream, _)) => {
                has_warned = false;
                let (Some(slot), Ok(peer)) = (slots.try_acquire(), stream.peer_cred()) else { continue };
                let caller = Caller { uid: peer.uid(), pid: peer.pid() };
                if socket.is_shared || is_allowed(&caller) {
                    connections.spawn(serve_connection(stream, slot, caller, router.clone(), stopping.clone()));
                } else {
                    operations.stranger_refused(caller);
                }
            }
            Err(error) => {
                // Log only the first of consecutive failures.
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(socket = %socket.path().display(), err = %error, "failed to accept a connection on the agent's socket; retrying");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
    drop(socket);
    stop.send_replace(true);
    let drain_connections = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN_GRACE, drain_connections).await.is_err() {
        connections.shutdown().await;
    }
}

/// Serves the API within this process, without a socket. Callers are treated as root.
#[derive(Debug)]
pub(crate) struct InProcess {
    router: Router,
    slots: ConnectionSlots,
    shutdown: watch::Sender<bool>,
}

impl InProcess {
    pub(crate) fn new(operations: Arc<dyn Operations>) -> Self {
        let stop = watch::Sender::new(false);
        Self { router: routes::router(operations, stop.subscribe()), slots: ConnectionSlots::default(), shutdown: stop }
    }

    /// Opens a connection, which is closed immediately if no slot is free.
    pub(crate) fn connect(&self) -> DuplexStream {
        let (client, server) = duplex(HEAD_MAX);
        if let Some(slot) = self.slots.try_acquire() {
            let caller = Caller { uid: 0, pid: None };
            tokio::spawn(serve_connection(server, slot, caller, self.router.clone(), self.shutdown.subscribe()));
        }
        client
    }
}

/// The semaphores that limit concurrent connections.
#[derive(Debug)]
struct ConnectionSlots {
    served: Arc<Semaphore>,
    rejected: Arc<Semaphore>,
}

impl Default for ConnectionSlots {
    fn default() -> Self {
        Self { served: Arc::new(Semaphore::new(CONNECTIONS_MAX)), rejected: Arc::new(Semaphore::new(REJECTED_MAX)) }
    }
}

/// The permit that a connection holds while it is open.
#[derive(Debug)]
enum ConnectionSlot {
    /// The connection is served normally.
    Served(#[expect(dead_code, reason = "held for the connection's life")] OwnedSemaphorePermit),
    /// The connection is over the limit, so its first request gets a `busy` error.
    TurnedAway(#[expect(dead_code, reason = "held for the connection's life")] OwnedSemaphorePermit),
}

impl ConnectionSlots {
    /// Acquires a slot for a new connection, or returns `None` if all are taken.
    fn try_acquire(&self) -> Option<ConnectionSlot> {
        let served_slot = Arc::clone(&self.served).try_acquire_owned().map(ConnectionSlot::Served);
        served_slot.or_else(|_| Arc::clone(&self.rejected).try_acquire_owned().map(ConnectionSlot::TurnedAway)).ok()
    }
}

/// Returns true if the caller is root or the agent's own user. This is a second check, in case someone widens the
/// socket's file mode.
fn is_allowed(caller: &Caller) -> bool {
    caller.uid == 0 || caller.uid == rustix::process::geteuid().as_raw()
}

/// Serves one connection of `caller`.
async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    slot: ConnectionSlot,
    caller: Caller,
    router: Router,
    mut stopping: watch::Receiver<bool>,
) {
    let is_within_limit = matches!(slot, ConnectionSlot::Served(_));
    let routes = TowerToHyperService::new(router);
    let service = service_fn(move |mut request: hyper::Request<Incoming>| {
        request.extensions_mut().insert(caller);
        let answer = is_within_limit.then(|| routes.call(request));
        async move {
            Ok::<Response, Infallible>(match answer {
                Some(answer) => answer.await?,
                None => busy_response(),
            })
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_MAX);
    let mut connection = pin!(http.serve_connection(TokioIo::new(stream), service));
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = async { let _ = stopping.wait_for(|stopping| *stopping).await; } => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        // Not a server problem: the client disconnected or did not speak HTTP.
        tracing::debug!(err = %error, "local connection ended");
    }
    drop(slot);
}

fn busy_response() -> Response {
    let mut response = ErrorResponse::busy(&format!("{CONNECTIONS_MAX} local connections")).into_response();
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    response
}
