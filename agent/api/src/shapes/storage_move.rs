//! Types for `vm move --storage`, which moves a replica to another storage location.

use landfall_proto::id::{NodeName, StorageName, VmId};
use serde::{Deserialize, Serialize};

use super::WaitSeconds;

/// The request of `vm move --storage`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmStorageMove {
    /// The destination. The replica's present location cancels a move in progress.
    pub storage: StorageName,
    /// The replica host. The request is refused if the replica is on another.
    #[serde(default)]
    pub to: Option<NodeName>,
    /// How long to wait until every copy has moved.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

impl VmStorageMove {
    /// Creates a request that does not wait.
    pub fn new(storage: StorageName) -> Self {
        Self { storage, to: None, wait_seconds: None }
    }
}

/// The response to `vm move --storage`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmStorageMoved {
    /// The VM's UUID.
    pub uuid: VmId,
    /// Whether every copy of the replica is in the requested location.
    pub finished: bool,
    /// A description of what has happened.
    pub summary: String,
    /// What the operator should know about the new location.
    pub warnings: Vec<String>,
}

impl VmStorageMoved {
    /// Creates a response without warnings.
    pub fn new(uuid: VmId, finished: bool, summary: String) -> Self {
        Self { uuid, finished, summary, warnings: Vec::new() }
    }
}
