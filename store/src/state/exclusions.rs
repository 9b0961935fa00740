//! Binds each exclusion to a disk. `Primary::excluded` has the disks' present names, which the VM's host keeps current.

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::model::{ExcludedDisk, Exclusions};
use landfall_proto::{Class, Refusal};

use super::State;
use super::vm::check_excluded;
use crate::{codes, limits};

/// Returns the identities of the excluded disks of `vm`. A new exclusion has none until the VM's host has recorded it.
pub fn exclusions(state: &State, vm: VmId) -> Option<&Exclusions> {
    state.site.exclusions.get(&vm)
}

impl State {
    /// Replaces the exclusions of `vm`, unless an operator has changed them since they were `before`.
    pub(super) fn follow_exclusions(
        &mut self,
        vm: VmId,
        before: &[DiskTarget],
        now: &Exclusions,
    ) -> Result<(), Refusal> {
        let primary = self.require_primary(vm)?;
        if primary.excluded != before || self.vm(vm).is_released() || self.site.is_being_restored(vm) {
            let message = format!("the excluded disks of {} have changed or are in use", primary.vm.name);
            return Err(
                Refusal::new(Class::Refused, codes::DISKS_IN_USE, message).remedy("this is retried automatically")
            );
        }
        let names: Vec<DiskTarget> = now.disks.iter().map(|disk| disk.target.clone()).collect();
        check_excluded(&primary.vm.clone().without(&names), &names)?;
        Self::check_limit(now.reused.len(), limits::DISKS + 1, "reused disk names")?;
        let paths = now.disks.iter().map(|disk| disk.images.len().max(disk.backing.len())).max().unwrap_or(0);
        Self::check_limit(paths, ExcludedDisk::PATHS_MAX + 1, "images of an excluded disk")?;
        self.edit_primary(vm)?.excluded = names;
        self.site.exclusions.put(vm, now.clone());
        Ok(())
    }

    /// Keeps only the identities of the disks that remain excluded when an operator sets the names to `disks`, and
    /// dismisses the warnings. A newly excluded name thus means the disk that has it now.
    pub(super) fn retain_exclusions(&mut self, vm: VmId, disks: &[DiskTarget]) {
        let before = self.primaries.get(&vm).map(|primary| primary.excluded.clone()).unwrap_or_default();
        if let Some(exclusions) = self.site.exclusions.edit(&vm) {
            exclusions.disks.retain(|disk| before.contains(&disk.target) && disks.contains(&disk.target));
            exclusions.reused.clear();
        }
    }
}
