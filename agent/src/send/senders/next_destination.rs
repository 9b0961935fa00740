//! Pre-copies a failed-over VM's recovery points to its next destination before replication is reversed (R21).
//!
//! The pre-copy can take days. Meanwhile the VM's regular sender owns the dirty bitmaps and keeps creating local
//! points. A second sender reads only those points: it compares the newest one with the destination, sends the
//! differences in batches, and repeats.

use landfall_proto::id::{SenderEpoch, VmId};
use landfall_proto::message::control::SenderFigures;
use landfall_proto::model::Primary;
use landfall_proto::{Code, Refusal};
use landfall_store::State;

use super::Senders;
use super::startup::Purpose;
use crate::decide::failover::own_points::next_destination;
use crate::latest::Latest;

impl Senders {
    /// Returns the settings for pre-copying `vm` from this host. The caller sets the sender epoch.
    fn precopy_config(&self, state: &State, vm: VmId) -> Option<Primary> {
        let to = next_destination(state, vm)?.clone();
        let sending = state
            .vm(vm)
            .sending()
            .filter(|primary| primary.sender == Some(self.node().me) && primary.paused.is_none())?;
        Some(Primary { to, resync: None, ..sending })
    }

    /// Starts pre-copying `vm` to its next destination, which must already have accepted a replica.
    pub(crate) async fn start_precopy(&self, vm: VmId) -> Result<(), Refusal> {
        let state = self.node().state();
        let Some((primary, replica)) = self.precopy_config(&state, vm).zip(state.vm(vm).replica()) else {
            return Ok(());
        };
        // The destination only knows the disk layout from before the failover.
        if primary.vm.disks != replica.vm.disks {
            crate::decide::send::disk_size::check_limits(&primary.vm.disks)?;
            self.place(&primary.to, &primary.vm, primary.frequency, primary.recovery_points).await?;
        }
        *self.sender_folder(vm).precopied_root.lock() = None;
        // This epoch is higher than that of every earlier sender at this site, and lower than the next sender's.
        let primary = Primary { sender_epoch: SenderEpoch(state.applied), ..primary };
        let handle = self.start_sender(&state, &primary, None, &Purpose::Precopy)?;
        self.precopies.lock().insert(vm, handle);
        Ok(())
    }

    /// Removes the pre-copy senders whose VM, host or destination has changed, or whose task exited prematurely.
    pub(super) fn reconcile_precopies(&self, state: &State) {
        self.precopies.lock().retain(|vm, handle| {
            let Primary { sender_epoch, limit, .. } = handle.primary.clone();
            let wanted = self.precopy_config(state, *vm).map(|wanted| Primary { sender_epoch, limit, ..wanted });
            let is_broken = handle.task.is_finished() && self.sender_folder(*vm).precopied_root.lock().is_none();
            wanted.as_ref() == Some(&handle.primary) && !is_broken
        });
    }

    /// Returns the status of the pre-copy sender of `vm`, if there is one.
    pub(crate) fn precopy_status(&self, vm: VmId) -> Option<SenderFigures> {
        let state = self.node().state();
        let precopies = self.precopies.lock();
        let handle = precopies.get(&vm).filter(|handle| next_destination(&state, vm) == Some(&handle.primary.to))?;
        Some(handle.status.latest())
    }

    /// Returns true if the reversal of `vm` no longer has to wait for the pre-copy.
    pub(crate) fn is_precopy_done(&self, vm: VmId) -> bool {
        self.precopy_status(vm).is_some_and(|status| {
            // The destination has also started the VM. This site can only learn of that branch once it is the primary.
            let is_branched = status.fault.is_some_and(|fault| Code::of(&fault) == Some(Code::FailedOver));
            is_branched || self.sender_folder(vm).precopied_root.lock().is_some()
        })
    }
}
