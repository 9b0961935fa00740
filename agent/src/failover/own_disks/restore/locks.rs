//! Reconciles a VM's start lock with the committed state. This is part of `Restores` because a restore may have left
//! the images half written, and must be completed or cleaned up before the VM is unlocked.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::Command;

use crate::decide::failover::hosts::is_barred;
use crate::failover::hosts::boot;
use crate::failover::own_disks::restore::Restores;
use crate::node::replication::half_written::is_half_written;

impl Restores {
    pub(in crate::failover) async fn reconcile_lock(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.node.state().vm(vm).is_locked() {
            self.node.proposer.commit(Command::Probe).await?;
            boot::commit_saved(&self.node, vm).await?;
        }
        if is_half_written(&self.node, vm) {
            self.complete_lost_restore(vm).await?;
        }
        let state = self.node.state();
        let stays_half_written = is_half_written(&self.node, vm) && !state.vm(vm).replica().is_some();
        self.set_lock(vm, stays_half_written || is_barred(&state, vm, self.node.me)).await
    }

    /// Locks or unlocks `vm`, cleaning up any restore before unlocking. Must be called from the VM's current task.
    pub(in crate::failover) async fn set_lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        if !locked {
            self.clear_restore(vm).await?;
        }
        self.local.lock(vm, locked).await
    }
}
