//! Follows storage that is unmounted, replaced or mounted again while the agent runs, and protects the recovery points
//! that reappear after `storage rebuild`.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::model::{Command, Replica};
use landfall_replica::folder::Manifest;
use landfall_replica::folder::leftover::manifest_of;
use landfall_replica::folder::opening::folder_identity;

use super::Integrity;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;

/// How often the directories of open replicas are checked. Until then, a store refuses to write to another directory.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Integrity {
    pub(crate) fn start_remount_worker(&self) {
        let wake = Wake::every(CHECK_INTERVAL).only_if(|state| !state.vms.replicas.is_empty());
        self.node.start_worker("remounts", wake, self, |this, ()| Box::pin(this.follow_remounts()));
    }

    async fn follow_remounts(&self) -> Result<(), Refusal> {
        self.close_replaced_stores().await?;
        let state = self.node.state();
        for replica in state.vms.replicas.values() {
            // The old points may have reappeared. A failover must be able to use them, even if the primary is gone.
            if replica.host == self.node.me
                && state.vm_records().is_rebuilding(replica)
                && self.lists_points(replica).await
            {
                self.node.proposer.commit(Command::Acknowledged { vm: replica.vm.id, epoch: replica.epoch }).await?;
            }
        }
        Ok(())
    }

    /// Returns false also if the store is busy, or cannot be opened, which the replica's statistics report.
    async fn lists_points(&self, replica: &Replica) -> bool {
        let Ok(store) = self.stores.store(replica).await else { return false };
        store.try_lock().is_ok_and(|store| !store.manifest().points.is_empty())
    }

    /// Closes the stores whose directory is gone or was replaced, so that their next use finds what is there now.
    ///
    /// Skips busy stores, and those of failed-over VMs, whose lost storage the failover detects.
    pub(crate) async fn close_replaced_stores(&self) -> Result<(), Refusal> {
        let state = self.node.state();
        let mut stores = Vec::new();
        for (vm, store) in self.stores.open.lock().await.iter() {
            let is_kept_here = state.vms.replicas.get(vm).is_some_and(|replica| replica.is_kept_at(self.node.me));
            if is_kept_here && !state.vm(*vm).is_pinned() {
                let identity = store.try_lock().ok().map(|store| folder_identity(&store));
                stores.extend(identity.map(|identity| (*vm, Arc::downgrade(store), identity)));
            }
        }
        if stores.is_empty() {
            return Ok(());
        }
        let replaced = blocking(move || {
            stores.retain(|(_, _, identity)| identity.retire_if_changed());
            Ok(stores)
        });
        for (vm, store, _) in replaced.await? {
            let is_still_open =
                self.stores.open.lock().await.get(&vm).is_some_and(|open| Arc::downgrade(open).ptr_eq(&store));
            if is_still_open {
                tracing::warn!(%vm, "the directory of an open replica was unmounted or replaced");
                self.stores.close(vm).await;
            }
        }
        Ok(())
    }

    /// Fails if replacing this host's files of `replica` with the copy `incoming` would delete a reappeared point.
    pub(crate) async fn ensure_replaceable(&self, replica: &Replica, incoming: &Manifest) -> Result<(), Refusal> {
        let vm = replica.vm.id;
        if self.node.state().vm(vm).lost_points(self.node.retention_clock.now()).is_empty() {
            return Ok(());
        }
        let folder = self.stores.folder(&replica.storage, vm)?;
        let path = folder.clone();
        let local = blocking(move || Ok(manifest_of(&path, vm))).await?;
        local.map_or(Ok(()), |local| self.stores.ensure_no_reappeared_points(&folder, &local, Some(incoming)))
    }
}
