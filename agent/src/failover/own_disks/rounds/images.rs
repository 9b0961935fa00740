//! Prepares a failback round: selects, reserves and reads the images, and runs the preflight check on the VM's
//! definition. The other site has no say in which images are used.

use std::path::PathBuf;

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::message::rounds::OfferedPoint;
use landfall_proto::model::{DiskSpec, HomeContent, Replica, RunStep};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{IN_USE, Uses};
use landfall_replica::home::{HomeDisk, HomeDisks, Scope};
use landfall_replica::image::durable::{self, fault};
use landfall_replica::image::{links, space};
use landfall_replica::pack::Packer;
use landfall_vm::admission::{Candidate, FetchedDefinition, Freshness};
use landfall_vm::launching::{MACHINE_DISK, is_disk_of_guest};
use landfall_vm::retired::retired_definition;
use landfall_vm::service::{Image, Terms, VmReport, VmRole};

use super::definition::is_in_definition;
use super::{ActiveRound, FailbackDisks};
use crate::codes;
use crate::decide::failover::own_disks::{
    DiskAction, Plan, check_measured, check_new_image_space, new_image_note, unusable_image_error,
};
use crate::failover::own_disks::disk_plan::PlannedWrite;
use crate::failover::own_disks::failback::Failbacks;
use crate::failover::own_disks::image_selection::excluded_disks;
use crate::node::workers::blocking::blocking;

pub(super) fn disk_specs(point: &OfferedPoint) -> Vec<DiskSpec> {
    point.disks.iter().map(|(disk, _)| disk.clone()).collect()
}

fn is_guest_image(image: &Image) -> bool {
    is_disk_of_guest(image.target.as_str())
}

/// Fails if `plan` replaces an existing image with a new one whose directory lacks space for the whole disk. Performs
/// blocking I/O.
fn check_replacement_space(plan: &Plan, images: &[Image]) -> Result<(), Refusal> {
    for (target, action) in &plan.actions {
        let DiskAction::New { path, bytes, why } = action else { continue };
        let folder = durable::folder_of(path);
        if images.iter().any(|image| image.target == *target && image.path.exists()) {
            check_new_image_space(folder, space::available(folder)?, *bytes).map_err(|shortage| {
                Refusal { message: format!("{why}, and {}", shortage.message), ..shortage }.remedy(
                    "free up disk space in that directory, or repair or delete the old image; then repeat \
                         the failback",
                )
            })?;
        }
    }
    Ok(())
}

impl Failbacks {
    /// Fails unless this host could write the `wanted` disks of `vm` in rounds. If `wanted` is empty, the images are
    /// not inspected, so the VM may still be running here.
    pub(crate) async fn ensure_rounds_possible(&self, vm: VmId, wanted: Vec<DiskSpec>) -> Result<(), Refusal> {
        if !self.node.vms.defines_vms().await? {
            return Err(Refusal::new(Class::Refused, codes::NOT_SUPPORTED, "the host's VM service cannot define VMs"));
        }
        let state = self.node.state();
        if state.vm(vm).is_transient() {
            return Err(unusable_image_error(
                "the VM is transient, so its definition is lost whenever it stops".to_owned(),
            ));
        }
        // Once writing has started, only further rounds can complete the disks.
        let has_begun = state.vm(vm).inbound().is_some_and(|inbound| inbound.content != HomeContent::Old);
        if has_begun || wanted.is_empty() {
            return self.reject_temporary_disks(vm, &wanted);
        }
        self.local.primary_report(vm).await?;
        self.plan_rounds(vm, &wanted).await.map(drop)
    }

    /// Fails if `wanted` includes the temporary replacement of an excluded disk. Keeping it as a branch needs a
    /// replica.
    fn reject_temporary_disks(&self, vm: VmId, wanted: &[DiskSpec]) -> Result<(), Refusal> {
        let state = self.node.state();
        let Some(disk) = wanted.iter().find(|disk| excluded_disks(&state, vm).contains(&disk.target)) else {
            return Ok(());
        };
        Err(unusable_image_error(format!("the VM has another disk in place of its excluded disk {}", disk.target))
            .remedy("repeat the failback"))
    }

    /// Plans writing the `wanted` disks, for a dry run or a round. A disk keeps any new image that an earlier attempt
    /// created. Other disks use the images in the VM's current definition.
    pub(in crate::failover::own_disks) async fn plan_rounds(
        &self,
        vm: VmId,
        wanted: &[DiskSpec],
    ) -> Result<PlannedWrite, Refusal> {
        let (mut chosen, volumes) = match self.inbound(vm) {
            Ok(_) => self
                .open_failback_disks(vm)
                .await
                .map(|failback| (failback.choice.lock().chosen.clone(), failback.volumes.clone()))?,
            Err(_) => Default::default(),
        };
        let old_copy = self.old_copy_report(vm).await?;
        chosen.retain(|disk| old_copy.as_ref().is_none_or(|report| is_in_definition(disk, report)));
        let mut images: Vec<Image> = chosen.into_iter().map(|disk| disk.image).filter(is_guest_image).collect();
        self.reject_temporary_disks(vm, wanted)?;
        let state = self.node.state();
        let spec = state.vm(vm).spec().ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
        if let Some(report) = old_copy {
            check_measured(&report)?;
            // A local disk that was never replicated is unrelated to a disk of the same name at the other site.
            let mut old = report.images;
            old.retain(|image| is_guest_image(image) && spec.disks.iter().any(|disk| disk.target == image.target));
            if self.disks.own_images(vm, &old) != old {
                return Err(unusable_image_error(
                    "the VM's old copy at the home site uses the files of a replica as its disks".to_owned(),
                ));
            }
            // A volume may have been extended since it was chosen.
            images.retain(|chosen| old.iter().all(|old| old.path != chosen.path));
            old.retain(|old| images.iter().all(|chosen| chosen.target != old.target));
            images.extend(old);
        }
        // Retry instead of replacing the volume, because the host may be down only briefly.
        if let Some(why) =
            self.disks.offline_host_objections(self.disks.shared_images(&images).await?).into_values().next()
        {
            return Err(Refusal { class: Class::Unreachable, ..why });
        }
        let planned =
            self.disks.plan_disks(self.disks.failback_request(spec, &images, wanted, &[]).await?, volumes).await?;
        let plan = planned.plan.clone();
        blocking(move || check_replacement_space(&plan, &images)).await.map(|()| planned)
    }

    /// Returns the report of this host's old copy of `vm`, or `None` if its definition is archived or missing.
    pub(in crate::failover::own_disks) async fn old_copy_report(&self, vm: VmId) -> Result<Option<VmReport>, Refusal> {
        self.local.report_as(vm, VmRole::Primary).await
    }

    /// Ensures that each disk of the round has an image whose content is hashed and saved at the other site.
    pub(super) async fn prepare_round(&self, round: &ActiveRound) -> Result<(), Refusal> {
        let ActiveRound { rounds: failback, point, .. } = round;
        let wanted = disk_specs(point);
        wanted.iter().try_for_each(|disk| crate::node::replication::zeroes::check_local(&self.node, disk))?;
        self.add_metadata_images(round).await?;
        let has_begun = failback.with_disks(|disks| Ok(disks.branch().is_some() || disks.has_log_of_guest())).await?;
        if !has_begun && self.inbound(failback.vm)?.content == HomeContent::Old {
            self.fetch_definition(round).await?;
            self.preflight_definition(round).await?;
        }
        self.choose_images(failback, &wanted).await?;
        let remedy = "remove the dependency on the image (for example with `virsh blockpull` or `virsh undefine`), or \
             point the disk to a copy of its image with `virsh edit`; then repeat the failback";
        let uses = self
            .hold_round_images(failback)
            .await
            .map_err(|why| if why.code == IN_USE && why.remedy.is_none() { why.remedy(remedy) } else { why })?;
        let this = self.clone();
        let mut round = round.clone();
        let mut packer = Packer::new(self.node.state().resolved_settings().compression);
        let preparing = failback.with_disks(move |disks| {
            let vm = round.rounds.vm;
            let read = |disks: &mut HomeDisks, round: &ActiveRound, disk: &DiskSpec| {
                this.disks
                    .read_image(vm, disks, &disk.target, &mut |offset| this.report_progress(round, offset, disk.bytes))
            };
            wanted.iter().try_for_each(|disk| read(disks, &round, disk))?;
            let guest_disks =
                wanted.iter().map(|disk| disk.target.clone()).filter(|target| is_disk_of_guest(target.as_str()));
            disks.keep_old_copy(&guest_disks.collect::<Vec<_>>(), &mut round.session, &mut packer)?;
            for disk in &wanted {
                disks.grow(disk, &uses)?;
                read(disks, &round, disk)?;
            }
            Ok(())
        });
        preparing.await
    }

    async fn choose_images(&self, failback: &FailbackDisks, wanted: &[DiskSpec]) -> Result<(), Refusal> {
        let old_copy = self.old_copy_report(failback.vm).await?;
        let mut chosen = failback.choice.lock().chosen.clone();
        chosen.retain(|disk| old_copy.as_ref().is_none_or(|report| is_in_definition(disk, report)));
        chosen.retain(|disk| self.disks.read_error(failback.vm, &disk.image.path).is_none());
        // Keep a selected image that exists and has the right size. Other problems may be temporary, so the round
        // waits.
        let has_image = |disk: &DiskSpec| {
            let is_present =
                |image: &Image| !image.path.is_absolute() || image.path.exists() || links::is_on_volume(&image.path);
            chosen.iter().any(|HomeDisk { image, .. }| {
                image.target == disk.target && image.bytes == disk.bytes && is_present(image)
            })
        };
        let unassigned: Vec<DiskSpec> =
            wanted.iter().filter(|disk| is_disk_of_guest(disk.target.as_str()) && !has_image(disk)).cloned().collect();
        if unassigned.is_empty() {
            return Ok(());
        }
        let is_whole = self.inbound(failback.vm)?.content.is_whole();
        let PlannedWrite { plan, .. } = self.plan_rounds(failback.vm, &unassigned).await?;
        let choosing = failback.with_disks(move |disks| {
            for (target, action) in plan.actions {
                match action {
                    DiskAction::Written { image, .. } if disks.disk(&target).is_none_or(|disk| disk.image != image) => {
                        disks.add_old(image)?;
                    }
                    // Replacing a half-written image would lift its start block.
                    DiskAction::New { why, .. }
                        if !is_whole && disks.disk(&target).is_some_and(|disk| disk.image.path.exists()) =>
                    {
                        return Err(unusable_image_error(why)
                            .remedy("fix the problem with the image, then repeat the failback"));
                    }
                    DiskAction::New { path, bytes, why } => disks.add_new(&DiskSpec { target, bytes }, path, why)?,
                    _ => {}
                }
            }
            Ok(())
        });
        choosing.await
    }

    /// Confirms that the VM is off on every host, then reserves and opens its images.
    pub(super) async fn hold_round_images(&self, failback: &FailbackDisks) -> Result<Uses, Refusal> {
        let vm = failback.vm;
        let mut retired = None;
        match self.old_copy_report(vm).await? {
            Some(_) => drop(self.local.wait_until_stopped(vm).await?),
            None => {
                retired = self.archived_definition(failback).await?;
                let is_old = |disk: &HomeDisk| disk.new_because.is_none();
                // The old images can only be attached through the old definition. Without it the VM would be rolled
                // back.
                if retired.is_none() && failback.disks.lock().disks().iter().any(is_old) {
                    return Err(unusable_image_error(
                        "the VM is no longer defined in libvirt at the home site".to_owned(),
                    )
                    .remedy("define the VM again with `virsh define`, then repeat the failback"));
                }
            }
        }
        let images = failback.images().into_iter().filter(is_guest_image).collect();
        Ok(self.disks.hold_images(vm, failback.id, images, retired, failback.volumes.clone()).await?.0)
    }

    async fn archived_definition(&self, failback: &FailbackDisks) -> Result<Option<String>, Refusal> {
        let path = self.node.config.vm_service.as_ref().map(|service| service.path.clone());
        let FailbackDisks { vm, id, .. } = *failback;
        blocking(move || Ok(path.and_then(|path| retired_definition(&path, vm, id)))).await
    }

    /// Returns the `Terms` for redefining the VM of `replica` on this host, including its archived definition.
    pub(super) async fn terms_at_home(&self, failback: &FailbackDisks, replica: &Replica) -> Result<Terms, Refusal> {
        let mut terms = self.local.start_terms(replica).await?;
        terms.retired = self.archived_definition(failback).await?;
        terms.left_from_here = true;
        terms.left_by = Some(failback.id.to_string());
        Ok(terms)
    }

    /// Returns the directory into which the VM's definition is fetched. It may also hold files that the VM boots from.
    pub(super) fn metadata_folder(&self, failback: &FailbackDisks, replica: &Replica) -> Result<PathBuf, Refusal> {
        let replica_folder = self.replicas.folder(&replica.storage, failback.vm)?;
        Ok(replica_folder.with_file_name(format!("home-{}-{}", failback.vm, failback.id)))
    }

    /// Creates images for the metadata disks, which carry the VM's definition and boot files instead of guest data.
    async fn add_metadata_images(
        &self,
        ActiveRound { rounds: failback, point, .. }: &ActiveRound,
    ) -> Result<(), Refusal> {
        let folder = self.metadata_folder(failback, &self.node.state().as_replica(point.vm.clone(), self.node.me)?)?;
        let mut wanted = disk_specs(point);
        wanted.retain(|disk| !is_disk_of_guest(disk.target.as_str()));
        let adding = failback.with_disks(move |disks| {
            for disk in wanted {
                let path = folder.join(format!("{}.{}.qcow2", disk.target, disk.bytes));
                if disks.disk(&disk.target).is_none_or(|existing| existing.image.path != path || !path.exists()) {
                    let storage = durable::folder_of(&folder);
                    std::fs::create_dir_all(storage).map_err(|error| fault("create", storage, &error))?;
                    landfall_replica::folder::make_folder(&folder)?;
                    durable::sync_folder(storage)?;
                    durable::remove(&path)?;
                    disks.add_new(&disk, path, String::new())?;
                }
            }
            Ok(())
        });
        adding.await
    }

    /// Fetches only the VM's definition, so that the preflight check can run before the old copy is read or
    /// overwritten.
    async fn fetch_definition(&self, round: &ActiveRound) -> Result<(), Refusal> {
        let this = self.clone();
        let ActiveRound { rounds: failback, point, mut session, .. } = round.clone();
        let fetching = round.rounds.with_disks(move |disks| {
            let machine: DiskTarget = MACHINE_DISK.parse()?;
            disks.read(&machine, this.node.outside.clock.as_ref(), &mut |_| Ok(()))?;
            disks.begin_round(
                point,
                Scope::Disk(machine),
                this.disks.reset_log(failback.vm, &this.disks.best_log_location(&[])?)?,
            )?;
            disks.fetch(&mut session, &mut |_| Ok(()))?;
            disks.check()?;
            disks.write(&Ok(Vec::new()), &|_| ())
        });
        fetching.await
    }

    /// Runs the preflight check with the definition from the current round (R19).
    pub(super) async fn preflight_definition(
        &self,
        ActiveRound { rounds: failback, point, .. }: &ActiveRound,
    ) -> Result<(), Refusal> {
        let vm = failback.vm;
        let replica = self.node.state().as_replica(point.vm.clone(), self.node.me)?;
        let machine = failback.images().into_iter().find(|image| image.target.as_str() == MACHINE_DISK);
        let root = point.disks.iter().find(|(disk, _)| disk.target.as_str() == MACHINE_DISK).map(|(_, root)| *root);
        let (machine, root) = machine.zip(root).ok_or_else(|| Refusal::not_found("disk", MACHINE_DISK))?;
        let targets = point.disks.iter().map(|(disk, _)| disk.target.to_string()).collect();
        let terms = self.terms_at_home(failback, &replica).await?;
        let mut candidate = Candidate::new(
            point.vm.launch.command.clone(),
            terms,
            self.metadata_folder(failback, &replica)?,
            Freshness::Now,
        );
        candidate.fetched = Some(FetchedDefinition { machine: machine.path, root, targets });
        let previous = self.admissions.update_arrival(vm, |arrival| arrival.candidate.replace(candidate.clone()));
        let is_unchanged = previous == Some(candidate)
            && self.disks.write_states.lock().get(&vm).is_none_or(|write_state| write_state.status.fault.is_none());
        // Once the VM is stopping, attempting the real start is quicker than another check.
        if (is_unchanged && self.was_admitted_recently(vm))
            || self.node.state().vm(vm).inbound_step() >= Some(RunStep::Stopping)
        {
            self.disks.update_state(vm, |write_state| write_state.status.fault = None);
            return Ok(());
        }
        self.admit_locally(vm, point.was_off).await?;
        self.disks.update_state(vm, |write_state| write_state.written_at = Some(self.node.outside.clock.now()));
        Ok(())
    }

    /// Adds notes to the failback's status on which images are new and where the old copy is saved.
    pub(super) fn publish_notes(&self, failback: &FailbackDisks) {
        let disks = failback.disks.lock();
        let written_disks =
            disks.holds().into_iter().flat_map(|round| &round.disks).filter(|disk| is_guest_image(&disk.image));
        let new = written_disks
            .filter_map(|disk| Some(new_image_note(&disk.image.target, &disk.image.path, disk.new_because.as_ref()?)));
        let branch = disks.branch().filter(|branch| !branch.was_sent).map(|branch| branch.id);
        let branch_note = branch.zip(self.node.state().vm(failback.vm).peer().cloned());
        let branch_note = branch_note.map(|(branch, site)| {
            format!("the data that the VM's old copy wrote at the home site is kept at {site} as branch {branch}")
        });
        let notes: Vec<String> = new.chain(branch_note).collect();
        self.disks.update_state(failback.vm, |write_state| {
            write_state.status.branch = branch;
            write_state.status.note = (!notes.is_empty()).then(|| notes.join("; "));
        });
    }
}
