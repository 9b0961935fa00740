//! Types for the `peer` commands. A peer is a site that is paired with this site.

use std::net::SocketAddr;

use landfall_proto::id::{ClusterName, Fqdn, NodeName, Position};
use landfall_proto::level::Level;
use serde::{Deserialize, Serialize};

use crate::shapes::values::KeyHex;
use crate::shapes::vm::{Health, NamedVm};
use crate::shapes::{Utc, WaitSeconds};

/// The request of `peer invite`, which creates a pairing code.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PeerInvite {
    /// The lifetime of the code. Defaults to [`crate::shapes::cluster::TTL_DEFAULT_SECONDS`].
    #[serde(default)]
    pub ttl_seconds: Option<u64>,
}

/// The response to `peer invite`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PeerInvited {
    /// The secret code to pass to `peer accept` at the other site.
    pub code: String,
    /// When the code expires.
    pub expires_at: Utc,
}

/// The request of `peer accept`, which pairs with the site that created the code.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PeerAccept {
    /// The code that `peer invite` printed at the other site.
    pub code: String,
    /// How long to wait for the sites to exchange their member lists.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

impl std::fmt::Debug for PeerAccept {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PeerAccept { code: <secret> }")
    }
}

/// A row of `peer list`, and the response to `peer accept`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PeerStatus {
    /// The peer's client access point (CAP), which identifies it.
    pub cap: Fqdn,
    /// The peer's display name.
    pub cluster: ClusterName,
    /// `warning` if the peer's member list is over a day old. Its hosts may then only exchange member lists.
    pub health: Health,
    /// Why `health` is not normal.
    pub health_reasons: Vec<String>,
    /// The fingerprint of the CA that is pinned for the peer. During a rotation, this is the new CA.
    pub ca_key: KeyHex,
    /// The version of the member list, as a position in the peer's log.
    pub position: Position,
    /// When one of the peer's hosts last confirmed the member list.
    pub confirmed_at: Utc,
    /// The peer's hosts.
    pub members: Vec<PeerMember>,
    /// When all of the peer's hosts became unreachable from this host. Omitted while any is reachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_since: Option<Utc>,
}

/// The format version of a paired site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PeerLevel {
    /// The lowest level among the peer's hosts, as of its latest member list.
    pub level: Level,
}

impl PeerLevel {
    /// Creates the response.
    pub fn new(level: Level) -> Self {
        Self { level }
    }
}

/// A host of a paired site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PeerMember {
    /// The host's name.
    pub node: NodeName,
    /// The host's control address.
    pub address: SocketAddr,
    /// The host's external (NAT) control address, if any, which other sites try first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outside: Option<landfall_proto::model::HostPort>,
    /// The host's TCP fallback port, if any, for networks that block UDP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tcp_port: Option<u16>,
    /// Whether the host is a witness.
    pub witness: bool,
    /// The host's fully qualified name, as shown by `doctor`.
    #[serde(default)]
    pub fqdn: Option<Fqdn>,
}

/// The response to `peer remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PeerRemoved {
    /// The removed peer.
    pub cap: Fqdn,
    /// The VMs whose replication to or from the peer has stopped.
    pub stopped: Vec<NamedVm>,
}
