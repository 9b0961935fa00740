//! Fetches a restore's changed blocks into the staging log, verifies them, and writes them to the images.

use std::path::Path;

use landfall_proto::id::VmId;
use landfall_proto::message::rewind::RestoreRequest;
use landfall_proto::message::rounds::{OfferedPoint, RoundAnswer, RoundRequest};
use landfall_proto::model::{DiskSpec, FailoverId};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{self, Data, Uses};
use landfall_replica::folder::old_images::with_neighbours;
use landfall_replica::home::restore::Recovering;
use landfall_replica::home::{HomeDisks, ReplicaHost, Scope};
use landfall_replica::image::file_system::hung_mounts::check_responds;
use landfall_replica::image::restore::RestoredDisk;
use landfall_replica::image::unchanged::Volumes;
use landfall_replica::image::{BLOCK_BYTES, durable};
use landfall_store::State;
use landfall_vm::service::Image;

use super::record::RestoreJob;
use super::{Restore, restore_ended_error};
use crate::codes;
use crate::decide::failover::log_space;
use crate::decide::failover::next_task::Task;
use crate::decide::failover::own_disks::{
    Change, Disk, DiskAction, IMAGE_DIR_REMEDY, TargetContent, check_measured, new_image_note, unusable_image_error,
};
use crate::decide::replica_host::copies::single_copy_error;
use crate::failover::own_disks::damage::ensure_discardable;
use crate::failover::own_disks::disk_plan::PlanRequest;
use crate::failover::own_disks::fetch_session::ReplicaHostSession;
use crate::failover::own_disks::growth::ReservedGrowth;
use crate::failover::own_disks::restore::Restores;
use crate::failover::own_disks::rounds::definition::is_in_definition;
use crate::node::network::answers::unexpected_response_error;
use crate::node::replication::half_written::{WRITING_MARKER, restore_dir};
use crate::node::replication::rewind;

/// A session in which the replica host has opened the restore's target point.
struct OpenTarget {
    session: ReplicaHostSession,
    point: OfferedPoint,
}

/// Returns true while the restore `token` is active, or half-written images still need its data.
pub(super) fn is_restore_needed(state: &State, vm: VmId, token: FailoverId) -> bool {
    state.runs.restore_of(vm).is_some_and(|(_, run, _)| run.token == token) || state.vm(vm).is_half_restored()
}

pub(super) fn disks_changed_error() -> Refusal {
    Refusal::new(Class::Refused, codes::DISKS_CHANGED, "the VM's disk images have changed since it was stopped")
        .remedy("repeat the restore")
}

/// Reserves the disk space by which the images of `job` will grow. Performs blocking I/O.
fn reserve_growth(job: &RestoreJob, growth: Vec<(Image, u64)>) -> Result<ReservedGrowth, Refusal> {
    ReservedGrowth::for_images(growth)
        .map_err(|why| if job.record.damaged.is_empty() { why } else { why.remedy(IMAGE_DIR_REMEDY) })
}

impl Restores {
    /// Returns the error for a log that does not fit. Not retryable, because each attempt would fetch everything again.
    pub(super) fn no_space_error(&self, folder: &Path) -> Refusal {
        let message = format!(
            "{} does not have enough disk space in {} to stage the data for the restore",
            self.node.name,
            folder.display()
        );
        Refusal::new(Class::Refused, codes::NO_ROOM, message).remedy(log_space::REMEDY)
    }

    async fn open_target(&self, job: &RestoreJob) -> Result<OpenTarget, Refusal> {
        let (vm, token) = (job.vm, job.record.token);
        let primary = self.node.state().vm(vm).primary().cloned().ok_or_else(restore_ended_error)?;
        let opening = async {
            // Another host may hold the replica by now.
            self.request_point(&primary, Some(job.record.target)).await?;
            rewind::notify_restore_step(&self.node, &primary, RestoreRequest::Pin(job.record.target)).await?;
            self.disks.open_session(&primary, move |state| is_restore_needed(state, vm, token)).await
        };
        let mut session = self.run_while(|state| is_restore_needed(state, vm, token), opening).await?;
        job.with_disks(move |_, RestoreJob { record, .. }| {
            let names = record
                .disks
                .iter()
                .map(|(point_target, disk)| (point_target.clone(), disk.image.target.clone()))
                .collect();
            match session.ask_one(RoundRequest::OpenTarget(record.target, names))? {
                RoundAnswer::Target(has_all_copies) => {
                    Ok(OpenTarget { session, point: record.target_point(&primary.vm, has_all_copies) })
                }
                _ => Err(unexpected_response_error("the replica host")),
            }
        })
        .await
    }

    /// Reports that `done` of `total` bytes are processed. Fails once the restore has ended.
    fn report_progress(&self, job: &RestoreJob, done: u64, total: u64) -> Result<(), Refusal> {
        self.disks.report_restore_percent(job.vm, (done / (total / 100).max(1)).min(99) as u8);
        is_restore_needed(&self.node.state(), job.vm, job.record.token).then_some(()).ok_or_else(restore_ended_error)
    }

    /// Stages all changes in one log, resuming an earlier attempt. Returns false if they must be written in parts
    /// (batches), which requires `in_place` unless all images are new. Performs blocking I/O.
    fn stage_all_changes(
        &self,
        disks: &mut HomeDisks,
        job: &RestoreJob,
        OpenTarget { session, point }: &mut OpenTarget,
        in_place: bool,
    ) -> Result<bool, Refusal> {
        let mut bytes = disks.estimate(point, session)?;
        if disks.open_round().is_none() {
            let all_images_new = job
                .record
                .written_disks()
                .all(|disk| disks.disk(&disk.image.target).is_some_and(|disk| disk.new_because.is_some()));
            // The log must not take the space by which the images will grow.
            let growth = reserve_growth(job, disks.expected_growth(point, session)?)?;
            let location = self.disks.round_log_location(disks, point, session, &mut bytes)?;
            drop(growth);
            if bytes > location.bytes {
                // Writing in parts puts no data at risk if all images are new.
                if all_images_new {
                    return Ok(false);
                }
                if !in_place {
                    return Err(self.no_space_error(&location.folder));
                }
                ensure_aligned(job.record.written_disks())?;
                return if point.has_all_copies { Ok(false) } else { Err(single_copy_error()) };
            }
            disks.begin_round(point.clone(), Scope::Whole, self.disks.reset_log(job.vm, &location)?)?;
        }
        self.disks.fill_round_log(job.vm, disks, session, &mut |length| {
            self.tasks.set_error(job.vm, Task::Restore, None);
            self.report_progress(job, length, bytes)
        })?;
        Ok(true)
    }

    /// Stages the next part (batch) in the log. Performs blocking I/O.
    fn stage_next_part(
        &self,
        disks: &mut HomeDisks,
        job: &RestoreJob,
        OpenTarget { session, point }: &mut OpenTarget,
    ) -> Result<(), Refusal> {
        if disks.open_round().is_none() {
            let location =
                self.disks.best_log_location(&Vec::from_iter(disks.disks().iter().map(|disk| disk.image.clone())))?;
            disks.begin_round(
                point.clone(),
                Scope::Part(location.part_bytes()),
                self.disks.reset_log(job.vm, &location)?,
            )?;
        }
        self.disks.fill_round_log(job.vm, disks, session, &mut |_| Ok(())).map(drop)
    }

    pub(super) async fn stage_while_running(&self, restore: &Restore, job: &RestoreJob) -> Result<(), Refusal> {
        let mut target = self.open_target(job).await?;
        let (this, in_place) = (self.clone(), restore.choices.in_place);
        job.with_disks(move |disks, job| this.stage_all_changes(disks, job, &mut target, in_place).map(drop)).await
    }

    /// Creates a new image for each damaged disk, and selects the existing images of the other disks.
    async fn choose_job_images(&self, restore: &Restore, job: &RestoreJob) -> Result<(), Refusal> {
        let report = self.local.wait_until_stopped(job.vm).await?;
        check_measured(&report)?;
        let mut objections = job.record.damaged.clone();
        objections.extend(self.disks.damaged_disks(&report).await?);
        let (damaged, intact): (Vec<_>, Vec<_>) =
            job.record.written_disks().cloned().partition(|disk| objections.contains_key(&disk.image.target));
        if intact.iter().any(|disk| !report.images.contains(&disk.image)) {
            return Err(disks_changed_error());
        }
        for RestoredDisk { image, bytes, .. } in damaged {
            let target = image.target.clone();
            let is_new =
                job.with_disks(move |disks, _| Ok(disks.disk(&target).is_some_and(|disk| disk.new_because.is_some())));
            if is_new.await? {
                continue;
            }
            let wanted = Some(TargetContent { bytes: bytes.max(image.bytes), change: Change::Unknown });
            let disk = Disk { target: image.target.clone(), is_excluded: false, wanted, image: Some(image.clone()) };
            let request = PlanRequest {
                objections: objections.clone(),
                choices: restore.choices.clone(),
                ..super::planning::restore_request(&restore.primary, vec![disk])
            };
            let mut planned = self.disks.plan_disks(request, Volumes::default()).await?;
            // Delete only the images that the confirmed plan listed.
            let discards = restore.choices.discard_damaged && job.record.damaged.contains_key(&image.target);
            if discards {
                planned.uses =
                    Ok([planned.uses?, self.disks.remote_uses(job.vm, vec![image.clone()]).await?.uses].concat());
            }
            let Some((target, DiskAction::New { path, bytes, why })) = planned.plan.actions.pop() else {
                return Err(disks_changed_error());
            };
            job.with_disks(move |disks, _| {
                if discards && check_responds(&image.path).is_ok() && image.path.is_file() {
                    ensure_discardable(&image)?;
                    evidence::decide(
                        vec![(image.path.clone(), Data::Discarded)],
                        &with_neighbours(planned.uses, std::slice::from_ref(&image)),
                    )?;
                    durable::remove(&image.path)?;
                }
                disks.add_new(&DiskSpec { target, bytes }, path, why)
            })
            .await?;
        }
        let sender = self.senders.sender_folder(job.vm);
        job.with_disks(move |disks, job| {
            let _guard = sender.lock_blocking();
            intact.into_iter().try_for_each(|disk| match job.record.undo {
                Some(_) => disks.assume(&disk.image, disk.from, &sender.indexes()?).map(drop),
                None if disks.disk(&disk.image.target).is_none() => disks.add_old(disk.image),
                None => Ok(()),
            })
        })
        .await
    }

    /// Blocks all VMs of the site from starting with the images, and opens them.
    async fn hold_job_images(&self, job: &RestoreJob) -> Result<Uses, Refusal> {
        let (images, volumes) = job
            .with_disks(|disks, job| {
                let images =
                    job.record.written_disks().filter_map(|disk| Some(disks.disk(&disk.image.target)?.image.clone()));
                Ok((images.collect(), disks.volumes.clone()))
            })
            .await?;
        Ok(self.disks.hold_images(job.vm, job.record.token, images, None, volumes).await?.0)
    }

    /// Reads and hashes the images whose content is unknown. Performs blocking I/O.
    fn read_job_images(&self, disks: &mut HomeDisks, job: &RestoreJob) -> Result<(), Refusal> {
        for RestoredDisk { image, .. } in job.record.written_disks() {
            self.disks.read_image(job.vm, disks, &image.target, &mut |offset| {
                self.report_progress(job, offset, image.bytes)
            })?;
        }
        disks.allow_overwrite()
    }

    /// Stages and verifies everything that the first write needs. Returns the notes for the operator.
    pub(super) async fn fetch_restore(&self, restore: &Restore) -> Result<Vec<String>, Refusal> {
        let job = self.current_job(restore).await?;
        // Open the target first, so that no damaged image is deleted unless the target is readable.
        let mut target = self.open_target(&job).await?;
        self.choose_job_images(restore, &job).await?;
        drop(self.hold_job_images(&job).await?);
        // The VM may have been saved instead of shut down, and would resume its memory on the restored disks.
        self.local.obstacle_to_stop(&restore.primary.vm).await?.map_or(Ok(()), Err)?;
        self.disks.update_state(job.vm, |write_state| write_state.growth = ReservedGrowth::default());
        let (this, in_place) = (self.clone(), restore.choices.in_place);
        let new_images = job
            .with_disks(move |disks, job| {
                let is_saved = |disk: &&RestoredDisk| {
                    job.record.undo.is_some()
                        && disks.disk(&disk.image.target).is_some_and(|chosen| chosen.image == disk.image)
                };
                let saved: Vec<&RestoredDisk> = job.record.written_disks().filter(is_saved).collect();
                // `disks.check` compares each block to be overwritten with the undo point's hash index (R15).
                saved.iter().try_for_each(|disk| disks.confirm(&disk.image.target))?;
                this.read_job_images(disks, job)?;
                if saved.iter().any(|disk| disks.content(&disk.image.target) != Some(disk.from)) {
                    return Err(disks_changed_error());
                }
                match disks.fetch_late(&target.point, &mut target.session) {
                    Err(why) if why.code == codes::DISK_FULL => disks.drop_round()?,
                    fetched => fetched?,
                }
                if !this.stage_all_changes(disks, job, &mut target, in_place)? {
                    this.stage_next_part(disks, job, &mut target)?;
                }
                let resync = format!("run `landfall vm resync {}`, then repeat the restore", job.vm);
                let growth = reserve_growth(
                    job,
                    disks.check().map_err(|why| if why.is_retryable() { why } else { why.remedy(resync) })?,
                )?;
                this.disks.update_state(job.vm, |write_state| write_state.growth = growth);
                Ok(disks
                    .disks()
                    .iter()
                    .filter_map(|disk| {
                        Some(new_image_note(&disk.image.target, &disk.image.path, disk.new_because.as_ref()?))
                    })
                    .collect())
            })
            .await?;
        // Fetching may have taken days, during which the definition could be edited.
        self.check_definition(&job).await?;
        // New recovery points may arrive until the first write, so the newest one is known only now. This also tells
        // the other site that its newest point is about to be replaced.
        let step = RestoreRequest::KeepNewest(job.record.target);
        self.until_cancelled(restore, rewind::notify_restore_step(&self.node, &restore.primary, step)).await?;
        let undo =
            job.record.undo.map_or("this restore has no undo point".to_owned(), |point| restore.undo_note(point));
        Ok([new_images, job.record.notes, vec![undo]].concat())
    }

    /// Fails unless the VM's definition still points to the images being restored.
    pub(super) async fn check_definition(&self, job: &RestoreJob) -> Result<(), Refusal> {
        let report = self.local.wait_until_stopped(job.vm).await?;
        job.with_disks(move |disks, job| {
            let mut written = job.record.written_disks().filter_map(|disk| disks.disk(&disk.image.target));
            let Some(lost) = written.find(|disk| !is_in_definition(disk, &report)) else { return Ok(()) };
            Err(disks_changed_error().remedy(format!(
                "run `virsh edit {}` and set the source of disk {} back to {}",
                job.vm,
                lost.image.target,
                lost.image.path.display()
            )))
        })
        .await
    }

    /// Writes the images as this host's saved plan says. If a `token` is given, the plan must be of that restore.
    pub(super) async fn write_saved_plan(&self, vm: VmId, token: Option<FailoverId>) -> Result<(), Refusal> {
        if Box::pin(self.write_or_convert_first_format(vm, token)).await? {
            return Ok(());
        }
        let job = Some(self.open_job(vm).await?).filter(|job| token.is_none_or(|token| token == job.record.token));
        Box::pin(self.write_restore(job.ok_or_else(restore_ended_error)?)).await
    }

    /// Applies the log and any remaining parts, then resumes replication from the result.
    async fn write_restore(&self, job: RestoreJob) -> Result<(), Refusal> {
        if job.with_disks(|disks, _| Ok(disks.holds().is_none())).await? {
            let uses = self.hold_job_images(&job).await?;
            let growth = parking_lot::Mutex::default();
            self.disks.update_state(job.vm, |write_state| *growth.lock() = std::mem::take(&mut write_state.growth));
            let (this, first_uses) = (self.clone(), uses.clone());
            let is_complete = job.with_disks(move |disks, job| {
                durable::replace(&restore_dir(&this.node, job.vm).join(WRITING_MARKER), b"")?;
                let bytes = job.record.written_disks().map(|disk| disk.bytes).max().unwrap_or_default();
                this.disks.write_log(job.vm, disks, &first_uses, |offset| {
                    growth.lock().release_written();
                    _ = this.report_progress(job, offset, bytes);
                })?;
                Ok(disks.holds().is_some())
            });
            if !is_complete.await? {
                let (this, target) = (self.clone(), self.open_target(&job).await?);
                job.with_disks(move |disks, job| this.write_remaining_parts(disks, job, target, &uses)).await?;
            }
        }
        self.finish_restore(&job).await
    }

    /// Fetches, verifies and writes parts until the images match the target. Performs blocking I/O.
    fn write_remaining_parts(
        &self,
        disks: &mut HomeDisks,
        job: &RestoreJob,
        mut target: OpenTarget,
        uses: &Uses,
    ) -> Result<(), Refusal> {
        self.read_job_images(disks, job)?;
        let total = disks.estimate(&target.point, &mut target.session)?;
        let mut done = 0;
        while disks.holds().is_none() {
            self.stage_next_part(disks, job, &mut target)?;
            done += self.disks.log_path(job.vm).metadata().map_or(0, |log| log.len());
            let _growth = ReservedGrowth::while_writing(disks.check()?).map_err(|why| {
                // Ask for the space of all remaining parts, or the operator would have to free some for each.
                let growth = disks.expected_growth(&target.point, &mut target.session).unwrap_or_default();
                ReservedGrowth::while_writing(growth).err().unwrap_or(why)
            })?;
            self.disks.write_log(job.vm, disks, uses, |_| ())?;
            self.tasks.set_error(job.vm, Task::Restore, None);
            self.report_progress(job, done, total)?;
        }
        Ok(())
    }
}

/// Fails if one of `disks` cannot be overwritten in parts, because its size is unaligned.
pub(super) fn ensure_aligned<'a>(mut disks: impl Iterator<Item = &'a RestoredDisk>) -> Result<(), Refusal> {
    // A partial block in the middle of an image has no index entry of its own.
    if let Some(disk) = disks.find(|disk| disk.bytes != disk.image.bytes && !disk.bytes.is_multiple_of(BLOCK_BYTES)) {
        let why = format!(
            "the VM's disk {} was enlarged from a size that is not block-aligned, so it cannot be restored in place",
            disk.image.target
        );
        return Err(unusable_image_error(why).remedy(
            "free up disk space in a storage location or `work_dir` on the VM's host, then repeat the \
                 restore without --in-place",
        ));
    }
    Ok(())
}
