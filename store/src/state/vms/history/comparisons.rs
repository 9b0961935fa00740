//! Tracks the recovery points that a sender took before it had compared the VM's volumes with the replica.

use landfall_proto::id::VmId;
use landfall_proto::unusual_change::ComparisonStep;

use crate::state::vms::record::{VmEditor, VmRecord};

impl VmRecord<'_> {
    /// Returns the number of the VM's last confirmed point, while a comparison is pending.
    pub fn confirmed_point(self) -> Option<u64> {
        self.comparisons()?.confirmed_point()
    }

    /// Returns true if a comparison has shown that `point` lacks writes to the VM's volumes. Its files match their
    /// hashes, so there is nothing to repair. A point of a failover at this site was never taken from those volumes.
    pub fn lacks_writes(self, point: u64) -> bool {
        self.comparisons().is_some_and(|known| known.is_damaged(point)) && !self.is_own_point(point)
    }

    /// Returns true if `point` may lack such writes, because it was taken during a comparison.
    pub fn is_uncompared(self, point: u64) -> bool {
        self.comparisons().is_some_and(|known| known.is_uncompared(point)) && !self.is_own_point(point)
    }
}

impl VmEditor<'_> {
    pub(super) fn apply_comparison_step(&mut self, vm: VmId, step: ComparisonStep) {
        let before = self.vm(vm).comparisons().cloned().unwrap_or_default();
        let after = before.clone().after(step);
        if after == before {
            return;
        }
        if matches!(step, ComparisonStep::End { holds_previous: true, .. }) {
            self.hold_replaced_point(vm, before.confirmed);
        }
        self.vms.comparisons.put(vm, after);
    }

    /// Ends a pending comparison whose volumes will send no more points, so that a later one starts from a newer point.
    /// Call it while the VM's own points are still known.
    pub(crate) fn abandon_comparison(&mut self, vm: VmId) {
        let record = self.vm(vm);
        let Some(pending) = record.comparisons().filter(|known| known.is_pending).cloned() else { return };
        let dated = record.dates().unwrap_or_default().iter().map(|(point, _)| point.sequence);
        let known = dated.chain(record.failover().map(|failover| failover.point.sequence));
        let next = record.first_own_point().unwrap_or(known.max().unwrap_or(0).saturating_add(1));
        self.hold_replaced_point(vm, pending.confirmed);
        self.vms.comparisons.put(vm, pending.abandoned(next));
    }
}
