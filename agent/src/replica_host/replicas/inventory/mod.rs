//! Tracks the replica folders and VM images stored on this node, and deletes superseded replica files.

pub mod files;
mod folder_import;
pub(crate) mod image_sizes;
pub mod leftovers;
pub mod records;
pub(crate) mod unreplicated_images;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::replica_record::ReplicaRecord;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;

use crate::node::Node;
use crate::replica_host::replicas::stores::Stores;

/// The record that a folder is known to have.
type Written = Option<(PathBuf, ReplicaRecord)>;

/// Lists, imports and records the replica folders on this node.
#[derive(Clone)]
pub struct Inventory {
    node: Node,
    stores: Arc<Stores>,
    /// The last record of each replica on this host. Each has a lock, so that a hung disk delays only its own replicas.
    records: Arc<Mutex<BTreeMap<VmId, Arc<AsyncMutex<Written>>>>>,
}

impl Inventory {
    pub(super) fn new(stores: &Arc<Stores>) -> Self {
        Self { node: stores.node.clone(), stores: Arc::clone(stores), records: Arc::default() }
    }
}
