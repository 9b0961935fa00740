//! An agent's QUIC endpoint: one UDP socket for dialling and listening, with a TCP fallback where UDP is blocked.
//!
//! [`Endpoint::accept`] only yields connections that are authenticated and authorized for their protocol. All work
//! before that point is bounded (R10 in ARCHITECTURE.md). Open connections are rechecked whenever [`Trust`] changes
//! (R11). Handling the messages on a connection is left to the agent.

mod alert;
pub mod close;
mod driver;
mod errors;
pub mod framing;
mod handshake_limits;
mod inbound;
mod link;
mod outbound;
mod socket;
mod stream;
mod tcp;
pub mod tls;
mod transport;

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use arc_swap::{ArcSwap, ArcSwapOption};
use rustls::pki_types::CertificateDer;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::time::timeout;

pub use alert::Alert;
pub use errors::{DialError, Gone, TurnedAway};
pub use link::{Direction, Link};

use crate::alpn::Alpn;
use crate::codes;
use crate::id::{Fingerprint, Fqdn};
use crate::limits::{ACCEPT_QUEUE, SHUT_DOWN_TIME, TURNED_AWAY_QUEUE};
use crate::refusal::{Class, Refusal};
use crate::seam::Outside;
use crate::trust::{Caller, Side, Trust};
use close::Close;
use driver::Driver;
use errors::{AcceptError, busy_error};
use handshake_limits::{Gate, Verdict};
use inbound::Acceptor;
use link::{LinkTable, TOO_MANY_STRANGERS};
use socket::Socket;
use tls::{ExpectedServer, Identity};

/// Selects one of an agent's two endpoints. They are separate so that bulk data never delays a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Carries all protocols except the data protocol.
    Control,
    /// Carries `landfall-data/1`.
    Data,
}

impl Role {
    /// Returns the role of the endpoint that carries `alpn`.
    pub const fn of(alpn: Alpn) -> Self {
        match alpn {
            Alpn::Data => Self::Data,
            Alpn::Gossip | Alpn::Raft | Alpn::Control | Alpn::Broker | Alpn::Join => Self::Control,
        }
    }

    const fn alpns(self) -> &'static [Alpn] {
        match self {
            Self::Control => Alpn::CONTROL_ENDPOINT,
            Self::Data => Alpn::DATA_ENDPOINT,
        }
    }
}

/// An address to dial, and the identity expected at that address.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Target {
    /// The client access point (CAP), which is the DNS name, of the cluster whose node must answer.
    pub cap: Fqdn,
    /// The address: control or data, as the protocol needs.
    pub address: SocketAddr,
    /// The expected node's key, or `None` to accept any node of the cluster.
    pub key: Option<Fingerprint>,
}

/// A cloneable handle to a QUIC endpoint. Dropping the last handle closes the endpoint.
#[derive(Clone, Debug)]
pub struct Endpoint(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    outside: Outside,
    role: Role,
    trust: Trust,
    identity: ArcSwap<Identity>,
    socket: Arc<Socket>,
    driver: ArcSwap<Driver>,
    acceptor: ArcSwapOption<Acceptor>,
    table: Arc<LinkTable>,
    gate: Arc<Gate>,
    accepted_tx: mpsc::Sender<Link>,
    accepted_rx: Mutex<mpsc::Receiver<Link>>,
    shutdown: watch::Sender<bool>,
    rejected_tx: mpsc::Sender<TurnedAway>,
    rejected_rx: Mutex<mpsc::Receiver<TurnedAway>>,
}

impl Endpoint {
    /// Binds `address` (port 0 picks a free port), and starts listening if `identity` has a certificate.
    pub fn bind(
        outside: &Outside,
        role: Role,
        address: SocketAddr,
        trust: Trust,
        identity: Identity,
    ) -> Result<Self, Refusal> {
        let bind_error = |error| errors::bind_error(role, address, &error, &outside.net.addresses());
        let socket = Arc::new(Socket::bind(&*outside.net, address).map_err(bind_error)?);
        let driver = Driver::start(outside, role, identity.key(), socket.clone()).map_err(bind_error)?;
        let (accepted_tx, accepted_rx) = mpsc::channel(ACCEPT_QUEUE);
        let (rejected_tx, rejected_rx) = mpsc::channel(TURNED_AWAY_QUEUE);
        let inner = Arc::new(Inner {
            outside: outside.clone(),
            role,
            trust,
            identity: ArcSwap::from_pointee(identity),
            socket,
            driver: ArcSwap::from_pointee(driver),
            acceptor: ArcSwapOption::empty(),
            table: Arc::default(),
            gate: Arc::default(),
            accepted_tx,
            accepted_rx: Mutex::new(accepted_rx),
            shutdown: watch::Sender::new(false),
            rejected_tx,
            rejected_rx: Mutex::new(rejected_rx),
        });
        inner.configure_listener(&inner.driver.load())?;
        inner.clone().spawn_accept_loop();
        inner.spawn_trust_watcher();
        Ok(Self(inner))
    }

    /// Returns the bound address.
    pub fn local_address(&self) -> Result<SocketAddr, Refusal> {
        Ok(self.0.socket.bound)
    }

    /// Returns the endpoint's injected dependencies, such as the clock and the network.
    pub fn outside(&self) -> &Outside {
        &self.0.outside
    }

    /// Returns the trust lists that the endpoint checks peers against.
    pub fn trust(&self) -> &Trust {
        &self.0.trust
    }

    /// Returns the identity that this node presents.
    pub fn identity(&self) -> Arc<Identity> {
        self.0.identity.load_full()
    }

    /// Sets the identity for new connections. After init or join, this makes the endpoint start listening.
    pub fn set_identity(&self, identity: Identity) -> Result<(), Refusal> {
        self.0.identity.store(Arc::new(identity));
        self.0.configure_listener(&self.0.driver.load())
    }

    /// Waits for the next inbound connection that is authenticated and authorized for its protocol. The remote node may
    /// be newer than the local member list.
    pub async fn accept(&self) -> Result<Link, Gone> {
        let driver = self.0.driver.load_full();
        let (mut exited, mut shutdown) = (driver.watch_exit(), self.0.shutdown.subscribe());
        let mut queue = self.0.accepted_rx.lock().await;
        tokio::select! {
            biased;
            _ = shutdown.wait_for(|shutdown| *shutdown) => Err(Gone::ShutDown),
            link = queue.recv() => link.ok_or(Gone::ShutDown),
            _ = exited.wait_for(|exited| *exited) => Err(Gone::Lost),
        }
    }

    /// Waits for the next report of a node that was rejected before [`Endpoint::accept`], or disconnected by a trust
    /// change. Reports are dropped while [`TURNED_AWAY_QUEUE`] of them are unread.
    pub async fn turned_away(&self) -> TurnedAway {
        match self.0.rejected_rx.lock().await.recv().await {
            Some(turned_away) => turned_away,
            // Unreachable: this endpoint owns the sender.
            None => std::future::pending().await,
        }
    }

    /// Closes all connections, stops accepting, and waits up to a second for the peers to be notified.
    pub async fn shut_down(&self) {
        self.0.shutdown.send_replace(true);
        let quinn = self.0.driver.load().quinn.clone();
        quinn.close(Close::Stops.code(), b"");
        let _ = timeout(SHUT_DOWN_TIME, quinn.wait_idle()).await;
    }

    /// Dials a node. The caller keeps the link; see [`crate::calls::Calls`] for a pool.
    pub async fn dial(&self, target: &Target, alpn: Alpn) -> Result<Link, DialError> {
        let expected_server = ExpectedServer::Node { cap: target.cap.clone(), key: target.key };
        self.0.dial(target.address, alpn, expected_server).await
    }

    /// Dials an agent of the cluster that an invitation names, on `landfall-join/1`.
    pub async fn dial_join(&self, address: SocketAddr, cap: &Fqdn, ca: Fingerprint) -> Result<Link, DialError> {
        self.0.dial(address, Alpn::Join, ExpectedServer::Invited { cap: cap.clone(), ca }).await
    }

    /// Closes all connections whose remote end matches `predicate`, and returns their number.
    pub fn close(&self, predicate: impl Fn(&Caller) -> bool, close: Close, reason: &str) -> usize {
        let matching: Vec<Link> = self.0.table.links().into_iter().filter(|link| predicate(&link.caller())).collect();
        for link in &matching {
            link.close(close, reason);
        }
        matching.len()
    }

    /// Closes the connections that the trust lists no longer allow, and returns their number.
    ///
    /// This also runs in the background after [`Trust::set`]. Call it to be sure that the check has finished.
    pub fn examine(&self) -> usize {
        self.0.examine()
    }

    /// Returns all open connections.
    pub fn links(&self) -> Vec<Link> {
        self.0.table.links().into_iter().filter(|link| !link.is_closed()).collect()
    }

    /// Returns true if quinn's endpoint task has exited.
    pub fn is_lost(&self) -> bool {
        self.0.driver.load().has_exited()
    }

    /// Restarts the endpoint task if it has exited. All connections are closed; trust and identity are retained.
    pub fn restart(&self) -> Result<(), Refusal> {
        let inner = &self.0;
        if !self.is_lost() {
            return Ok(());
        }
        let driver = Driver::start(&inner.outside, inner.role, inner.identity.load().key(), inner.socket.clone());
        let driver = driver.map_err(|error| {
            Refusal::new(Class::Failed, codes::BIND_FAILED, format!("the endpoint cannot be bound again: {error}"))
                .remedy("run `ss -ulpn` to check that no other program uses the port")
        })?;
        inner.configure_listener(&driver)?;
        inner.driver.store(Arc::new(driver));
        for link in inner.table.links() {
            link.close(Close::Done, "the endpoint was restarted");
        }
        inner.clone().spawn_accept_loop();
        Ok(())
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.driver.load().quinn.close(Close::Stops.code(), b"");
    }
}

impl Inner {
    fn configure_listener(&self, driver: &Driver) -> Result<(), Refusal> {
        let identity = self.identity.load();
        let Some(tls) = tls::listener(&self.outside, &self.trust, &identity, self.role.alpns())? else {
            driver.quinn.set_server_config(None);
            self.acceptor.store(None);
            return Ok(());
        };
        let acceptor = Acceptor::new(self.role, tls, &self.outside)?;
        driver.quinn.set_server_config(Some(acceptor.server_config()));
        self.acceptor.store(Some(Arc::new(acceptor)));
        Ok(())
    }

    /// Spawns the accept loop, which runs until quinn's task exits. The loop does not keep the endpoint alive.
    fn spawn_accept_loop(self: Arc<Self>) {
        let quinn = self.driver.load().quinn.clone();
        let inner = Arc::downgrade(&self);
        self.outside.net.runtime().spawn(Box::pin(async move {
            while let Some(incoming) = quinn.accept().await {
                let Some(inner) = inner.upgrade() else { return };
                inner.admit_incoming(incoming);
            }
        }));
    }

    /// Spawns a task that rechecks open connections after each trust change.
    fn spawn_trust_watcher(self: &Arc<Self>) {
        let mut changes = self.trust.changes();
        let inner: Weak<Self> = Arc::downgrade(self);
        self.outside.net.runtime().spawn(Box::pin(async move {
            while changes.changed().await.is_ok() {
                let Some(inner) = inner.upgrade() else { return };
                inner.examine();
            }
        }));
    }

    fn examine(&self) -> usize {
        let rejections = self.table.recheck_trust(&self.trust.view());
        let count = rejections.len();
        rejections.into_iter().for_each(|rejection| self.report_rejection(rejection));
        count
    }

    fn report_rejection(&self, turned_away: TurnedAway) {
        // If the queue is full, drop the report: the first reports of a flood are enough.
        drop(self.rejected_tx.try_send(turned_away));
    }

    fn admit_incoming(self: Arc<Self>, incoming: quinn::Incoming) {
        let remote = socket::real_address(incoming.remote_address());
        // The TCP handshake has already validated a stream's address.
        let is_validated = incoming.remote_address_validated() || socket::is_virtual(incoming.remote_address());
        match handshake_limits::decide_admission(self.gate.load(remote.ip(), self.table.len()), is_validated) {
            Verdict::Accept => {}
            Verdict::Retry => {
                if let Err(error) = incoming.retry() {
                    error.into_incoming().ignore();
                }
                return;
            }
            Verdict::Refuse => {
                self.report_rejection(TurnedAway {
                    remote,
                    who: None,
                    why: busy_error("too many connections are open or being opened"),
                });
                return incoming.refuse();
            }
            Verdict::Ignore => return incoming.ignore(),
        }
        let handshake = self.gate.enter(remote.ip());
        let runtime = self.outside.net.runtime();
        runtime.spawn(Box::pin(async move {
            match Arc::clone(&self).authenticate_incoming(incoming).await {
                Ok(()) => {}
                Err(AcceptError::Gone(why)) => tracing::debug!(%remote, %why, "a connection attempt was aborted"),
                Err(AcceptError::Refused(who, why)) => {
                    tracing::debug!(%remote, %why, "refused a connection");
                    self.report_rejection(TurnedAway { remote, who, why });
                }
            }
            drop(handshake);
        }));
    }

    #[expect(clippy::result_large_err, reason = "it is returned once for each connection")]
    async fn authenticate_incoming(self: Arc<Self>, incoming: quinn::Incoming) -> Result<(), AcceptError> {
        let Some(acceptor) = self.acceptor.load_full() else {
            incoming.ignore();
            return Err(AcceptError::Gone("this host does not accept connections".to_owned()));
        };
        let connection = acceptor.handshake(incoming).await?;
        let mut name = None;
        let refuse = |name: Option<String>, close: Close, reason: Refusal| {
            close.apply(&connection, &reason.message);
            AcceptError::Refused(name, reason)
        };
        let Some((alpn, level)) = Alpn::negotiated(&connection) else {
            return Err(refuse(name, Close::Protocol, errors::unknown_protocol_error("''")));
        };
        let chain = peer_certificates(&connection);
        let Some((leaf, rest)) = chain.split_first() else {
            return Err(refuse(name, Close::NotAllowed, errors::no_certificate_error()));
        };
        let view = self.trust.view();
        let proven = match view.prove(leaf, rest, Side::Client, self.trust.time(self.outside.clock.wall())) {
            Ok(proven) => proven,
            Err(distrust) => return Err(refuse(name, Close::NotAllowed, Refusal::from(&distrust))),
        };
        name = proven.fqdn().map(ToString::to_string);
        let caller = match view.identify(&proven) {
            Ok(caller) => caller,
            Err(distrust) => return Err(refuse(name, Close::Removed, Refusal::from(&distrust))),
        };
        if !view.admits(alpn, &caller) {
            return Err(refuse(name, Close::NotAllowed, errors::not_allowed_error(alpn, &caller)));
        }
        let link = self
            .table
            .insert(connection, (alpn, level), Direction::Inbound, proven, caller)
            .map_err(|_| AcceptError::Refused(name.clone(), busy_error(TOO_MANY_STRANGERS)))?;
        // The trust lists may have changed before the link was inserted into the table. Later changes trigger a recheck
        // of the whole table.
        if let Some(TurnedAway { why, .. }) = link.recheck_trust(&self.trust.view()) {
            return Err(AcceptError::Refused(name, why));
        }
        self.accepted_tx.try_send(link).map_err(|error| {
            let link = match error {
                mpsc::error::TrySendError::Full(link) | mpsc::error::TrySendError::Closed(link) => link,
            };
            let why = "too many connections are waiting to be served";
            link.close(Close::Busy, why);
            AcceptError::Refused(name, busy_error(why))
        })
    }
}

/// Returns the certificate chain that the peer presented in the handshake.
fn peer_certificates(connection: &quinn::Connection) -> Vec<CertificateDer<'static>> {
    connection
        .peer_identity()
        .and_then(|identity| identity.downcast::<Vec<CertificateDer<'static>>>().ok())
        .map(|chain| *chain)
        .unwrap_or_default()
}
