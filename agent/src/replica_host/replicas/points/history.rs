//! Lists, exports and removes a VM's recovery points on this node, and lists its branches.
//!
//! This also works for a *former* replica: one that the cluster no longer records but whose files remain.

use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::{Root, StorageName, VmId};
use landfall_proto::message::control::Point;
use landfall_proto::message::site::KeptBranch;
use landfall_proto::model::{HeldPoint, PointName, Replica};
use landfall_replica::folder::branch::{Branch, described};
use landfall_replica::folder::leftover::manifest_of;
use landfall_replica::folder::{Merges, PointEntry};
use landfall_store::State;

use crate::decide::replica_host::former_replica::placeholder_replica;
use crate::decide::replica_host::holds;
use crate::node::answers::count_fitting;
use crate::node::blocking::blocking;
use crate::node::exports::{self, Export};
use crate::replica_host::replicas::Replicas;
use crate::replica_host::replicas::space::merge::merge_turn;
use crate::replica_host::replicas::stored::size_of;

/// The result of exporting a recovery point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportSummary {
    /// The number of the exported recovery point.
    pub point: u64,
    /// Each disk's name, size in bytes, and root hash.
    pub files: Vec<(String, u64, Root)>,
}

impl Replicas {
    /// Returns the path of the replica folder of `vm` at each storage location, whether or not it exists.
    pub(crate) fn candidate_folders(&self, vm: VmId) -> Vec<(StorageName, PathBuf)> {
        self.node
            .config
            .storage
            .iter()
            .map(|location| (location.name.clone(), location.path.join(vm.to_string())))
            .collect()
    }

    /// Returns the replica of `vm`, or a synthetic record if this node only has the points of a former replica.
    pub(crate) async fn find_replica(&self, vm: VmId) -> Result<Replica, Refusal> {
        let state = self.node.state();
        if let Some(replica) = self.cached_replica(&state, vm) {
            return Ok(replica);
        }
        let folders = self.candidate_folders(vm);
        let newest_copy = blocking(move || {
            let listed = folders.into_iter().filter_map(|(storage, folder)| Some((storage, manifest_of(&folder, vm)?)));
            let with_points = listed.filter(|(_, manifest)| !manifest.points.is_empty());
            Ok(with_points.map(|(storage, manifest)| (storage, manifest.epoch)).max_by_key(|(_, epoch)| *epoch))
        });
        let newest_copy = newest_copy.await?;
        self.former_replicas.lock().extend(newest_copy.map(|newest_copy| (vm, newest_copy)));
        self.cached_replica(&state, vm).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))
    }

    /// Like `find_replica`, but uses only the committed state and the cache, without scanning the disks.
    pub(crate) fn cached_replica(&self, state: &State, vm: VmId) -> Option<Replica> {
        state.replicas.get(&vm).cloned().or_else(|| {
            let (storage, epoch) = self.former_replicas.lock().get(&vm).cloned()?;
            placeholder_replica(state, vm, self.node.me, storage, epoch)
        })
    }

    /// Returns the folders that may contain test failover images of the VMs that match `filter`, including VMs that
    /// have moved to this site.
    pub(crate) fn test_folders(&self, state: &State, filter: impl Fn(VmId) -> bool) -> Vec<(VmId, PathBuf)> {
        let vm_folders = |vm: VmId| {
            let matches_storage = |storage: &StorageName| {
                state.replicas.get(&vm).is_none_or(|replica| self.location(&replica.storage, vm) == *storage)
            };
            self.candidate_folders(vm)
                .into_iter()
                .filter(|(storage, _)| matches_storage(storage))
                .map(|(_, folder)| (vm, folder))
                .collect::<Vec<_>>()
        };
        let moved = state.lineages.keys().filter(|vm| !state.replicas.contains(vm));
        state.replicas.keys().chain(moved).copied().filter(|vm| filter(*vm)).flat_map(vm_folders).collect()
    }

    /// Forgets the VM's former replica if `replica` uses another storage location. Returns true in that case, and the
    /// caller must close the former replica's store.
    pub(in crate::replica_host::replicas) fn forget_former_if_moved(&self, replica: &Replica) -> bool {
        let mut former = self.former_replicas.lock();
        let has_moved = former.get(&replica.vm.id).is_some_and(|(storage, _)| *storage != replica.storage);
        has_moved && former.remove(&replica.vm.id).is_some()
    }

    /// Closes the store of `vm`, and keeps it closed while `replace` exchanges its folder.
    pub(crate) async fn while_closed<T: Send + 'static>(
        &self,
        vm: VmId,
        replace: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        self.close(vm).await;
        let mut open = self.open_stores.lock().await;
        open.remove(&vm);
        blocking(replace).await
    }

    /// Returns the storage location and the recovery points, oldest first, of a former replica on this node.
    pub(crate) async fn former_points(&self, vm: VmId) -> Result<(StorageName, Vec<Point>), Refusal> {
        let _read_guard = self.read_guard(vm);
        let replica = self.find_replica(vm).await?;
        let store = self.store(&replica).await?;
        Ok((replica.storage, self.points(&*store.lock().await)))
    }

    /// Returns the branches of `vm` on this node, truncated to fit into one message.
    pub(crate) async fn list_branches(&self, vm: VmId) -> Result<Vec<KeptBranch>, Refusal> {
        let folders = self.candidate_folders(vm);
        let summarize = |Branch { id, point, files, expires_at, .. }| {
            let files = files.iter().map(|file| file.to_string_lossy().into_owned()).collect();
            KeptBranch { id, point, files, expires_at }
        };
        let mut branches: Vec<KeptBranch> =
            blocking(move || Ok(folders.iter().flat_map(|(_, folder)| described(folder)).map(summarize).collect()))
                .await?;
        branches.truncate(count_fitting(&branches));
        Ok(branches)
    }

    /// Returns each recovery point of `vm`, oldest first, with the reasons why it is retained.
    pub(crate) async fn list_holds(&self, vm: VmId) -> Result<Vec<HeldPoint>, Refusal> {
        let _read_guard = self.read_guard(vm);
        let store = self.store(&self.find_replica(vm).await?).await?.lock_owned().await;
        let state = self.node.state();
        let is_abandoned = holds::abandoned_filter(&state, vm, None);
        let held = |point: &PointEntry| HeldPoint {
            point: point.sequence,
            is_abandoned: is_abandoned(point.sequence),
            holds: store.holds(point),
        };
        Ok(store.manifest().points.iter().map(held).collect())
    }

    /// Removes the given recovery points. Returns the bytes freed and the newest remaining point.
    pub(crate) async fn remove_points(
        &self,
        vm: VmId,
        points: Vec<PointName>,
    ) -> Result<(u64, Option<Point>), Refusal> {
        let _read_guard = self.read_guard(vm);
        let replica = self.find_replica(vm).await?;
        let shared = self.store(&replica).await?;
        let mut store = Arc::clone(&shared).lock_owned().await;
        let this = self.clone();
        let size_before = blocking(move || {
            let size_before = size_of(store.folder());
            let removed = store.remove_points(&points);
            if this.node.state().replicas.contains(&vm) {
                this.refresh_stats(vm, replica.epoch, &store);
            }
            removed.map(|()| size_before)
        })
        .await?;
        while merge_turn(Arc::clone(&shared).lock_owned().await).await? == Merges::Unfinished {}
        let store = shared.lock_owned().await;
        blocking(move || Ok((size_before.saturating_sub(size_of(store.folder())), store.points().pop()))).await
    }

    /// Exports the disks of a recovery point as raw images into `folder`, which is created if needed.
    pub async fn export(&self, vm: VmId, point: Option<u64>, folder: PathBuf) -> Result<ExportSummary, Refusal> {
        exports::run(&self.node, vm, "point export", &folder, |export| {
            self.write_point(vm, point, folder.clone(), export)
        })
        .await
    }

    async fn write_point(
        &self,
        vm: VmId,
        point: Option<u64>,
        folder: PathBuf,
        export: Arc<Export>,
    ) -> Result<ExportSummary, Refusal> {
        let read_guard = self.read_guard(vm);
        let store = self.store(&self.find_replica(vm).await?).await?;
        let pinned = store.lock().await.pin(point)?;
        blocking(move || {
            let entry = pinned.entry();
            export.begin(entry.disks.iter().map(|disk| disk.bytes).sum(), &folder)?;
            pinned.export(&folder, &mut |bytes| export.report_progress(bytes))?;
            let files = entry.disks.iter().map(|disk| (disk.target.to_string(), disk.bytes, disk.root)).collect();
            drop(read_guard);
            Ok(ExportSummary { point: entry.sequence, files })
        })
        .await
    }
}
