//! Recovers interrupted restores and cleans up after finished ones. Also holds the persistent record of a legacy
//! restore (below level 8), and checks and writes its images.

use std::path::Path;

use landfall_proto::id::VmId;
use landfall_proto::level::Form;
use landfall_proto::model::{Command, PointName, PromotionId, RunStep, SiteChange};
use landfall_proto::{Class, Refusal, feature};
use landfall_replica::evidence::Uses;
use landfall_replica::folder::leftover;
use landfall_replica::image::durable::{self, fault};
use landfall_replica::image::restore::{RestoredDisk, late_log};
use landfall_replica::image::unchanged::Volumes;
use landfall_store::State;
use landfall_vm::service::{Image, Terms};
use landfall_vm::site::Reservation;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Restore;
use super::parts::PartProgress;
use super::record::PLAN_FILE;
use crate::codes;
use crate::decide::failover::own_disks::{Change, Disk, TargetContent};
use crate::failover::own_disks::growth::ReservedGrowth;
use crate::failover::own_disks::restore::Restores;
use crate::node::blocking::blocking;
use crate::node::half_written::{WRITING_MARKER, half_written_error, is_half_written, restore_dir};

const LEGACY_RECORD_FILE: &str = "restore.json";

/// The persistent plan of a legacy restore: what to write once the VM is off.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LegacyPlan {
    pub(super) token: PromotionId,
    /// The undo point, which holds the VM's state before the restore.
    pub(super) from: PointName,
    pub(super) to: PointName,
    pub(super) disks: Vec<RestoredDisk>,
    /// Notes about the disks that are not restored.
    #[serde(default)]
    pub(super) left_alone: Vec<String>,
    /// The recovery point against which the log was prefetched while the VM ran. A second, *late* log then leads from
    /// `from` back to this point.
    #[serde(default)]
    pub(super) ahead: Option<PointName>,
    /// The progress of an in-place restore.
    #[serde(default)]
    pub(super) parts: Option<PartProgress>,
}

impl LegacyPlan {
    /// Returns this plan adapted to reuse the log of `earlier`, or `None` if an image has been replaced or has grown.
    pub(super) fn reusing_log_of(&self, earlier: &Self) -> Option<Self> {
        let mut others = self.disks.clone();
        let mut disks = Vec::new();
        for logged in &earlier.disks {
            disks.push(others.extract_if(.., |disk| disk.image == logged.image && disk.to == logged.to).next()?);
        }
        // Append the disks that the guest changed only after the prefetch.
        disks.extend(others);
        (0..).zip(&mut disks).for_each(|(number, disk)| disk.number = number);
        Some(Self { disks, ahead: earlier.ahead, ..self.clone() }).filter(|after| !after.has_grown_disk())
    }

    /// Returns this plan with an empty part (batch). Fetching it tests whether the other site would serve real parts.
    pub(super) fn with_empty_part(self) -> Self {
        Self { ahead: None, parts: Some(PartProgress::default()), ..self }
    }

    /// Returns true if a disk has grown since the target point. A late log would then extend past the restored range.
    pub(super) fn has_grown_disk(&self) -> bool {
        self.disks.iter().any(|disk| disk.bytes != disk.image.bytes)
    }

    /// Converts `offset` within `disk` to a percentage of the total size of all disks.
    pub(super) fn percent(&self, disk: u16, offset: u64) -> u8 {
        let bytes = |count: usize| self.disks.iter().take(count).map(|disk| disk.bytes).sum::<u64>();
        ((bytes(disk.into()) + offset) * 100 / bytes(usize::MAX).max(1)) as u8
    }
}

pub(super) fn images_of(disks: &[RestoredDisk]) -> Vec<Image> {
    disks.iter().map(|disk| disk.image.clone()).collect()
}

/// Atomically writes `prepared` to the record file in `folder`. Performs blocking I/O.
fn write_record(folder: &Path, prepared: &LegacyPlan) -> Result<(), Refusal> {
    let bytes = serde_json::to_vec(prepared).map_err(|error| fault("write", folder, &error.into()))?;
    durable::replace(&folder.join(LEGACY_RECORD_FILE), &bytes)
}

/// Deletes a restore's files. The log is deleted first and durably, so that the next restore cannot mistake it for its
/// own. Performs blocking I/O.
pub(super) fn remove_restore_files(folder: &Path, log: &Path) -> Result<(), Refusal> {
    if log.exists() {
        durable::remove(&late_log(log))?;
        durable::remove(log)?;
        durable::sync_folder(durable::folder_of(log))?;
    }
    leftover::remove(folder).map(drop)
}

impl Restores {
    /// Blocks all VMs of the site from starting with the images, and opens them. Fails if anything but `vm` uses one.
    async fn hold_legacy_images(&self, vm: VmId, prepared: &LegacyPlan) -> Result<(Uses, Volumes), Refusal> {
        let mut terms = Terms::default();
        terms.in_place = true;
        self.disks
            .hold_images(
                vm,
                prepared.token,
                Reservation { images: images_of(&prepared.disks), terms },
                Volumes::default(),
            )
            .await
    }

    /// Checks all preconditions of the first write, and reserves the disk space for it.
    pub(super) async fn check_images(&self, restore: &Restore, prepared: &LegacyPlan) -> Result<(), Refusal> {
        let vm = restore.vm();
        let report = self.local.wait_until_stopped(vm).await?;
        if prepared.disks.iter().any(|disk| !report.images.contains(&disk.image)) {
            return Err(Refusal::new(
                Class::Refused,
                codes::DISKS_CHANGED,
                "the VM's disk images have changed since it was stopped",
            )
            .remedy("repeat the restore"));
        }
        let (_, volumes) = self.hold_legacy_images(vm, prepared).await?;
        // The VM may have been saved instead of shut down, and would resume its memory on the restored disks.
        self.local.obstacle_to_stop(&restore.primary.vm).await?.map_or(Ok(()), Err)?;
        if prepared.parts.is_some() {
            return self.prepare_part(vm, prepared.clone(), &volumes).await.map(drop);
        }
        let log = self.disks.log_path(vm);
        let sender = self.senders.sender_folder(vm);
        let restored = prepared.disks.clone();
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
        self.disks.update_state(vm, |home| home.growth = ReservedGrowth::default());
        let plan =
            self.disks.plan_disks(super::planning::restore_request(&restore.primary, disks), volumes).await?.plan;
        let growth = blocking(move || ReservedGrowth::reserve(&plan)).await?;
        self.disks.update_state(vm, |home| home.growth = growth);
        Ok(())
    }

    /// Marks the images as half written, applies `prepared`, and clears the marker.
    pub(super) async fn write_images(&self, vm: VmId, prepared: LegacyPlan) -> Result<(), Refusal> {
        let (uses, volumes) = self.hold_legacy_images(vm, &prepared).await?;
        let token = prepared.token;
        let mark = restore_dir(&self.node, vm).join(WRITING_MARKER);
        blocking(move || durable::replace(&mark, b"")).await?;
        match prepared.parts {
            Some(_) => Box::pin(self.write_parts(vm, prepared, uses, volumes)).await?,
            None => self.write_whole_log(vm, prepared, uses, volumes).await?,
        }
        self.end_writing(vm, token).await
    }

    /// Signals the restore to the guest through a new VM generation ID, and clears the half-written marker.
    pub(super) async fn end_writing(&self, vm: VmId, token: PromotionId) -> Result<(), Refusal> {
        let generation = uuid::Builder::from_random_bytes(token.0.to_be_bytes()).into_uuid();
        let service = self.node.vms.service()?;
        service.close_images(vm).await?;
        service.set_generation(vm, generation).await?;
        let folder = restore_dir(&self.node, vm);
        blocking(move || durable::remove(&folder.join(WRITING_MARKER)).and_then(|()| durable::sync_folder(&folder)))
            .await
    }

    async fn write_whole_log(
        &self,
        vm: VmId,
        prepared: LegacyPlan,
        uses: Uses,
        volumes: Volumes,
    ) -> Result<(), Refusal> {
        let this = self.clone();
        let growth = Mutex::default();
        self.disks.update_state(vm, |home| *growth.lock() = std::mem::take(&mut home.growth));
        blocking(move || {
            prepared.disks.iter().try_for_each(|disk| {
                let progress = |offset| {
                    growth.lock().release_written();
                    this.disks.report_restore_percent(vm, prepared.percent(disk.number, offset));
                };
                disk.write(&this.disks.log_path(vm), &uses, &volumes, &progress)
            })
        })
        .await
    }

    fn has_record(&self, vm: VmId) -> bool {
        [LEGACY_RECORD_FILE, PLAN_FILE].iter().any(|name| restore_dir(&self.node, vm).join(name).exists())
    }

    /// Returns true if this host has a valid record of a restore of `vm`. The record is invalid once the site has
    /// lifted the start block, as `vm unbar` can while this host is down, because the VM may have written its images
    /// since.
    pub(in crate::failover) fn can_complete_restore(&self, vm: VmId) -> bool {
        let state = self.node.state();
        let is_barred = state.level < feature::HALF_RESTORED || state.site.half_restored.contains(&vm);
        is_barred && self.has_record(vm)
    }

    /// Finishes a restore that is gone from the committed state, for example after `cluster recover`. Half-written
    /// images cannot be rolled back.
    pub(in crate::failover) async fn complete_lost_restore(&self, vm: VmId) -> Result<(), Refusal> {
        self.node.proposer.commit(Command::Probe).await?;
        let state = self.node.state();
        if state.site.restore_of(vm).is_some() || state.replicas.contains(&vm) || state.site.inbound.contains(&vm) {
            return Ok(());
        }
        if is_half_written(&self.node, vm) {
            if !self.can_complete_restore(vm) {
                return Ok(());
            }
            self.local.wait_until_stopped(vm).await?;
            if restore_dir(&self.node, vm).join(PLAN_FILE).exists() {
                Box::pin(self.write_restore(self.open_job(vm).await?)).await?;
            } else {
                self.write_images(vm, self.read_legacy_plan(vm).await?).await?;
            }
        }
        if state.site.half_restored.contains(&vm) {
            self.node.proposer.commit(Command::Site(Form, Box::new(SiteChange::Unbar(Form, vm)))).await?;
        }
        self.clear_restore(vm).await
    }

    /// Clears the half-written marker of `vm`, because an operator has abandoned its restore.
    pub(crate) async fn abandon_restore(&self, vm: VmId) -> Result<(), Refusal> {
        let folder = restore_dir(&self.node, vm);
        blocking(move || durable::remove(&folder.join(WRITING_MARKER))).await
    }

    /// Writes a new record, and deletes the log of any earlier attempt.
    pub(super) async fn save_legacy_plan(&self, vm: VmId, prepared: LegacyPlan) -> Result<(), Refusal> {
        let folder = restore_dir(&self.node, vm);
        let this = self.clone();
        let log = self.disks.log_path(vm);
        blocking(move || {
            remove_restore_files(&folder, &log)?;
            std::fs::create_dir(&folder).map_err(|error| fault("create", &folder, &error))?;
            durable::sync_folder(durable::folder_of(&folder))?;
            this.disks.reset_log(vm, &this.disks.best_log_location(&images_of(&prepared.disks))?)?;
            write_record(&folder, &prepared)
        })
        .await
    }

    /// Replaces the record, and keeps the log that was fetched while the VM ran.
    pub(super) async fn update_legacy_plan(&self, vm: VmId, prepared: LegacyPlan) -> Result<(), Refusal> {
        let folder = restore_dir(&self.node, vm);
        blocking(move || write_record(&folder, &prepared)).await
    }

    async fn read_legacy_plan(&self, vm: VmId) -> Result<LegacyPlan, Refusal> {
        let file = restore_dir(&self.node, vm).join(LEGACY_RECORD_FILE);
        blocking(move || {
            let read = std::fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
            read.map_err(|error| fault("read", &file, &error))
        })
        .await
    }

    pub(super) async fn legacy_plan_for(&self, restore: &Restore) -> Result<LegacyPlan, Refusal> {
        let prepared = self.read_legacy_plan(restore.vm()).await?;
        if prepared.token == restore.token {
            return Ok(prepared);
        }
        let file = restore_dir(&self.node, restore.vm()).join(LEGACY_RECORD_FILE);
        Err(fault("read", &file, &std::io::Error::other("the file belongs to another restore")))
    }

    /// Returns true if a restore ended before it locked `vm` and left files behind. Unlocking the VM again deletes
    /// them.
    pub(in crate::failover) fn has_leftover_log(&self, state: &State, vm: VmId) -> bool {
        let is_over = state.site.restore_of(vm).is_none() && !state.site.is_being_restored(vm);
        is_over && state.primaries.contains(&vm) && self.has_record(vm)
    }

    /// Releases a restore's images and deletes its files. Must run before `vm` is unlocked, which can start it.
    pub(in crate::failover) async fn clear_restore(&self, vm: VmId) -> Result<(), Refusal> {
        let folder = restore_dir(&self.node, vm);
        let state = self.node.state();
        // A restarted agent unlocks the VM even while a restore is prefetching. Keep that restore's log.
        let is_logging = state.site.restore_of(vm).is_some_and(|(.., row)| row.progress.step == RunStep::Waiting);
        if !folder.exists() || is_logging {
            return Ok(());
        }
        // If the VM has left this site, its old disks are blocked by other means.
        if is_half_written(&self.node, vm) && !state.replicas.contains(&vm) {
            return Err(half_written_error(vm));
        }
        self.close_job(vm).await?;
        if state.primaries.contains(&vm) {
            self.disks.release_images(vm).await?;
        }
        let log = self.disks.log_path(vm);
        blocking(move || remove_restore_files(&folder, &log)).await
    }
}
