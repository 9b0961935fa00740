//! Persists the plan of a legacy restore, so that it survives a crash or an upgrade.

use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{PointName, PromotionId};
use landfall_replica::image::durable::{self, fault};
use landfall_replica::image::restore::RestoredDisk;
use landfall_vm::service::Image;
use serde::{Deserialize, Serialize};

use super::LEGACY_RECORD_FILE;
use super::parts::PartProgress;
use crate::failover::own_disks::restore::recovery::remove_restore_files;
use crate::failover::own_disks::restore::{Restore, Restores};
use crate::node::replication::half_written::restore_dir;
use crate::node::workers::blocking::blocking;

/// The persistent plan of a legacy restore: what to write once the VM is off.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct LegacyPlan {
    pub(super) token: PromotionId,
    /// The undo point, which holds the VM's state before the restore.
    pub(super) from: PointName,
    /// The recovery point to restore.
    pub(super) to: PointName,
    pub(super) disks: Vec<RestoredDisk>,
    /// Notes about the disks that are not restored.
    #[serde(default)]
    pub(super) left_alone: Vec<String>,
    /// The recovery point against which the log was prefetched while the VM ran. A second, *late* log then holds the
    /// changes that turn `from` back into this point.
    #[serde(default)]
    pub(super) ahead: Option<PointName>,
    /// The progress of an in-place restore.
    #[serde(default)]
    pub(super) parts: Option<PartProgress>,
}

impl LegacyPlan {
    /// Returns this plan adapted to reuse the log of `earlier`, or `None` if an image has been replaced or has grown.
    pub(super) fn reusing_log_of(&self, earlier: &Self) -> Option<Self> {
        let mut remaining = self.disks.clone();
        let mut disks = Vec::new();
        for logged in &earlier.disks {
            disks.push(remaining.extract_if(.., |disk| disk.image == logged.image && disk.to == logged.to).next()?);
        }
        // Append the disks that the guest changed only after the prefetch.
        disks.extend(remaining);
        (0..).zip(&mut disks).for_each(|(number, disk)| disk.number = number);
        Some(Self { disks, ahead: earlier.ahead, ..self.clone() }).filter(|plan| !plan.has_grown_disk())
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

/// Atomically writes `legacy_plan` to the record file in `folder`. Performs blocking I/O.
fn write_record(folder: &Path, legacy_plan: &LegacyPlan) -> Result<(), Refusal> {
    let bytes = serde_json::to_vec(legacy_plan).map_err(|error| fault("write", folder, &error.into()))?;
    durable::replace(&folder.join(LEGACY_RECORD_FILE), &bytes)
}

impl Restores {
    /// Saves a new plan, and deletes the log of any earlier attempt.
    pub(super) async fn save_legacy_plan(&self, vm: VmId, legacy_plan: LegacyPlan) -> Result<(), Refusal> {
        let folder = restore_dir(&self.node, vm);
        let this = self.clone();
        let log = self.disks.log_path(vm);
        blocking(move || {
            remove_restore_files(&folder, &log)?;
            std::fs::create_dir(&folder).map_err(|error| fault("create", &folder, &error))?;
            durable::sync_folder(durable::folder_of(&folder))?;
            this.disks.reset_log(vm, &this.disks.best_log_location(&images_of(&legacy_plan.disks))?)?;
            write_record(&folder, &legacy_plan)
        })
        .await
    }

    /// Replaces the saved plan, and keeps the log that was fetched while the VM ran.
    pub(super) async fn update_legacy_plan(&self, vm: VmId, legacy_plan: LegacyPlan) -> Result<(), Refusal> {
        let folder = restore_dir(&self.node, vm);
        blocking(move || write_record(&folder, &legacy_plan)).await
    }

    pub(super) async fn read_legacy_plan(&self, vm: VmId) -> Result<LegacyPlan, Refusal> {
        let file = restore_dir(&self.node, vm).join(LEGACY_RECORD_FILE);
        blocking(move || {
            let read = std::fs::read(&file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
            read.map_err(|error| fault("read", &file, &error))
        })
        .await
    }

    pub(super) async fn legacy_plan_for(&self, restore: &Restore) -> Result<LegacyPlan, Refusal> {
        let legacy_plan = self.read_legacy_plan(restore.vm()).await?;
        if legacy_plan.token == restore.token {
            return Ok(legacy_plan);
        }
        let file = restore_dir(&self.node, restore.vm()).join(LEGACY_RECORD_FILE);
        Err(fault("read", &file, &std::io::Error::other("the file belongs to another restore")))
    }
}
