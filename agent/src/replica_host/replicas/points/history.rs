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

use crate::decide::replica_host::former::stand_in;
use crate::decide::replica_host::holds;
use crate::node::answers::fits;
use crate::node::blocking::blocking;
use crate::node::exports::{self, Export};
use crate::replica_host::replicas::Replicas;
use crate::replica_host::replicas::inventory::stored::size_of;
use crate::replica_host::replicas::retention::merge::merge_turn;

/// The result of exporting a recovery point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exported {
    /// The number of the exported recovery point.
    pub point: u64,
    /// Each disk's name, size in bytes, and root hash.
    pub files: Vec<(String, u64, Root)>,
}

impl Replicas {
    /// Returns the path of the replica folder of `vm` at each storage location, whether or not it exists.
    pub(crate) fn folders_of(&self, vm: VmId) -> Vec<(StorageName, PathBuf)> {
        self.node.config.storage.iter().map(|at| (at.name.clone(), at.path.join(vm.to_string()))).collect()
    }

    /// Returns the replica of `vm`, or a synthetic record if this node only has the points of a former replica.
    pub(crate) async fn history(&self, vm: VmId) -> Result<Replica, Refusal> {
        let state = self.node.state();
        if let Some(replica) = self.known_history(&state, vm) {
            return Ok(replica);
        }
        let folders = self.folders_of(vm);
        let found = blocking(move || {
            let listed = folders.into_iter().filter_map(|(storage, folder)| Some((storage, manifest_of(&folder, vm)?)));
            let with_points = listed.filter(|(_, manifest)| !manifest.points.is_empty());
            Ok(with_points.map(|(storage, manifest)| (storage, manifest.epoch)).max_by_key(|(_, epoch)| *epoch))
        });
        let found = found.await?;
        self.former.lock().extend(found.map(|found| (vm, found)));
        self.known_history(&state, vm).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))
    }

    /// Like `find_replica`, but uses only the committed state and the cache, without scanning the disks.
    pub(crate) fn known_history(&self, state: &State, vm: VmId) -> Option<Replica> {
        state.replicas.get(&vm).cloned().or_else(|| {
            let (storage, epoch) = self.former.lock().get(&vm).cloned()?;
            stand_in(state, vm, self.node.me, storage, epoch)
        })
    }

    /// Returns the folders that may contain test failover images of the VMs that match `filter`, including VMs that
    /// have moved to this site.
    pub(crate) fn test_folders(&self, state: &State, due: impl Fn(VmId) -> bool) -> Vec<(VmId, PathBuf)> {
        let of = |vm: VmId| {
            let is_it =
                |storage: &StorageName| state.replicas.get(&vm).is_none_or(|replica| replica.storage == *storage);
            self.folders_of(vm)
                .into_iter()
                .filter(|(storage, _)| is_it(storage))
                .map(|(_, at)| (vm, at))
                .collect::<Vec<_>>()
        };
        let moved = state.lineages.keys().filter(|vm| !state.replicas.contains(vm));
        state.replicas.keys().chain(moved).copied().filter(|vm| due(*vm)).flat_map(of).collect()
    }

    /// Forgets the VM's former replica if `replica` uses another storage location. Returns true in that case, and the
    /// caller must close the former replica's store.
    pub(in crate::replica_host::replicas) fn has_left_former(&self, replica: &Replica) -> bool {
        let mut former = self.former.lock();
        let has_left = former.get(&replica.vm.id).is_some_and(|(storage, _)| *storage != replica.storage);
        has_left && former.remove(&replica.vm.id).is_some()
    }

    /// Closes the store of `vm`, and keeps it closed while `replace` exchanges its folder.
    pub(crate) async fn while_closed<T: Send + 'static>(
        &self,
        vm: VmId,
        replace: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        self.close(vm).await;
        let mut open = self.open.lock().await;
        open.remove(&vm);
        blocking(replace).await
    }

    /// Returns the storage location and the recovery points, oldest first, of a former replica on this node.
    pub(crate) async fn former_points(&self, vm: VmId) -> Result<(StorageName, Vec<Point>), Refusal> {
        let _reading = self.read(vm);
        let replica = self.history(vm).await?;
        let store = self.store(&replica).await?;
        Ok((replica.storage, self.points(&*store.lock().await)))
    }

    /// Returns the branches of `vm` on this node, truncated to fit into one message.
    pub(crate) async fn branches_of(&self, vm: VmId) -> Result<Vec<KeptBranch>, Refusal> {
        let folders = self.folders_of(vm);
        let kept = |Branch { id, point, files, expires_at, .. }| {
            let files = files.iter().map(|file| file.to_string_lossy().into_owned()).collect();
            KeptBranch { id, point, files, expires_at }
        };
        let mut all: Vec<KeptBranch> =
            blocking(move || Ok(folders.iter().flat_map(|(_, folder)| described(folder)).map(kept).collect())).await?;
        all.truncate(fits(&all));
        Ok(all)
    }

    /// Returns each recovery point of `vm`, oldest first, with the reasons why it is retained.
    pub(crate) async fn holds(&self, vm: VmId) -> Result<Vec<HeldPoint>, Refusal> {
        let _reading = self.read(vm);
        let store = self.store(&self.history(vm).await?).await?.lock_owned().await;
        let state = self.node.state();
        let is_abandoned = holds::abandoned(&state, vm, None);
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
        let _reading = self.read(vm);
        let replica = self.history(vm).await?;
        let shared = self.store(&replica).await?;
        let mut store = Arc::clone(&shared).lock_owned().await;
        let this = self.clone();
        let before = blocking(move || {
            let before = size_of(store.folder());
            let removed = store.remove_points(&points);
            if this.node.state().replicas.contains(&vm) {
                this.record(vm, replica.epoch, &store);
            }
            removed.map(|()| before)
        })
        .await?;
        while merge_turn(Arc::clone(&shared).lock_owned().await).await? == Merges::Unfinished {}
        let store = shared.lock_owned().await;
        blocking(move || Ok((before.saturating_sub(size_of(store.folder())), store.points().pop()))).await
    }

    /// Exports the disks of a recovery point as raw images into `folder`, which is created if needed.
    pub async fn export(&self, vm: VmId, point: Option<u64>, folder: PathBuf) -> Result<Exported, Refusal> {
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
    ) -> Result<Exported, Refusal> {
        let reading = self.read(vm);
        let store = self.store(&self.history(vm).await?).await?;
        let pinned = store.lock().await.pin(point)?;
        blocking(move || {
            let entry = pinned.entry();
            export.begin(entry.disks.iter().map(|disk| disk.bytes).sum(), &folder)?;
            pinned.export(&folder, &mut |bytes| export.reach(bytes))?;
            let files = entry.disks.iter().map(|disk| (disk.target.to_string(), disk.bytes, disk.root)).collect();
            drop(reading);
            Ok(Exported { point: entry.sequence, files })
        })
        .await
    }
}
