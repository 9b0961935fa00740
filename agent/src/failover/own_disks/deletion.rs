//! Keeps VMs from starting on images between the check that they are unused and their deletion.

use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, VmId};
use landfall_replica::image::{Image, ImageFormat};
use landfall_vm::service::Terms;
use landfall_vm::site::Reservation;

use crate::failover::context::{SERVICE_DEADLINE, call_within};
use crate::failover::own_disks::OwnImages;

impl OwnImages {
    /// Runs `deletion`, which must check that the `images` of `vm` are unused, while no VM can start on them.
    pub(crate) async fn while_reserved<T>(
        &self,
        vm: VmId,
        images: Vec<PathBuf>,
        deletion: impl Future<Output = T>,
    ) -> T {
        // Under the VM's own ID, this would replace a reservation of its half-written images.
        let key = VmId(uuid::Uuid::from_u128(!vm.0.as_u128()));
        // The worker `bars` lifts this reservation once the task slot is free, so a crash does not leave it behind.
        let _slot = self.tasks.acquire(key).await;
        if let Err(refusal) = self.reserve_paths(key, images).await {
            // Deleting must remain possible on a full disk, and with a VM service that has no reservations.
            tracing::warn!(%vm, %refusal, "failed to block VMs from starting on images that are to be deleted");
            return deletion.await;
        }
        let result = deletion.await;
        drop(self.reserve_paths(key, Vec::new()).await);
        result
    }

    async fn reserve_paths(&self, key: VmId, paths: Vec<PathBuf>) -> Result<(), Refusal> {
        // Only the paths matter. As raw images, the files are not opened.
        let target: DiskTarget = "vda".parse()?;
        let image = |path: PathBuf| Image { target: target.clone(), path, format: ImageFormat::Raw, bytes: 0 };
        let mut reservation = Reservation { images: paths.into_iter().map(image).collect(), terms: Terms::default() };
        reservation.terms.in_place = true;
        let service = self.node.vms.service()?;
        call_within(SERVICE_DEADLINE, "reserve images", service.reserve_images(key, &reservation)).await
    }
}
