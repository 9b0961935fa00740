//! Blocks a replicated VM from starting on each host, unless this site has the right to run the VM or a failover runs
//! it on that host (rule R18 in ARCHITECTURE.md).
//!
//! A lock is set as soon as the commit that requires it is applied. It is removed only after a new commit has confirmed
//! that this host's state is current: a host that was offline must not unlock a VM that was handed over.

use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Code, Refusal};
use landfall_store::State;
use tokio::time::sleep;

use crate::decide::failover::hosts::is_barred;
use crate::failover::context::CHECK_INTERVAL;
use crate::failover::hosts::LocalVms;
use crate::node::workers::Wake;

/// Delay after a failure to lock a replica. `doctor` reports the cause, which usually needs an operator.
const LOCK_RETRY_DELAY: Duration = Duration::from_secs(5);

impl LocalVms {
    pub(in crate::failover) fn prune_lock_cache(&self, state: &State) {
        self.locks.lock().retain(|vm, _| state.vms.primaries.contains(vm) || state.vms.replicas.contains(vm));
    }

    /// Returns the lock state that was last set for `vm`, or `None` if it is unknown.
    pub(in crate::failover) fn cached_lock_state(&self, vm: VmId) -> Option<bool> {
        self.locks.lock().get(&vm).copied()
    }

    /// Starts the worker that locks replicas one at a time. Its errors do not delay a VM's other tasks, because a host
    /// that cannot lock must still be able to fail over.
    pub(in crate::failover) fn start_replica_lock_worker(&self) {
        self.node.start_worker("replica-bars", Wake::on_change(CHECK_INTERVAL), self, |this, ()| {
            Box::pin(this.lock_replicas())
        });
    }

    async fn lock_replicas(&self) {
        let state = self.node.state();
        let needs_lock =
            |vm: &VmId| self.locks.lock().get(vm) != Some(&true) && is_barred(&self.node.state(), *vm, self.node.me);
        for vm in state.vms.replicas.keys().copied().filter(needs_lock) {
            let Some(guard) = self.tasks.try_acquire(vm) else { continue };
            let result = self.lock(vm, true).await;
            drop(guard);
            if let Err(refusal) = result {
                tracing::debug!(%vm, %refusal, "failed to block a replica from starting; retrying");
                sleep(LOCK_RETRY_DELAY).await;
                break;
            }
        }
    }

    /// Returns true if this host has unlocked `vm`. Unlocking restarts a VM that an earlier planned failover stopped.
    pub fn has_unlocked(&self, vm: VmId) -> bool {
        self.cached_lock_state(vm) == Some(false)
    }

    pub(in crate::failover) async fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        let service = self.node.vms.service()?;
        // Forget the cached state first, because a call that fails may still have taken effect.
        self.locks.lock().remove(&vm);
        let is_planted = planted::is(Bug::LeavingVmNotBarred);
        match self.tasks.call_service("lock a VM", service.lock(vm, locked && !is_planted)).await {
            // A VM service without locking has nothing to unlock, and can still store replicas.
            Err(refusal) if Code::of(&refusal) == Some(Code::NotSupported) && !self.node.state().vm(vm).is_locked() => {
            }
            done => done?,
        }
        self.locks.lock().insert(vm, locked);
        Ok(())
    }
}
