//! The replicas whose stores have asked for a merge.

use std::collections::BTreeSet;
use std::sync::Arc;

use landfall_proto::id::VmId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The queue of replicas that need merging. Clones share the same queue.
#[derive(Clone, Debug, Default)]
pub(crate) struct MergeQueue {
    pub(crate) vms: Arc<Mutex<BTreeSet<VmId>>>,
    pub(crate) added: Arc<Notify>,
    /// The replicas whose merges are queued or making progress.
    pub(crate) active: Arc<Mutex<BTreeSet<VmId>>>,
    /// The replicas whose rewind journals were pruned, which may allow recovery points to expire.
    pub(crate) pruned: Arc<Mutex<BTreeSet<VmId>>>,
}

impl MergeQueue {
    pub(crate) fn add(&self, vm: VmId) {
        self.active.lock().insert(vm);
        self.vms.lock().insert(vm);
        self.added.notify_one();
    }

    /// Queues `vm` after its rewind journal was pruned, so that the released points are expired and merged.
    pub(crate) fn add_after_prune(&self, vm: VmId) {
        self.pruned.lock().insert(vm);
        self.add(vm);
    }
}
