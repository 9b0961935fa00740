//! Describes a *run* that this host must start, and when a start that keeps failing is rolled back.

use landfall_proto::id::{DiskTarget, NodeName, VmId};
use landfall_proto::model::{FailoverId, PointName, Replica};
use landfall_proto::{Class, Refusal};
use landfall_store::State;

use crate::codes;

/// Minimum number of failed starts before the VM is rolled back.
pub(in crate::failover) const MIN_START_ATTEMPTS: u32 = 3;

/// A failover or test instance of a VM that the committed state requires on this host.
#[derive(Clone)]
pub(in crate::failover) struct InstanceSpec {
    pub(in crate::failover) replica: Replica,
    /// The ID of this run.
    pub(in crate::failover) id: FailoverId,
    /// The ID of the failover or test. Differs from `id` after a restart on another host.
    pub(in crate::failover) failover: FailoverId,
    pub(in crate::failover) point: PointName,
    pub(in crate::failover) test: bool,
    /// Whether earlier recovery points can be pruned: the failover is complete and `point` is not being verified.
    pub(in crate::failover) completed: bool,
    /// Whether `point` is verified in the background while the VM runs.
    pub(in crate::failover) needs_verification: bool,
}

impl InstanceSpec {
    /// Returns the ID under which the VM is registered with the VM service.
    pub(in crate::failover) fn vm(&self) -> VmId {
        if self.test { test_vm_id(self.id) } else { self.replica.vm.id }
    }

    pub(in crate::failover) fn is_raw(&self, target: &DiskTarget) -> bool {
        let image = self.replica.vm.launch.images.iter().find(|image| image.target == *target);
        image.is_some_and(|image| image.raw)
    }

    /// Returns true if the committed state still requires this run.
    pub(in crate::failover) fn is_current(&self, state: &State) -> bool {
        let vm = state.vm(self.replica.vm.id);
        match self.test {
            true => vm.test().is_some_and(|test| test.id == self.id),
            false => {
                let is_open = vm.failover().is_some_and(|failover| !failover.state.is_over());
                is_open && state.vm(vm.id).running().is_some_and(|running| running.id == self.id)
            }
        }
    }
}

/// Returns the UUID of the VM for the test failover `id`.
pub fn test_vm_id(id: FailoverId) -> VmId {
    VmId(uuid::Builder::from_random_bytes(id.0.to_be_bytes()).into_uuid())
}

/// Returns the error for a VM that is rolled back because it failed to start on `host`.
pub(in crate::failover) fn rollback_error(host: &NodeName, why: Refusal) -> Refusal {
    let message =
        format!("the VM failed to start on {host}, so it is being rolled back to where it ran before: {}", why.message);
    Refusal { remedy: why.remedy, ..Refusal::new(Class::Failed, codes::GIVEN_BACK, message) }
}
