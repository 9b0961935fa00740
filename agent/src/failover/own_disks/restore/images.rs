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
use super::parts::Parts;
use super::record::PLAN;
use crate::codes;
use crate::decide::failover::own_disks::{Change, Content, Disk};
use crate::failover::own_disks::growth::Growth;
use crate::failover::own_disks::restore::Restores;
use crate::node::blocking::blocking;
use crate::node::half_written::{WRITING, folder_of, half_written, is_half_written};

const RECORD: &str = "restore.json";

/// The persistent plan of a legacy restore: what to write once the VM is off.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Prepared {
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
    pub(super) parts: Option<Parts>,
}

impl Prepared {
    /// Returns this plan adapted to reuse the log of `earlier`, or `None` if an image has been replaced or has grown.
    pub(super) fn after(&self, earlier: &Self) -> Option<Self> {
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
        Self { ahead: None, parts: Some(Parts::default()), ..self }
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
fn write_record(folder: &Path, prepared: &Prepared) -> Result<(), Refusal> {
    let bytes = serde_json::to_vec(prepared).map_err(|error| fault("write", folder, &error.into()))?;
    durable::replace(&folder.join(RECORD), &bytes)
}

/// Deletes a restore's files. The log is deleted first and durably, so that the next restore cannot mistake it for its
/// own. Performs blocking I/O.
pub(super) fn remove_restore(folder: &Path, log: &Path) -> Result<(), Refusal> {
    if log.exists() {
        durable::remove(&late_log(log))?;
        durable::remove(log)?;
        durable::sync_folder(durable::folder_of(log))?;
    }
    leftover::remove(folder).map(drop)
}

impl Restores {
    /// Blocks all VMs of the site from starting with the images, and opens them. Fails if anything but `vm` uses one.
    async fn take_images(&self, vm: VmId, prepared: &Prepared) -> Result<(Uses, Volumes), Refusal> {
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
    pub(super) async fn check_images(&self, restore: &Restore, prepared: &Prepared) -> Result<(), Refusal> {
        let vm = restore.vm();
        let report = self.local.stopped(vm).await?;
        if prepared.disks.iter().any(|disk| !report.images.contains(&disk.image)) {
            return Err(Refusal::new(
                Class::Refused,
                codes::DISKS_CHANGED,
                "the VM's disk images have changed since it was stopped",
            )
            .remedy("repeat the restore"));
        }
        let (_, volumes) = self.take_images(vm, prepared).await?;
        // The VM may have been saved instead of shut down, and would resume its memory on the restored disks.
        self.local.obstacle_to_stop(&restore.primary.vm).await?.map_or(Ok(()), Err)?;
        if prepared.parts.is_some() {
            return self.prepare_part(vm, prepared.clone(), &volumes).await.map(drop);
        }
        let log = self.disks.restore_log(vm);
        let sent = self.senders.sender_folder(vm);
        let restored = prepared.disks.clone();
        let (disks, volumes) = blocking(move || {
            let _turn = sent.enter();
            let compare = format!("run `landfall vm resync {vm}`, then repeat the restore");
            let mut disks = Vec::new();
            for disk in &restored {
                let target = disk.image.target.clone();
                let index = sent.indexes()?.find(&target, &disk.from)?;
                let index = index.ok_or_else(|| Refusal::not_found("index", target.as_str()));
                let checked = index.and_then(|index| disk.check(&log, &index, &volumes));
                checked.map_err(|why| if why.is_retryable() { why } else { why.remedy(&compare) })?;
                let wanted = Content { bytes: disk.bytes, change: Change::Grows(disk.growth(&log, &volumes)?) };
                disks.push(Disk { target, is_excluded: false, wanted: Some(wanted), image: Some(disk.image.clone()) });
            }
            Ok((disks, volumes))
        })
        .await?;
        self.disks.change_home(vm, |home| home.growth = Growth::default());
        let plan = self.disks.plan_disks(super::planning::request(&restore.primary, disks), volumes).await?.plan;
        let growth = blocking(move || Growth::reserve(&plan)).await?;
        self.disks.change_home(vm, |home| home.growth = growth);
        Ok(())
    }

    /// Marks the images as half written, applies `prepared`, and clears the marker.
    pub(super) async fn write_images(&self, vm: VmId, prepared: Prepared) -> Result<(), Refusal> {
        let (uses, volumes) = self.take_images(vm, &prepared).await?;
        let token = prepared.token;
        let mark = folder_of(&self.node, vm).join(WRITING);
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
        let folder = folder_of(&self.node, vm);
        blocking(move || durable::remove(&folder.join(WRITING)).and_then(|()| durable::sync_folder(&folder))).await
    }

    async fn write_whole_log(&self, vm: VmId, prepared: Prepared, uses: Uses, volumes: Volumes) -> Result<(), Refusal> {
        let this = self.clone();
        let growth = Mutex::default();
        self.disks.change_home(vm, |home| *growth.lock() = std::mem::take(&mut home.growth));
        blocking(move || {
            prepared.disks.iter().try_for_each(|disk| {
                let progress = |offset| {
                    growth.lock().release_written();
                    this.disks.show_restored(vm, prepared.percent(disk.number, offset));
                };
                disk.write(&this.disks.restore_log(vm), &uses, &volumes, &progress)
            })
        })
        .await
    }

    fn has_record(&self, vm: VmId) -> bool {
        [RECORD, PLAN].iter().any(|name| folder_of(&self.node, vm).join(name).exists())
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
    pub(in crate::failover) async fn complete_restore(&self, vm: VmId) -> Result<(), Refusal> {
        self.node.proposer.commit(Command::Probe).await?;
        let state = self.node.state();
        if state.site.restore_of(vm).is_some() || state.replicas.contains(&vm) || state.site.inbound.contains(&vm) {
            return Ok(());
        }
        if is_half_written(&self.node, vm) {
            if !self.can_complete_restore(vm) {
                return Ok(());
            }
            self.local.stopped(vm).await?;
            if folder_of(&self.node, vm).join(PLAN).exists() {
                Box::pin(self.write_restore(self.open_job(vm).await?)).await?;
            } else {
                self.write_images(vm, self.read_prepared(vm).await?).await?;
            }
        }
        if state.site.half_restored.contains(&vm) {
            self.node.proposer.commit(Command::Site(Form, Box::new(SiteChange::Unbar(Form, vm)))).await?;
        }
        self.clear_restore(vm).await
    }

    /// Clears the half-written marker of `vm`, because an operator has abandoned its restore.
    pub(crate) async fn give_restore_up(&self, vm: VmId) -> Result<(), Refusal> {
        let folder = folder_of(&self.node, vm);
        blocking(move || durable::remove(&folder.join(WRITING))).await
    }

    /// Writes a new record, and deletes the log of any earlier attempt.
    pub(super) async fn save_prepared(&self, vm: VmId, prepared: Prepared) -> Result<(), Refusal> {
        let folder = folder_of(&self.node, vm);
        let this = self.clone();
        let log = self.disks.restore_log(vm);
        blocking(move || {
            remove_restore(&folder, &log)?;
            std::fs::create_dir(&folder).map_err(|error| fault("create", &folder, &error))?;
            durable::sync_folder(durable::folder_of(&folder))?;
            this.disks.place_log(vm, &this.disks.roomiest(&images_of(&prepared.disks))?)?;
            write_record(&folder, &prepared)
        })
        .await
    }

    /// Replaces the record, and keeps the log that was fetched while the VM ran.
    pub(super) async fn update_prepared(&self, vm: VmId, prepared: Prepared) -> Result<(), Refusal> {
        let folder = folder_of(&self.node, vm);
        blocking(move || write_record(&folder, &prepared)).await
    }

    async fn read_prepared(&self, vm: VmId) -> Result<Prepared, Refusal> {
        let file = folder_of(&self.node, vm).join(RECORD);
        blocking(move || {
            let read = std::fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
            read.map_err(|error| fault("read", &file, &error))
        })
        .await
    }

    pub(super) async fn prepared(&self, restore: &Restore) -> Result<Prepared, Refusal> {
        let prepared = self.read_prepared(restore.vm()).await?;
        if prepared.token == restore.token {
            return Ok(prepared);
        }
        let file = folder_of(&self.node, restore.vm()).join(RECORD);
        Err(fault("read", &file, &std::io::Error::other("the file belongs to another restore")))
    }

    /// Returns true if a restore ended before it locked `vm` and left files behind. Unlocking the VM again deletes
    /// them.
    pub(in crate::failover) fn has_log_left(&self, state: &State, vm: VmId) -> bool {
        let is_over = state.site.restore_of(vm).is_none() && !state.site.is_being_restored(vm);
        is_over && state.primaries.contains(&vm) && self.has_record(vm)
    }

    /// Releases a restore's images and deletes its files. Must run before `vm` is unlocked, which can start it.
    pub(in crate::failover) async fn clear_restore(&self, vm: VmId) -> Result<(), Refusal> {
        let folder = folder_of(&self.node, vm);
        let state = self.node.state();
        // A restarted agent unlocks the VM even while a restore is prefetching. Keep that restore's log.
        let is_logging = state.site.restore_of(vm).is_some_and(|(.., row)| row.progress.step == RunStep::Waiting);
        if !folder.exists() || is_logging {
            return Ok(());
        }
        // If the VM has left this site, its old disks are blocked by other means.
        if is_half_written(&self.node, vm) && !state.replicas.contains(&vm) {
            return Err(half_written(vm));
        }
        self.close_job(vm).await?;
        if state.primaries.contains(&vm) {
            self.disks.release_images(vm).await?;
        }
        let log = self.disks.restore_log(vm);
        blocking(move || remove_restore(&folder, &log)).await
    }
}
