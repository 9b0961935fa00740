//! Matches disks across recovery points, because a disk may have been renamed or replaced in between.

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root, VmId};
use landfall_proto::message::rewind::RewindAnswer;
use landfall_proto::model::{SameDisk, SeenDisk};
use landfall_replica::folder::{PinnedPoint, PointEntry, PointsDisk, ReplicaStore};
use landfall_replica::image::zeroes::is_empty_disk;
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;

use super::Points;
use crate::decide::replica_host::disk_identity::{DiskHistory, PointDisks};
use crate::node::workers::blocking::blocking;

/// The largest recovery point whose disks are compared by content. Beyond this size, the hashes exceed 128 MiB.
const COMPARE_BYTES_MAX: u64 = 256 << 30;

fn disk_list(point: &PointEntry) -> PointDisks {
    PointDisks { sequence: point.sequence, disks: point.specs().into_iter().map(|(disk, _)| disk).collect() }
}

/// Two pinned recovery points, with the disk lists of all points of the replica.
pub(crate) struct PointPair {
    pub(crate) target: PinnedPoint,
    pub(crate) current: PinnedPoint,
    disk_lists: Vec<PointDisks>,
}

impl PointPair {
    pub(crate) fn new(store: &ReplicaStore, target: PinnedPoint, current: PinnedPoint) -> Self {
        Self { target, current, disk_lists: store.manifest().points.iter().map(disk_list).collect() }
    }

    /// Returns the disks that exist in both points, possibly under different names. Performs blocking I/O.
    pub(crate) fn same_disks(&self, state: &State, vm: VmId) -> Vec<SameDisk> {
        let is_small = self.target.entry().disks.iter().map(|disk| disk.bytes).sum::<u64>() <= COMPARE_BYTES_MAX;
        let compare = |then: &DiskTarget, now: &DiskTarget| {
            let then = is_small.then_some(PointsDisk { point: &self.target, target: then })?;
            then.overlap(PointsDisk { point: &self.current, target: now }).ok()
        };
        let history = DiskHistory { vm: state.vm(vm), points: &self.disk_lists };
        let is_empty =
            |now: &DiskTarget| self.current.entry().disk(now).is_some_and(|disk| is_empty_disk(disk.bytes, disk.root));
        history.same_disks(&disk_list(self.target.entry()), &disk_list(self.current.entry()), &compare, is_empty)
    }
}

/// Returns the guest disks of the newest point, and whether each still shares data with the older point number
/// `parent`. Performs blocking I/O.
pub(crate) fn newest_disks(store: &ReplicaStore, parent: Option<u64>) -> Result<Vec<SeenDisk>, Refusal> {
    let newest = store.pin(None)?;
    let parent = parent.and_then(|parent| store.pin(Some(parent)).ok());
    let describe = |target: &DiskTarget| {
        let disk = PointsDisk { point: &newest, target };
        let keeps_data = |point| disk.overlap(PointsDisk { point, target }).is_ok_and(|overlap| overlap.keeps_data());
        SeenDisk { target: target.clone(), image: None, keeps_data: parent.as_ref().is_some_and(keeps_data) }
    };
    let targets = newest.entry().disks.iter().map(|disk| &disk.target);
    Ok(targets.filter(|target| is_disk_of_guest(target.as_str())).map(describe).collect())
}

impl Points {
    /// Answers [`SameDisks`](landfall_proto::message::rewind::RewindRequest::SameDisks).
    pub(crate) async fn same_disks(&self, vm: VmId, root: Root) -> Result<RewindAnswer, Refusal> {
        let _reading = self.stores.read_guard(vm);
        let store = self.stores.store(&self.stores.find_replica(vm).await?).await?.lock_owned().await;
        let old_point = store.manifest().points.iter().rfind(|point| point.root == root);
        let old_point = old_point.ok_or_else(|| Refusal::not_found("point", "with the requested content"))?.sequence;
        let points = PointPair::new(&store, store.pin(Some(old_point))?, store.pin(None)?);
        drop(store);
        let state = self.node.state();
        blocking(move || Ok(RewindAnswer::SameDisks(points.current.entry().root, points.same_disks(&state, vm)))).await
    }
}
