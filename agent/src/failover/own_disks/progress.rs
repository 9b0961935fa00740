//! In-memory state of the failbacks and restores that are writing VM images on this host.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::site::Signs;
use landfall_proto::seam::Time;
use landfall_replica::folder::export::PinnedPoint;
use landfall_replica::image::unchanged::Volumes;
use parking_lot::Mutex;

use crate::decide::failover::next_task::Task;
use crate::failover::own_disks::OwnImages;
use crate::failover::own_disks::growth::ReservedGrowth;

/// The state of each VM's failback or restore.
pub(in crate::failover) type WriteStates = Arc<Mutex<BTreeMap<VmId, WriteState>>>;

#[derive(Default)]
pub(in crate::failover) struct WriteState {
    pub(in crate::failover) status: Signs,
    /// The total size of the logs that a failback has fetched completely.
    pub(super) fetched_bytes: u64,
    /// When the images were last updated from a replica or, in a direct failback, the preflight check last passed.
    pub(super) written_at: Option<Time>,
    /// The recovery point that the images match. Pinning it lets the next pass find changes without reading them.
    pub(in crate::failover) base: Option<PinnedPoint>,
    /// The VM's open volumes, which need not be hashed again as long as they are held.
    pub(in crate::failover) volumes: Volumes,
    /// The disk space reserved for a restore between its final check and its writes.
    pub(super) growth: ReservedGrowth,
    /// The VM's disk state, kept between failback rounds.
    pub(super) rounds: Option<super::rounds::FailbackDisks>,
    /// The images that could not be read completely, with their errors.
    pub(super) unreadable: BTreeMap<PathBuf, Refusal>,
    /// The VM's disk state, kept between the steps of a restore.
    pub(super) restore: Option<super::restore::record::RestoreJob>,
}

impl OwnImages {
    /// Reports the progress of a restore of `vm`, and clears its last error if `percent` has increased.
    pub(super) fn report_restore_percent(&self, vm: VmId, percent: u8) {
        let previous = self.update_state(vm, |write_state| write_state.status.written_percent.replace(percent));
        if previous < Some(percent) {
            self.tasks.set_error(vm, Task::Restore, None);
        }
    }

    pub(super) fn update_state<T>(&self, vm: VmId, change: impl FnOnce(&mut WriteState) -> T) -> T {
        change(self.write_states.lock().entry(vm).or_default())
    }
}
