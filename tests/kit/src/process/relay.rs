//! A UDP relay in front of a node's port, which can drop or delay the traffic between nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use super::line::{Line, Way};
use super::node::Node;
use super::spec::NodeSpec;

/// The maximum size of a datagram.
const DATAGRAM_MAX: usize = 65_535;
/// The socket buffer size at the end of a [`Line`].
const SOCKET_BUFFER: usize = 8 << 20;
/// How often an idle thread checks whether it should exit.
const LOOK: Duration = Duration::from_millis(100);

/// The maximum size of an ACK-only datagram: a short header (10 or 11 bytes), an ACK frame of one range (5 to 9) and a
/// tag (16). The reply to a commit is longer.
const ACKNOWLEDGEMENT_MAX: usize = 36;

/// One of the two ports of an agent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Control traffic between agents and paired sites.
    Control,
    /// Disk data.
    Data,
}

/// Relays one port of one node; the other nodes connect to the relay. Agents send from the port on which they listen,
/// so the relay can identify each sender, but it cannot decrypt the traffic.
///
/// To drop all traffic from node A to node B, use both relays: [`Relay::lose_from`] at B's relay for the connections
/// that A opened, and [`Relay::lose_to`] at A's relay for A's replies on the connections that B opened.
#[derive(Clone, Debug)]
pub struct Relay {
    port: Port,
    line: Option<Line>,
    front: Arc<UdpSocket>,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug, Default)]
struct Inner {
    /// Where the node listens.
    node: Option<SocketAddr>,
    /// The upstream socket of each client.
    behind: BTreeMap<SocketAddr, Arc<UdpSocket>>,
    lost_from: BTreeSet<SocketAddr>,
    lost_to: BTreeSet<SocketAddr>,
    unanswered: BTreeSet<SocketAddr>,
    /// How many more bytes of replies each client may receive.
    left: BTreeMap<SocketAddr, usize>,
}

impl Inner {
    /// Whether a reply of this length to `to` is dropped.
    fn loses(&mut self, to: SocketAddr, length: usize) -> bool {
        let spent = self.left.get_mut(&to).is_some_and(|left| {
            *left = left.saturating_sub(length);
            *left == 0
        });
        spent || self.lost_to.contains(&to) || (length > ACKNOWLEDGEMENT_MAX && self.unanswered.contains(&to))
    }
}

impl Relay {
    /// Creates a relay for a port of the node `spec`, and makes the node advertise the relay's address.
    pub fn before(port: Port, spec: &mut NodeSpec) -> Self {
        let front = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free UDP port");
        let address = front.local_addr().expect("a bound socket has an address");
        let field = match port {
            Port::Control => "advertise",
            Port::Data => "data_advertise",
        };
        spec.config.insert(field.into(), address.to_string().into());
        Self { port, line: None, front: Arc::new(front), inner: Arc::default() }
    }

    /// Routes the traffic over `line`. To be called before [`Relay::lead_to`].
    #[must_use]
    pub fn over(self, line: Line) -> Self {
        Self { line: Some(line), ..self }
    }

    /// Forwards to `node` until the last clone is dropped. Call this before its agent starts.
    pub fn lead_to(&self, node: &Node) {
        self.lock().node = Some(self.address(node));
        self.front.set_read_timeout(Some(LOOK)).expect("a socket accepts a read timeout");
        self.carry(Arc::clone(&self.front), |way, from, datagram| {
            // Drop undeliverable datagrams, as a network does.
            drop(way.behind(from).map(|behind| behind.map(|behind| behind.send(datagram))));
        });
    }

    /// Calls `deliver` with each datagram at `socket` and its source, in threads that end with the last clone.
    fn carry(&self, socket: Arc<UdpSocket>, deliver: impl Fn(&Self, SocketAddr, &[u8]) + Send + 'static) {
        let (port, line, front, inner) = (self.port, self.line, Arc::clone(&self.front), Arc::downgrade(&self.inner));
        let alive = Weak::clone(&inner);
        let is_wanted = move || alive.strong_count() > 0;
        let deliver = move |from, datagram: &[u8]| {
            if let Some(inner) = inner.upgrade() {
                deliver(&Self { port, line, front: Arc::clone(&front), inner }, from, datagram);
            }
        };
        let Some(line) = line else {
            thread::spawn(move || receive(&socket, is_wanted, deliver));
            return;
        };
        // Enlarge the buffer, so that the socket does not drop traffic that the link could carry.
        rustix::net::sockopt::set_socket_recv_buffer_size(&socket, SOCKET_BUFFER).ok();
        let (late, arriving) = mpsc::channel::<(Instant, SocketAddr, Vec<u8>)>();
        thread::spawn(move || {
            for (at, from, datagram) in arriving {
                thread::sleep(at.saturating_duration_since(Instant::now()));
                deliver(from, &datagram);
            }
        });
        let mut way = Way::new(line, 0);
        thread::spawn(move || {
            receive(&socket, is_wanted, |from, datagram| {
                if let Some(at) = way.arrival(Instant::now(), datagram.len()) {
                    drop(late.send((at, from, datagram.to_vec())));
                }
            });
        });
    }

    /// Drops what `node` sends on its own connections from now on.
    pub fn lose_from(&self, node: &Node) {
        self.lock().lost_from.insert(self.address(node));
    }

    /// Drops the replies to `node` from now on.
    pub fn lose_to(&self, node: &Node) {
        self.lock().lost_to.insert(self.address(node));
    }

    /// Drops the replies to `node` from now on, but not the ACKs, so it keeps waiting on its existing connection.
    pub fn leave_unanswered(&self, node: &Node) {
        self.lock().unanswered.insert(self.address(node));
    }

    /// Drops the replies to `node` after this many bytes.
    pub fn stop_to_after(&self, node: &Node, bytes: usize) {
        self.lock().left.insert(self.address(node), bytes);
    }

    /// Returns true once `node` has reached the limit of [`Relay::stop_to_after`].
    pub fn has_stopped_to(&self, node: &Node) -> bool {
        self.lock().left.get(&self.address(node)) == Some(&0)
    }

    /// Stops dropping traffic.
    pub fn heal(&self) {
        let mut inner = self.lock();
        (inner.lost_from, inner.lost_to, inner.unanswered, inner.left) = Default::default();
    }

    /// The upstream socket of the client at `from`; `None` if its traffic is dropped.
    fn behind(&self, from: SocketAddr) -> io::Result<Option<Arc<UdpSocket>>> {
        let mut inner = self.lock();
        if inner.lost_from.contains(&from) {
            return Ok(None);
        }
        if let Some(behind) = inner.behind.get(&from) {
            return Ok(Some(Arc::clone(behind)));
        }
        let behind = Arc::new(UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?);
        behind.connect(inner.node.ok_or(io::ErrorKind::NotConnected)?)?;
        behind.set_read_timeout(Some(LOOK))?;
        inner.behind.insert(from, Arc::clone(&behind));
        self.carry(Arc::clone(&behind), move |way, _, datagram| {
            if !way.lock().loses(from, datagram.len()) {
                drop(way.front.send_to(datagram, from));
            }
        });
        Ok(Some(behind))
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where `node` listens, and from where it dials.
    fn address(&self, node: &Node) -> SocketAddr {
        let (control, data) = node.ports();
        match self.port {
            Port::Control => control,
            Port::Data => data,
        }
    }
}

/// Calls `take` with each datagram that arrives at `socket`, while `is_wanted` returns true.
fn receive(socket: &UdpSocket, is_wanted: impl Fn() -> bool, mut take: impl FnMut(SocketAddr, &[u8])) {
    let mut datagram = vec![0; DATAGRAM_MAX];
    while is_wanted() {
        if let Ok((length, from)) = socket.recv_from(&mut datagram) {
            take(from, &datagram[..length]);
        }
    }
}
