//! Types for a site's membership and quorum, its certificate authority (CA), its join tokens and pairing codes, and its
//! broker. The broker is the leader's role of serving primary sites at the client access point (CAP).

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use landfall_proto::Refusal;
use landfall_proto::id::{ClusterName, Fqdn, InterfaceName, MemberId, NodeName, Revision, Term};
use landfall_proto::level::Level;
use landfall_proto::model::HostAddress;
use serde::{Deserialize, Serialize};

use crate::shapes::failure::ErrorBody;
use crate::shapes::node::{MemberRole, NodeState};
use crate::shapes::values::KeyHex;
use crate::shapes::{Utc, WaitSeconds};

/// The request of `cluster init`, which creates a site with this host as its only member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterInit {
    /// The cluster's display name.
    pub name: ClusterName,
    /// The DNS name of the site's client access point (CAP). Defaults to `fqdn` in the configuration file.
    #[serde(default)]
    pub cap: Option<Fqdn>,
    /// Optional floating IP addresses that follow the leader, with prefix lengths. At most one per address family.
    #[serde(default)]
    pub cap_address: Vec<HostAddress>,
    /// The interface for the floating addresses. A host's configuration file can override it.
    #[serde(default)]
    pub cap_interface: Option<InterfaceName>,
}

/// The request of `cluster join`, which adds this host to an existing site.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterJoin {
    /// The token that `token create` printed on a member of the site.
    pub token: String,
}

impl fmt::Debug for ClusterJoin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterJoin { token: <secret> }")
    }
}

/// The request of `cluster leave`, which removes this host from its site.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterLeave {
    /// Leaves even if the site would lose its quorum or the only copy of some data.
    #[serde(default)]
    pub force: bool,
    /// How long to wait for the host's replicas to move to other hosts.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `cluster leave`. The agent now waits for `cluster init` or `cluster join`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterLeft {
    /// The host that left.
    pub node: NodeName,
    /// The site that the host left.
    pub cluster: ClusterName,
    /// The directory in which the host's former state, including its key, was saved.
    pub set_aside: PathBuf,
    /// The cleanup that remains to be done because `force` was used.
    pub warnings: Vec<String>,
}

/// The request of `cluster recover`, which starts a new incarnation of the site with only this host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterRecover {
    /// Confirms that the other hosts are permanently lost, and accepts the consequences.
    #[serde(default)]
    pub yes: bool,
    /// Reports what would be lost, without changing anything.
    #[serde(default)]
    pub dry_run: bool,
}

/// The response to `cluster recover`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterRecovered {
    /// The surviving host.
    pub node: NodeName,
    /// The site's name.
    pub cluster: ClusterName,
    /// Whether the site was recovered. False for a dry run.
    pub recovered: bool,
    /// The site's new incarnation. Incarnations start at 0 and increase with each recovery.
    pub incarnation: u16,
    /// The hosts that were, or would be, removed from the site.
    pub removed: Vec<NodeName>,
    /// Descriptions of what the recovery loses.
    pub lost: Vec<String>,
    /// The steps to take after the recovery.
    pub next: Vec<String>,
    /// The errors that would prevent the recovery.
    pub blockers: Vec<ErrorBody>,
}

/// The site as seen by the responding agent. Returned by `cluster status`, `cluster init` and `cluster join`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterStatus {
    /// The cluster's display name.
    pub cluster: ClusterName,
    /// The DNS name of the site's client access point (CAP).
    pub cap: Fqdn,
    /// The responding host.
    pub node: NodeName,
    /// The responding host's role in consensus.
    pub role: MemberRole,
    /// The site's leader, if known.
    pub owner: Option<NodeName>,
    /// The leader's term.
    pub term: Option<Term>,
    /// Whether a majority of the voters has responded to this agent within one lease period.
    pub quorate: bool,
    /// The site's format version, which is the lowest level among its members.
    #[serde(default)]
    pub level: Level,
    /// The revision of the settings that this agent has applied.
    pub settings_revision: Revision,
    /// All members, sorted by ID.
    pub members: Vec<MemberStatus>,
    /// The CAP's floating IP address, or null if none is configured.
    pub cap_address: Option<CapAddressStatus>,
    /// The site's CA, and any rotation in progress.
    pub ca: CaStatus,
    /// How many voters can be lost at the same time before the cluster loses its quorum.
    pub tolerates_losses: u32,
    /// Warnings for the operator, for example about clock skew or too few voters.
    pub warnings: Vec<String>,
}

/// One member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MemberStatus {
    /// The host's name.
    pub node: NodeName,
    /// The host's member ID.
    pub id: MemberId,
    /// The host's role in consensus.
    pub role: MemberRole,
    /// Whether the host is reachable.
    pub state: NodeState,
    /// The host's control address.
    pub address: SocketAddr,
    /// The host's Landfall version, or null if it has not reported one.
    #[serde(default)]
    pub version: Option<String>,
    /// The host's format version, which increases with each new format of messages or stored values.
    #[serde(default)]
    pub level: Option<Level>,
}

/// The request of `cluster rotate-ca`, which replaces the site's CA.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterRotateCa {
    /// Reports what would be done and what prevents it, without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// Finishes the current rotation without waiting for hosts and peers that have not switched.
    #[serde(default)]
    pub finish: bool,
    /// How long to wait for the old CA to be retired.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `cluster rotate-ca`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterRotation {
    /// The site's name.
    pub cluster: ClusterName,
    /// Whether anything was changed. False for a dry run.
    pub rotated: bool,
    /// The current state of the site's CAs.
    pub ca: CaStatus,
    /// Hosts that did not, or would not, receive the new CA's key. They request it when they reconnect.
    pub missed: Vec<NodeName>,
    /// One message for each host or peer that the rotation left behind, with instructions for fixing it.
    pub given_up: Vec<String>,
}

/// The cluster's CAs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CaStatus {
    /// The fingerprint of the current CA. During a rotation, this is the old CA.
    pub present: KeyHex,
    /// The rotation in progress, if any.
    pub rotation: Option<CaRotation>,
}

/// A CA rotation in progress, during which both CAs are trusted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CaRotation {
    /// The fingerprint of the new CA.
    pub next: KeyHex,
    /// When the rotation started.
    pub begun_at: Utc,
    /// The deadline at which the old CA is retired, even if some hosts or peers have not switched.
    pub ends_by: Utc,
    /// Hosts that have a certificate from the new CA.
    pub renewed: Vec<NodeName>,
    /// Hosts that do not yet have a certificate from the new CA.
    pub waits_for_nodes: Vec<NodeName>,
    /// Peers that have committed the new CA.
    pub followed: Vec<Fqdn>,
    /// Peers that have not yet committed the new CA.
    pub waits_for_peers: Vec<Fqdn>,
}

/// The response to `broker status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BrokerStatus {
    /// The name of the client access point.
    pub cap: Fqdn,
    /// The site's leader, or null if there is none.
    pub owner: Option<NodeName>,
    /// When the leader took over, by its own clock.
    pub owner_since: Option<Utc>,
    /// The leader's term: the log position of its claim, used as a fencing token.
    pub term: Option<Term>,
    /// The CAP's floating IP address, or null if none is configured.
    pub address: Option<IpAddr>,
    /// The full status of the floating IP address, or null if none is configured.
    pub cap_address: Option<CapAddressStatus>,
}

/// The request of `broker move`, which makes another host the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BrokerMove {
    /// The new leader.
    pub to: NodeName,
}

/// The response to `broker move`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BrokerMoved {
    /// The name of the client access point.
    pub cap: Fqdn,
    /// The new leader.
    pub owner: NodeName,
    /// The new leader's term.
    pub term: Term,
    /// An upper bound on the time without a leader: from when the old leader stopped until it learned that the new one
    /// was active. 0 if the host was already the leader.
    pub gap_ms: u64,
}

/// The CAP's floating IP address, as seen by the responding agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CapAddressStatus {
    /// The addresses with their prefix lengths, at most one per address family.
    pub addresses: Vec<HostAddress>,
    /// The control port on which the leader listens at these addresses.
    pub port: u16,
    /// The interface to which the responding host assigns the addresses while it is the leader.
    pub interface: InterfaceName,
    /// The host that currently has the addresses, or null if none does.
    pub holder: Option<NodeName>,
    /// Why the leader does not have the addresses.
    pub fault: Option<String>,
    /// The link-layer address of another host that uses the same IP address.
    pub foreign: Option<String>,
}

/// The default lifetime of a join token or pairing code: one hour.
pub const TTL_DEFAULT_SECONDS: u64 = 3600;

/// The maximum lifetime of a token or code: one week. Such secrets end up on paper or in chats, so they must expire.
pub const TTL_MAX_SECONDS: u64 = 7 * 24 * 3600;

/// Returns the requested lifetime in seconds, or the default. Fails if it is out of range.
pub fn ttl(seconds: Option<u64>) -> Result<u64, Refusal> {
    match seconds.unwrap_or(TTL_DEFAULT_SECONDS) {
        seconds @ 1..=TTL_MAX_SECONDS => Ok(seconds),
        other => Err(Refusal::invalid(
            "ttl_seconds",
            &other.to_string(),
            "specify a lifetime of 1 second to 7 days (604800)",
        )),
    }
}

/// The public ID of a token or code. Written as 16 hex digits, since some JSON parsers lack 64-bit integers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(try_from = "String", into = "String")]
pub struct TokenId(pub u64);

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for TokenId {
    type Err = Refusal;
    fn from_str(text: &str) -> Result<Self, Refusal> {
        let is_valid_hex = text.len() == 16 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_valid_hex.then(|| u64::from_str_radix(text, 16).ok()).flatten().map(Self).ok_or_else(|| {
            Refusal::invalid("id", text, "specify the token's ID, the 16 hex digits shown by `landfall token list`")
        })
    }
}

impl TryFrom<String> for TokenId {
    type Error = Refusal;
    fn try_from(text: String) -> Result<Self, Refusal> {
        text.parse()
    }
}

impl From<TokenId> for String {
    fn from(id: TokenId) -> Self {
        id.to_string()
    }
}

/// The request of `token create`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct TokenCreate {
    /// Whether the host joins as a witness.
    #[serde(default)]
    pub witness: bool,
    /// The lifetime of the token. Defaults to [`TTL_DEFAULT_SECONDS`].
    #[serde(default)]
    pub ttl_seconds: Option<u64>,
    /// The member that the joining node replaces, under the same name; that member is removed.
    #[serde(default)]
    pub replaces: Option<NodeName>,
}

/// The response to `token create`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokenCreated {
    /// The token, for `cluster join`. It is a secret, and cannot be shown again.
    pub token: String,
    /// When the token expires.
    pub expires_at: Utc,
    /// The ID that `token list` and `token revoke` use.
    pub id: TokenId,
}

/// The purpose of a token or code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum TokenKind {
    /// Lets a host join this site.
    Join,
    /// Lets a witness join this site.
    JoinWitness,
    /// Lets another site pair with this site.
    Pair,
    /// Lets another site pair with this site and replicate to it.
    PairAndAuthorize,
}

/// A row of `token list`: tokens and codes that have not expired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokenStatus {
    /// The token's public ID.
    pub id: TokenId,
    /// The token's purpose.
    pub kind: TokenKind,
    /// The member that the joining node replaces.
    pub replaces: Option<NodeName>,
    /// When the token expires.
    pub expires_at: Utc,
    /// The key that used the token. Only this key may use the token again.
    pub used_by: Option<KeyHex>,
}

/// The response to `token revoke`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TokenRevoked {
    /// The revoked token or code.
    pub id: TokenId,
}
