//! Matches disks across recovery points, because a disk may have been renamed or replaced in between.

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::rewind::RewindAnswer;
use landfall_proto::model::{SameDisk, SeenDisk};
use landfall_replica::folder::{PinnedPoint, PointEntry, PointsDisk, ReplicaStore};
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;

use crate::decide::replica_host::identity::{History, Listed};
use crate::node::blocking::blocking;
use crate::replica_host::replicas::Replicas;

/// The largest recovery point whose disks are compared by content. Beyond this size, the hashes exceed 128 MiB.
const COMPARED_MAX: u64 = 256 << 30;

fn listed(point: &PointEntry) -> Listed {
    Listed { sequence: point.sequence, disks: point.specs().into_iter().map(|(disk, _)| disk).collect() }
}

/// Two pinned recovery points, with the disk lists of all points of the replica.
pub(crate) struct TwoPoints {
    pub(crate) then: PinnedPoint,
    pub(crate) now: PinnedPoint,
    all: Vec<Listed>,
}

impl TwoPoints {
    pub(crate) fn of(store: &ReplicaStore, then: PinnedPoint, now: PinnedPoint) -> Self {
        Self { then, now, all: store.manifest().points.iter().map(listed).collect() }
    }

    /// Returns the disks that exist in both points, possibly under different names. Performs blocking I/O.
    pub(crate) fn same_disks(&self, state: &State, vm: VmId) -> Vec<SameDisk> {
        let is_small = self.then.entry().disks.iter().map(|disk| disk.bytes).sum::<u64>() <= COMPARED_MAX;
        let compare = |then: &DiskTarget, now: &DiskTarget| {
            let then = Some(PointsDisk { point: &self.then, target: then }).filter(|_| is_small)?;
            then.overlap(PointsDisk { point: &self.now, target: now }).ok()
        };
        let history = History { site: &state.site, vm, points: &self.all };
        history.same_disks(&listed(self.then.entry()), &listed(self.now.entry()), &compare)
    }
}

/// Returns the guest disks of the newest point, and whether each still has data of `parent`. Performs blocking I/O.
pub(crate) fn seen_disks(store: &ReplicaStore, parent: Option<u64>) -> Result<Vec<SeenDisk>, Refusal> {
    let newest = store.pin(None)?;
    let parent = parent.and_then(|parent| store.pin(Some(parent)).ok());
    let seen = |target: &DiskTarget| {
        let disk = PointsDisk { point: &newest, target };
        let keeps_data = |point| disk.overlap(PointsDisk { point, target }).is_ok_and(|overlap| overlap.keeps_data());
        SeenDisk { target: target.clone(), image: None, keeps_data: parent.as_ref().is_some_and(keeps_data) }
    };
    let targets = newest.entry().disks.iter().map(|disk| &disk.target);
    Ok(targets.filter(|target| is_disk_of_guest(target.as_str())).map(seen).collect())
}

impl Replicas {
    /// Answers [`SameDisks`](landfall_proto::message::rewind::RewindRequest::SameDisks).
    pub(crate) async fn same_disks(&self, vm: VmId, root: Root) -> Result<RewindAnswer, Refusal> {
        let _reading = self.read(vm);
        let store = self.store(&self.history(vm).await?).await?.lock_owned().await;
        let then = store.manifest().points.iter().rfind(|point| point.root == root);
        let then = then.ok_or_else(|| Refusal::not_found("point", "with the requested content"))?.sequence;
        let points = TwoPoints::of(&store, store.pin(Some(then))?, store.pin(None)?);
        drop(store);
        let state = self.node.state();
        blocking(move || Ok(RewindAnswer::SameDisks(Form, points.now.entry().root, points.same_disks(&state, vm))))
            .await
    }
}
