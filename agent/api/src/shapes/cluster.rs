//! The cluster: its members and whether it can decide.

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

/// `cluster init`: founds a cluster with this agent as its only member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterInit {
    /// The cluster's display name.
    pub name: ClusterName,
    /// The name of its client access point; where there is none, the `fqdn` of the node's file is its connection point.
    #[serde(default)]
    pub cap: Option<Fqdn>,
    /// Its own address, which moves with its owner: with its mask, one of each family at most. None where empty.
    #[serde(default)]
    pub cap_address: Vec<HostAddress>,
    /// The interface that has it, on every node whose file names no other one.
    #[serde(default)]
    pub cap_interface: Option<InterfaceName>,
}

/// `cluster join`: makes this agent a member of an existing cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterJoin {
    /// What `token create` printed there.
    pub token: String,
}

impl std::fmt::Debug for ClusterJoin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterJoin { token: <secret> }")
    }
}

/// `cluster leave`: takes the asked agent's node out of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterLeave {
    /// Leave even where the cluster loses its quorum, or the only copy of something.
    #[serde(default)]
    pub force: bool,
    /// How long its replicas may take to be moved away.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The answer of `cluster leave`: the agent belongs to no cluster now, and waits for init or join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterLeft {
    /// The node.
    pub node: NodeName,
    /// The cluster that it has left.
    pub cluster: ClusterName,
    /// The folder with the state that it had as a member, its key included.
    pub set_aside: PathBuf,
    /// What force left to be done.
    pub warnings: Vec<String>,
}

/// `cluster recover`: starts the cluster's next incarnation with the node of the requested agent alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct ClusterRecover {
    /// The operator is sure that the others are gone for good, and knows what is given up.
    #[serde(default)]
    pub yes: bool,
    /// Only say what would be given up.
    #[serde(default)]
    pub dry_run: bool,
}

/// The answer of `cluster recover`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterRecovered {
    /// The node.
    pub node: NodeName,
    /// The cluster.
    pub cluster: ClusterName,
    /// Whether it was done; false where only that was asked.
    pub recovered: bool,
    /// The cluster's incarnation, counted from 0: the one that has started, or would start.
    pub incarnation: u16,
    /// The members that are none any more, or would be.
    pub removed: Vec<NodeName>,
    /// What is given up, a sentence each.
    pub lost: Vec<String>,
    /// What to do afterwards, a sentence each.
    pub next: Vec<String>,
    /// Why it would be refused.
    pub blockers: Vec<ErrorBody>,
}

/// `cluster status`: the cluster as the asked agent sees it. Also the answer of `cluster init` and `cluster join`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ClusterStatus {
    /// The cluster's display name.
    pub cluster: ClusterName,
    /// The name of its client access point.
    pub cap: Fqdn,
    /// The agent that answers.
    pub node: NodeName,
    /// What it is in the cluster.
    pub role: MemberRole,
    /// The agent that owns the CAP now, where this one knows of one.
    pub owner: Option<NodeName>,
    /// The owner's term.
    pub term: Option<Term>,
    /// Whether a majority of the voters has answered this agent within a lease.
    pub quorate: bool,
    /// What the cluster speaks: the lowest level of its members.
    #[serde(default)]
    pub level: Level,
    /// The revision of the settings that this agent has applied.
    pub settings_revision: Revision,
    /// Every member, by id.
    pub members: Vec<MemberStatus>,
    /// The CAP's own address; null where it has none.
    pub cap_address: Option<CapAddressStatus>,
    /// Its CA, and the rotation of it that is under way.
    pub ca: CaStatus,
    /// How many voters can be lost at the same time before the cluster loses its quorum.
    pub tolerates_losses: u32,
    /// What an operator should know, a sentence each: two voters that survive no loss, a clock that is off.
    pub warnings: Vec<String>,
}

/// One member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct MemberStatus {
    /// Its name.
    pub node: NodeName,
    /// Its member id.
    pub id: MemberId,
    /// Whether it votes.
    pub role: MemberRole,
    /// Whether it answers.
    pub state: NodeState,
    /// Its control address.
    pub address: SocketAddr,
    /// Its version of Landfall; null where it has not said so.
    #[serde(default)]
    pub version: Option<String>,
    /// What it speaks: a number that grows with each new form of messages and stored values.
    #[serde(default)]
    pub level: Option<Level>,
}
