//! Remembers which hosts were skipped, and why, in the last replica placement that this node requested for each VM.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_store::State;
use parking_lot::Mutex;

use landfall_api::shapes::vm::PassedOver;

/// The skipped hosts for each VM. Clones share the same table.
#[derive(Clone, Debug, Default)]
pub struct Placements(Arc<Mutex<BTreeMap<VmId, Vec<PassedOver>>>>);

impl Placements {
    /// Stores the skipped hosts for `vm`, and drops the entries of VMs that are no longer replicated.
    pub fn record(&self, state: &State, vm: VmId, passed_over: Vec<PassedOver>) {
        let mut by_vm = self.0.lock();
        by_vm.retain(|vm, _| state.vms.primaries.contains(vm));
        by_vm.insert(vm, passed_over);
    }

    /// Returns the hosts that were skipped when the replica of `vm` was placed.
    pub fn skipped_hosts(&self, vm: VmId) -> Option<Vec<PassedOver>> {
        self.0.lock().get(&vm).cloned()
    }
}
