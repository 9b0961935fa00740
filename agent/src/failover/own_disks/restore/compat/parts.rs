//! Legacy in-place restore (below level 8), for changes too large to stage at once. With `--in-place` they are fetched,
//! verified and written in parts (batches) while the VM is off.
//!
//! The sender's hash indexes are updated with each part, so the next part is verified against the current images.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::message::rewind::FetchPlace;
use landfall_replica::evidence::Uses;
use landfall_replica::image::IndexFolder;
use landfall_replica::image::restore::RestoredDisk;
use landfall_replica::image::unchanged::Volumes;
use serde::{Deserialize, Serialize};

use super::record::{LegacyPlan, images_of};
use crate::decide::failover::log_space;
use crate::decide::failover::next_task::Task;
use crate::decide::failover::own_disks::Plan;
use crate::failover::own_disks::growth::ReservedGrowth;
use crate::failover::own_disks::restore::writing::ensure_aligned;
use crate::failover::own_disks::restore::{Restore, Restores};
use crate::node::workers::blocking::blocking;

/// The progress of an in-place restore.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct PartProgress {
    /// Maximum amount of data in one part.
    pub(super) bytes: u64,
    /// The position up to which the images are written.
    pub(super) written: FetchPlace,
    /// The staged part, once it is verified. It may already be partly written.
    checked: Option<CheckedPart>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct CheckedPart {
    /// The state of each disk after this part is applied.
    disks: Vec<RestoredDisk>,
    /// Where the next part begins; `None` if this is the last.
    next: Option<FetchPlace>,
}

/// Verifies the part in `log` against the image of `disk`, and returns the resulting state. Performs blocking I/O.
fn verify_part(
    disk: &RestoredDisk,
    log: &std::path::Path,
    indexes: &IndexFolder,
    volumes: &Volumes,
    is_last: bool,
) -> Result<RestoredDisk, Refusal> {
    if is_last {
        let index = indexes.find(&disk.image.target, &disk.from)?;
        let index = index.ok_or_else(|| Refusal::not_found("index", disk.image.target.as_str()))?;
        return disk.check(log, &index, volumes).map(|()| disk.clone());
    }
    // An index covers the whole image, including any growth since the target point.
    let whole_image = RestoredDisk { bytes: disk.image.bytes, ..disk.clone() };
    Ok(RestoredDisk { to: whole_image.index_after(log, indexes, volumes)?, ..disk.clone() })
}

impl Restores {
    /// Decides whether `restore` writes in parts. Fails if the log cannot fit and `--in-place` was not given.
    ///
    /// Changes of unknown size are first tried as a single log, unless that `has_failed` or would keep the VM off.
    pub(super) async fn plan_parts(
        &self,
        restore: &Restore,
        plan: &Plan,
        legacy_plan: &LegacyPlan,
        has_failed: bool,
    ) -> Result<Option<PartProgress>, Refusal> {
        let location = self.disks.find_log_location(images_of(&legacy_plan.disks)).await?;
        let lacks_space = plan.differing_bytes().map_or(legacy_plan.has_grown_disk(), |bytes| bytes > location.bytes);
        if !restore.choices.in_place || !(lacks_space || has_failed) {
            return log_space::check_space(&self.node.name, plan.differing_bytes(), &location.folder, location.bytes)
                .map(|()| None);
        }
        self.size_parts(legacy_plan).await.map(Some)
    }

    /// Deletes the log of `legacy_plan` and switches to parts, sized for the disk space that is then free.
    pub(super) async fn switch_to_parts(&self, vm: VmId, legacy_plan: &LegacyPlan) -> Result<LegacyPlan, Refusal> {
        let mut updated = LegacyPlan { ahead: None, ..legacy_plan.clone() };
        self.save_legacy_plan(vm, updated.clone()).await?;
        updated.parts = Some(self.size_parts(&updated).await?);
        self.update_legacy_plan(vm, updated.clone()).await.map(|()| updated)
    }

    /// Sizes the parts for the disk space that is currently free on this host.
    async fn size_parts(&self, legacy_plan: &LegacyPlan) -> Result<PartProgress, Refusal> {
        ensure_aligned(legacy_plan.disks.iter())?;
        let location = self.disks.find_log_location(images_of(&legacy_plan.disks)).await?;
        Ok(PartProgress { bytes: location.part_bytes(), ..PartProgress::default() })
    }

    /// Fetches, verifies and records the next part, unless one is already staged.
    pub(super) async fn prepare_part(
        &self,
        vm: VmId,
        mut legacy_plan: LegacyPlan,
        volumes: &Volumes,
    ) -> Result<LegacyPlan, Refusal> {
        let Some(parts) = legacy_plan.parts.clone().filter(|parts| parts.checked.is_none()) else {
            return Ok(legacy_plan);
        };
        let next = self.fetch_log(vm, &legacy_plan).await?;
        let log = self.disks.log_path(vm);
        let sender = self.senders.sender_folder(vm);
        let disks = legacy_plan.disks.clone();
        let volumes = volumes.clone();
        let checking = blocking(move || {
            let _guard = sender.lock_blocking();
            disks.iter().map(|disk| verify_part(disk, &log, &sender.indexes()?, &volumes, next.is_none())).collect()
        });
        legacy_plan.parts = Some(PartProgress { checked: Some(CheckedPart { disks: checking.await?, next }), ..parts });
        self.update_legacy_plan(vm, legacy_plan.clone()).await.map(|()| legacy_plan)
    }

    /// Writes all remaining parts. The last part stays in the saved plan, so it can be written again after a crash.
    pub(super) async fn write_parts(
        &self,
        vm: VmId,
        mut legacy_plan: LegacyPlan,
        uses: Uses,
        volumes: Volumes,
    ) -> Result<(), Refusal> {
        loop {
            legacy_plan = self.prepare_part(vm, legacy_plan, &volumes).await?;
            let Some(PartProgress { bytes, checked: Some(part), .. }) = legacy_plan.parts.take() else { return Ok(()) };
            let log = self.disks.log_path(vm);
            let disks = part.disks.clone();
            let uses = uses.clone();
            let volumes = volumes.clone();
            blocking(move || {
                disks.iter().try_for_each(|disk| {
                    let _reservation =
                        ReservedGrowth::for_images([(disk.image.clone(), disk.growth(&log, &volumes)?)])?;
                    disk.write(&log, &uses, &volumes, &|_| ())
                })
            })
            .await?;
            let Some(written) = part.next else { return Ok(()) };
            legacy_plan.disks.iter_mut().zip(&part.disks).for_each(|(disk, written_disk)| disk.from = written_disk.to);
            legacy_plan.parts = Some(PartProgress { bytes, written, checked: None });
            self.update_legacy_plan(vm, legacy_plan.clone()).await?;
            self.tasks.set_error(vm, Task::Restore, None);
        }
    }
}
