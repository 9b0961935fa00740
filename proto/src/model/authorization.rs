//! Who may replicate into this cluster, and who may join or pair with it.

use serde::{Deserialize, Serialize};

use super::{Networks, Quota};
use crate::id::{Fingerprint, PrimaryPattern, StorageName, TrustGroup, UnixMillis};

/// One row of the authorization table (Hyper-V: VMReplicationAuthorizationEntry). The pattern is its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorizationEntry {
    /// The primary server, or the CAP of a primary cluster.
    pub primary: PrimaryPattern,
    /// Where replicas created under this entry are stored.
    pub storage: StorageName,
    /// Replicas created under this entry accept data from entries with the same trust group.
    pub trust_group: TrustGroup,
}

/// A change of an entry. What it does not name stays as the primary has it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Amendment {
    /// Whether the paths, programs and devices in its VMs' definitions are used here.
    pub trusted: Option<bool>,
    /// The storage location.
    pub storage: Option<StorageName>,
    /// The trust group.
    pub trust_group: Option<TrustGroup>,
    /// Its room on each node.
    pub quota: Option<Quota>,
    /// The networks for its VMs.
    pub networks: Option<Networks>,
}

/// What a ticket admits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TicketKind {
    /// A node may join this cluster.
    Join {
        /// As a witness.
        witness: bool,
        /// In place of the member of this name, which is removed.
        replaces: Option<crate::id::NodeName>,
    },
    /// Another cluster may pair with this one.
    Pair,
    /// The same, and that cluster may then replicate here.
    PairAndAuthorize(crate::level::Form<4>),
}

impl TicketKind {
    /// Whether it is a pairing code.
    pub fn pairs(&self) -> bool {
        !matches!(self, Self::Join { .. })
    }
}

/// A join token or a pairing code as the cluster remembers it. Its secret proves possession and is never sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The public part.
    pub id: u64,
    /// The secret that the HMAC over the TLS exporter is keyed with.
    pub secret: [u8; 32],
    /// What it admits.
    pub kind: TicketKind,
    /// Past this time it admits nothing.
    pub expires_at: UnixMillis,
    /// The key that used it: that key alone may ask again, until the ticket expires.
    pub used_by: Option<Fingerprint>,
}
