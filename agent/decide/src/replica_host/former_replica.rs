//! Access to a former replica: the recovery points that remain on a node after replication has ended or the VM has
//! moved to this site.

use landfall_api::shapes::authorization::DEFAULT_TRUST_GROUP;
use landfall_proto::id::{Epoch, MemberId, StorageName, VmId};
use landfall_proto::model::{Frequency, Replica, VmSpec};
use landfall_store::State;

/// Builds an uncommitted replica record for the points of `vm` on `host`, so that they can be read and tested like
/// any others. Returns `None` before the cluster is created.
pub fn placeholder_replica(
    state: &State,
    vm: VmId,
    host: MemberId,
    storage: StorageName,
    epoch: Epoch,
) -> Option<Replica> {
    let record = state.vm(vm);
    let primary = record.peer().or(state.cap())?.clone();
    let (name, disks, adapters) = (vm.to_string().parse().ok()?, Vec::new(), Vec::new());
    let fallback_spec = VmSpec { id: vm, name, disks, adapters, launch: Default::default() };
    let trust_group =
        state.site().permit(&primary).map(|permit| permit.trust_group).or_else(|_| DEFAULT_TRUST_GROUP.parse());
    Some(Replica {
        vm: record.spec().cloned().unwrap_or(fallback_spec),
        primary,
        trust_group: trust_group.ok()?,
        storage,
        frequency: Frequency::HalfMinute,
        recovery_points: 0,
        host,
        in_sync: [host].into(),
        epoch,
        seeding: None,
        acknowledged: true,
        handover: None,
        joiner: None,
        stopped: None,
        created_at: Default::default(),
        paused: None,
        tested_at: None,
        allocated: Default::default(),
    })
}
