//! Fetches a restore's changed blocks into the staging log, verifies them, and writes them to the images.

use landfall_proto::id::VmId;
use landfall_proto::internal::RestoreRequest;
use landfall_proto::level::Form;
use landfall_proto::message::rounds::{OfferedPoint, RoundAnswer, RoundRequest};
use landfall_proto::model::{DiskSpec, PromotionId};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{self, Data, Uses};
use landfall_replica::folder::old_images::with_neighbours;
use landfall_replica::home::{Holder, HomeDisks, Scope};
use landfall_replica::image::restore::RestoredDisk;
use landfall_replica::image::unchanged::Volumes;
use landfall_replica::image::{BLOCK_BYTES, durable};
use landfall_replica::internal::{Recovering, check_responds};
use landfall_store::State;
use landfall_vm::service::{Image, Terms};
use landfall_vm::site::Reservation;

use super::record::Job;
use super::{Restore, has_ended};
use crate::codes;
use crate::decide::failover::log_room;
use crate::decide::failover::next_task::Task;
use crate::decide::failover::own_disks::{Change, Content, Disk, DiskAction, OTHER_PLACE, new_image_note, unusable};
use crate::decide::replica_host::copies::single_copy;
use crate::failover::own_disks::damage::refuse_discarding_overlay;
use crate::failover::own_disks::growth::Growth;
use crate::failover::own_disks::line::Line;
use crate::failover::own_disks::restore::Restores;
use crate::failover::own_disks::rounds::definition::is_defined;
use crate::failover::own_disks::survey::Request;
use crate::node::answers::mismatched;
use crate::node::half_written::{WRITING, folder_of};
use crate::node::rewind;

/// A session in which the replica host has opened the restore's target point.
struct Target {
    line: Line,
    point: OfferedPoint,
}

/// Returns true while the restore `token` is active, or half-written images still need its data.
fn is_wanted(state: &State, vm: VmId, token: PromotionId) -> bool {
    state.site.restore_of(vm).is_some_and(|(_, run, _)| run.token == token) || state.site.half_restored.contains(&vm)
}

fn changed() -> Refusal {
    Refusal::new(Class::Refused, codes::DISKS_CHANGED, "the VM's disk images have changed since it was stopped")
        .remedy("repeat the restore")
}

/// Reserves the disk space by which the images of `job` will grow. Performs blocking I/O.
fn reserve(job: &Job, growth: Vec<(Image, u64)>) -> Result<Growth, Refusal> {
    Growth::of_images(growth).map_err(|why| if job.record.damaged.is_empty() { why } else { why.remedy(OTHER_PLACE) })
}

impl Restores {
    async fn open_target(&self, job: &Job) -> Result<Target, Refusal> {
        let (vm, token) = (job.vm, job.record.token);
        let primary = self.node.state().primaries.get(&vm).cloned().ok_or_else(has_ended)?;
        let opening = async {
            // Another host may hold the replica by now.
            self.make_point_there(&primary, Some(job.record.target)).await?;
            rewind::tell(&self.node, &primary, RestoreRequest::Pin(job.record.target)).await?;
            self.disks.open_line(&primary, move |state| is_wanted(state, vm, token)).await
        };
        let mut line = self.as_long_as(|state| is_wanted(state, vm, token), opening).await?;
        job.with(move |_, Job { record, .. }| {
            let names = record.disks.iter().map(|(then, disk)| (then.clone(), disk.image.target.clone())).collect();
            match line.ask_one(RoundRequest::OpenTarget(Form, record.target, names))? {
                RoundAnswer::Target(_, has_all_copies) => {
                    Ok(Target { line, point: record.point(&primary.vm, has_all_copies) })
                }
                _ => Err(mismatched("the replica host")),
            }
        })
        .await
    }

    /// Reports that `done` of `total` bytes are processed. Fails once the restore has ended.
    fn show_restore(&self, job: &Job, done: u64, all: u64) -> Result<(), Refusal> {
        self.disks.show_restored(job.vm, (done / (all / 100).max(1)).min(99) as u8);
        is_wanted(&self.node.state(), job.vm, job.record.token).then_some(()).ok_or_else(has_ended)
    }

    /// Stages all changes in one log, resuming an earlier attempt. Returns false if they must be written in parts
    /// (batches), which requires `in_place` unless all images are new. Performs blocking I/O.
    fn log_whole(
        &self,
        disks: &mut HomeDisks,
        job: &Job,
        Target { line, point }: &mut Target,
        in_place: bool,
    ) -> Result<bool, Refusal> {
        let mut bytes = disks.estimate(point, line)?;
        if disks.open_round().is_none() {
            let are_new = job
                .record
                .written()
                .all(|disk| disks.disk(&disk.image.target).is_some_and(|disk| disk.new_because.is_some()));
            let growth = if are_new { Some(reserve(job, disks.certain_growth(point, line)?)?) } else { None };
            let place = self.disks.place_round(disks, point, line, &mut bytes)?;
            drop(growth);
            if bytes > place.bytes {
                // Writing in parts puts no data at risk if all images are new.
                if are_new {
                    return Ok(false);
                }
                if !in_place {
                    let message = format!(
                        "{} does not have enough disk space in {} to stage the data for the restore",
                        self.node.name,
                        place.folder.display()
                    );
                    return Err(Refusal::new(Class::Refused, codes::NO_ROOM, message).remedy(log_room::REMEDY));
                }
                refuse_parts(job, point)?;
                return reserve(job, disks.certain_growth(point, line)?).map(|_| false);
            }
            disks.begin_round(point.clone(), Scope::Whole, self.disks.place_log(job.vm, &place)?)?;
        }
        self.disks.fill_round(job.vm, disks, line, &mut |length| {
            self.tasks.fault(job.vm, Task::Restore, None);
            self.show_restore(job, length, bytes)
        })?;
        Ok(true)
    }

    /// Stages the next part (batch) in the log. Performs blocking I/O.
    fn log_part(&self, disks: &mut HomeDisks, job: &Job, Target { line, point }: &mut Target) -> Result<(), Refusal> {
        if disks.open_round().is_none() {
            let place = self.disks.roomiest(&Vec::from_iter(disks.disks().iter().map(|disk| disk.image.clone())))?;
            disks.begin_round(point.clone(), Scope::Part(place.part_bytes()), self.disks.place_log(job.vm, &place)?)?;
        }
        self.disks.fill_round(job.vm, disks, line, &mut |_| Ok(())).map(drop)
    }

    pub(super) async fn log_while_running(&self, restore: &Restore, job: &Job) -> Result<(), Refusal> {
        let mut target = self.open_target(job).await?;
        let (this, in_place) = (self.clone(), restore.choices.in_place);
        job.with(move |disks, job| this.log_whole(disks, job, &mut target, in_place).map(drop)).await
    }

    /// Creates a new image for each damaged disk, and selects the existing images of the other disks.
    async fn choose_restored(&self, restore: &Restore, job: &Job) -> Result<(), Refusal> {
        let report = self.local.stopped(job.vm).await?;
        let mut objections = job.record.damaged.clone();
        objections.extend(self.disks.damaged_disks(&report).await?);
        let (damaged, intact): (Vec<_>, Vec<_>) =
            job.record.written().cloned().partition(|disk| objections.contains_key(&disk.image.target));
        if intact.iter().any(|disk| !report.images.contains(&disk.image)) {
            return Err(changed());
        }
        for RestoredDisk { image, bytes, .. } in damaged {
            let target = image.target.clone();
            let is_new =
                job.with(move |disks, _| Ok(disks.disk(&target).is_some_and(|disk| disk.new_because.is_some())));
            if is_new.await? {
                continue;
            }
            let wanted = Some(Content { bytes: bytes.max(image.bytes), change: Change::Unknown });
            let disk = Disk { target: image.target.clone(), is_excluded: false, wanted, image: Some(image.clone()) };
            let request = Request {
                objections: objections.clone(),
                choices: restore.choices.clone(),
                ..super::planning::request(&restore.primary, vec![disk])
            };
            let mut planned = self.disks.plan_disks(request, Volumes::default()).await?;
            // Delete only the images that the confirmed plan listed.
            let discards = restore.choices.discard_damaged && job.record.damaged.contains_key(&image.target);
            if discards {
                planned.uses =
                    Ok([planned.uses?, self.disks.remote_uses(job.vm, vec![image.clone()]).await?.uses].concat());
            }
            let Some((target, DiskAction::New { path, bytes, why })) = planned.plan.actions.pop() else {
                return Err(changed());
            };
            job.with(move |disks, _| {
                if discards && check_responds(&image.path).is_ok() && image.path.is_file() {
                    refuse_discarding_overlay(&image)?;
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
        job.with(move |disks, job| {
            let _turn = sender.enter();
            intact.into_iter().try_for_each(|disk| match job.record.undo {
                Some(_) => disks.assume(&disk.image, disk.from, &sender.indexes()?).map(drop),
                None if disks.disk(&disk.image.target).is_none() => disks.add_old(disk.image),
                None => Ok(()),
            })
        })
        .await
    }

    /// Blocks all VMs of the site from starting with the images, and opens them.
    async fn hold_restored(&self, job: &Job) -> Result<Uses, Refusal> {
        let (images, volumes) = job
            .with(|disks, job| {
                let images =
                    job.record.written().filter_map(|disk| Some(disks.disk(&disk.image.target)?.image.clone()));
                Ok((images.collect(), disks.volumes.clone()))
            })
            .await?;
        let mut terms = Terms::default();
        terms.in_place = true;
        self.disks
            .hold_images(job.vm, job.record.token, Reservation { images, terms }, volumes)
            .await
            .map(|(uses, _)| uses)
    }

    /// Reads and hashes the images whose content is unknown. Performs blocking I/O.
    fn read_restored(&self, disks: &mut HomeDisks, job: &Job) -> Result<(), Refusal> {
        for RestoredDisk { image, .. } in job.record.written() {
            self.disks
                .read_image(job.vm, disks, &image.target, &mut |offset| self.show_restore(job, offset, image.bytes))?;
        }
        disks.allow_overwrite()
    }

    /// Stages and verifies everything that the first write needs. Returns the notes for the operator.
    pub(super) async fn fetch_restore(&self, restore: &Restore) -> Result<Vec<String>, Refusal> {
        let job = self.job_of(restore).await?;
        // Open the target first, so that no damaged image is deleted unless the target is readable.
        let mut target = self.open_target(&job).await?;
        self.choose_restored(restore, &job).await?;
        drop(self.hold_restored(&job).await?);
        // The VM may have been saved instead of shut down, and would resume its memory on the restored disks.
        self.local.obstacle_to_stop(&restore.primary.vm).await?.map_or(Ok(()), Err)?;
        self.disks.change_home(job.vm, |home| home.growth = Growth::default());
        let (this, in_place) = (self.clone(), restore.choices.in_place);
        let new_images = job
            .with(move |disks, job| {
                let is_saved = |disk: &&RestoredDisk| {
                    job.record.undo.is_some()
                        && disks.disk(&disk.image.target).is_some_and(|one| one.image == disk.image)
                };
                let saved: Vec<&RestoredDisk> = job.record.written().filter(is_saved).collect();
                // The check compares each block that is overwritten with the index of the undo point (R15).
                saved.iter().try_for_each(|disk| disks.confirm(&disk.image.target))?;
                this.read_restored(disks, job)?;
                if saved.iter().any(|disk| disks.content(&disk.image.target) != Some(disk.from)) {
                    return Err(changed());
                }
                match disks.fetch_late(&target.point, &mut target.line) {
                    Err(why) if why.code == codes::DISK_FULL => disks.drop_round()?,
                    fetched => fetched?,
                }
                if !this.log_whole(disks, job, &mut target, in_place)? {
                    this.log_part(disks, job, &mut target)?;
                }
                let resync = format!("run `landfall vm resync {}`, then repeat the restore", job.vm);
                let growth = reserve(
                    job,
                    disks.check().map_err(|why| if why.is_retryable() { why } else { why.remedy(resync) })?,
                )?;
                this.disks.change_home(job.vm, |home| home.growth = growth);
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
        self.check_restored(&job).await?;
        let undo =
            job.record.undo.map_or("this restore has no undo point".to_owned(), |point| restore.undo_note(point));
        Ok([new_images, job.record.notes, vec![undo]].concat())
    }

    /// Fails unless the VM's definition still points to the images being restored.
    pub(super) async fn check_restored(&self, job: &Job) -> Result<(), Refusal> {
        let report = self.local.stopped(job.vm).await?;
        job.with(move |disks, job| {
            let mut written = job.record.written().filter_map(|disk| disks.disk(&disk.image.target));
            let Some(lost) = written.find(|disk| !is_defined(disk, &report)) else { return Ok(()) };
            Err(changed().remedy(format!(
                "run `virsh edit {}` and set the source of disk {} back to {}",
                job.vm,
                lost.image.target,
                lost.image.path.display()
            )))
        })
        .await
    }

    /// Applies the log and any remaining parts, then resumes replication from the result.
    pub(super) async fn write_restore(&self, job: Job) -> Result<(), Refusal> {
        if job.with(|disks, _| Ok(disks.holds().is_none())).await? {
            let uses = self.hold_restored(&job).await?;
            let growth = parking_lot::Mutex::default();
            self.disks.change_home(job.vm, |home| *growth.lock() = std::mem::take(&mut home.growth));
            let (this, first_uses) = (self.clone(), uses.clone());
            let is_whole = job.with(move |disks, job| {
                durable::replace(&folder_of(&this.node, job.vm).join(WRITING), b"")?;
                let bytes = job.record.written().map(|disk| disk.bytes).max().unwrap_or_default();
                disks.write(&first_uses, &|offset| {
                    growth.lock().release_written();
                    _ = this.show_restore(job, offset, bytes);
                })?;
                Ok(disks.holds().is_some())
            });
            if !is_whole.await? {
                let (this, target) = (self.clone(), self.open_target(&job).await?);
                job.with(move |disks, job| this.write_further_parts(disks, job, target, &uses)).await?;
            }
        }
        self.finish_restore(&job).await
    }

    /// Fetches, verifies and writes parts until the images match the target. Performs blocking I/O.
    fn write_further_parts(
        &self,
        disks: &mut HomeDisks,
        job: &Job,
        mut target: Target,
        uses: &Uses,
    ) -> Result<(), Refusal> {
        self.read_restored(disks, job)?;
        let all = disks.estimate(&target.point, &mut target.line)?;
        let mut done = 0;
        while disks.holds().is_none() {
            self.log_part(disks, job, &mut target)?;
            done += self.disks.restore_log(job.vm).metadata().map_or(0, |log| log.len());
            let _growth = Growth::of_images(disks.check()?)?;
            disks.write(uses, &|_| ())?;
            self.tasks.fault(job.vm, Task::Restore, None);
            self.show_restore(job, done, all)?;
        }
        Ok(())
    }
}

/// Fails if the images cannot safely be overwritten in parts: a disk is unaligned, or a replica copy is missing.
fn refuse_parts(job: &Job, point: &OfferedPoint) -> Result<(), Refusal> {
    // A partial block in the middle of an image has no index entry of its own.
    if let Some(disk) =
        job.record.written().find(|disk| disk.bytes != disk.image.bytes && !disk.bytes.is_multiple_of(BLOCK_BYTES))
    {
        let why = format!(
            "the VM's disk {} was enlarged from a size that is not block-aligned, so it cannot be restored in place",
            disk.image.target
        );
        return Err(unusable(why).remedy(
            "free up disk space in a storage location or `work_dir` on the VM's host, then repeat the \
                 restore without --in-place",
        ));
    }
    if point.has_all_copies { Ok(()) } else { Err(single_copy()) }
}
