//! Moves and deletes a VM's dirty bitmaps under its reader lock.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;

use super::Instants;
use crate::libvirt::disks::image::DiskImage;
use crate::libvirt::host::DomainState;
use crate::libvirt::tracking::{bitmap_relocation, checkpoints};
use crate::service::FreezeId;

impl Instants {
    /// Moves the bitmaps of `vm` between its images and memory. Returns false if the VM is busy or unreadable.
    pub(in crate::libvirt) async fn relocate_bitmaps(&self, vm: VmId) -> bool {
        let relocation = async {
            let Ok(vm_state) = self.host.query(vm).await else { return false };
            let Ok(disks) = self.host.readable_disks(&vm_state.domain).await else { return false };
            self.relocate_locked(&vm_state, &disks).await;
            // The catalog's marks may have been outdated.
            self.catalog.invalidate(vm);
            true
        };
        self.with_lock(vm, Duration::ZERO, relocation).await.is_ok_and(|(is_done, _lock)| is_done)
    }

    /// Relocates bitmaps while the caller holds the VM's lock. Returns true if anything may have changed.
    pub(super) async fn relocate_locked(&self, vm_state: &DomainState, disks: &[DiskImage]) -> bool {
        let has_changed = bitmap_relocation::relocate_bitmaps(&self.host, vm_state, disks).await.unwrap_or_else(|refusal| {
            tracing::warn!(vm = %vm_state.domain.name, %refusal, "cannot adjust the dirty bitmaps after a change to the VM's internal snapshots");
            true
        });
        if has_changed {
            self.catalog.invalidate(vm_state.domain.id);
        }
        has_changed
    }

    /// Deletes a VM's marks and bitmaps. Fails if the VM is being read; new views wait until it is done.
    pub(in crate::libvirt) async fn forget_marks(self: &Arc<Self>, vm: VmId) -> Result<(), Refusal> {
        self.untouched.forget(vm);
        let entry = self.catalog.get(vm)?;
        if entry.domain.marks.is_empty() && entry.images.iter().flatten().all(|disk| disk.stored_bitmaps().is_empty()) {
            return Ok(());
        }
        let (id, this) = (FreezeId(self.host.numbers.next()?), self.clone());
        let result = tokio::spawn(async move {
            let deletion = async {
                this.register(id, vm)?;
                let result = checkpoints::forget_marks(&this.host, vm).await;
                this.catalog.invalidate(vm);
                result
            };
            let locked = this.with_lock(vm, Duration::ZERO, deletion).await;
            this.open.lock().remove(&id);
            locked.and_then(|(result, _lock)| result)
        });
        result.await.unwrap_or(Ok(()))
    }
}
