//! Lists, exports and removes a VM's recovery points on this node, and lists its branches.
//!
//! This also works for a *former* replica: one that the cluster no longer records but whose files remain.

use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::{Root, StorageName, UnixMillis, VmId};
use landfall_proto::level::Since;
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::site::KeptBranch;
use landfall_proto::model::{HeldPoint, PointName};
use landfall_replica::folder::branch::{Branch, described};
use landfall_replica::folder::{Merges, PointEntry};
use tokio::time::Instant;

use super::Points;
use crate::decide::replica_host::holds;
use crate::decide::vms::verb::no_replica_error;
use crate::node::network::answers::count_fitting;
use crate::node::replication::exports::{self, Export};
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::space::merge::merge_turn;
use crate::replica_host::replicas::statistics::hide_cancelled;
use crate::replica_host::replicas::stored::size_of;

/// The result of exporting a recovery point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportSummary {
    /// The number of the exported recovery point.
    pub point: u64,
    /// Each disk's name, size in bytes, and root hash.
    pub files: Vec<(String, u64, Root)>,
}

impl Points {
    /// Returns the storage location and the recovery points, oldest first, of a former replica on this node.
    pub(crate) async fn former_points(&self, vm: VmId) -> Result<(StorageName, Vec<Point>), Refusal> {
        let _read_guard = self.stores.read_guard(vm);
        let replica = self.stores.find_replica(vm).await?;
        let store = self.stores.store(&replica).await?;
        Ok((replica.storage, self.stores.statistics.points(&*store.lock().await)))
    }

    /// Returns the branches of `vm` on this node, truncated to fit into one message.
    pub(crate) async fn list_branches(&self, vm: VmId) -> Result<Vec<KeptBranch>, Refusal> {
        let folders = self.stores.locations.candidate_folders(vm);
        let summarize = |branch: Branch| {
            let (written_at, bytes) = (Since(branch.written_at()), Since(Some(size_of(&branch.folder))));
            let files = branch.files.iter().map(|file| file.to_string_lossy().into_owned()).collect();
            KeptBranch { id: branch.id, point: branch.point, files, expires_at: branch.expires_at, written_at, bytes }
        };
        let mut branches: Vec<KeptBranch> =
            blocking(move || Ok(folders.iter().flat_map(|(_, folder)| described(folder)).map(summarize).collect()))
                .await?;
        branches.truncate(count_fitting(&branches));
        Ok(branches)
    }

    /// Returns each recovery point of `vm`, oldest first, with the reasons why it is retained.
    pub(crate) async fn list_holds(&self, vm: VmId) -> Result<Vec<HeldPoint>, Refusal> {
        let _read_guard = self.stores.read_guard(vm);
        let store = self.stores.store(&self.stores.find_replica(vm).await?).await?.lock_owned().await;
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
        let _read_guard = self.stores.read_guard(vm);
        let replica = self.stores.find_replica(vm).await?;
        let shared = self.stores.store(&replica).await?;
        let mut store = Arc::clone(&shared).lock_owned().await;
        let this = self.clone();
        let size_before = blocking(move || {
            let size_before = size_of(store.folder());
            let removed = store.remove_points(&points);
            if this.node.state().vm(vm).replica().is_some() {
                this.stores.refresh_stats(vm, replica.epoch, &store);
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
        let destination = folder.clone();
        let write_point = |export: Arc<Export>| async move {
            let read_guard = self.stores.read_guard(vm);
            let store = self.stores.store(&self.stores.find_replica(vm).await?).await?;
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
        };
        exports::run(&self.node, vm, "point export", &destination, write_point).await
    }

    /// Pins the newest point for a failover and returns its number. Waits for a change set that is being applied.
    pub(crate) async fn pin_newest(&self, vm: VmId) -> Result<u64, Refusal> {
        let state = self.node.state();
        let replica = state.vm(vm).replica().filter(|replica| replica.host == self.node.me);
        let store = self.stores.store(replica.ok_or_else(|| no_replica_error(vm))?).await?;
        let store = store.lock().await;
        let mut points = store.points();
        points.retain(|point| point.state != PointState::Unreachable && !state.vm(vm).lacks_writes(point.sequence));
        hide_cancelled(&self.node.state(), vm, &mut points);
        let newest = points.last().ok_or_else(|| Refusal::not_found("point", "newest"))?.sequence;
        self.stores.retention.pins.pin_for_failover(vm, newest, Instant::now());
        Ok(newest)
    }

    /// Returns the number of the newest point that had arrived by `time` and that no failover has abandoned.
    pub(crate) fn newest_arrived_by(&self, vm: VmId, time: UnixMillis) -> Result<u64, Refusal> {
        let is_abandoned = holds::abandoned_filter(&self.node.state(), vm, Some(time));
        let mut arrivals = self.stores.retention.arrival_times.get(vm).into_iter();
        let newest = arrivals.rfind(|arrival| arrival.seen_at <= time && !is_abandoned(arrival.point.sequence));
        newest
            .map(|arrival| arrival.point.sequence)
            .ok_or_else(|| Refusal::not_found("point", "for the requested time"))
    }
}
