//! Maps the disks of a restore's target point to the VM's current images. All paths come from this host (R14).

use std::time::Duration;

use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::message::data::Tip;
use landfall_proto::message::rewind::{RewindAnswer, RewindRequest};
use landfall_proto::model::{DiskSpec, ImageName, Primary, RunChoices, SameDisk};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::ImageFormat;
use landfall_replica::image::file_system::allocation::allocation_unit;
use landfall_replica::image::restore::RestoredDisk;
use landfall_replica::image::tree::content_root_of;
use landfall_replica::image::unchanged::Volumes;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{Image, VmReport, VmState};

use crate::codes;
use crate::decide::failover::log_space;
use crate::decide::failover::own_disks::{Change, Disk, DiskAction, Plan, Purpose, TargetContent, check_measured};
use crate::failover::own_disks::disk_plan::{Objections, PlanRequest, file_usage};
use crate::failover::own_disks::restore::Restores;
use crate::node::network::answers::unexpected_response_error;
use crate::node::replication::rewind;
use crate::node::workers::blocking::blocking;
use crate::send::spool::record::PointContent;

/// How long planning waits for a recovery point that includes the VM's current disks.
pub(super) const POINT_DEADLINE: Duration = Duration::from_secs(30);

pub(super) fn restore_request(primary: &Primary, disks: Vec<Disk>) -> PlanRequest {
    let purpose = Purpose::Restore(primary.to.clone());
    PlanRequest {
        vm: primary.vm.clone(),
        purpose,
        disks,
        objections: Objections::new(),
        mount_points: Vec::new(),
        choices: RunChoices::default(),
    }
}

/// The correspondence between a VM's images, the disks of its newest recovery point and those of the target point.
pub(super) struct DiskMapping<'a> {
    primary: &'a Primary,
    pub(super) images: Vec<Image>,
    present: PointContent,
    wanted: &'a [(DiskSpec, Root)],
    /// Pairs each disk's name in the target point (`then`) with its current name (`now`).
    pub(super) matches: Vec<SameDisk>,
    /// The damaged disks, which get new images.
    pub(super) damaged: Objections,
}

impl DiskMapping<'_> {
    fn present_root(&self, target: &DiskTarget) -> Option<Root> {
        self.present.disks.iter().find(|(disk, _)| disk == target).map(|(_, root)| *root)
    }

    pub(super) fn is_replicated_or_excluded(&self, image: &Image) -> bool {
        self.primary.excluded.contains(&image.target) || self.present_root(&image.target).is_some()
    }

    /// Returns the content to restore into `image`, and how much it differs from the current content.
    pub(super) fn content_for(&self, image: &Image) -> Option<(RestoredDisk, Change)> {
        let pair = self.matches.iter().find(|pair| pair.now == image.target)?;
        let (point_disk, to) = self.wanted.iter().find(|(disk, _)| disk.target == pair.then)?;
        let from = self.present_root(&image.target)?;
        let change = if from == *to { Change::None } else { pair.overlap.map_or(Change::Unknown, Change::Estimated) };
        Some((RestoredDisk { number: 0, image: image.clone(), from, to: *to, bytes: point_disk.bytes }, change))
    }

    /// Pairs each of the `named` disks with its namesake in the target point, unless it is paired already.
    pub(super) fn overwriting(mut self, named: &[DiskTarget]) -> Result<Self, Refusal> {
        for target in named {
            let is_in_both = self.wanted.iter().any(|(disk, _)| disk.target == *target)
                && self.images.iter().any(|image| image.target == *target);
            let pair = self.matches.iter().find(|pair| pair.now == *target || pair.then == *target);
            if !is_in_both || pair.is_some_and(|pair| pair.now != pair.then) {
                let remedy = "name a disk that both the VM and the recovery point have, and that was not renamed";
                return Err(Refusal::invalid("overwrite", target.as_str(), remedy));
            }
            if pair.is_none() {
                self.matches.push(SameDisk { then: target.clone(), now: target.clone(), image: None, overlap: None });
            }
        }
        Ok(self)
    }

    fn disks(&self) -> Result<Vec<Disk>, Refusal> {
        let is_excluded = |target: &DiskTarget| self.primary.excluded.contains(target);
        let present = self.images.iter().map(|image| Disk {
            target: image.target.clone(),
            is_excluded: is_excluded(&image.target),
            wanted: self.content_for(image).map(|(disk, change)| TargetContent { bytes: disk.bytes, change }),
            image: Some(image.clone()),
        });
        let has_image = |point_target: &DiskTarget| {
            self.matches
                .iter()
                .any(|same| same.then == *point_target && self.images.iter().any(|image| image.target == same.now))
        };
        let is_gone =
            |target: &DiskTarget| is_disk_of_guest(target.as_str()) && !is_excluded(target) && !has_image(target);
        let gone = self.wanted.iter().filter(|(disk, _)| is_gone(&disk.target)).map(|(disk, _)| Disk {
            target: disk.target.clone(),
            is_excluded: false,
            wanted: Some(TargetContent { bytes: disk.bytes, change: Change::Unknown }),
            image: None,
        });
        // An unreplicated disk may be one of the missing disks under a new name.
        if let Some(unsent) =
            self.images.iter().find(|image| !self.is_replicated_or_excluded(image) && gone.clone().next().is_some())
        {
            return Err(not_replicated_error(&format!("the VM's disk {} is not replicated yet", unsent.target)));
        }
        Ok(present.chain(gone).collect())
    }

    /// Returns the name that disk `target` has in the recovery point, with its image and the content to restore.
    pub(super) fn source_of(&self, target: &DiskTarget) -> Option<(DiskTarget, RestoredDisk)> {
        let pair = self.matches.iter().find(|pair| pair.now == *target)?;
        Some((pair.then.clone(), self.content_for(self.images.iter().find(|image| image.target == *target)?)?.0))
    }

    /// Returns true if the VM replicates exactly the disks of the target point, with the same names and sizes.
    pub(super) fn has_same_disks(&self) -> bool {
        let sent = self.images.iter().filter(|image| !self.primary.excluded.contains(&image.target));
        let is_same = |image: &Image| {
            self.source_of(&image.target)
                .is_some_and(|(point_target, disk)| point_target == image.target && disk.bytes == image.bytes)
        };
        sent.clone().all(is_same)
            && sent.count() == self.wanted.iter().filter(|(disk, _)| is_disk_of_guest(disk.target.as_str())).count()
    }
}

pub(super) fn not_replicated_error(why: &str) -> Refusal {
    Refusal::new(Class::Refused, codes::OLD_IMAGE_UNUSABLE, why)
        .remedy("try again once `landfall vm show VM` shows that the disk is replicated")
}

/// Warns about the images that may not fit because they grow in large units. Performs blocking I/O.
fn scattering_warnings(actions: &[(DiskTarget, DiskAction)]) -> Result<Vec<String>, Refusal> {
    let mut warnings = Vec::new();
    for (_, action) in actions {
        if let DiskAction::Written { image, content, .. } = action
            && let Some(file) = file_usage(image)?
        {
            warnings.extend(file.scattering_warning(image, *content, allocation_unit(image)));
        }
    }
    Ok(warnings)
}

impl Restores {
    /// Asks the other site how the `wanted` disks map to those of its newest recovery point, whose content is
    /// `present`.
    pub(super) async fn match_disks<'a>(
        &self,
        primary: &'a Primary,
        report: &VmReport,
        present: PointContent,
        wanted: &'a [(DiskSpec, Root)],
    ) -> Result<DiskMapping<'a>, Refusal> {
        check_measured(report)?;
        let request = RewindRequest::SameDisks(content_root_of(wanted));
        let RewindAnswer::SameDisks(_, matches) = rewind::ask_replica_site(&self.node, primary, request).await? else {
            return Err(unexpected_response_error("the replica host"));
        };
        let images = report.images.iter().filter(|image| is_disk_of_guest(image.target.as_str())).cloned().collect();
        Ok(DiskMapping { primary, images, present, wanted, matches, damaged: Objections::new() })
    }

    /// Like `match_disks`, but without a recovery point of the VM's current state. About `unsent_bytes` have changed
    /// since the newest point.
    pub(super) async fn match_without_point<'a>(
        &self,
        primary: &'a Primary,
        report: &VmReport,
        wanted: &'a [(DiskSpec, Root)],
        damaged: Objections,
        unsent_bytes: u64,
    ) -> Result<DiskMapping<'a>, Refusal> {
        let unknown = Root([0; 32]);
        let present = PointContent { tip: Tip { sequence: 0, root: unknown }, disks: Vec::new() };
        let mut mapping = self.match_disks(primary, report, present, wanted).await?;
        let DiskMapping { images, matches: same, present, .. } = &mut mapping;
        // Add the damaged images, because the VM service omits images that it cannot open.
        for DiskSpec { target, bytes } in
            primary.vm.disks.iter().filter(|disk| damaged.contains_key(&disk.target)).cloned()
        {
            if images.iter().all(|image| image.target != target) {
                let path = primary
                    .vm
                    .launch
                    .images
                    .iter()
                    .find(|image| image.target == target)
                    .map(|image| image.path.clone());
                images.push(Image { target, path: path.unwrap_or_default().into(), format: ImageFormat::Qcow2, bytes });
            }
        }
        // Disks may have been renamed since the newest point, so prefer a match by image over a match by name.
        let image_of =
            |same: &SameDisk| images.iter().find(|image| same.image == Some(ImageName::of(&image.path, image.bytes)));
        same.sort_by_key(|same| image_of(same).is_none());
        for same in same.iter_mut() {
            same.now = image_of(same).map_or(&same.now, |image| &image.target).clone();
            let bytes = wanted.iter().find(|(disk, _)| disk.target == same.then).map_or(0, |(disk, _)| disk.bytes);
            same.overlap.iter_mut().for_each(|overlap| {
                overlap.differing_bytes = overlap.differing_bytes.saturating_add(unsent_bytes).min(bytes)
            });
        }
        present.disks = images.iter().map(|image| (image.target.clone(), unknown)).collect();
        Ok(DiskMapping { damaged, ..mapping })
    }

    pub(super) async fn plan_mapped_disks(
        &self,
        mapping: &DiskMapping<'_>,
        choices: &RunChoices,
    ) -> Result<Plan, Refusal> {
        let request = PlanRequest {
            objections: mapping.damaged.clone(),
            choices: choices.clone(),
            ..restore_request(mapping.primary, mapping.disks()?)
        };
        self.disks.plan_disks(request, Volumes::default()).await.map(|planned| planned.plan)
    }

    pub(super) async fn restore_warnings(&self, report: &VmReport, plan: &Plan) -> Result<Vec<String>, Refusal> {
        let location = self.disks.find_log_location(plan.overwritten_images().cloned().collect()).await?;
        let shortage =
            log_space::space_warning(&self.node.name, plan.differing_bytes(), &location.folder, location.bytes);
        let mut notes =
            Vec::from_iter(shortage.map(|shortage| format!("{shortage}; if the space is not enough, use --in-place")));
        notes.extend(self.disks.other_definitions_note(report.vm.id, plan).await);
        let actions = plan.actions.clone();
        notes.extend(blocking(move || scattering_warnings(&actions)).await?);
        if report.state != VmState::Running && !self.node.state().vm(report.vm.id).pending_start().is_some() {
            notes.push(
                "the VM is shut off and stays off after the restore; run `landfall vm start` to start it".to_owned(),
            );
        }
        Ok(notes)
    }
}
