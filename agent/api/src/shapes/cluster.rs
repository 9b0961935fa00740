//! Types for the `cluster` commands: a site's membership and quorum.

use std::net::SocketAddr;
use std::path::PathBuf;

use landfall_proto::id::{ClusterName, Fqdn, InterfaceName, MemberId, NodeName, Revision, Term};
use landfall_proto::level::Level;
use landfall_proto::model::HostAddress;
use serde::{Deserialize, Serialize};

use crate::shapes::WaitSeconds;
use crate::shapes::ca::CaStatus;
use crate::shapes::cap_address::CapAddressStatus;
use crate::shapes::failure::ErrorBody;
use crate::shapes::node::{MemberRole, NodeState};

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

impl std::fmt::Debug for ClusterJoin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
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
