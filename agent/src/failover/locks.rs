//! Locks a VM against starting at every node of the primary's cluster, while its right to run is in transit or unknown,
//! or another cluster runs a branch of it.
//!
//! A lock is set as soon as the departure is applied. It is removed only after a commit has shown that this node's
//! state is current: a node that was away must not unlock a released VM.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::model::Command;
use landfall_proto::{Code, Refusal};
use landfall_store::State;
use parking_lot::Mutex;

use super::Failover;

/// What the VM service was asked since this agent started.
#[derive(Clone, Default)]
pub(super) struct Locks(Arc<Mutex<BTreeMap<VmId, bool>>>);

impl Failover {
    pub(super) fn reconcile_locks(&self, state: &State) {
        let mut applied = self.locks.0.lock();
        applied.retain(|vm, _| state.primaries.contains(vm));
        let due: Vec<VmId> =
            state.primaries.keys().filter(|vm| applied.get(vm) != Some(&state.is_locked(**vm))).copied().collect();
        drop(applied);
        for vm in due {
            self.work(vm, |this| async move { this.reconcile_lock(vm).await });
        }
    }

    pub(super) async fn reconcile_lock(&self, vm: VmId) -> Result<(), Refusal> {
        if !self.node.state().is_locked(vm) {
            self.node.proposer.commit(Command::Probe).await?;
        }
        let locked = self.node.state().is_locked(vm);
        self.set_lock(vm, locked).await
    }

    /// Notifies the VM service. Only ever called by the one task that works on the VM.
    pub(super) async fn set_lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        let service = self.node.vms.service()?;
        if !locked {
            self.clear_restore(vm).await?;
        }
        match self.in_turn("lock a VM", service.lock(vm, locked)).await {
            // A service that cannot lock has nothing to unlock.
            Err(refusal) if Code::of(&refusal) == Some(Code::NotSupported) && !locked => {}
            done => done?,
        }
        self.locks.0.lock().insert(vm, locked);
        Ok(())
    }
}
