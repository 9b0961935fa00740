//! Disk space for replicas: reservations for incoming data, quotas, the failover reserve, merges and write errors.

pub(super) mod journals;
mod kept_points;
pub(super) mod merge;
pub(crate) mod meter;
mod prune;
mod quotas;
mod staging_faults;

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_replica::folder::reclaim::MergeSizes;
use parking_lot::Mutex;

use crate::node::Node;
use crate::replica_host::replicas::stores::Stores;

/// Measures, reserves and frees the disk space of replicas.
#[derive(Clone)]
pub struct Space {
    node: Node,
    stores: Arc<Stores>,
    /// The reserved bytes per VM. Quotas need this, because a file system's reservations are not tracked by VM.
    reserved: Arc<Mutex<BTreeMap<VmId, u64>>>,
    /// Serializes the pruning of rewind journals. A concurrent caller would count logs being deleted, and prune too
    /// much.
    prune_lock: Arc<Mutex<()>>,
    merge_sizes: Arc<Mutex<MergeSizes>>,
}

impl Space {
    pub(super) fn new(stores: &Arc<Stores>) -> Self {
        Self {
            node: stores.node.clone(),
            stores: Arc::clone(stores),
            reserved: Arc::default(),
            prune_lock: Arc::default(),
            merge_sizes: Arc::default(),
        }
    }
}
