//! Members of this cluster, and the clusters it is paired with.

use std::net::SocketAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::ca_history::CaLine;
use super::cap_address::CapAddress;
use super::external::External;
use crate::id::{ClusterName, Fingerprint, Fqdn, MemberId, NodeName, Position, UnixMillis};
use crate::level::{Level, Since};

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
    /// busy disk. `docs/timing.md` has measurements for other leases.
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
