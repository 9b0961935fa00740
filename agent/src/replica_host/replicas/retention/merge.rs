//! Merges old recovery points in the background, a slice at a time. Failovers and change sets get the store in between.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::Replica;
use landfall_replica::folder::{Merges, ReplicaStore};
use landfall_replica::internal::{expire_points, mergeable_bytes};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedMutexGuard};
use tokio::time::{Instant, sleep, timeout};

use crate::decide::replica_host::holds;
use crate::node::blocking::blocking;
use crate::replica_host::replicas::Replicas;

/// What is merged between two syncs: half a second of a hard disk, far less than a holder waits for its second copy.
pub(in crate::replica_host::replicas) const SLICE_BYTES: u64 = 32 << 20;
/// For how long further slices are begun before the store is released.
const TURN: Duration = Duration::from_millis(250);
/// How long a replica whose store is in use holds up the others.
const STORE_DEADLINE: Duration = Duration::from_secs(2);
/// The pause before merges that wait are tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The same after a failure, since the merge then begins anew.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

/// The replicas that have asked for merges. Clones share it.
#[derive(Clone, Debug, Default)]
pub(in crate::replica_host::replicas) struct MergeQueue {
    vms: Arc<Mutex<BTreeSet<VmId>>>,
    added: Arc<Notify>,
    /// Those whose merges are queued or making progress.
    active: Arc<Mutex<BTreeSet<VmId>>>,
    /// Those whose trails were shortened, so that points may have expired.
    shortened: Arc<Mutex<BTreeSet<VmId>>>,
}

impl MergeQueue {
    pub(in crate::replica_host::replicas) fn add(&self, vm: VmId) {
        self.active.lock().insert(vm);
        self.vms.lock().insert(vm);
        self.added.notify_one();
    }

    /// The same after the trail of `vm` has released a point.
    pub(in crate::replica_host::replicas) fn add_shortened(&self, vm: VmId) {
        self.shortened.lock().insert(vm);
        self.add(vm);
    }
}

impl Replicas {
    /// Gives each replica of the queue its turn, one at a time. Never ends.
    pub(in crate::replica_host::replicas) async fn merge_all(&self) {
        let mut due: BTreeMap<VmId, Instant> = BTreeMap::new();
        let mut reported = BTreeSet::new();
        loop {
            let added = std::mem::take(&mut *self.merge_queue.vms.lock());
            for vm in added {
                due.entry(vm).or_insert_with(Instant::now);
            }
            let Some((&vm, &at)) = due.iter().min_by_key(|(_, at)| **at) else {
                self.merge_queue.added.notified().await;
                continue;
            };
            if at > Instant::now() {
                drop(tokio::time::timeout_at(at, self.merge_queue.added.notified()).await);
                continue;
            }
            let left = self.merge_if_free(vm).await;
            if let Ok(Merges::NoRoom(refusal)) | Err(refusal) = &left
                && reported.insert(vm)
            {
                let message = format!(
                    "old recovery points of {vm} cannot be merged yet (Landfall will retry): {}",
                    refusal.message
                );
                self.node.events.record(Happening::warning("merge_delayed", message).vm(vm).node(&self.node.name));
            }
            match left {
                Ok(Merges::Done) => {
                    reported.remove(&vm);
                    due.remove(&vm)
                }
                Ok(Merges::Unfinished) => due.insert(vm, Instant::now()),
                Ok(_) => due.insert(vm, Instant::now() + RETRY_PAUSE),
                Err(_) => due.insert(vm, Instant::now() + FAILURE_PAUSE),
            };
        }
    }

    async fn merge_if_free(&self, vm: VmId) -> Result<Merges, Refusal> {
        let open = self.open.lock().await.get(&vm).cloned();
        let mut left = Ok(Merges::Done);
        if let Some(store) = open {
            let Ok(store) = timeout(STORE_DEADLINE, store.lock_owned()).await else { return Ok(Merges::Waiting) };
            left = async { merge_turn(self.expire_released(vm, store).await?).await }.await;
        }
        if left != Ok(Merges::Unfinished) && !self.merge_queue.vms.lock().contains(&vm) {
            self.merge_queue.active.lock().remove(&vm);
        }
        left
    }

    async fn expire_released(
        &self,
        vm: VmId,
        mut store: OwnedMutexGuard<ReplicaStore>,
    ) -> Result<OwnedMutexGuard<ReplicaStore>, Refusal> {
        if !self.merge_queue.shortened.lock().remove(&vm) {
            return Ok(store);
        }
        let store = blocking(move || expire_points(&mut store).map(|()| store)).await?;
        self.node.state().replicas.get(&vm).into_iter().for_each(|replica| self.record(vm, replica.epoch, &store));
        Ok(store)
    }

    /// The most bytes that the merges under way will free in the replicas that `count`. It is 0 while a failed-over VM runs on
    /// this host, because a guest cannot wait for a merge. Blocks.
    pub(in crate::replica_host::replicas) fn bytes_being_merged(&self, count: impl Fn(&Replica) -> bool) -> u64 {
        let state = self.node.state();
        if state.failovers().any(|vm| vm.promotion.is_some_and(|promotion| promotion.holder == self.node.me)) {
            return 0;
        }
        let now = self.node.outside.clock.wall();
        let bytes = |replica: &Replica| {
            let vm = replica.vm.id;
            let is_held =
                |point| !holds::committed(&state, vm, point, now, self.node.config.testing.day_ms()).is_empty();
            Some(mergeable_bytes(&self.folder(&replica.storage, vm).ok()?, vm, is_held))
        };
        let active = self.merge_queue.active.lock().clone();
        active.iter().filter_map(|vm| state.replicas.get(vm)).filter(|replica| count(replica)).filter_map(bytes).sum()
    }
}

/// Merges for one turn. If more is left, it then leaves the store and the disk to others for as long.
pub(in crate::replica_host::replicas) async fn merge_turn(
    mut store: OwnedMutexGuard<ReplicaStore>,
) -> Result<Merges, Refusal> {
    let begun = Instant::now();
    let left = blocking(move || store.merge_some(&|| begun.elapsed() < TURN)).await?;
    if left == Merges::Unfinished {
        sleep(begun.elapsed().min(RETRY_PAUSE)).await;
    }
    Ok(left)
}
