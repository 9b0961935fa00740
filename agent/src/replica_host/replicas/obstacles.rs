//! Errors that would keep a replica from starting as a VM on this node. [`crate::failover`] records them, and the
//! replica's statistics report them.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use parking_lot::Mutex;

/// The current start obstacle of each VM, if it has one.
#[derive(Clone, Debug, Default)]
pub struct Obstacles(Arc<Mutex<BTreeMap<VmId, Refusal>>>);

impl Obstacles {
    /// Returns the error that would keep `vm` from starting on this node, if any.
    pub fn get(&self, vm: VmId) -> Option<Refusal> {
        self.0.lock().get(&vm).cloned()
    }

    /// Sets or clears the obstacle of `vm`. Returns true if the obstacle is new or its error code has changed.
    pub(crate) fn update(&self, vm: VmId, obstacle: Option<Refusal>) -> bool {
        let mut obstacles = self.0.lock();
        let Some(refusal) = obstacle else {
            obstacles.remove(&vm);
            return false;
        };
        let code = refusal.code.clone();
        obstacles.insert(vm, refusal).is_none_or(|before| before.code != code)
    }

    /// Keeps only the obstacles of the VMs for which `should_keep` returns true.
    pub(crate) fn retain(&self, should_keep: impl Fn(VmId) -> bool) {
        self.0.lock().retain(|vm, _| should_keep(*vm));
    }
}
