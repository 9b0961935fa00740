//! The status that a node publishes about itself through gossip.
//!
//! The status is a small JSON document, so that nodes of different versions can parse it.

use std::collections::BTreeMap;

use landfall_proto::id::{MemberId, Position, Revision, StorageName};
use landfall_proto::level::Level;
use serde::{Deserialize, Serialize};

use crate::decide::cluster::duplicate_keys::DuplicateKey;
use crate::decide::cluster::flapping::QuarantineReport;
use crate::decide::cluster::rollback::LogLoss;
use crate::decide::replica_host::storage_limits::StorageLimits;
use crate::decide::site::capacity::NodeCapacity;

/// Longer status documents are ignored. A normal one has a few hundred bytes.
pub(super) const FACTS_MAX_BYTES: usize = 16 * 1024;

/// Free space is rounded down to a multiple of this size, so that ordinary writes do not cause constant gossip.
const FREE_SPACE_STEP_BYTES: u64 = 16 * 1024 * 1024;

/// The status that a node reports about itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Facts {
    /// The state of the node's VM service.
    pub vm_service: VmServiceFacts,
    /// The node's storage locations.
    pub storage: Vec<StorageFacts>,
    /// The settings revision that the node's VM service has acknowledged.
    pub settings_revision: Revision,
    /// The last consensus log position that the node has applied.
    pub applied: Position,
    /// The number of replicas that the node receives.
    pub replicas: u32,
    /// The Landfall version that the node runs.
    pub version: String,
    /// The protocol level that the node supports. Versions that omit this field support only the first level.
    #[serde(default)]
    pub level: Level,
    /// The state of the site's floating IP address on this node.
    #[serde(default)]
    pub cap_address: CapAddressFacts,
    /// The members that the node considers lost. Only the leader probes members and sets this field.
    #[serde(default)]
    pub lost: Vec<MemberId>,
    /// Keys of other nodes that this node has seen in use at two addresses.
    #[serde(default)]
    pub twins: Vec<DuplicateKey>,
    /// The entries that the node's consensus log has lost, if the log was rolled back.
    #[serde(default)]
    pub rolled_back: Option<LogLoss>,
    /// The members in quarantine. Only the leader sets this field.
    #[serde(default)]
    pub quarantined: Vec<QuarantineReport>,
    /// The resources that the node offers for running VMs of other sites.
    #[serde(default)]
    pub offer: Option<NodeCapacity>,
    /// The largest disk size for which the node has precomputed the hashes of empty space, or `None` if that failed.
    #[serde(default)]
    pub zeroes_bytes: Option<u64>,
    /// The maximum file size at each storage location.
    #[serde(default)]
    pub largest_files: BTreeMap<StorageName, u64>,
    /// The other limits of the storage locations that have any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub storage_limits: BTreeMap<StorageName, StorageLimits>,
}

/// The state of the floating IP address of the site's client access point (CAP) on one node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct CapAddressFacts {
    /// Whether the address is assigned to this node.
    pub held: bool,
    /// The error that prevents this node from taking the address.
    pub fault: Option<String>,
    /// The MAC address of another machine that is using the address.
    pub foreign: Option<String>,
    /// The error that prevents the address from being announced on the network.
    pub unannounced: Option<String>,
}

/// The state of a node's VM service.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct VmServiceFacts {
    /// `running`, `stopped`, `degraded` or `none`.
    pub state: String,
    /// The reason why the service is not running.
    pub reason: Option<String>,
}

/// One storage location of a node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StorageFacts {
    /// The name of the storage location.
    pub name: StorageName,
    /// Bytes free, rounded down.
    pub free_bytes: u64,
    /// The error that makes the location unusable.
    pub fault: Option<String>,
}

impl StorageFacts {
    /// Creates the status of a storage location, rounding `free_bytes` down.
    pub fn new(name: StorageName, free_bytes: u64, fault: Option<String>) -> Self {
        Self { name, free_bytes: free_bytes / FREE_SPACE_STEP_BYTES * FREE_SPACE_STEP_BYTES, fault }
    }
}

impl Facts {
    /// Parses another node's status. Returns `None` for invalid input, which is harmless because gossip is only a hint.
    pub fn parse(text: &str) -> Option<Self> {
        (text.len() <= FACTS_MAX_BYTES).then(|| serde_json::from_str(text).ok()).flatten()
    }
}
