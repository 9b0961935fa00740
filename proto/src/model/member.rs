//! Members of this cluster, the clusters it is paired with, and the rotation history of their CAs.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cap_address::CapAddress;
use super::external::External;
use crate::id::{ClusterName, Fingerprint, Fqdn, MemberId, NodeName, Position, UnixMillis};
use crate::level::{Level, Since};
use crate::planted::{self, Bug};

/// One agent of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's permanent ID.
    pub id: MemberId,
    /// The member's name, unique in the cluster.
    pub node: NodeName,
    /// The name in the member's certificate.
    pub fqdn: Fqdn,
    /// The fingerprint of the member's key.
    pub key: Fingerprint,
    /// The address of the control endpoint.
    pub control: SocketAddr,
    /// The address of the data endpoint.
    pub data: SocketAddr,
    /// Whether the member is a witness, which only votes and stores the log.
    pub witness: bool,
    /// The external address for other sites.
    pub outside: Since<4, External>,
}

/// A lower bound on a node's Raft progress. It never decreases unless the node's disk loses data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogMark {
    /// The term of the newest vote that the node has granted or accepted.
    pub vote: u64,
    /// The index up to which the node has all log entries, or 0 if it has none.
    pub index: u64,
}

impl LogMark {
    /// Returns the field-wise maximum of `self` and `other`.
    pub fn highest(self, other: Self) -> Self {
        Self { vote: self.vote.max(other.vote), index: self.index.max(other.index) }
    }
}

impl std::fmt::Display for LogMark {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "entry {} in vote term {}", self.index, self.vote)
    }
}

/// A cluster's members as of one log entry. This list determines which certificates are accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    /// The cluster's client access point.
    pub cap: Fqdn,
    /// The entry that last changed the list; a list is never replaced by one from a lower position.
    pub position: Position,
    /// Every member, by id.
    pub members: Vec<Member>,
    /// The floating addresses of the client access point (CAP), if any, which lead to the current owner (leader).
    pub cap_addresses: Vec<SocketAddr>,
    /// The cluster's committed level: the lowest level among its members.
    pub level: Since<2, Level>,
}

impl MemberList {
    /// Limits the list's level to that of the cluster that commits it, as all of that cluster's hosts do.
    #[must_use]
    pub fn known_at(mut self, level: Level) -> Self {
        self.level.0 = self.level.0.min(level);
        self
    }

    /// Returns the addresses that a client may dial: the CAP's floating addresses, then each member's control address.
    pub fn dialled(&self) -> impl Iterator<Item = SocketAddr> + '_ {
        self.cap_addresses.iter().copied().chain(self.members.iter().map(|member| member.control))
    }

    /// Returns the member with this key.
    pub fn by_key(&self, key: &Fingerprint) -> Option<&Member> {
        self.members.iter().find(|member| member.key == *key)
    }

    /// Returns the member with this ID.
    pub fn by_id(&self, id: MemberId) -> Option<&Member> {
        self.members.iter().find(|member| member.id == id)
    }
}

/// A paired cluster, identified by the name of its client access point (CAP) and its founding CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The cluster's display name.
    pub cluster: ClusterName,
    /// The cluster's founding CA (DER), which permanently distinguishes it from other clusters of the same name.
    pub ca: Vec<u8>,
    /// The cluster's current and previous CAs.
    pub line: CaLine,
    /// The most recently received member list.
    pub list: MemberList,
    /// When the list was last confirmed.
    pub confirmed_at: UnixMillis,
}

impl Peer {
    /// See [`MemberList::known_at`].
    #[must_use]
    pub fn known_at(mut self, level: Level) -> Self {
        self.list = self.list.known_at(level);
        self
    }
}

/// The consensus timing. It is fixed at `cluster init`, because leases are only safe if all nodes agree on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// Milliseconds between a leader's heartbeats.
    pub heartbeat_ms: u64,
    /// The shortest election timeout in milliseconds.
    pub election_min_ms: u64,
    /// The longest election timeout in milliseconds, which is also the lease duration.
    pub election_max_ms: u64,
}

impl Timing {
    /// A 500 ms heartbeat, a 1-2 s election timeout and a 2 s lease: ten times the worst p99 sync latency measured on a
    /// busy disk. `docs/timing.md` says how to measure other leases.
    pub const STANDARD: Self = Self::of_lease(2000);

    /// Derives the timing from a lease duration in milliseconds.
    pub const fn of_lease(lease_ms: u64) -> Self {
        Self { heartbeat_ms: lease_ms / 4, election_min_ms: lease_ms / 2, election_max_ms: lease_ms }
    }

    /// Returns the lease duration.
    pub const fn lease(&self) -> Duration {
        Duration::from_millis(self.election_max_ms)
    }
}

/// The founding record of a cluster, written by `cluster init`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Found {
    /// The cluster's display name.
    pub cluster: ClusterName,
    /// The name of the cluster's client access point.
    pub cap: Fqdn,
    /// A random number that distinguishes this cluster from any other of the same name.
    pub cluster_id: u128,
    /// The certificate of the founding CA (DER), which may since have been rotated.
    pub ca: Vec<u8>,
    /// The consensus timing.
    pub timing: Timing,
    /// The CAP's floating address, if any.
    pub cap_address: Option<CapAddress>,
    /// The first member, whose id is [`Found::FOUNDER`].
    pub founder: Member,
}

impl Found {
    /// The founder's member ID. Other members get the log index of their `Join` entry, which is never 1: that index is
    /// the first leader's blank entry.
    pub const FOUNDER: MemberId = MemberId::from_number(1);
}

/// A successor CA, with the previous CA's signed endorsement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Succession {
    /// The successor's certificate (DER).
    pub ca: Vec<u8>,
    /// The certificate (DER) in which the previous CA names the successor: see [`crate::authority`].
    pub warrant: Vec<u8>,
}

/// The chain of a cluster's CAs, each endorsed by its predecessor.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaLine {
    /// The oldest retained CA (DER), which may be retired.
    pub first: Vec<u8>,
    /// The successors, oldest first. At most [`crate::authority::SUCCESSIONS_MAX`].
    pub after: Vec<Succession>,
    /// Whether a rotation is in progress. If so, the last two CAs are trusted; otherwise only the last.
    pub rotating: bool,
    /// The position of the last change, in the log of the CAs' cluster.
    pub changed: Position,
}

impl CaLine {
    /// Creates the chain of a cluster that has never rotated its CA.
    pub const fn of(ca: Vec<u8>) -> Self {
        Self { first: ca, after: Vec::new(), rotating: false, changed: Position::new(0, 0) }
    }

    /// Returns all retained CAs, oldest first.
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &[u8]> {
        std::iter::once(self.first.as_slice()).chain(self.after.iter().map(|step| step.ca.as_slice()))
    }

    /// Returns the newest CA, which issues new certificates.
    pub fn newest(&self) -> &[u8] {
        self.after.last().map_or(&self.first, |step| &step.ca)
    }

    /// Returns the outgoing CA during a rotation, or else the newest CA.
    pub fn present(&self) -> &[u8] {
        let skipped = usize::from(self.rotating);
        self.all().rev().nth(skipped).unwrap_or(&self.first)
    }

    /// Returns the incoming CA during a rotation.
    pub fn next(&self) -> Option<&Succession> {
        self.after.last().filter(|_| self.rotating)
    }

    /// Returns the trusted CAs, oldest first.
    pub fn trusted(&self) -> Vec<Vec<u8>> {
        let trusts_previous_ca = self.rotating || planted::is(Bug::RetiredCaCounts);
        let mut trusted: Vec<Vec<u8>> =
            self.all().rev().take(1 + usize::from(trusts_previous_ca)).map(<[u8]>::to_vec).collect();
        trusted.reverse();
        trusted
    }
}
