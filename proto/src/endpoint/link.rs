//! Authenticated connections, and the table of open connections that is used to disconnect removed nodes (R11 in
//! ARCHITECTURE.md).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::alpn::Alpn;
use crate::endpoint::close::Close;
use crate::endpoint::errors::{self, TurnedAway};
use crate::endpoint::socket;
use crate::id::Fingerprint;
use crate::level::Level;
use crate::limits::{CONNECTIONS_PER_IDENTITY, STRANGERS_MAX};
use crate::refusal::Refusal;
use crate::trust::{Caller, Distrust, Proven, TrustView};

/// Which side opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The remote node opened the connection.
    Inbound,
    /// This node opened the connection.
    Outbound,
}

/// An authenticated connection.
///
/// Dropping the last clone closes it, even if clones of the `quinn::Connection` remain, so no open connection escapes
/// the endpoint's table.
#[derive(Clone, Debug)]
pub struct Link(Arc<LinkInner>);

#[derive(Debug)]
struct LinkInner {
    number: u64,
    connection: quinn::Connection,
    remote: SocketAddr,
    alpn: Alpn,
    level: Level,
    direction: Direction,
    proven: Proven,
    caller: ArcSwap<Caller>,
    table: Weak<LinkTable>,
}

impl Link {
    /// Returns the underlying QUIC connection, for streams and datagrams.
    pub fn connection(&self) -> &quinn::Connection {
        &self.0.connection
    }

    /// Returns the negotiated protocol.
    pub fn alpn(&self) -> Alpn {
        self.0.alpn
    }

    /// Returns the negotiated level. No message of a higher level is sent on this connection.
    pub fn level(&self) -> Level {
        self.0.level
    }

    /// Returns the remote identity according to the current member lists. An unlisted member can become listed without
    /// reconnecting.
    pub fn caller(&self) -> Arc<Caller> {
        self.0.caller.load_full()
    }

    /// Returns the address at which the remote node can be dialled back. Over TCP, this is the stream's virtual
    /// address.
    pub fn remote(&self) -> SocketAddr {
        self.0.remote
    }

    /// Returns true if the connection is tunnelled through a TCP stream.
    pub fn is_over_tcp(&self) -> bool {
        socket::is_virtual(self.0.remote)
    }

    /// Returns the remote node's DER-encoded certificate.
    pub fn certificate(&self) -> Option<Vec<u8>> {
        super::peer_certificates(&self.0.connection).first().map(|leaf| leaf.to_vec())
    }

    /// Returns which side opened the connection.
    pub fn direction(&self) -> Direction {
        self.0.direction
    }

    /// Returns true if either side has closed the connection.
    pub fn is_closed(&self) -> bool {
        self.0.connection.close_reason().is_some()
    }

    /// Closes the connection with a code and a reason.
    pub fn close(&self, close: Close, reason: &str) {
        close.apply(&self.0.connection, reason);
    }

    /// Closes the connection and returns true if the other end is too old. The old ALPN names are still accepted,
    /// because only a completed handshake can identify that host and tell it the reason.
    pub fn close_if_outdated(&self) -> bool {
        let is_outdated = self.level() < Level::OLDEST_LIVE;
        if is_outdated {
            let version = env!("CARGO_PKG_VERSION");
            self.close(
                Close::Protocol,
                &format!("this host is too old for Landfall {version}; install {version} here"),
            );
        }
        is_outdated
    }

    /// Returns true if both handles refer to the same connection.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Drop for LinkInner {
    fn drop(&mut self) {
        if let Some(table) = self.table.upgrade() {
            table.open.lock().links.remove(&self.number);
        }
        Close::Done.apply(&self.connection, "");
    }
}

/// The close reason when the limit on connections from unknown hosts is reached.
pub(crate) const TOO_MANY_STRANGERS: &str = "too many unknown hosts are trying to join at the same time";

/// The open connections of one endpoint.
#[derive(Debug, Default)]
pub(crate) struct LinkTable {
    open: Mutex<Links>,
}

#[derive(Debug, Default)]
struct Links {
    next: u64,
    links: BTreeMap<u64, Entry>,
}

#[derive(Debug)]
struct Entry {
    link: Weak<LinkInner>,
    remote: SocketAddr,
    alpn: Alpn,
    direction: Direction,
    key: Fingerprint,
    is_stranger: bool,
}

impl LinkTable {
    /// Registers an authenticated connection. If a limit is reached, closes the connection and returns the close code.
    pub(crate) fn insert(
        self: &Arc<Self>,
        connection: quinn::Connection,
        (alpn, level): (Alpn, Level),
        direction: Direction,
        proven: Proven,
        caller: Caller,
    ) -> Result<Link, Close> {
        let is_stranger = matches!(proven, Proven::Stranger { .. });
        let key = proven.key();
        // The remote address never changes, because connection migration is disabled.
        let remote = connection.remote_address();
        let remote = if socket::is_virtual(remote) { remote } else { socket::real_address(remote) };
        let mut older_links = Vec::new();
        let link = {
            let mut open = self.open.lock();
            if is_stranger && direction == Direction::Inbound {
                let strangers = open.links.values().filter(|entry| entry.is_stranger).count();
                if strangers >= STRANGERS_MAX {
                    drop(open);
                    Close::Busy.apply(&connection, TOO_MANY_STRANGERS);
                    return Err(Close::Busy);
                }
            }
            if direction == Direction::Inbound {
                older_links = open.inbound_from(alpn, &key);
            }
            let number = open.next;
            open.next += 1;
            let caller = ArcSwap::from_pointee(caller);
            let table = Arc::downgrade(self);
            let link =
                Arc::new(LinkInner { number, connection, remote, alpn, level, direction, proven, caller, table });
            let entry = Entry { link: Arc::downgrade(&link), remote, alpn, direction, key, is_stranger };
            open.links.insert(number, entry);
            Link(link)
        };
        older_links.retain(|old| !old.is_closed());
        let surplus = older_links.len().saturating_sub(max_older_connections(alpn));
        for old in &older_links[..surplus] {
            old.close(Close::Replaced, "the same host has opened a newer connection");
        }
        Ok(link)
    }

    /// Returns all connections. Callers use them outside the lock, because dropping a last handle takes the lock.
    pub(crate) fn links(&self) -> Vec<Link> {
        self.open.lock().links.values().filter_map(|entry| entry.link.upgrade().map(Link)).collect()
    }

    /// Returns the open connections with `remote`, oldest first.
    pub(crate) fn links_to(&self, remote: SocketAddr) -> Vec<Link> {
        let link_if_to_remote = |entry: &Entry| (entry.remote == remote).then(|| entry.link.upgrade().map(Link))?;
        let mut links: Vec<Link> = self.open.lock().links.values().filter_map(link_if_to_remote).collect();
        links.retain(|link| !link.is_closed());
        links
    }

    pub(crate) fn len(&self) -> usize {
        self.open.lock().links.len()
    }

    /// Rechecks all connections against the trust lists. Closes and reports those that are no longer allowed.
    pub(crate) fn recheck_trust(&self, view: &TrustView) -> Vec<TurnedAway> {
        self.links().iter().filter_map(|link| link.recheck_trust(view)).collect()
    }
}

impl Links {
    /// Returns the inbound connections with this key and protocol, oldest first.
    ///
    /// Release the lock before dropping the result: dropping a last handle takes the lock.
    fn inbound_from(&self, alpn: Alpn, key: &Fingerprint) -> Vec<Link> {
        self.links
            .values()
            .filter(|entry| entry.direction == Direction::Inbound && entry.alpn == alpn && entry.key == *key)
            .filter_map(|entry| entry.link.upgrade().map(Link))
            .collect()
    }
}

/// Returns how many existing inbound connections an identity may keep when it opens another.
const fn max_older_connections(alpn: Alpn) -> usize {
    match alpn {
        Alpn::Gossip => 0,
        Alpn::Raft | Alpn::Control | Alpn::Broker | Alpn::Data | Alpn::Join => CONNECTIONS_PER_IDENTITY - 1,
    }
}

impl Link {
    /// Closes the connection if the other end is no longer allowed to have it, and returns why.
    pub(crate) fn recheck_trust(&self, view: &TrustView) -> Option<TurnedAway> {
        let reason = match view.identify(&self.0.proven) {
            Ok(caller) if view.admits(self.0.alpn, &caller) => {
                if *self.caller() != caller {
                    self.0.caller.store(Arc::new(caller));
                }
                return None;
            }
            Ok(caller) => errors::not_allowed_error(self.0.alpn, &caller),
            // Not a rejection: the node has a new certificate by now and may reconnect with it.
            Err(distrust @ Distrust::Retired { .. }) => {
                tracing::debug!(remote = %self.remote(), alpn = %self.0.alpn, %distrust, "closing a connection");
                self.close(Close::Replaced, &distrust.to_string());
                return None;
            }
            Err(distrust) => Refusal::from(&distrust),
        };
        tracing::info!(remote = %self.remote(), alpn = %self.0.alpn, %reason, "closing a connection");
        let was_open = !self.is_closed();
        self.close(Close::Removed, &reason.message);
        let who = self.0.proven.fqdn().map(ToString::to_string);
        was_open.then(|| TurnedAway { remote: socket::real_address(self.remote()), who, why: reason })
    }
}
