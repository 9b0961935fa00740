//! Messages of `landfall-join/1`, with which an untrusted node proves that it knows the secret of a ticket (a join
//! token or pairing code).
//!
//! The client's TLS certificate is self-signed. The server's certificate chains to the CA whose fingerprint is in the
//! token. The proof is an HMAC over the TLS exporter, so it cannot be replayed on another connection and the secret is
//! never sent.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use crate::id::{Fingerprint, MemberId, NodeName, UnixMillis};
use crate::level::Since;
use crate::message::ca::CaKey;
use crate::model::{CaLine, External, Found, HostPort, MemberList, Peer};
use crate::refusal::Refusal;

/// A request of a node or cluster that is not trusted yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The ticket's public ID.
    pub ticket: u64,
    /// HMAC-SHA256, keyed with the ticket's secret, over the TLS exporter of this connection.
    pub proof: [u8; 32],
    /// The requested operation.
    pub ask: Ask,
}

/// The operation that a `JoinRequest` asks for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ask {
    /// Join the cluster as a member.
    Member {
        /// The joining node's name.
        node: NodeName,
        /// The configured name for the node's certificate. Defaults to the node's name in the CAP's domain.
        fqdn: Option<crate::id::Fqdn>,
        /// The key to issue the certificate for (SubjectPublicKeyInfo, DER).
        public_key: Vec<u8>,
        /// The node's control address.
        control: SocketAddr,
        /// The node's data address.
        data: SocketAddr,
        /// Whether the node is configured as a witness.
        witness: bool,
    },
    /// Pair the two clusters.
    Pair {
        /// The requesting cluster.
        peer: Box<Peer>,
    },
}

/// The answer to a [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinAnswer {
    /// The node was admitted as a member.
    Member(Box<Welcome>),
    /// The clusters are paired. Describes the responding cluster.
    Paired(Box<Peer>),
    /// This agent cannot issue certificates or commit. Retry at one of these addresses.
    Elsewhere(Vec<SocketAddr>),
    /// The request was rejected. Nothing was changed.
    Refused(Refusal),
}

/// The identity and cluster state that a new member needs to start.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// The new member's ID.
    pub member: MemberId,
    /// The new member's DER-encoded certificate.
    pub certificate: Vec<u8>,
    /// The parameters from `cluster init`: the first CA, the CAP and the timing.
    pub found: Found,
    /// The member list, including the new member.
    pub members: MemberList,
    /// The cluster's CAs.
    pub line: CaLine,
    /// The private keys of the active CAs, oldest first. Empty for a witness, which may not issue certificates.
    pub ca_keys: Vec<CaKey>,
}

/// The decoded contents of a join token (`landfall-join-...`) or a pairing code (`landfall-pair-...`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The ticket's public ID.
    pub ticket: u64,
    /// The secret.
    pub secret: [u8; 32],
    /// The fingerprint of the CA that the server's certificate must chain to.
    pub ca: Fingerprint,
    /// The name of the cluster's client access point (CAP).
    pub cap: crate::id::Fqdn,
    /// Agents to ask, at most [`INVITATION_AGENTS`].
    pub agents: Vec<SocketAddr>,
    /// The expiry time.
    pub expires_at: UnixMillis,
    /// The external addresses of `agents`, in the same order. Empty if they have none.
    pub outside: Since<4, Vec<External>>,
}

/// The ticket ID of a request that needs no ticket, because the caller's TLS key is already on a member list. Real
/// ticket IDs are random and never have this value.
pub const BY_KEY: u64 = 0;

impl Invitation {
    /// Creates an invitation without a secret, for a node whose key the cluster `cap` already knows.
    pub fn by_key(cap: crate::id::Fqdn, ca: Fingerprint, address: SocketAddr) -> Self {
        let expires_at = UnixMillis(u64::MAX);
        Self { ticket: BY_KEY, secret: [0; 32], ca, cap, agents: vec![address], expires_at, outside: Since::default() }
    }

    /// Like [`Invitation::by_key`], but `address` may be a host name.
    pub fn by_key_at(cap: crate::id::Fqdn, ca: Fingerprint, address: HostPort) -> Self {
        if let Some(address) = address.address() {
            return Self::by_key(cap, ca, address);
        }
        let unspecified = SocketAddr::from(([0; 4], address.port()));
        let outside = Since(vec![External { address: Some(address), ..External::default() }]);
        Self { outside, ..Self::by_key(cap, ca, unspecified) }
    }

    /// Returns the external addresses of `agent`.
    pub fn outside_of(&self, agent: SocketAddr) -> External {
        let entry = self.agents.iter().zip(&self.outside.0).find(|(listed, _)| **listed == agent);
        entry.map(|(_, outside)| outside.clone()).unwrap_or_default()
    }
}

/// The maximum number of addresses in an invitation, including the CAP's. Enough for one agent to be up, and few enough
/// for the text to fit three terminal lines.
pub const INVITATION_AGENTS: usize = 5;
