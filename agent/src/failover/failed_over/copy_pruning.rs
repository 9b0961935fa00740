//! Prunes the other copies of a replica after its failover is completed.
//!
//! Completing a failover is final, and prunes the earlier recovery points on the host that runs the VM, except for the
//! point that the VM started from. The other copies do the same, so that obsolete history does not use disk space.

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::model::{Command, FailoverId, PointName, Replica};
use landfall_replica::folder::{Manifest, ReplicaStore};
use landfall_store::State;
use landfall_store::state::VmRecord;

use crate::failover::failed_over::FailedOverVms;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::has_point;

impl FailedOverVms {
    /// Returns true if this host has already pruned its copy of the replica for the current failover of `vm`.
    pub(in crate::failover) fn has_retained_point(&self, vm: &VmRecord<'_>) -> bool {
        vm.failover().is_some_and(|failover| self.pruned_copies.lock().get(&vm.id) == Some(&failover.id))
    }

    pub(in crate::failover) fn forget_pruned_copies(&self, state: &State) {
        self.pruned_copies.lock().retain(|vm, _| state.vm(*vm).failover().is_some());
    }

    /// Prunes this host's copy down to `point`, which the failover `id` started from, and the VM's later points.
    pub(in crate::failover) async fn prune_to_start_point(
        &self,
        replica: &Replica,
        id: FailoverId,
        point: PointName,
    ) -> Result<(), Refusal> {
        let vm = replica.vm.id;
        self.replicas.points.materialize_if_needed(vm, point).await;
        let mut guard = self.replicas.lock_with_fork(replica).await?;
        let first_own_point = self.node.state().vm(vm).first_own_point().unwrap_or(u64::MAX);
        let Some(sequence) = find_sequence(guard.manifest(), point) else {
            // Without the VM's start point this copy is useless, so leave the in-sync set.
            drop(guard);
            let command = Command::Leave { vm, epoch: replica.epoch, member: self.node.me };
            self.node.proposer.commit(command).await?;
            let message = format!(
                "this host's copy of the replica of {} is out of sync because it is missing recovery point {}; \
                 run `landfall vm show {vm}` to check the other copies",
                replica.vm.name, point.sequence
            );
            self.node.events.record(Happening::warning("copy_lost", message).vm(vm).node(&self.node.name));
            return Ok(());
        };
        let guard =
            blocking(move || prune_earlier_points(&mut guard, sequence, first_own_point).map(|()| guard)).await?;
        self.replicas.refresh_stats(vm, replica.epoch, &guard);
        self.pruned_copies.lock().insert(replica.vm.id, id);
        Ok(())
    }
}

/// Prunes `store` down to the start point `sequence` and the points from `first_own` on. Performs blocking I/O.
///
/// Does nothing if the start point is damaged, because an older point may then be the only intact one.
pub(super) fn prune_earlier_points(store: &mut ReplicaStore, sequence: u64, first_own: u64) -> Result<(), Refusal> {
    if store.manifest().point(sequence).is_some_and(|start| !store.damage_of(start).is_empty()) {
        return Ok(());
    }
    store.retain_only_and_from(sequence, first_own)
}

/// Returns the number under which `manifest` lists a recovery point. The same content may have been renumbered.
fn find_sequence(manifest: &Manifest, point: PointName) -> Option<u64> {
    let renumbered = || manifest.newest().filter(|newest| newest.root == point.root).map(|newest| newest.sequence);
    if has_point(manifest, &point) { Some(point.sequence) } else { renumbered() }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use landfall_proto::id::{DiskTarget, Epoch, Fingerprint, SenderEpoch, UnixMillis, VmId};
    use landfall_proto::machine::MachineClock;
    use landfall_proto::model::DiskSpec;
    use landfall_replica::folder::Epochs;
    use landfall_replica::folder::proofs::Damage;
    use landfall_replica::image::{Image, ImageFormat, Readable, Source};

    use super::*;

    const DISK_BYTES: u64 = 1 << 20;

    /// Creates a replica in `folder` with the points 1 and 2.
    fn replica_with_two_points(folder: &Path, target: &DiskTarget) -> ReplicaStore {
        let mut store = ReplicaStore::open(&folder.join("replica"), VmId(uuid::Uuid::from_u128(7))).unwrap();
        store.set_recovery_points(4).unwrap();
        let epochs = Epochs {
            assignment: Epoch::from_number(7),
            cluster: Fingerprint([1; 32]),
            sender: SenderEpoch::from_number(3),
        };
        for sequence in [1_u8, 2] {
            let path = folder.join("disk.raw");
            std::fs::write(&path, vec![sequence; usize::try_from(DISK_BYTES).unwrap()]).unwrap();
            let image = Image { target: target.clone(), path, format: ImageFormat::Raw, bytes: DISK_BYTES };
            let source = Source::open(&image).unwrap();
            let disks = [(DiskSpec { target: target.clone(), bytes: DISK_BYTES }, &source as &dyn Readable)];
            store.take_in(&epochs, &disks, (u64::from(sequence), UnixMillis(1)), &MachineClock).unwrap();
        }
        store
    }

    #[test]
    fn secondary_replica_keeps_earlier_recovery_points_if_the_one_used_for_failover_is_damaged() {
        let target: DiskTarget = "vda".parse().unwrap();
        let damage = Damage { disk: target.clone(), start: 0, end: DISK_BYTES };
        for (damage, expected) in [(vec![], vec![2_u64]), (vec![damage], vec![1, 2])] {
            let folder = tempfile::tempdir().unwrap();
            let mut store = replica_with_two_points(folder.path(), &target);
            let start = store.manifest().point(2).unwrap().clone();
            store.take_examined(&start, UnixMillis(2), &damage, &[]).unwrap();
            prune_earlier_points(&mut store, 2, u64::MAX).unwrap();
            let listed: Vec<u64> = store.manifest().points.iter().map(|point| point.sequence).collect();
            assert_eq!(listed, expected, "{damage:?}");
        }
    }
}
