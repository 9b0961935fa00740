//! In-memory state of the failbacks and restores that are writing VM images on this host.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::message::site::Signs;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::Uses;
use landfall_replica::folder::export::PinnedPoint;
use landfall_replica::home::HomeDisks;
use landfall_replica::image::unchanged::Volumes;
use parking_lot::Mutex;

use crate::codes;
use crate::decide::failover::next_task::Task;
use crate::failover::own_disks::OwnImages;
use crate::failover::own_disks::growth::ReservedGrowth;

/// How long a write may take before it is reported. Linux gives a SCSI command 30 s before it tries again.
const WRITE_STALL: Duration = Duration::from_secs(60);

/// The state of each VM's failback or restore.
pub(in crate::failover) type WriteStates = Arc<Mutex<BTreeMap<VmId, WriteState>>>;

#[derive(Default)]
pub(in crate::failover) struct WriteState {
    pub(in crate::failover) status: Signs,
    /// The total size of the logs that a failback has fetched completely.
    pub(super) fetched_bytes: u64,
    /// When the current read or write of the images began, while they are being written.
    pub(super) io_began_at: Option<Time>,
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

    /// Runs `write`, which must call its argument before each read or write of the images of `vm`.
    ///
    /// A write that hangs cannot be cancelled, and may still reach the disk later. So it can only be reported.
    pub(super) fn watch_writes<T>(&self, vm: VmId, write: impl FnOnce(&dyn Fn()) -> T) -> T {
        let note = |time| self.update_state(vm, |write_state| write_state.io_began_at = time);
        let begin_io = || note(Some(self.node.outside.clock.now()));
        begin_io();
        let result = write(&begin_io);
        note(None);
        result
    }

    /// Writes the verified log of `disks` to the images of `vm`. Performs blocking I/O.
    pub(super) fn write_log(
        &self,
        vm: VmId,
        disks: &mut HomeDisks,
        uses: &Uses,
        progress: impl Fn(u64),
    ) -> Result<(), Refusal> {
        self.watch_writes(vm, |begin_io| {
            disks.write(uses, &|offset| {
                begin_io();
                progress(offset);
            })
        })
    }

    /// Returns an error while a write to the images of `vm` hangs.
    pub(super) fn stalled_write_error(&self, vm: VmId) -> Option<Refusal> {
        let (began_at, host) = (self.write_states.lock().get(&vm)?.io_began_at?, &self.node.name);
        (self.node.outside.clock.now().since(began_at) >= WRITE_STALL).then(|| {
            let message = format!("{host} has been waiting for the storage of the VM's disks for over a minute");
            Refusal::new(Class::Failed, codes::WRITE_STALLED, message)
                .remedy(format!("check `dmesg` on {host} for a lost path or a full pool, and repair that storage"))
        })
    }

    pub(super) fn update_state<T>(&self, vm: VmId, change: impl FnOnce(&mut WriteState) -> T) -> T {
        change(self.write_states.lock().entry(vm).or_default())
    }
}
