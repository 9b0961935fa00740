//! What keeps a replica on this node from running as a VM: recorded by [`crate::failover`], reported with its figures.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use parking_lot::Mutex;

/// One obstacle a VM, while it lasts.
#[derive(Clone, Debug, Default)]
pub struct Obstacles(Arc<Mutex<BTreeMap<VmId, Refusal>>>);

impl Obstacles {
    /// What keeps `vm` from running here, if anything.
    pub fn of(&self, vm: VmId) -> Option<Refusal> {
        self.0.lock().get(&vm).cloned()
    }

    /// Records what was found; returns whether it is a new obstacle.
    pub(crate) fn note(&self, vm: VmId, found: Option<Refusal>) -> bool {
        let mut noted = self.0.lock();
        match found {
            Some(refusal) => {
                let code = refusal.code.clone();
                noted.insert(vm, refusal).is_none_or(|before| before.code != code)
            }
            None => {
                noted.remove(&vm);
                false
            }
        }
    }

    /// Forgets every VM that is not `wanted`.
    pub(crate) fn retain(&self, wanted: impl Fn(VmId) -> bool) {
        self.0.lock().retain(|vm, _| wanted(*vm));
    }
}
