//! Sends requests to other agents over pooled connections.
//!
//! The pool has one connection per target and protocol, and concurrent callers share one dial attempt. A request is
//! retried if its connection turns out to be dead, so it may arrive twice. Every request must therefore be idempotent,
//! carry a [`crate::id::RequestId`], or name the term or epoch that it is valid for.

mod error;
pub mod redirects;
pub mod routes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{RecvStream, SendStream};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use crate::alpn::Alpn;
use crate::endpoint::close::Close;
use crate::endpoint::{Alert, DialError, Endpoint, Link, Role, Target};
use crate::frame::{self, FrameError};
use crate::id::Fingerprint;
use crate::level::Level;
use crate::limits::{KEEP_ALIVE, POOL_MAX, SILENT_AFTER};
use crate::trust::Caller;
pub use error::CallError;
use redirects::{NodeAddresses, Redirects};
use routes::{Route, Ways};

/// A dedicated bidirectional stream, together with the connection that must stay open for it.
#[derive(Debug)]
pub struct Session {
    /// The sending half.
    pub send: SendStream,
    /// The receiving half.
    pub receive: RecvStream,
    /// The connection.
    pub link: Link,
}

/// A client for requests to other agents. Clones share one connection pool.
#[derive(Clone, Debug)]
pub struct Calls(Arc<Pool>);

#[derive(Debug)]
struct Pool {
    control: Endpoint,
    data: Endpoint,
    slots: Mutex<BTreeMap<PoolKey, Slot>>,
    redirects: Redirects,
    /// Whether to also dial nodes of other sites at the source address of their incoming connections.
    dials_observed: AtomicBool,
}

type PoolKey = (Target, Alpn);
type DialOutcome = Option<Result<Link, DialError>>;

#[derive(Debug)]
enum Slot {
    Dialling(watch::Receiver<DialOutcome>),
    Open(Link, Route),
}

impl Calls {
    /// Creates a client that uses an agent's control and data endpoints.
    pub fn new(control: Endpoint, data: Endpoint) -> Self {
        Self(Arc::new(Pool {
            control,
            data,
            slots: Mutex::default(),
            redirects: Redirects::default(),
            dials_observed: true.into(),
        }))
    }

    /// Returns the endpoint that carries the protocol `alpn`.
    pub fn endpoint(&self, alpn: Alpn) -> &Endpoint {
        match Role::of(alpn) {
            Role::Control => &self.0.control,
            Role::Data => &self.0.data,
        }
    }

    /// Dials the node with `key` at its announced addresses from now on, and falls back to the address in the `Target`
    /// of each call.
    pub fn redirect(&self, key: Fingerprint, to: NodeAddresses) {
        self.0.redirects.insert(key, to);
    }

    /// Returns the addresses that the node with `key` announced, if they were recorded by `redirect`.
    pub fn redirected(&self, key: &Fingerprint) -> Option<NodeAddresses> {
        self.0.redirects.get(key)
    }

    /// Removes the redirects for which `keep` returns false, such as when the member list has caught up or no longer
    /// has the node.
    pub fn retain_redirects(&self, keep: impl Fn(&Fingerprint, &NodeAddresses) -> bool) {
        self.0.redirects.retain(keep);
    }

    /// Sends a request and returns its response, within a total of `deadline`.
    ///
    /// Retries once on a new connection if the pooled connection is dead or unresponsive.
    pub async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        to: &Target,
        alpn: Alpn,
        request: &Q,
        deadline: Duration,
    ) -> Result<A, CallError> {
        self.call_at(Level::FIRST, to, alpn, request, deadline).await
    }

    /// Like [`Calls::call`], but fails unless the agent supports `min_level`. An already encoded payload may need a
    /// higher level than the request that carries it.
    pub async fn call_at<Q: Serialize, A: DeserializeOwned>(
        &self,
        min_level: Level,
        to: &Target,
        alpn: Alpn,
        request: &Q,
        deadline: Duration,
    ) -> Result<A, CallError> {
        self.call_with_limit(min_level, to, (alpn, alpn.frame_max()), request, deadline).await
    }

    /// Like [`Calls::call`], but for a control request whose response may be as large as the record of a site run.
    pub async fn call_for_run<Q: Serialize, A: DeserializeOwned>(
        &self,
        to: &Target,
        request: &Q,
        deadline: Duration,
    ) -> Result<A, CallError> {
        self.call_with_limit(Level::FIRST, to, (Alpn::Control, crate::limits::RUN_FRAME_MAX), request, deadline).await
    }

    /// Sends a request, accepting a response of up to `max` bytes.
    async fn call_with_limit<Q: Serialize, A: DeserializeOwned>(
        &self,
        min_level: Level,
        to: &Target,
        (alpn, max): (Alpn, usize),
        request: &Q,
        deadline: Duration,
    ) -> Result<A, CallError> {
        let frame = frame::encode(request, alpn.frame_max()).map_err(|error| CallError::Protocol(error.to_string()))?;
        let required_level = frame::level(&frame).max(min_level);
        let expires_at = Instant::now() + deadline;
        let attempts = async {
            let (link, was_pooled) = self.get_link_or_dial(to, alpn).await?;
            check_level(&link, required_level)?;
            let answer = tokio::select! {
                answer = exchange(&link, &frame, max) => answer,
                () = wait_until_unresponsive(&link), if was_pooled => Err(CallError::Silent),
            };
            match answer {
                Err(error) if was_pooled && should_redial(&link, &error) => {
                    self.remove_from_pool(to, alpn, &link);
                    let (link, _) = self.get_link_or_dial(to, alpn).await?;
                    check_level(&link, required_level)?;
                    exchange(&link, &frame, max).await
                }
                answer => answer,
            }
        };
        let bytes = timeout_at(expires_at, attempts).await.unwrap_or(Err(CallError::Late(deadline)))?;
        crate::codec::decode(&bytes).map_err(|error| CallError::Protocol(error.to_string()))
    }

    /// Opens a dedicated stream to `to`, for protocols that send several requests on one stream.
    pub async fn open(&self, to: &Target, alpn: Alpn, deadline: Duration) -> Result<Session, CallError> {
        let expires_at = Instant::now() + deadline;
        let attempts = async {
            let (link, was_pooled) = self.get_link_or_dial(to, alpn).await?;
            match link.connection().open_bi().await {
                Ok((send, receive)) => Ok(Session { send, receive, link }),
                Err(error) => {
                    let error = connection_lost_error(&link, &error.to_string());
                    if !was_pooled || !should_redial(&link, &error) {
                        return Err(error);
                    }
                    self.remove_from_pool(to, alpn, &link);
                    let (link, _) = self.get_link_or_dial(to, alpn).await?;
                    match link.connection().open_bi().await {
                        Ok((send, receive)) => Ok(Session { send, receive, link }),
                        Err(error) => Err(connection_lost_error(&link, &error.to_string())),
                    }
                }
            }
        };
        timeout_at(expires_at, attempts).await.unwrap_or(Err(CallError::Late(deadline)))
    }

    /// Returns the pooled connection to `to`, dialling if there is none. Only the handshake timeout applies.
    pub async fn link(&self, to: &Target, alpn: Alpn) -> Result<Link, CallError> {
        Ok(self.get_link_or_dial(to, alpn).await?.0)
    }

    /// Returns the pooled connection to `to` if it is open. Never waits or dials.
    pub fn open_link(&self, to: &Target, alpn: Alpn) -> Option<Link> {
        match self.0.slots.lock().get(&(to.clone(), alpn)) {
            Some(Slot::Open(link, _)) if !link.is_closed() => Some(link.clone()),
            _ => None,
        }
    }

    /// Returns the route of the pooled connection to `to`.
    pub fn route(&self, to: &Target, alpn: Alpn) -> Option<Route> {
        match self.0.slots.lock().get(&(to.clone(), alpn)) {
            Some(Slot::Open(_, route)) => Some(*route),
            _ => None,
        }
    }

    /// Opens an unpooled connection to `to` over the first route that works.
    pub async fn dial(&self, to: &Target, alpn: Alpn) -> Result<(Link, Route), DialError> {
        dial(self.endpoint(alpn), self.candidate_routes(to, alpn), to, alpn).await
    }

    /// Stops dialling nodes at their observed source addresses. For tests of one-way links.
    pub fn never_call_back(&self) {
        self.0.dials_observed.store(false, Ordering::Relaxed);
    }

    /// Replaces each pooled connection over TCP with a UDP connection, if UDP now works.
    pub async fn return_to_udp(&self) {
        let key_if_over_tcp =
            |(key, slot): (&PoolKey, &Slot)| matches!(slot, Slot::Open(_, Route::Tcp)).then(|| key.clone());
        let keys: Vec<PoolKey> = self.0.slots.lock().iter().filter_map(key_if_over_tcp).collect();
        let attempts = keys.into_iter().map(async |(to, alpn)| {
            let dial_result =
                dial(self.endpoint(alpn), self.candidate_routes(&to, alpn).without_tcp(), &to, alpn).await;
            let Some((link, route)) = dial_result.ok().filter(|(_, route)| *route != Route::Tcp) else { return };
            let old = self.0.slots.lock().insert((to, alpn), Slot::Open(link, route));
            if let Some(Slot::Open(old, _)) = old {
                old.close(Close::Replaced, "UDP works again");
            }
        });
        futures_util::future::join_all(attempts).await;
    }

    fn candidate_routes(&self, to: &Target, alpn: Alpn) -> Ways {
        let (role, dials_observed) = (Role::of(alpn), self.0.dials_observed.load(Ordering::Relaxed));
        Ways::to_peer(self.endpoint(alpn), role, to, dials_observed).unwrap_or_else(|| {
            Ways::listed(
                self.0.redirects.alternate_address(to.key.as_ref(), role, to.address).into_iter().chain([to.address]),
            )
        })
    }

    /// Closes the pooled connections whose remote end matches `predicate`.
    pub fn drop_where(&self, predicate: impl Fn(&Caller) -> bool) {
        let mut dropped_links = Vec::new();
        self.0.slots.lock().retain(|_, slot| match slot {
            Slot::Open(link, _) if predicate(&link.caller()) => {
                dropped_links.push(link.clone());
                false
            }
            Slot::Open(_, _) | Slot::Dialling(_) => true,
        });
        for link in dropped_links {
            link.close(Close::Done, "no longer needed");
        }
    }

    /// Returns a connection to `to`, and true if it was already in the pool.
    async fn get_link_or_dial(&self, to: &Target, alpn: Alpn) -> Result<(Link, bool), CallError> {
        match self.get_slot_or_start_dial(to, alpn)? {
            Slot::Open(link, _) => Ok((link, true)),
            Slot::Dialling(mut result) => {
                let dial_result = result.wait_for(Option::is_some).await.map(|dial_result| dial_result.clone());
                match dial_result {
                    Ok(Some(Ok(link))) => Ok((link, false)),
                    Ok(Some(Err(error))) => Err(error.into()),
                    Ok(None) | Err(_) => Err(DialError::Lost.into()),
                }
            }
        }
    }

    /// Returns the pool slot for `to`. Starts dialling if there is no open connection or pending dial. Never waits.
    fn get_slot_or_start_dial(&self, to: &Target, alpn: Alpn) -> Result<Slot, CallError> {
        let key = (to.clone(), alpn);
        let mut slots = self.0.slots.lock();
        match slots.get(&key) {
            Some(Slot::Open(link, route)) if !link.is_closed() => return Ok(Slot::Open(link.clone(), *route)),
            Some(Slot::Dialling(result)) if result.borrow().is_none() && result.has_changed().is_ok() => {
                return Ok(Slot::Dialling(result.clone()));
            }
            _ => {}
        }
        if slots.len() >= POOL_MAX {
            slots.retain(|_, slot| matches!(slot, Slot::Open(link, _) if !link.is_closed()));
            if slots.len() >= POOL_MAX {
                return Err(CallError::Full);
            }
        }
        let (sender, result) = watch::channel(None);
        let stale_slot = slots.insert(key, Slot::Dialling(result.clone()));
        drop(slots);
        drop(stale_slot);
        self.start_dialling(to.clone(), alpn, sender);
        Ok(Slot::Dialling(result))
    }

    /// Dials in a separate task, so that a cancelled caller does not abort the dial for the other callers.
    fn start_dialling(&self, to: Target, alpn: Alpn, result: watch::Sender<DialOutcome>) {
        let endpoint = self.endpoint(alpn).clone();
        let pool = Arc::downgrade(&self.0);
        let runtime = endpoint.outside().net.runtime();
        let routes = self.candidate_routes(&to, alpn);
        runtime.spawn(Box::pin(async move {
            let dial_result = dial(&endpoint, routes, &to, alpn).await;
            if let Some(pool) = pool.upgrade() {
                let mut slots = pool.slots.lock();
                let key = (to, alpn);
                let owns_slot =
                    matches!(slots.get(&key), Some(Slot::Dialling(current)) if current.same_channel(&result.subscribe()));
                if owns_slot {
                    match &dial_result {
                        Ok((link, route)) => drop(slots.insert(key, Slot::Open(link.clone(), *route))),
                        Err(_) => drop(slots.remove(&key)),
                    }
                }
            }
            result.send_replace(Some(dial_result.map(|(link, _)| link)));
        }));
    }

    fn remove_from_pool(&self, to: &Target, alpn: Alpn, link: &Link) {
        let key = (to.clone(), alpn);
        let mut slots = self.0.slots.lock();
        let removed_slot = match slots.get(&key) {
            Some(Slot::Open(pooled, _)) if pooled.is(link) => slots.remove(&key),
            _ => None,
        };
        drop(slots);
        drop(removed_slot);
    }
}

async fn dial(endpoint: &Endpoint, routes: Ways, to: &Target, alpn: Alpn) -> Result<(Link, Route), DialError> {
    let dial_address = |address| async move { endpoint.dial(&Target { address, ..to.clone() }, alpn).await };
    routes.race(endpoint, to.address, dial_address).await
}

fn check_level(link: &Link, needs: Level) -> Result<(), CallError> {
    match link.level() {
        speaks if speaks >= needs => Ok(()),
        speaks => Err(CallError::TooOld { address: link.remote(), speaks, needs }),
    }
}

/// Sends one request on a new stream and reads its response.
async fn exchange(link: &Link, frame: &[u8], max: usize) -> Result<Vec<u8>, CallError> {
    let (mut send, mut receive) =
        link.connection().open_bi().await.map_err(|error| connection_lost_error(link, &error.to_string()))?;
    send.write_all(frame).await.map_err(|error| connection_lost_error(link, &error.to_string()))?;
    let _ = send.finish();
    let mut answer = Vec::new();
    match frame::read(&mut receive, &mut answer, max).await {
        Ok(()) => {
            frame::take_end(&mut receive);
            Ok(answer)
        }
        Err(FrameError::Ended | FrameError::Cut | FrameError::Io(_)) if link.is_closed() => {
            Err(connection_lost_error(link, "it was closed before the answer"))
        }
        // The peer has the same level and can decode the request, so this is not a protocol error.
        Err(FrameError::Ended | FrameError::Cut | FrameError::Io(_)) if link.level() == Level::OWN => {
            Err(CallError::Lost(format!("{} aborted the request", link.remote())))
        }
        Err(error) => Err(CallError::Protocol(format!("{} did not answer: {error}", link.remote()))),
    }
}

fn connection_lost_error(link: &Link, detail: &str) -> CallError {
    let close_reason = link.connection().close_reason();
    // In TLS 1.3 a client learns of a rejection only after finishing its handshake. No request was served.
    if let Some(alert) = close_reason.as_ref().and_then(Alert::of) {
        return DialError::Unwanted { address: link.remote(), alert }.into();
    }
    match close_reason.as_ref().and_then(Close::of) {
        Some((close, reason)) => CallError::Closed { close, reason },
        None => CallError::Lost(detail.to_owned()),
    }
}

/// Returns once the connection is unresponsive: no packet has arrived within [`SILENT_AFTER`] plus two round trips of
/// the request. A live node would at least acknowledge the request. This detects an address that has moved to another
/// node, which does not know the connection.
///
/// A response may take hours, during which only keep-alives are acknowledged. Later checks therefore add [`KEEP_ALIVE`]
/// to the timeout: a false alarm would make the peer execute the request twice.
async fn wait_until_unresponsive(link: &Link) {
    let count_datagrams = || link.connection().stats().udp_rx.datagrams;
    let (mut previous_count, mut timeout) = (count_datagrams(), SILENT_AFTER);
    loop {
        sleep(timeout + 2 * link.connection().rtt()).await;
        match count_datagrams() {
            count if count == previous_count => return,
            count => previous_count = count,
        }
        timeout = KEEP_ALIVE + SILENT_AFTER;
    }
}

/// Returns true if a new connection may succeed: the old connection is dead, but this node was not rejected.
fn should_redial(link: &Link, error: &CallError) -> bool {
    match error {
        CallError::Silent => true,
        CallError::Closed { close, .. } => link.is_closed() && close.is_passing(),
        CallError::Lost(_) => link.is_closed(),
        CallError::Dial(_)
        | CallError::Late(_)
        | CallError::Protocol(_)
        | CallError::TooOld { .. }
        | CallError::Full => false,
    }
}
