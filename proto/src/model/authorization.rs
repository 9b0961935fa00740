//! Authorization entries, which allow primaries to replicate to this cluster, and tickets for joining or pairing.

use serde::{Deserialize, Serialize};

use super::{Networks, Quota};
use crate::id::{Fingerprint, PrimaryPattern, StorageName, TrustGroup, UnixMillis};

/// One row of the authorization table (Hyper-V: VMReplicationAuthorizationEntry). The pattern is its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorizationEntry {
    /// The primary server, or the client access point (CAP) of a primary cluster.
    pub primary: PrimaryPattern,
    /// Where replicas created under this entry are stored.
    pub storage: StorageName,
    /// Replicas created under this entry accept data from entries with the same trust group.
    pub trust_group: TrustGroup,
}

/// A partial update of an authorization entry. Fields that are `None` keep the primary's current value.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amendment {
    /// Whether to honor the host paths, programs and devices in the primary's VM definitions.
    pub trusted: Option<bool>,
    /// The storage location.
    pub storage: Option<StorageName>,
    /// The trust group.
    pub trust_group: Option<TrustGroup>,
    /// The primary's disk space quota on each node.
    pub quota: Option<Quota>,
    /// The networks that the primary's VMs may use.
    pub networks: Option<Networks>,
}

/// The operation that a ticket permits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TicketKind {
    /// A node may join this cluster.
    Join {
        /// Whether the node joins as a witness.
        witness: bool,
        /// The member that the node replaces, which is removed.
        replaces: Option<crate::id::NodeName>,
    },
    /// Another cluster may pair with this one.
    Pair,
    /// Like `Pair`, but also authorizes the other cluster to replicate to this cluster.
    PairAndAuthorize,
}

impl TicketKind {
    /// Returns true for a pairing code.
    pub fn pairs(&self) -> bool {
        !matches!(self, Self::Join { .. })
    }
}

/// The cluster's record of a join token or pairing code. A client proves that it knows the secret without sending it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The public ID.
    pub id: u64,
    /// The secret that the HMAC over the TLS exporter is keyed with.
    pub secret: [u8; 32],
    /// The operation that the ticket permits.
    pub kind: TicketKind,
    /// The expiry time.
    pub expires_at: UnixMillis,
    /// The key that redeemed the ticket. Only this key may retry, until the ticket expires.
    pub used_by: Option<Fingerprint>,
}
