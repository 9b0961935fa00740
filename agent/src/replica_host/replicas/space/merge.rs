//! Merges old recovery points in the background. A merge works in short *turns*, and unlocks the store between them so
//! that failovers and change sets can proceed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::Replica;
use landfall_replica::folder::reclaim::{expire_points, mergeable_bytes};
use landfall_replica::folder::{Merges, ReplicaStore};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout};

use super::Space;
use crate::decide::replica_host::holds;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::retention::merge_queue::MergeQueue;

/// How long a merge keeps starting new slices before it unlocks the store.
const TURN_DURATION: Duration = Duration::from_millis(250);
/// How long to wait for a locked store before moving on to the next replica.
pub(super) const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a blocked merge is retried.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The delay before a failed merge is retried. Long, because the merge restarts from the beginning.
const FAILURE_PAUSE: Duration = Duration::from_secs(60);

impl Space {
    fn queue(&self) -> &MergeQueue {
        &self.stores.retention.merge_queue
    }

    /// Merges the queued replicas in turns, one at a time. Never returns.
    pub(crate) async fn run_merge_loop(&self) {
        let mut due: BTreeMap<VmId, Instant> = BTreeMap::new();
        let mut warned_vms = BTreeSet::new();
        loop {
            let added = std::mem::take(&mut *self.queue().vms.lock());
            for vm in added {
                due.entry(vm).or_insert_with(Instant::now);
            }
            let Some((&vm, &at)) = due.iter().min_by_key(|(_, at)| **at) else {
                self.queue().added.notified().await;
                continue;
            };
            if at > Instant::now() {
                drop(tokio::time::timeout_at(at, self.queue().added.notified()).await);
                continue;
            }
            let status = self.try_merge(vm).await;
            if let Ok(Merges::NoSpace(refusal)) | Err(refusal) = &status
                && warned_vms.insert(vm)
            {
                let message = format!(
                    "old recovery points of {vm} cannot be merged yet (Landfall will retry): {}",
                    refusal.message
                );
                self.node.events.record(Happening::warning("merge_delayed", message).vm(vm).node(&self.node.name));
            }
            match status {
                Ok(Merges::Done) => {
                    warned_vms.remove(&vm);
                    due.remove(&vm)
                }
                Ok(Merges::Unfinished) => due.insert(vm, Instant::now()),
                Ok(_) => due.insert(vm, Instant::now() + RETRY_PAUSE),
                Err(_) => due.insert(vm, Instant::now() + FAILURE_PAUSE),
            };
        }
    }

    async fn try_merge(&self, vm: VmId) -> Result<Merges, Refusal> {
        let open_store = self.stores.open.lock().await.get(&vm).cloned();
        let mut status = Ok(Merges::Done);
        if let Some(store) = open_store {
            let Ok(store) = timeout(LOCK_TIMEOUT, store.lock_owned()).await else { return Ok(Merges::Waiting) };
            status = async { merge_turn(self.expire_released_points(vm, store).await?).await }.await;
        }
        if status != Ok(Merges::Unfinished) && !self.queue().vms.lock().contains(&vm) {
            self.queue().active.lock().remove(&vm);
        }
        status
    }

    async fn expire_released_points(
        &self,
        vm: VmId,
        mut store: OwnedMutexGuard<ReplicaStore>,
    ) -> Result<OwnedMutexGuard<ReplicaStore>, Refusal> {
        if !self.queue().pruned.lock().remove(&vm) {
            return Ok(store);
        }
        let store = blocking(move || expire_points(&mut store).map(|()| store)).await?;
        if let Some(replica) = self.node.state().vm(vm).replica() {
            self.stores.refresh_stats(vm, replica.epoch, &store);
        }
        Ok(store)
    }

    /// Returns an upper bound on the bytes that active merges will free in the replicas that match `filter`. Returns 0
    /// while a failed-over VM runs on this host, because a guest cannot wait for a merge. Performs blocking I/O.
    pub(super) fn bytes_being_merged(&self, filter: impl Fn(&Replica) -> bool) -> u64 {
        let state = self.node.state();
        if state.failovers().any(|vm| vm.failover().is_some_and(|failover| failover.host == self.node.me)) {
            return 0;
        }
        let now = self.node.retention_clock.now();
        let bytes = |replica: &Replica| {
            let vm = replica.vm.id;
            let is_held =
                |point| !holds::committed_holds(&state, vm, point, now, self.node.config.testing.day_ms()).is_empty();
            Some(mergeable_bytes(&self.stores.folder(&replica.storage, vm).ok()?, vm, is_held))
        };
        let active = self.queue().active.lock().clone();
        active
            .iter()
            .filter_map(|vm| state.vms.replicas.get(vm))
            .filter(|replica| filter(replica))
            .filter_map(bytes)
            .sum()
    }
}

/// Merges for one turn. If work remains, sleeps for about as long to let other tasks use the store and the disk.
pub(crate) async fn merge_turn(mut store: OwnedMutexGuard<ReplicaStore>) -> Result<Merges, Refusal> {
    let started_at = Instant::now();
    let status = blocking(move || store.merge_some(&|| started_at.elapsed() < TURN_DURATION)).await?;
    if status == Merges::Unfinished {
        sleep(started_at.elapsed().min(RETRY_PAUSE)).await;
    }
    Ok(status)
}
