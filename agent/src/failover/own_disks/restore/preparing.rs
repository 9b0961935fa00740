//! The steps of a restore up to the VM's shutdown: planning, prefetching the changes, and taking the undo point.

use std::time::Duration;

use landfall_proto::display::{format_duration, format_size};
use landfall_proto::id::{Root, VmId};
use landfall_proto::message::control::SenderFigures;
use landfall_proto::model::{Action, DiskSpec, Primary, RunChoices};
use landfall_proto::{Class, Refusal};
use landfall_replica::home::restore::Recovering;
use landfall_replica::image::restore::RestoredDisk;
use landfall_replica::image::{Image, IndexForm, space};
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{VmReport, VmState};
use tokio::time::sleep;

use super::Restore;
use super::planning::POINT_DEADLINE;
use super::record::RestoreRecord;
use crate::codes;
use crate::decide::failover::next_task::Task;
use crate::decide::failover::own_disks::{NO_UNDO_NOTE, check_measured};
use crate::decide::replica_host::arrival_times::point_name;
use crate::failover::own_disks::damage::ensure_discardable;
use crate::failover::own_disks::disk_plan::Objections;
use crate::failover::own_disks::restore::Restores;
use crate::failover::own_disks::space_needs::{data_bytes, unsent_bytes};
use crate::node::replication::rewind::BuiltPoint;
use crate::node::workers::blocking::blocking;
use crate::send::schedule::demand::RequestedPoint;

/// How long the upload rate is sampled. A recovery point that takes longer is reported as pending.
const RATE_SAMPLE_PERIOD: Duration = Duration::from_secs(5);

/// The estimate counts volumes and network disks as full, so the indexes may fit nevertheless.
const INDEX_SPACE_REMEDY: &str = "free space on that file system or enlarge it, then repeat the restore; to try with \
     the space that is there, shut the VM down first";

fn pending_undo_message(before: &SenderFigures, after: &SenderFigures) -> String {
    let rate = after.traffic.since(before.traffic).wire_bytes / RATE_SAMPLE_PERIOD.as_secs();
    let bytes = unsent_bytes(after);
    match (bytes.checked_div(rate).filter(|_| bytes > 0), &after.fault) {
        (_, Some(fault)) => {
            format!("the VM's current state cannot be saved as an undo point because {}", fault.message)
        }
        (Some(seconds), _) => {
            format!(
                "saving the VM's current state as an undo point needs an upload of about {}, which takes about {}",
                format_size(bytes),
                format_duration(seconds)
            )
        }
        (None, _) => {
            "saving the VM's current state as an undo point needs an upload whose duration is not known yet".to_owned()
        }
    }
}

/// Returns the commands that repeat `restore` without an undo point.
fn skip_hint(restore: &Restore) -> String {
    format!(
        "to skip the undo point, run {} and then `landfall vm restore {} --point {} --no-undo`",
        Action::SiteCancel.of(restore.number),
        restore.vm(),
        restore.progress.point.map_or(0, |point| point.sequence)
    )
}

fn with_skip_hint(error: Refusal, restore: &Restore) -> Refusal {
    let first = error.remedy.clone().map(|remedy| remedy + "; ").unwrap_or_default();
    error.remedy(first + &skip_hint(restore))
}

/// Estimates the size of the index that a restore builds of `image`. Performs blocking I/O.
fn estimate_index_bytes(image: &Image) -> u64 {
    IndexForm::Leaves.bytes(image.bytes, data_bytes(image))
}

impl Restores {
    /// Checks that the restore can start, and returns the damaged disks.
    async fn check_restorable(
        &self,
        primary: &Primary,
        report: &VmReport,
        choices: &RunChoices,
    ) -> Result<Objections, Refusal> {
        let vm = primary.vm.id;
        check_measured(report)?;
        let damaged = self.disks.damaged_disks(report).await?;
        if let Some(why) = damaged.values().next().cloned() {
            if !self.node.vms.defines_vms().await? || self.node.state().vm(vm).is_transient() {
                let remedy = format!(
                    "Landfall cannot change this VM's definition; to start the VM at {} instead, run {}",
                    primary.to,
                    Action::Unplanned.of(vm).at(&primary.to)
                );
                return Err(why.remedy(remedy));
            }
            if report.state == VmState::Running {
                return Err(why.remedy(format!(
                    "copy what you need out of the guest, because anything written since the last recovery point \
                     will be lost; then run `virsh destroy {vm}` on {} and repeat the restore",
                    self.node.name
                )));
            }
            if choices.discard_damaged {
                let images =
                    Vec::from_iter(report.images.iter().filter(|image| damaged.contains_key(&image.target)).cloned());
                blocking(move || images.iter().try_for_each(ensure_discardable)).await?;
            }
            let is_intact =
                |disk: &DiskSpec| is_disk_of_guest(disk.target.as_str()) && !damaged.contains_key(&disk.target);
            if primary.vm.disks.iter().any(is_intact) && !choices.no_undo {
                let message = format!("the VM's other disks cannot be saved as an undo point, because {}", why.message);
                return Err(
                    Refusal { message, ..why }.remedy("repeat the restore with --no-undo to overwrite them anyway")
                );
            }
        }
        if !choices.no_undo {
            self.senders.ensure_not_paused(vm)?;
        } else if report.state == VmState::Running {
            self.check_index_space(primary, report).await?;
        }
        self.local.obstacle_to_stop(&primary.vm).await?.map_or(Ok(damaged), Err)
    }

    /// Fails if the indexes of the VM's images would not fit. Without an undo point, they are built only after the
    /// shutdown, so the VM would be stopped in vain.
    async fn check_index_space(&self, primary: &Primary, report: &VmReport) -> Result<(), Refusal> {
        let folder = self.senders.sender_folder(primary.vm.id).path;
        let mut images = report.images.clone();
        images.retain(|image| primary.vm.disks.iter().any(|disk| disk.target == image.target));
        blocking(move || {
            space::reserve(&folder, "indexing the VM's disks", images.iter().map(estimate_index_bytes).sum())
                .map(drop)
                .map_err(|why| why.remedy(INDEX_SPACE_REMEDY))
        })
        .await
    }

    /// Takes a recovery point of `vm` for the plan to compare against. If that takes too long, returns an explanation.
    async fn point_for_plan(&self, vm: VmId) -> Result<RequestedPoint, String> {
        // A mere plan must not replace the replica's newer data.
        if self.senders.behind_error(vm).is_some() {
            return Err("saving the VM's current state as an undo point needs a resync of its disks".to_owned());
        }
        let status = || self.senders.peer_sender_status(vm).unwrap_or_default();
        let explain_delay = async {
            let started_at = tokio::time::Instant::now();
            loop {
                let before = status();
                sleep(RATE_SAMPLE_PERIOD).await;
                let after = status();
                if unsent_bytes(&before) > 0 || after.fault.is_some() || started_at.elapsed() >= POINT_DEADLINE {
                    return pending_undo_message(&before, &after);
                }
            }
        };
        tokio::select! {
            Ok(new_point) = self.senders.create_point(vm, false) => Ok(new_point),
            why = explain_delay => Err(why),
        }
    }

    /// Describes what a restore of `vm` to the `wanted` disks would do, or fails if it is not possible.
    pub(crate) async fn describe_restore(
        &self,
        vm: VmId,
        wanted: &[(DiskSpec, Root)],
        choices: &RunChoices,
    ) -> Result<Vec<String>, Refusal> {
        let state = self.node.state();
        let primary = state.vm(vm).primary().ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
        let report = self.local.primary_report(vm).await?;
        let damaged = self.check_restorable(primary, &report, choices).await?;
        let fate = if choices.discard_damaged { "will be deleted" } else { "will be kept" };
        let mut notes: Vec<String> =
            damaged.keys().map(|disk| format!("whatever is left of the old image of {disk} {fate}")).collect();
        let has_undo = damaged.is_empty() && !choices.no_undo;
        let present = match has_undo {
            true => self.point_for_plan(vm).await.map_err(|why| format!("{why}; add --no-undo to skip the undo point")),
            false => Err(NO_UNDO_NOTE.to_owned()),
        };
        let mapping = match present {
            Ok(new_point) => self.match_disks(primary, &report, new_point.content.clone(), wanted).await?,
            Err(note) => {
                notes.push(note);
                let unsent = self.senders.peer_sender_status(vm).as_ref().map_or(0, unsent_bytes);
                let mut mapping = self.match_without_point(primary, &report, wanted, damaged, unsent).await?;
                // The newest point says nothing about disks that have gone back in time.
                if self.senders.behind_error(vm).is_some() {
                    mapping.matches.iter_mut().for_each(|same| same.overlap = None);
                }
                mapping
            }
        };
        let plan = self.plan_mapped_disks(&mapping.overwriting(&choices.overwrite.0)?, choices).await?;
        if !has_undo && plan.overwritten_images().next().is_some() {
            notes.push(
                "the VM's disks are scanned after the shutdown, so there may be more data to transfer".to_owned(),
            );
        }
        let disk_notes = if has_undo { plan.notes() } else { plan.disk_notes() };
        Ok([disk_notes, notes, self.restore_warnings(&report, &plan).await?].concat())
    }

    /// Builds the plan of `restore`. `new_point` is a recovery point of the VM's current state, if there is one.
    async fn build_record(
        &self,
        restore: &Restore,
        target: &BuiltPoint,
        report: &VmReport,
        new_point: Option<&RequestedPoint>,
        damaged: Objections,
    ) -> Result<RestoreRecord, Refusal> {
        let mapping = async {
            match new_point {
                Some(new_point) => {
                    self.match_disks(&restore.primary, report, new_point.content.clone(), &target.1).await
                }
                None => self.match_without_point(&restore.primary, report, &target.1, damaged, 0).await,
            }
        };
        let mapping = self.until_cancelled(restore, mapping).await?.overwriting(&restore.choices.overwrite.0)?;
        Ok(RestoreRecord::new(restore, target, &mapping, &self.plan_mapped_disks(&mapping, &restore.choices).await?))
    }

    pub(super) async fn prepare_restore(&self, restore: &Restore) -> Result<(), Refusal> {
        let vm = restore.vm();
        let target = self.until_cancelled(restore, self.request_target(restore)).await?;
        if let Ok(job) = self.current_job(restore).await
            && job.with_disks(|disks, _| Ok(disks.open_round().is_some())).await?
        {
            return self.stage_while_running(restore, &job).await;
        }
        let damaged =
            self.check_restorable(&restore.primary, &self.local.primary_report(vm).await?, &restore.choices).await?;
        let has_undo = damaged.is_empty() && !restore.choices.no_undo;
        // Save the plan now: the sender forgets its read errors when it stops, and a cancel needs it to unpin the
        // target.
        self.save_job(restore, RestoreRecord::empty(restore.token, point_name(&target.0), damaged)).await?;
        if !has_undo {
            return Ok(());
        }
        let new_point = self.upload_current_state(restore).await?;
        let record = self
            .build_record(restore, &target, &self.local.primary_report(vm).await?, Some(&new_point), Objections::new())
            .await?;
        let job = self.save_job(restore, record).await?;
        let sender = self.senders.sender_folder(vm);
        let has_indexes = job
            .with_disks(move |disks, job| {
                let _guard = sender.lock_blocking();
                job.record.written_disks().try_fold(true, |has_all, disk| {
                    Ok(has_all && disks.assume(&disk.image, disk.from, &sender.indexes()?)?)
                })
            })
            .await?;
        drop(new_point);
        if has_indexes { self.stage_while_running(restore, &job).await } else { Ok(()) }
    }

    /// Waits for a recovery point of the running VM, so that the undo point is quick to take once the VM is off.
    async fn upload_current_state(&self, restore: &Restore) -> Result<RequestedPoint, Refusal> {
        let vm = restore.vm();
        let explain = async {
            loop {
                let before = self.senders.peer_sender_status(vm).unwrap_or_default();
                sleep(RATE_SAMPLE_PERIOD).await;
                let after = self.senders.peer_sender_status(vm).unwrap_or_default();
                if after.fault.is_none() {
                    let pending =
                        Refusal::new(Class::Unreachable, codes::UNDO_PENDING, pending_undo_message(&before, &after));
                    self.tasks.set_error(vm, Task::Restore, Some(pending.remedy(skip_hint(restore))));
                }
            }
        };
        let new_point = tokio::select! {
            new_point = self.until_cancelled(restore, self.senders.create_point(vm, false)) => new_point,
            never = explain => never,
        };
        let new_point = new_point.map_err(|why| with_skip_hint(why, restore))?;
        self.tasks.set_error(vm, Task::Restore, None);
        Ok(new_point)
    }

    /// Shuts the VM down, saves its final state at the other site as the undo point, and records the final plan.
    pub(super) async fn stop_and_record(&self, restore: &Restore) -> Result<(), Refusal> {
        let job = self.current_job(restore).await?;
        let target = self.stop_for_restore(restore).await?;
        let damaged = job.record.damaged.clone();
        if restore.choices.no_undo || !damaged.is_empty() {
            let record = self
                .build_record(restore, &target, &self.local.wait_until_stopped(job.vm).await?, None, damaged)
                .await?;
            return self.save_job(restore, record).await.map(drop);
        }
        let (report, new_point) = self.take_final_point(restore).await.map_err(|why| match why.code.as_str() {
            codes::NOT_SENT => with_skip_hint(why, restore),
            _ => why,
        })?;
        let mut record = self.build_record(restore, &target, &report, Some(&new_point), damaged).await?;
        self.label_undo_point(restore, &new_point).await?;
        record.undo = Some(new_point.point.sequence);
        // The prefetched log remains valid as long as its disks keep their positions.
        let log_position = |disk: &RestoredDisk| {
            job.record.written_disks().position(|logged| (&logged.image, logged.to) == (&disk.image, disk.to))
        };
        record.disks.sort_by_key(|(_, disk)| log_position(disk).unwrap_or(usize::MAX));
        if record.written_disks().filter_map(log_position).count() < job.record.disks.len() {
            job.with_disks(|disks, _| disks.drop_round()).await?;
        }
        self.save_job(restore, record).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use landfall_replica::image::{ImageFormat, indirect};

    use super::*;

    #[test]
    fn index_of_a_disk_whose_data_cannot_be_measured_is_estimated_as_if_it_were_full() {
        let (path, bytes) = (indirect::of_network("rbd", "vms/db"), 1 << 40);
        let image = Image { target: "vda".parse().unwrap(), path, format: ImageFormat::Raw, bytes };
        assert_eq!(estimate_index_bytes(&image), IndexForm::Leaves.bytes(bytes, bytes));
    }
}
