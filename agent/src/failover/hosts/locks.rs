//! Bars a replicated VM at every node, unless this site has the right to run it or a failover runs it here (R18).
//!
//! A lock is set as soon as its reason is applied. It is removed only after a commit has shown that this node's
//! state is current: a node that was away must not unlock a released VM.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Code, Refusal};
use landfall_store::State;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::decide::failover::hosts::is_barred;
use crate::failover::CHECK_INTERVAL;
use crate::failover::hosts::LocalVms;
use crate::node::workers::Wake;

/// The pause after a replica could not be barred. `doctor` names the cause, which mostly needs a person.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);

/// What the VM service was asked since this agent started.
#[derive(Clone, Default)]
pub(in crate::failover) struct Locks(Arc<Mutex<BTreeMap<VmId, bool>>>);

impl LocalVms {
    pub(in crate::failover) fn forget_locks(&self, state: &State) {
        self.locks.0.lock().retain(|vm, _| state.primaries.contains(vm) || state.replicas.contains(vm));
    }

    /// Whether the VM service was last asked to bar `vm`.
    pub(in crate::failover) fn last_lock(&self, vm: VmId) -> Option<bool> {
        self.locks.0.lock().get(&vm).copied()
    }

    /// Bars the replicas, one after the other. A host that cannot bar must still be able to fail over, so a failure holds
    /// no VM's other work up.
    pub(in crate::failover) fn start_barring_replicas(&self) {
        self.node.start_worker("replica-bars", Wake::on_change(CHECK_INTERVAL), self, |this, ()| {
            Box::pin(this.bar_replicas())
        });
    }

    async fn bar_replicas(&self) {
        let state = self.node.state();
        let is_due =
            |vm: &VmId| self.locks.0.lock().get(vm) != Some(&true) && is_barred(&self.node.state(), *vm, self.node.me);
        for vm in state.replicas.keys().copied().filter(is_due) {
            let Some(turn) = self.tasks.turn_of(vm) else { continue };
            let barred = self.lock(vm, true).await;
            drop(turn);
            if let Err(refusal) = barred {
                tracing::debug!(%vm, %refusal, "failed to block a replica from starting; retrying");
                sleep(FAILURE_PAUSE).await;
                break;
            }
        }
    }

    /// Whether this node has given `vm` free. That starts a VM which an earlier move has stopped.
    pub fn has_unlocked(&self, vm: VmId) -> bool {
        self.last_lock(vm) == Some(false)
    }

    pub(in crate::failover) async fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        let service = self.node.vms.service()?;
        // A call that fails may have had its effect.
        self.locks.0.lock().remove(&vm);
        let is_planted = planted::is(Bug::LeavingVmNotBarred);
        match self.tasks.in_turn("lock a VM", service.lock(vm, locked && !is_planted)).await {
            // A service that cannot lock has nothing to unlock, and still keeps replicas.
            Err(refusal) if Code::of(&refusal) == Some(Code::NotSupported) && !self.node.state().is_locked(vm) => {}
            done => done?,
        }
        self.locks.0.lock().insert(vm, locked);
        Ok(())
    }
}
