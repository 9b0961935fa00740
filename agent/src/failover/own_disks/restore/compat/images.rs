//! Checks and writes the images of a legacy restore.

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_replica::evidence::Uses;
use landfall_replica::image::durable;
use landfall_replica::image::unchanged::Volumes;
use parking_lot::Mutex;

use super::record::{LegacyPlan, images_of};
use crate::decide::failover::own_disks::{Change, Disk, TargetContent, check_measured};
use crate::failover::own_disks::growth::ReservedGrowth;
use crate::failover::own_disks::restore::planning::restore_request;
use crate::failover::own_disks::restore::writing::disks_changed_error;
use crate::failover::own_disks::restore::{Restore, Restores};
use crate::node::replication::half_written::{WRITING_MARKER, restore_dir};
use crate::node::workers::blocking::blocking;

impl Restores {
    /// Blocks all VMs of the site from starting with the images, and opens them. Fails if anything but `vm` uses one.
    async fn hold_legacy_images(&self, vm: VmId, legacy_plan: &LegacyPlan) -> Result<(Uses, Volumes), Refusal> {
        self.disks.hold_images(vm, legacy_plan.token, images_of(&legacy_plan.disks), None, Volumes::default()).await
    }

    /// Checks all preconditions of the first write, and reserves the disk space for it.
    pub(super) async fn check_images(&self, restore: &Restore, legacy_plan: &LegacyPlan) -> Result<(), Refusal> {
        let vm = restore.vm();
        let report = self.local.wait_until_stopped(vm).await?;
        check_measured(&report)?;
        if legacy_plan.disks.iter().any(|disk| !report.images.contains(&disk.image)) {
            return Err(disks_changed_error());
        }
        let (_, volumes) = self.hold_legacy_images(vm, legacy_plan).await?;
        // The VM may have been saved instead of shut down, and would resume its memory on the restored disks.
        self.local.obstacle_to_stop(&restore.primary.vm).await?.map_or(Ok(()), Err)?;
        if legacy_plan.parts.is_some() {
            return self.prepare_part(vm, legacy_plan.clone(), &volumes).await.map(drop);
        }
        let log = self.disks.log_path(vm);
        let sender = self.senders.sender_folder(vm);
        let restored = legacy_plan.disks.clone();
        let (disks, volumes) = blocking(move || {
            let _guard = sender.lock_blocking();
            let resync_hint = format!("run `landfall vm resync {vm}`, then repeat the restore");
            let mut disks = Vec::new();
            for disk in &restored {
                let target = disk.image.target.clone();
                let index = sender.indexes()?.find(&target, &disk.from)?;
                let index = index.ok_or_else(|| Refusal::not_found("index", target.as_str()));
                let checked = index.and_then(|index| disk.check(&log, &index, &volumes));
                checked.map_err(|why| if why.is_retryable() { why } else { why.remedy(&resync_hint) })?;
                let wanted = TargetContent { bytes: disk.bytes, change: Change::Grows(disk.growth(&log, &volumes)?) };
                disks.push(Disk { target, is_excluded: false, wanted: Some(wanted), image: Some(disk.image.clone()) });
            }
            Ok((disks, volumes))
        })
        .await?;
        self.disks.update_state(vm, |write_state| write_state.growth = ReservedGrowth::default());
        let plan = self.disks.plan_disks(restore_request(&restore.primary, disks), volumes).await?.plan;
        let growth = blocking(move || ReservedGrowth::reserve(&plan)).await?;
        self.disks.update_state(vm, |write_state| write_state.growth = growth);
        Ok(())
    }

    /// Marks the images as half written, applies `legacy_plan`, and clears the marker.
    pub(super) async fn write_images(&self, vm: VmId, legacy_plan: LegacyPlan) -> Result<(), Refusal> {
        let (uses, volumes) = self.hold_legacy_images(vm, &legacy_plan).await?;
        let token = legacy_plan.token;
        let marker = restore_dir(&self.node, vm).join(WRITING_MARKER);
        blocking(move || durable::replace(&marker, b"")).await?;
        match legacy_plan.parts {
            Some(_) => Box::pin(self.write_parts(vm, legacy_plan, uses, volumes)).await?,
            None => self.write_whole_log(vm, legacy_plan, uses, volumes).await?,
        }
        self.end_writing(vm, token).await
    }

    async fn write_whole_log(
        &self,
        vm: VmId,
        legacy_plan: LegacyPlan,
        uses: Uses,
        volumes: Volumes,
    ) -> Result<(), Refusal> {
        let this = self.clone();
        let growth = Mutex::default();
        self.disks.update_state(vm, |write_state| *growth.lock() = std::mem::take(&mut write_state.growth));
        blocking(move || {
            legacy_plan.disks.iter().try_for_each(|disk| {
                let progress = |offset| {
                    growth.lock().release_written();
                    this.disks.report_restore_percent(vm, legacy_plan.percent(disk.number, offset));
                };
                disk.write(&this.disks.log_path(vm), &uses, &volumes, &progress)
            })
        })
        .await
    }
}
