//! `storage`: which replicas have files on the nodes, also those that have ended.

use std::path::PathBuf;

use landfall_proto::id::{NodeName, StorageName, VmId};
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;
use crate::shapes::places::SilentNode;

/// How the files of a replica stand.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum StoredState {
    /// Somebody needs them.
    InUse,
    /// Another node has taken the replica over: they are removed automatically a day later.
    Superseded,
    /// The replication has ended: only `storage remove` removes them.
    Ended,
}

/// A row of `storage list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StoredReplica {
    /// The node that has the files.
    pub node: NodeName,
    /// The VM.
    pub uuid: VmId,
    /// Its name: data only; null where it was not written down.
    pub name: Option<String>,
    /// The storage location.
    pub storage: StorageName,
    /// The folder.
    pub path: PathBuf,
    /// What the files take of the disk.
    pub bytes: u64,
    /// When the replica last changed, by the node's clock.
    pub unchanged_since: Option<Utc>,
    /// How they stand.
    pub state: StoredState,
    /// Why they stay; null where they can be removed.
    pub reason: Option<String>,
}

/// `storage list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageList {
    /// The replicas with files on the nodes of the cluster, the largest first.
    pub replicas: Vec<StoredReplica>,
    /// Nodes that store replicas, too, and whose files are not listed: each answers the same command for itself.
    pub not_asked: Vec<NodeName>,
    /// The same nodes, each with the reason.
    #[serde(default)]
    pub silent_nodes: Vec<SilentNode>,
}

/// The answer of `storage remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageRemoved {
    /// The node.
    pub node: NodeName,
    /// The VM.
    pub uuid: VmId,
    /// The folders that are gone.
    pub paths: Vec<PathBuf>,
    /// What they took of the disk.
    pub freed_bytes: u64,
}
