//! Tracks the recovery points that a sender took before it had compared the VM's volumes with the replica.

use landfall_proto::id::VmId;
use landfall_proto::unusual_change::ComparisonStep;

use crate::limits;
use crate::state::vms::record::{VmEditor, VmRecord};
use crate::state::vms::values::Comparisons;

impl Comparisons {
    /// Returns the number of the last confirmed point, while a comparison is pending.
    pub fn confirmed_point(&self) -> Option<u64> {
        self.is_pending.then_some(self.confirmed)
    }

    /// Returns true if a comparison has shown that the point with this number lacks writes.
    pub fn is_damaged(&self, point: u64) -> bool {
        self.damaged.iter().any(|(first, last)| (*first..=*last).contains(&point))
    }

    /// Returns the result of `step`. Point numbers only grow, so a repeated or late step changes nothing.
    #[must_use]
    pub fn after(mut self, step: ComparisonStep) -> Self {
        match step {
            ComparisonStep::Begin(point) if !self.is_pending && point >= self.confirmed => {
                (self.confirmed, self.is_pending) = (point, true);
            }
            ComparisonStep::Fail(last) if self.is_pending && last > self.confirmed && !self.is_damaged(last) => {
                let first = self.confirmed + 1;
                self.damaged.retain(|(other, _)| *other != first);
                self.damaged.drain(..self.damaged.len().saturating_sub(limits::FAILED_COMPARISONS - 1));
                self.damaged.push((first, last));
            }
            ComparisonStep::End { point, .. } if self.is_pending && point > self.confirmed => {
                (self.confirmed, self.is_pending) = (point, false);
            }
            _ => {}
        }
        self
    }
}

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

    /// Ends a pending comparison whose volumes have been overwritten, so that a later one starts from a newer point.
    pub(crate) fn abandon_comparison(&mut self, vm: VmId) {
        if let Some(known) = self.vm(vm).comparisons().filter(|known| known.is_pending).cloned() {
            self.hold_replaced_point(vm, known.confirmed);
            self.vms.comparisons.put(vm, Comparisons { is_pending: false, ..known });
        }
    }
}
