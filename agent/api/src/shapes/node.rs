//! Types for the `node` commands: a site's hosts and their state as reported by gossip.

use std::net::SocketAddr;
use std::path::PathBuf;

use landfall_proto::id::{Fqdn, MemberId, NodeName, Position, Revision, StorageName, VmId};
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;
use crate::shapes::values::KeyHex;
use crate::shapes::vm::NamedVm;

/// A host's role in the site's consensus.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    /// Votes and can become the leader.
    Voter,
    /// Replicates the log without voting, and can store replicas.
    Learner,
    /// Votes and stores the log, but hosts no VMs and never serves the CAP.
    Witness,
}

/// Whether a host is reachable. `drained` is committed state, and the others are hints from gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// The host is reachable.
    Up,
    /// The host's heartbeats are late.
    Suspect,
    /// The host is presumed to have failed.
    Down,
    /// The host accepts no new replicas.
    Drained,
}

/// The state of a host's VM service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum VmServiceState {
    /// The service is working.
    Running,
    /// The service has not reported for four seconds.
    Stopped,
    /// The service is partly working. `vm_service_reason` has the details.
    Degraded,
    /// The host is a witness and has no VM service.
    None,
}

/// A row of `node list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeStatus {
    /// The host's name.
    pub node: NodeName,
    /// The host's member ID.
    pub id: MemberId,
    /// The host's role in consensus.
    pub role: MemberRole,
    /// Whether the host is reachable.
    pub state: NodeState,
    /// The state of the host's VM service.
    pub vm_service: VmServiceState,
    /// Why the VM service is stopped or degraded.
    pub vm_service_reason: Option<String>,
    /// The latest settings revision that the host's VM service is known to have applied.
    pub settings_revision: Option<Revision>,
    /// The number of replicas on the host.
    pub replicas: u32,
    /// The free space across all of the host's storage locations, or null if unknown.
    pub free_bytes: Option<u64>,
    /// The host's quarantine, or null if it is not quarantined.
    pub quarantine: Option<NodeQuarantine>,
}

/// A period in which a host that keeps failing and returning gets no new replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeQuarantine {
    /// Why the host is quarantined.
    pub reason: String,
    /// When the quarantine ends if the host stays up. Null while the host is unreachable.
    pub until: Option<Utc>,
}

/// The response to `node show`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeDetail {
    /// The fields that `node list` also shows.
    #[serde(flatten)]
    pub status: NodeStatus,
    /// The DNS name in the host's certificate.
    pub fqdn: Fqdn,
    /// The fingerprint of the host's key.
    pub key: KeyHex,
    /// The host's control address.
    pub address: SocketAddr,
    /// The host's data address.
    pub data_address: SocketAddr,
    /// The Landfall version that the host reports.
    pub version: Option<String>,
    /// The last applied log position that the host reports.
    pub applied: Option<Position>,
    /// The storage locations that the host reports.
    pub storage: Vec<FreeSpace>,
}

/// The free space at one of a host's storage locations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[cfg_attr(feature = "schema", schemars(rename = "StorageRoom"))]
pub struct FreeSpace {
    /// The name of the storage location.
    pub name: StorageName,
    /// The location's directory, or null if only the free space is known.
    pub path: Option<PathBuf>,
    /// The free space in bytes.
    pub free_bytes: u64,
    /// Why the location is currently unusable.
    pub fault: Option<String>,
}

/// The response to `node drain` and `node restore`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeDrained {
    /// The host's name.
    pub node: NodeName,
    /// The host's member ID.
    pub id: MemberId,
    /// The host's current state, which is `drained` if it is drained and reachable.
    pub state: NodeState,
    /// Whether the host is still the leader. A drain also moves leadership away.
    pub owner: bool,
    /// The replicas that are still on the host.
    pub remaining: Vec<RemainingReplica>,
    /// Whether the host can be powered off: all its replicas continue on other hosts, it runs no VMs, and the site
    /// keeps quorum without it.
    #[serde(default)]
    pub may_be_off: bool,
    /// The VMs running on the host, which a drain does not move. Null if the host is unreachable.
    #[serde(default)]
    pub running: Option<Vec<NamedVm>>,
}

/// A replica that a drained node still has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RemainingReplica {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name.
    pub name: String,
    /// Why the replica cannot be moved, or null if it will be moved in turn.
    pub stays: Option<String>,
    /// Another host that receives the replica and has all acknowledged data, making this copy redundant. Null if none.
    #[serde(default)]
    pub kept_by: Option<NodeName>,
}

/// The response to `node remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodeRemoved {
    /// The removed node.
    pub node: NodeName,
    /// The host's member ID, which is never reused.
    pub id: MemberId,
}
