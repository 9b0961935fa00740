//! Types for the `storage` commands: the replica files on each host, including those no longer replicated to.

use std::path::PathBuf;

use landfall_proto::id::{NodeName, StorageName, VmId};
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;
use crate::shapes::places::SilentNode;

/// The state of a replica's files on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum StoredState {
    /// The files are in use.
    InUse,
    /// Another host has taken over the replica. The files are deleted automatically after a day.
    Superseded,
    /// Replication has ended. The files remain until `storage remove`.
    Ended,
}

/// A row of `storage list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StoredReplica {
    /// The node that has the files.
    pub node: NodeName,
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's display name, or null if it was not recorded.
    pub name: Option<String>,
    /// The storage location.
    pub storage: StorageName,
    /// The replica's directory.
    pub path: PathBuf,
    /// The disk space that the files use.
    pub bytes: u64,
    /// When the replica last changed, by the node's clock.
    pub unchanged_since: Option<Utc>,
    /// The state of the files.
    pub state: StoredState,
    /// Why the files are still needed, or null if they can be removed.
    pub reason: Option<String>,
}

/// The response to `storage list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageList {
    /// The replicas stored on the site's hosts, largest first.
    pub replicas: Vec<StoredReplica>,
    /// The hosts whose files could not be listed. Run `storage list` on each of them.
    pub not_asked: Vec<NodeName>,
    /// The hosts in `not_asked`, each with the reason.
    #[serde(default)]
    pub silent_nodes: Vec<SilentNode>,
}

/// The disk space at one storage location of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageSpace {
    /// The host.
    pub node: NodeName,
    /// The storage location.
    pub storage: StorageName,
    /// The free space, including the reserve.
    pub free_bytes: u64,
    /// The space that replication leaves free for what VMs write after a failover.
    pub reserve_bytes: u64,
}

impl StorageSpace {
    /// Creates the entry of one storage location.
    pub fn new(node: NodeName, storage: StorageName, free_bytes: u64, reserve_bytes: u64) -> Self {
        Self { node, storage, free_bytes, reserve_bytes }
    }
}

/// The response to `storage remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageRemoved {
    /// The host from which the files were deleted.
    pub node: NodeName,
    /// The VM's UUID.
    pub uuid: VmId,
    /// The deleted directories.
    pub paths: Vec<PathBuf>,
    /// The disk space freed.
    pub freed_bytes: u64,
    /// The IDs of the deleted branches.
    #[serde(default)]
    pub branches: Vec<String>,
    /// The IDs of the failovers whose images were deleted.
    #[serde(default)]
    pub failovers: Vec<String>,
}

/// The request of `storage remove` once the operator has agreed that branches and failover images are deleted too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct StoragePurge {
    /// Reports what would be deleted, without changing anything.
    pub dry_run: bool,
}
