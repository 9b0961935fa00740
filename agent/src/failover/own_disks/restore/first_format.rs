//! Continues a restore that version 0.5.0 or older has begun, and whose plan is stored in the first format.
//!
//! | stored step | how it continues |
//! |---|---|
//! | before `Writing` | the images are untouched, so it is planned again |
//! | `Writing`, from a complete log | the log is written again, because the other site may no longer have the point |
//! | `Writing`, in place | the plan is converted, and the half-written images are compared with the point |

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{FailoverId, PointName};
use landfall_replica::home::restore::Recovering;
use landfall_replica::image::durable::{self, fault};
use landfall_replica::image::restore::RestoredDisk;
use landfall_replica::image::unchanged::Volumes;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::record::RestoreRecord;
use super::writing::disks_changed_error;
use super::{Restore, Restores, restore_ended_error};
use crate::decide::site::run::restore::RestoreStep;
use crate::failover::own_disks::disk_plan::Objections;
use crate::node::replication::half_written::{WRITING_MARKER, restore_dir};
use crate::node::workers::blocking::blocking;

/// The file in a VM's restore folder that holds the [`FirstPlan`].
pub(super) const FIRST_PLAN_FILE: &str = "restore.json";

#[derive(Deserialize)]
struct FirstPlan {
    token: FailoverId,
    /// The recovery point to restore.
    to: PointName,
    disks: Vec<RestoredDisk>,
    /// Set if the restore writes in place.
    parts: Option<IgnoredAny>,
}

impl Restores {
    /// Makes the plan that the earlier steps of `restore` would have left, if an old version has run those.
    pub(super) async fn plan_again_if_first_format(&self, restore: &Restore) -> Result<(), Refusal> {
        let (state, step) = (self.node.state(), RestoreStep::from_stored(restore.progress.step));
        let is_old = state.runs.get(&restore.number).is_some_and(|run| state.runs.committed_choices(run).is_none());
        let is_planned = matches!(step, RestoreStep::Stopping | RestoreStep::Fetching);
        let Some(target) = restore.progress.point.filter(|_| is_old && is_planned) else { return Ok(()) };
        let job = match self.current_job(restore).await {
            Ok(job) => job,
            Err(_) => self.save_job(restore, RestoreRecord::empty(restore.token, target, Objections::new())).await?,
        };
        // Every old restore has an undo point, so the plan is not final without one.
        if matches!(step, RestoreStep::Fetching) && job.record.undo.is_none() {
            self.stop_and_record(restore).await?;
        }
        Ok(())
    }

    /// Returns true if the saved plan of `vm` has a complete log, which is now written. Converts an in-place plan.
    pub(super) async fn write_or_convert_first_format(
        &self,
        vm: VmId,
        token: Option<FailoverId>,
    ) -> Result<bool, Refusal> {
        let file = restore_dir(&self.node, vm).join(FIRST_PLAN_FILE);
        let read = move || {
            let parse = |opened| serde_json::from_reader(opened).map_err(|error| fault("read", &file, &error.into()));
            durable::open_if_there(&file)?.map(parse).transpose()
        };
        match blocking::<Option<FirstPlan>>(read).await? {
            None => Ok(false),
            Some(plan) if token.is_some_and(|token| token != plan.token) => Err(restore_ended_error()),
            Some(plan) if plan.parts.is_some() => self.convert_plan(vm, plan).await.map(|()| false),
            Some(plan) => self.write_whole_log(vm, plan).await.map(|()| true),
        }
    }

    async fn write_whole_log(&self, vm: VmId, FirstPlan { token, disks, .. }: FirstPlan) -> Result<(), Refusal> {
        let images = disks.iter().map(|disk| disk.image.clone()).collect();
        let (uses, volumes) = self.disks.hold_images(vm, token, images, None, Volumes::default()).await?;
        let (marker, log) = (restore_dir(&self.node, vm).join(WRITING_MARKER), self.disks.log_path(vm));
        blocking(move || {
            durable::replace(&marker, b"")?;
            disks.iter().try_for_each(|disk| disk.write(&log, &uses, &volumes, &|_| ()))
        })
        .await?;
        self.end_writing(vm, token).await
    }

    /// The old file is deleted last, so a crash repeats the conversion. The undo point exists already, but no longer
    /// describes the images, so the new plan has none.
    async fn convert_plan(&self, vm: VmId, plan: FirstPlan) -> Result<(), Refusal> {
        let primary = self.node.state().vm(vm).primary().cloned().ok_or_else(restore_ended_error)?;
        let (_, wanted) = self.request_point(&primary, Some(plan.to)).await?;
        let mut record = RestoreRecord::empty(plan.token, plan.to, Objections::new());
        for disk in plan.disks {
            // The disk may have been renamed since the point.
            let same_content = wanted.iter().filter(|(_, root)| *root == disk.to).map(|(spec, _)| &spec.target);
            let name = same_content.max_by_key(|name| **name == disk.image.target).ok_or_else(disks_changed_error)?;
            record.disks.push((name.clone(), disk));
        }
        let folder = restore_dir(&self.node, vm);
        let old_file = folder.join(FIRST_PLAN_FILE);
        blocking(move || record.save(&folder)).await?;
        let job = self.open_job(vm).await?;
        job.with_disks(move |disks, job| {
            job.record.written_disks().try_for_each(|disk| disks.add_old(disk.image.clone()))?;
            disks.allow_overwrite()?;
            durable::remove(&old_file)?;
            durable::sync_folder(durable::folder_of(&old_file))
        })
        .await
    }
}
