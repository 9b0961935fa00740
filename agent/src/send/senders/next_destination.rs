//! Sends the points of a failed-over VM to its next destination, before its replication is reversed (R21).
//!
//! That can take days. Meanwhile the VM's own sender keeps the marks, and goes on making points. This second sender only
//! reads those points: it compares the newest with the destination, sends what differs in parts, and begins again.

use landfall_proto::id::{SenderEpoch, VmId};
use landfall_proto::message::control::SenderFigures;
use landfall_proto::model::Primary;
use landfall_proto::{Code, Refusal};
use landfall_store::State;

use super::{Senders, disk_layout};
use crate::decide::failover::own_points::next_destination;
use crate::send::source::SourceKind;

impl Senders {
    /// How the points of `vm` are sent from this host, whatever the epoch.
    fn instructions_ahead(&self, state: &State, vm: VmId) -> Option<Primary> {
        let to = next_destination(state, vm)?.clone();
        let sending = state.sending(vm).filter(|one| one.sender == Some(self.node().me) && one.paused.is_none())?;
        Some(Primary { to, resync: None, ..sending })
    }

    /// Begins to send the points of `vm` to its next destination, which has agreed to keep a replica.
    pub(crate) async fn send_ahead(&self, vm: VmId) -> Result<(), Refusal> {
        let state = self.node().state();
        let Some((primary, replica)) = self.instructions_ahead(&state, vm).zip(state.replicas.get(&vm)) else {
            return Ok(());
        };
        // That site knows the VM as it was before the failover.
        if primary.vm.disks != replica.vm.disks {
            disk_layout::check_limits(&state, &primary.vm, &primary.to)?;
            self.place(&primary.to, &primary.vm, primary.frequency, primary.recovery_points).await?;
        }
        *self.sender_folder(vm).sent_ahead.lock() = None;
        // Above every earlier sender of this site, and below the one that follows.
        let primary = Primary { sender_epoch: SenderEpoch(state.applied), ..primary };
        let running = self.start(&state, &primary, None, SourceKind::Points)?;
        self.ahead.lock().insert(vm, running);
        Ok(())
    }

    /// Ends those whose VM, host or destination has changed, and those that have broken off.
    pub(super) fn reconcile_ahead(&self, state: &State) {
        self.ahead.lock().retain(|vm, running| {
            let Primary { sender_epoch, limit, .. } = running.primary.clone();
            let wanted = self.instructions_ahead(state, *vm).map(|wanted| Primary { sender_epoch, limit, ..wanted });
            let is_broken = running.task.is_finished() && self.sender_folder(*vm).sent_ahead.lock().is_none();
            wanted.as_ref() == Some(&running.primary) && !is_broken
        });
    }

    /// The figures of the sender of the points of `vm`, if it has one.
    pub(crate) fn figures_ahead(&self, vm: VmId) -> Option<SenderFigures> {
        let state = self.node().state();
        let all = self.ahead.lock();
        let running = all.get(&vm).filter(|running| next_destination(&state, vm) == Some(&running.primary.to))?;
        Some(running.figures.borrow().clone())
    }

    /// Whether the reversal of `vm` has nothing more to wait for.
    pub(crate) fn has_sent_ahead(&self, vm: VmId) -> bool {
        self.figures_ahead(vm).is_some_and(|figures| {
            // That site has started the VM too. Only a primary can learn of such a branch.
            let is_branched = figures.fault.is_some_and(|fault| Code::of(&fault) == Some(Code::FailedOver));
            is_branched || self.sender_folder(vm).sent_ahead.lock().is_some()
        })
    }
}
