//! Verified connections, and the table of those that are open: it closes those of a removed node (R11).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use crate::alpn::Alpn;
use crate::close::Close;
use crate::endpoint::failure::{self, TurnedAway};
use crate::endpoint::socket;
use crate::id::Fingerprint;
use crate::level::Level;
use crate::limits::{CONNECTIONS_PER_IDENTITY, STRANGERS_MAX};
use crate::refusal::Refusal;
use crate::trust::{Caller, Distrust, Proven, TrustView};

/// Which side opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The other.
    Inbound,
    /// This one.
    Outbound,
}

/// An open connection whose other end is known. Dropping the last clone closes it: clones of the `quinn::Connection`
/// are not kept longer, so that the table reaches every connection.
#[derive(Clone, Debug)]
pub struct Link(Arc<Open>);

#[derive(Debug)]
struct Open {
    number: u64,
    connection: quinn::Connection,
    remote: SocketAddr,
    alpn: Alpn,
    level: Level,
    direction: Direction,
    proven: Proven,
    caller: ArcSwap<Caller>,
    table: Weak<Table>,
}

impl Link {
    /// The connection: for streams and datagrams.
    pub fn connection(&self) -> &quinn::Connection {
        &self.0.connection
    }

    /// The protocol.
    pub fn alpn(&self) -> Alpn {
        self.0.alpn
    }

    /// The level that both ends speak: nothing of a higher one is sent here.
    pub fn level(&self) -> Level {
        self.0.level
    }

    /// Who is at the other end, as the lists have it now: an unlisted member becomes a listed one without a new
    /// connection.
    pub fn caller(&self) -> Arc<Caller> {
        self.0.caller.load_full()
    }

    /// The other end's address, at which it can be dialled back. Over TCP it is made up of the stream's real address.
    pub fn remote(&self) -> SocketAddr {
        self.0.remote
    }

    /// Whether its datagrams go through a TCP stream.
    pub fn is_over_tcp(&self) -> bool {
        socket::is_made_up(self.0.remote)
    }

    /// The certificate that the other end has shown, DER.
    pub fn certificate(&self) -> Option<Vec<u8>> {
        super::presented(&self.0.connection).first().map(|leaf| leaf.to_vec())
    }

    /// Which side opened it.
    pub fn direction(&self) -> Direction {
        self.0.direction
    }

    /// Whether it is closed, by whichever side.
    pub fn is_closed(&self) -> bool {
        self.0.connection.close_reason().is_some()
    }

    /// Closes it.
    pub fn close(&self, close: Close, reason: &str) {
        close.apply(&self.0.connection, reason);
    }

    /// Whether both are the same connection.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        if let Some(table) = self.table.upgrade() {
            table.open.lock().links.remove(&self.number);
        }
        Close::Done.apply(&self.connection, "");
    }
}

/// Why one more stranger is turned away.
pub(crate) const STRANGERS: &str = "too many unknown hosts are trying to join at the same time";

/// The open connections of one endpoint.
#[derive(Debug, Default)]
pub(crate) struct Table {
    open: Mutex<Links>,
}

#[derive(Debug, Default)]
struct Links {
    next: u64,
    links: BTreeMap<u64, Entry>,
}

#[derive(Debug)]
struct Entry {
    link: Weak<Open>,
    remote: SocketAddr,
    alpn: Alpn,
    direction: Direction,
    key: Fingerprint,
    stranger: bool,
}

impl Table {
    /// Takes a verified connection in. The error is why it was closed instead.
    pub(crate) fn insert(
        self: &Arc<Self>,
        connection: quinn::Connection,
        (alpn, level): (Alpn, Level),
        direction: Direction,
        proven: Proven,
        caller: Caller,
    ) -> Result<Link, Close> {
        let stranger = matches!(proven, Proven::Stranger { .. });
        let key = proven.key();
        // It never changes: connections do not migrate.
        let remote = connection.remote_address();
        let remote = if socket::is_made_up(remote) { remote } else { socket::real(remote) };
        let mut older = Vec::new();
        let link = {
            let mut open = self.open.lock();
            if stranger && direction == Direction::Inbound {
                let strangers = open.links.values().filter(|entry| entry.stranger).count();
                if strangers >= STRANGERS_MAX {
                    drop(open);
                    Close::Busy.apply(&connection, STRANGERS);
                    return Err(Close::Busy);
                }
            }
            if direction == Direction::Inbound {
                older = open.of(alpn, &key);
            }
            let number = open.next;
            open.next += 1;
            let caller = ArcSwap::from_pointee(caller);
            let table = Arc::downgrade(self);
            let link = Arc::new(Open { number, connection, remote, alpn, level, direction, proven, caller, table });
            let entry = Entry { link: Arc::downgrade(&link), remote, alpn, direction, key, stranger };
            open.links.insert(number, entry);
            Link(link)
        };
        older.retain(|old| !old.is_closed());
        let surplus = older.len().saturating_sub(kept_beside_a_new_one(alpn));
        for old in &older[..surplus] {
            old.close(Close::Replaced, "the same host has opened a newer connection");
        }
        Ok(link)
    }

    /// Every open connection. The lock is released first: closing one may drop it, which takes the lock.
    pub(crate) fn links(&self) -> Vec<Link> {
        self.open.lock().links.values().filter_map(|entry| entry.link.upgrade().map(Link)).collect()
    }

    /// The open connections with `remote`, oldest first.
    pub(crate) fn with(&self, remote: SocketAddr) -> Vec<Link> {
        let of_remote = |entry: &Entry| (entry.remote == remote).then(|| entry.link.upgrade().map(Link))?;
        let mut links: Vec<Link> = self.open.lock().links.values().filter_map(of_remote).collect();
        links.retain(|link| !link.is_closed());
        links
    }

    pub(crate) fn len(&self) -> usize {
        self.open.lock().links.len()
    }

    /// Checks every connection against the lists again, and closes those that are no longer allowed; which those were.
    pub(crate) fn examine(&self, view: &TrustView) -> Vec<TurnedAway> {
        self.links().iter().filter_map(|link| link.examine(view)).collect()
    }
}

impl Links {
    /// The inbound connections of this identity and protocol, oldest first. The caller drops them after the lock is
    /// released: dropping a last one takes it.
    fn of(&self, alpn: Alpn, key: &Fingerprint) -> Vec<Link> {
        self.links
            .values()
            .filter(|entry| entry.direction == Direction::Inbound && entry.alpn == alpn && entry.key == *key)
            .filter_map(|entry| entry.link.upgrade().map(Link))
            .collect()
    }
}

/// How many inbound connections of one identity may stay when one more comes.
const fn kept_beside_a_new_one(alpn: Alpn) -> usize {
    match alpn {
        Alpn::Gossip => 0,
        Alpn::Raft | Alpn::Control | Alpn::Broker | Alpn::Data | Alpn::Join => CONNECTIONS_PER_IDENTITY - 1,
    }
}

impl Link {
    /// Closes the connection if the other end is no longer allowed to have it, and returns why.
    pub(crate) fn examine(&self, view: &TrustView) -> Option<TurnedAway> {
        let reason = match view.identify(&self.0.proven) {
            Ok(caller) if view.admits(self.0.alpn, &caller) => {
                if *self.caller() != caller {
                    self.0.caller.store(Arc::new(caller));
                }
                return None;
            }
            Ok(caller) => failure::not_allowed(self.0.alpn, &caller),
            // Its node has a new certificate by now, and may connect again with it: that is no refusal.
            Err(distrust @ Distrust::Retired { .. }) => {
                tracing::debug!(remote = %self.remote(), alpn = %self.0.alpn, %distrust, "closing a connection");
                self.close(Close::Replaced, &distrust.to_string());
                return None;
            }
            Err(distrust) => Refusal::from(&distrust),
        };
        tracing::info!(remote = %self.remote(), alpn = %self.0.alpn, %reason, "closing a connection");
        let open = !self.is_closed();
        self.close(Close::Removed, &reason.message);
        let who = self.0.proven.fqdn().map(ToString::to_string);
        open.then(|| TurnedAway { remote: socket::real(self.remote()), who, why: reason })
    }
}
