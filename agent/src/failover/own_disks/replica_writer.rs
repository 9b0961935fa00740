//! Writes a recovery point from a local replica into a VM's original images during a failback. No VM can start from an
//! image while it is being written, or if it is left half written.

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::model::{DiskSpec, FailoverId, Replica};
use landfall_proto::planted::{self, Bug};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{IN_USE, ONLY_COPY, Uses};
use landfall_replica::folder::instance::OwnDisks;
use landfall_replica::folder::old_images::{OldImages, Writing};
use landfall_replica::folder::{PinnedPoint, PointsDisk};
use landfall_replica::image::durable::folder_of;
use landfall_replica::image::unchanged::Volumes;
use landfall_replica::image::{Image, space};
use landfall_store::State;
use landfall_vm::service::Terms;
use landfall_vm::site::Reservation;
use tokio::time::sleep;

use super::disk_plan::{Objections, PlannedWrite};
use super::failback::arrival_step;
use super::growth::ReservedGrowth;
use crate::codes;
use crate::decide::failover::own_disks::{
    Change, DiskAction, Plan, check_new_image_space, new_image_note, no_images_error, unusable_image_error,
};
use crate::failover::branches::branch_expiry;
use crate::failover::context::{RETRY_PAUSE, file_uses};
use crate::failover::hosts::instances::InstanceSpec;
use crate::failover::own_disks::failback::Failbacks;
use crate::node::workers::blocking::blocking;

/// Maximum number of write attempts for retryable errors.
const MAX_WRITE_ATTEMPTS: u32 = 3;

/// Placeholder failover ID for a VM that was created at the other site, and so never left this one.
const NEVER_LEFT: FailoverId = FailoverId(0);

/// One pass of writing the images.
#[derive(Clone)]
pub(in crate::failover) enum WritePass {
    /// Writes the newest recovery point while the VM is still running elsewhere.
    Ahead,
    /// Writes the failover's recovery point just before the VM starts.
    Last { run: Box<InstanceSpec>, point: u64 },
}

impl WritePass {
    fn point(&self) -> Option<u64> {
        match self {
            Self::Ahead => None,
            Self::Last { point, .. } => Some(*point),
        }
    }

    fn is_last(&self) -> bool {
        matches!(self, Self::Last { .. })
    }

    fn is_wanted(&self, state: &State, vm: VmId) -> bool {
        match self {
            Self::Ahead => arrival_step(state, vm).is_some(),
            Self::Last { run, .. } => run.is_current(state),
        }
    }
}

/// The reason why a recovery point was not written to the images.
pub(in crate::failover) enum WriteError {
    /// The failback has finished or was cancelled.
    RunEnded,
    /// The images could not be written.
    Refused(Refusal),
}

impl From<Refusal> for WriteError {
    fn from(why: Refusal) -> Self {
        Self::Refused(why)
    }
}

pub(super) fn run_ended_error() -> Refusal {
    Refusal::new(Class::Refused, codes::ENDED, "the operation has already finished or was cancelled")
        .remedy("run `landfall status` to see the current state")
}

/// The record of a VM's original images, and the recovery points needed to update them.
struct WriteSource {
    old: OldImages,
    /// The recovery point to write.
    to: PinnedPoint,
    /// The recovery points that the images currently match, if the replica still has them.
    earlier: Vec<PinnedPoint>,
}

impl WriteSource {
    /// Estimates how much the disk `target` differs from its image. Performs blocking I/O.
    fn estimate_change(&self, target: &DiskTarget) -> Change {
        let base_point = self.earlier.iter().find(|point| Some(point.entry().sequence) == self.old.point_of(target));
        let overlap = base_point
            .and_then(|point| PointsDisk { point: &self.to, target }.overlap(PointsDisk { point, target }).ok());
        overlap.map_or(Change::Unknown, Change::Estimated)
    }
}

/// The result of one write pass.
struct PassResult {
    /// The updated record of the images.
    old: OldImages,
    outcome: Result<(), WriteError>,
}

/// Returns the disk that should get a new image, if the error `why` concerns only that disk's old image.
fn disk_to_replace(why: &Refusal, is_last_try: bool) -> Option<DiskTarget> {
    let is_about_disk = why.code == ONLY_COPY || (why.code == codes::VOLUME_NOT_WRITABLE && is_last_try);
    why.field.as_deref().filter(|_| is_about_disk)?.parse().ok()
}

/// Returns the disks that use the VM's own images under `plan`, and which of those images are new.
fn own_disks(old: &OldImages, plan: &Plan) -> OwnDisks {
    let disks: Vec<DiskTarget> = plan.overwritten_images().map(|image| image.target.clone()).collect();
    let mut new = old.new_images();
    new.retain(|(image, _)| disks.contains(&image.target));
    let notes: Vec<String> = new.iter().map(|(image, why)| new_image_note(&image.target, &image.path, why)).collect();
    OwnDisks {
        disks,
        why_not: (!notes.is_empty()).then(|| notes.join("; ")),
        new: new.into_iter().map(|(image, _)| (image.target, image.path)).collect(),
        ..OwnDisks::default()
    }
}

/// Creates the new images that `plan` calls for. Performs blocking I/O.
fn make_new_images(old: &mut OldImages, plan: &Plan) -> Result<(), Refusal> {
    for (target, action) in &plan.actions {
        if let DiskAction::New { path, bytes, why } = action {
            old.replace(&DiskSpec { target: target.clone(), bytes: *bytes }, path.clone(), why.clone())?;
        }
    }
    Ok(())
}

impl Failbacks {
    /// Updates the VM's images to the recovery point of `pass`, with retries. Returns the disks written, which are none
    /// if this site is not the VM's home.
    pub(super) async fn write_back(&self, replica: &Replica, pass: &WritePass) -> Result<OwnDisks, WriteError> {
        let mut objections = Objections::new();
        let mut tries = 1;
        let failure = loop {
            let why = match self.try_write_back(replica, pass, objections.clone()).await {
                Ok(written) => return Ok(written),
                Err(WriteError::RunEnded) => break WriteError::RunEnded,
                Err(WriteError::Refused(why)) => why,
            };
            let is_last_try = !why.is_retryable() || tries == MAX_WRITE_ATTEMPTS;
            let can_add_images = self.node.vms.defines_vms().await?;
            if let Some(disk) = disk_to_replace(&why, is_last_try).filter(|_| can_add_images)
                && objections.insert(disk, why.clone()).is_none()
            {
                continue;
            }
            if is_last_try {
                break WriteError::Refused(why);
            }
            tries += 1;
            sleep(RETRY_PAUSE).await;
        };
        self.remove_new_images(replica.vm.id).await?;
        Err(failure)
    }

    async fn remove_new_images(&self, vm: VmId) -> Result<(), Refusal> {
        let Some(mut old) = self.disks.old_images(vm).await?.filter(|old| !old.new_images().is_empty()) else {
            return Ok(());
        };
        let uses = file_uses(&self.node, vm).await;
        blocking(move || old.remove_new(&uses)).await
    }

    async fn try_write_back(
        &self,
        replica: &Replica,
        pass: &WritePass,
        objections: Objections,
    ) -> Result<OwnDisks, WriteError> {
        let vm = replica.vm.id;
        if !self.node.state().vm(vm).is_home() {
            return Ok(OwnDisks::default());
        }
        let source = self.pin_source(replica, pass).await?;
        let volumes = self.disks.update_state(vm, |write_state| {
            write_state.status.branch = (source.old.is_held && !source.old.was_sent).then_some(source.old.left_by);
            std::mem::take(&mut write_state.volumes)
        });
        let (mut source, mut planned) = self.plan_write_back(replica, source, objections, volumes).await?;
        if planned.plan.has_new_images() {
            source = blocking(move || make_new_images(&mut source.old, &planned.plan).map(|()| source)).await?;
            (source, planned) = self.plan_write_back(replica, source, Objections::new(), planned.volumes).await?;
        }
        if let Some((_, DiskAction::New { why, .. })) =
            planned.plan.actions.iter().find(|(_, action)| matches!(action, DiskAction::New { .. }))
        {
            return Err(unusable_image_error(why.clone()).into());
        }
        let written_disks = own_disks(&source.old, &planned.plan);
        self.reserve_and_write(replica, pass, source, planned).await?;
        Ok(written_disks)
    }

    /// Plans writing `source` into the images in their current state.
    async fn plan_write_back(
        &self,
        replica: &Replica,
        source: WriteSource,
        mut objections: Objections,
        volumes: Volumes,
    ) -> Result<(WriteSource, PlannedWrite), Refusal> {
        let wanted: Vec<DiskSpec> = source.to.entry().specs().into_iter().map(|(disk, _)| disk).collect();
        let regained = self.disks.regained_disks(replica, |_| true).await?;
        let mut request = self.disks.failback_request(&replica.vm, &source.old.images(), &wanted, &regained).await?;
        // Drop objections to images that have since been replaced.
        objections.retain(|disk, _| source.old.new_images().iter().all(|(image, _)| image.target != *disk));
        request.objections = objections;
        request.mount_points.clone_from(&source.old.mount_points);
        let (source, request) = blocking(move || {
            for disk in &mut request.disks {
                disk.wanted.iter_mut().for_each(|content| content.change = source.estimate_change(&disk.target));
            }
            Ok((source, request))
        })
        .await?;
        Ok((source, self.disks.plan_disks(request, volumes).await?))
    }

    /// Saves the images' current content as a branch, and pins the recovery points that `pass` needs.
    async fn pin_source(&self, replica: &Replica, pass: &WritePass) -> Result<WriteSource, Refusal> {
        let vm = replica.vm.id;
        let state = self.node.state();
        let left_by = state.vm(vm).left_by().unwrap_or(NEVER_LEFT);
        let can_add_images = self.node.vms.defines_vms().await?;
        let missing_error = no_images_error(&self.node.name);
        let until = branch_expiry(&self.node);
        let point = pass.point();
        let pinning = self.replicas.change_store(replica, move |store| {
            let empty_record = || can_add_images.then(|| store.no_old_images(left_by));
            let mut old = store.old_images(left_by).or_else(empty_record).ok_or(missing_error)?;
            old.leave_out(state.vm(vm).excluded());
            store.hold_old_point(&mut old, until)?;
            let earlier = old.points().filter_map(|point| store.pin(Some(point)).ok()).collect();
            Ok(WriteSource { old, to: store.pin(point)?, earlier })
        });
        pinning.await
    }

    /// Reserves the planned images, writes them, and releases those that are complete.
    async fn reserve_and_write(
        &self,
        replica: &Replica,
        pass: &WritePass,
        source: WriteSource,
        planned: PlannedWrite,
    ) -> Result<(), WriteError> {
        let vm = replica.vm.id;
        let service = self.node.vms.service()?;
        let terms = self.local.start_terms(replica).await?;
        let PlannedWrite { plan, uses, volumes } = planned;
        let all_images: Vec<Image> = plan.overwritten_images().cloned().collect();
        let mut images = all_images.clone();
        let growth = blocking(move || ReservedGrowth::reserve(&plan)).await?;
        // New images need no reservation, because no VM definition refers to them yet.
        let new = source.old.new_images();
        images.retain(|image| new.iter().all(|(new, _)| new.path != image.path));
        let unfinished: Vec<_> =
            source.old.unfinished().into_iter().filter(|partial| !images.contains(partial)).collect();
        let reserved = Reservation { images: [images.clone(), unfinished].concat(), terms: terms.clone() };
        service.reserve_images(vm, &reserved).await?;
        let shared = self.disks.shared_images(&reserved.images).await?;
        let opened = match self.disks.bar_on_other_hosts(vm, source.old.left_by, &shared).await {
            Ok(()) => self.disks.open_for_writing(vm, &images, &terms, volumes).await,
            Err(why) => Err(why),
        };
        let (source, checked) = match opened {
            Ok(volumes) => self.check_images(vm, pass, source, uses, volumes).await?,
            Err(why) => (source, Err(why.into())),
        };
        let written = match checked {
            Ok(volumes) => {
                // Search again: the plan may have waited for a hung mount, and the check can take hours.
                let uses = self.disks.search_uses(vm, all_images).await;
                let this = self.clone();
                let pass = pass.clone();
                blocking(move || Ok(this.copy_changes(vm, &pass, source, &uses, volumes, growth))).await?
            }
            Err(why) => PassResult { old: source.old, outcome: Err(why) },
        };
        let release_result = self.release_complete_images(vm, pass, &written, shared, terms).await;
        written.outcome.and(release_result.map_err(WriteError::from))
    }

    /// Verifies that the images may be overwritten, and returns `volumes` if so.
    async fn check_images(
        &self,
        vm: VmId,
        pass: &WritePass,
        mut source: WriteSource,
        uses: Uses,
        mut volumes: Volumes,
    ) -> Result<(WriteSource, Result<Volumes, WriteError>), Refusal> {
        let this = self.clone();
        let pass = pass.clone();
        blocking(move || {
            this.disks.update_state(vm, |write_state| {
                write_state.status.written_percent = write_state.status.written_percent.max(Some(0))
            });
            let mut progress =
                |_: u64| if pass.is_wanted(&this.node.state(), vm) { Ok(()) } else { Err(run_ended_error()) };
            let mut writing = Writing { to: &source.to, earlier: &source.earlier, uses: &uses, volumes: &mut volumes };
            let outcome = match source.old.check(&mut writing, &mut progress) {
                Ok(()) => Ok(volumes),
                Err(why) if why.code == codes::ENDED => Err(WriteError::RunEnded),
                Err(why) => Err(WriteError::Refused(why)),
            };
            Ok((source, outcome))
        })
        .await
    }

    /// Copies the changed blocks into the images and reports progress. Performs blocking I/O.
    fn copy_changes(
        &self,
        vm: VmId,
        pass: &WritePass,
        source: WriteSource,
        uses: &Uses,
        mut volumes: Volumes,
        mut growth: ReservedGrowth,
    ) -> PassResult {
        let WriteSource { mut old, to, earlier } = source;
        if pass.is_last() && planted::is(Bug::LastDifferencesNotWritten) {
            return PassResult { old, outcome: Ok(()) };
        }
        let new = old.new_images();
        let mut has_run_ended = false;
        let mut progress = |percent: u64| {
            has_run_ended |= !pass.is_wanted(&self.node.state(), vm);
            if has_run_ended {
                return Err(run_ended_error());
            }
            growth.release_written();
            for folder in new.iter().map(|(image, _)| folder_of(&image.path)) {
                check_new_image_space(folder, space::available(folder)?, 0)?;
            }
            // Stay below 100% until the data has been read back.
            let percent = Some(percent.min(99) as u8);
            self.disks.update_state(vm, |write_state| {
                write_state.status.written_percent = write_state.status.written_percent.max(percent)
            });
            Ok(())
        };
        let updated = self.disks.watch_writes(vm, |begin_io| {
            old.update(&mut Writing { to: &to, earlier: &earlier, uses, volumes: &mut volumes }, &mut |percent| {
                begin_io();
                progress(percent)
            })
        });
        let outcome = match updated {
            Ok(()) => {
                self.disks.update_state(vm, |write_state| {
                    write_state.base = Some(to);
                    write_state.volumes = volumes;
                });
                Ok(())
            }
            Err(_) if has_run_ended => Err(WriteError::RunEnded),
            // The plan did not know this user. Retry, because the next plan gives the disk a new image.
            Err(why) if why.code == IN_USE => Err(WriteError::Refused(Refusal { class: Class::Failed, ..why })),
            Err(why) => Err(WriteError::Refused(why)),
        };
        PassResult { old, outcome }
    }

    /// Releases all images except half-written ones. `shared` lists the images that other hosts have blocked too.
    async fn release_complete_images(
        &self,
        vm: VmId,
        pass: &WritePass,
        written: &PassResult,
        shared: Vec<Image>,
        terms: Terms,
    ) -> Result<(), Refusal> {
        let service = self.node.vms.service()?;
        let has_next_pass = written.outcome.is_ok() && !pass.is_last();
        // A volume has no modification time, so it must stay blocked for the next pass to know that it is unchanged.
        if has_next_pass && !shared.is_empty() {
            return service.reserve_images(vm, &Reservation { images: shared, terms }).await;
        }
        if !has_next_pass {
            service.close_images(vm).await?;
        }
        let unfinished = written.old.unfinished();
        let is_shared = |partial: &&Image| shared.iter().any(|volume| volume.path == partial.path);
        let unfinished_volumes: Vec<Image> = unfinished.iter().filter(is_shared).cloned().collect();
        self.disks.commit_bar(vm, written.old.left_by, &unfinished_volumes).await?;
        service.reserve_images(vm, &Reservation { images: unfinished, terms }).await
    }
}
