//! Keeps readers away from a VM while it shuts down, and tracks its last writes meanwhile.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};

use super::{Instants, Source};
use crate::codes;
use crate::libvirt::tracking::last_writes::ShutdownJob;
use crate::service::FreezeId;

impl Instants {
    /// Blocks reads of `vm` during its shutdown, until `thaw` gets the returned ID or `hold` passes. Tracks the last
    /// writes to raw disks meanwhile. A power-off during a backup job could stall libvirt for 30 s or hang QEMU.
    pub(in crate::libvirt) async fn hold_for_shutdown(self: &Arc<Self>, vm: VmId, hold: Duration) -> Option<FreezeId> {
        let entry = self.catalog.get(vm).ok().filter(|entry| entry.domain.run.is_some())?;
        let in_memory = self.host.uses_monitor && entry.domain.marks.iter().any(|mark| !mark.in_memory.is_empty());

        let id = FreezeId(self.host.numbers.next().ok()?);
        let warn_resync = |refusal: &Refusal| {
            if in_memory {
                tracing::warn!(%vm, %refusal, "cannot track writes during the shutdown; the VM's disks will be resynced once it is off");
            }
        };
        let begin = async {
            let job = if in_memory { self.track_shutdown(id, vm).await.inspect_err(warn_resync).ok() } else { None };
            Ok((Source::Shutdown(job.map(Box::new)), id, 0))
        };
        self.run_locked(id, vm, hold, Box::pin(begin)).await.inspect_err(warn_resync).ok()
    }

    async fn track_shutdown(&self, id: FreezeId, vm: VmId) -> Result<ShutdownJob, Refusal> {
        let vm_state = self.host.query(vm).await?;
        let disks = self.host.inspect_images(&vm_state.domain).await.into_iter().flatten().collect();
        let job = ShutdownJob::begin(&self.host, &self.catalog, id.0, &vm_state, disks).await?;
        job.ok_or_else(|| {
            Refusal::new(Class::Failed, codes::TRACKING_LOST, "QEMU has no dirty bitmap for the VM's disks")
        })
    }

    pub(super) fn is_shutting_down(&self, vm: VmId) -> bool {
        self.open.lock().values().any(|entry| entry.vm == vm && matches!(entry.held, Some((Source::Shutdown(_), _))))
    }
}
