//! Types for the `peer` commands. A peer is a site that is paired with this site.

use std::fmt;
use std::net::SocketAddr;

use landfall_proto::display::format_size;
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

impl fmt::Debug for PeerAccept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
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

/// A primary site's use of its quota. The quota applies to each host, so this is the use on the host that stores most.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct QuotaUse {
    /// The quota.
    pub quota_bytes: u64,
    /// The disk space that the site's replicas use or have reserved on that host.
    pub used_bytes: u64,
    /// The host, or null if the site has no replica here.
    pub node: Option<NodeName>,
}

impl QuotaUse {
    /// Returns the used share of the quota, rounded down. A quota of 0 is full.
    pub fn percent(&self) -> u64 {
        self.used_bytes.saturating_mul(100).checked_div(self.quota_bytes).unwrap_or(100)
    }
}

impl fmt::Display for QuotaUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} ({}%)", format_size(self.used_bytes), format_size(self.quota_bytes), self.percent())?;
        self.node.iter().try_for_each(|node| write!(f, " on {node}"))
    }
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

/// The request of `peer remove --delete-replicas`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PeerPurge {
    /// The site's name or CAP. A site that is no longer paired is known only by its CAP.
    pub site: String,
    /// Reports what would be deleted, without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// The site's name or CAP, as confirmation.
    #[serde(default)]
    pub name: Option<String>,
    /// Confirms without the name.
    #[serde(default)]
    pub yes: bool,
}

/// The response to `peer remove --delete-replicas` or its dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PeerPurged {
    /// The site's CAP.
    pub cap: Fqdn,
    /// The site's name, or its CAP if the name is no longer known.
    pub name: String,
    /// Whether this was a dry run.
    pub dry_run: bool,
    /// The site's VMs that had a replica or files here, sorted by name.
    pub vms: Vec<NamedVm>,
    /// The branches, failover images and held points of these VMs, which may be the only copy of their data.
    pub held: Vec<String>,
    /// The disk space freed on all hosts.
    pub freed_bytes: u64,
    /// What could not be listed or deleted, and why. The removal is complete only if this is empty.
    pub remaining: Vec<String>,
}

impl PeerPurged {
    /// Creates a response that lists nothing yet.
    pub fn new(cap: Fqdn, name: String, dry_run: bool) -> Self {
        Self { cap, name, dry_run, vms: Vec::new(), held: Vec::new(), freed_bytes: 0, remaining: Vec::new() }
    }
}
