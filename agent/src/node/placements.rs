//! Why other nodes were not taken when the replicas of this cluster's VMs were last placed from this node.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_store::State;
use parking_lot::Mutex;

use landfall_api::shapes::vm::PassedOver;

/// The reports, by VM. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct Placements(Arc<Mutex<BTreeMap<VmId, Vec<PassedOver>>>>);

impl Placements {
    /// Remembers the report on `vm`; those on VMs that are replicated no more, as `state` has it, are forgotten.
    pub fn record(&self, state: &State, vm: VmId, passed_over: Vec<PassedOver>) {
        let mut all = self.0.lock();
        all.retain(|vm, _| state.primaries.contains(vm));
        all.insert(vm, passed_over);
    }

    /// The report on `vm`.
    pub fn of(&self, vm: VmId) -> Option<Vec<PassedOver>> {
        self.0.lock().get(&vm).cloned()
    }
}
