//! Checks that a VM's definition at its home site still points to the images that the failback has written.
//!
//! The VM starts from the paths in its definition, which an administrator can change at any time by editing it or
//! taking a snapshot. The check therefore runs in every round, whenever the leader polls progress, and before the
//! start.

use landfall_api::events::Happening;
use landfall_proto::model::Action;
use landfall_proto::{Class, Refusal};
use landfall_replica::home::{HomeDisk, HomeDisks};
use landfall_replica::image::indirect::{is_indirect, network_name, stored_in};
use landfall_replica::image::links;
use landfall_vm::service::{Image, VmReport, VmRole};

use super::FailbackDisks;
use crate::codes;
use crate::failover::own_disks::failback::Failbacks;

/// The images that a failback has selected.
#[derive(Clone, Default)]
pub(super) struct ImageSelection {
    /// The images that the next round will write.
    pub(super) chosen: Vec<HomeDisk>,
    /// The images that hold the last complete round.
    written: Vec<HomeDisk>,
}

impl ImageSelection {
    pub(super) fn from_disks(disks: &HomeDisks) -> Self {
        Self {
            chosen: disks.disks().to_vec(),
            written: disks.holds().map(|round| round.disks.clone()).unwrap_or_default(),
        }
    }

    /// Returns true if no disk has switched to another image since the last complete round.
    pub(super) fn is_unchanged(&self) -> bool {
        self.written.iter().all(|written| self.chosen.iter().any(|chosen| chosen.image.path == written.image.path))
    }
}

/// Returns true if the VM of `report` would start from the image of `disk`. Always true for a new image, which Landfall
/// adds to the definition itself.
pub(in crate::failover::own_disks) fn is_in_definition(disk: &HomeDisk, report: &VmReport) -> bool {
    let Image { target, path, format, .. } = &disk.image;
    match report.images.iter().find(|image| image.target == *target) {
        _ if disk.new_because.is_some() => true,
        Some(image) => image.path == *path && image.format == *format,
        // A network volume or an encrypted disk is listed only once its size is known.
        None => is_indirect(path) && report.fault.is_some(),
    }
}

fn redefined_error(disk: &HomeDisk, report: &VmReport) -> Refusal {
    let Image { target, path, .. } = &disk.image;
    let defined = report.images.iter().find(|image| image.target == *target);
    let defined = defined.map_or("no usable image".into(), |image| image.path.to_string_lossy());
    let message = format!(
        "the failback wrote disk {target} to {}, but the VM's definition at the home site now points to {defined}",
        path.display()
    );
    images_redefined(message)
}

fn images_redefined(message: impl Into<String>) -> Refusal {
    let failback = Action::SiteFailback.bare();
    Refusal::new(Class::Refused, codes::IMAGES_REDEFINED, message)
        .remedy(format!("run {failback} again to write the images that the VM's definition now uses"))
}

fn revert_definition_error(disk: &HomeDisk, report: &VmReport) -> Refusal {
    redefined_error(disk, report).remedy(format!(
        "run `virsh edit {}` and set the source of disk {} back to {}; remove any overlay that is based on that \
         image",
        report.vm.id,
        disk.image.target,
        disk.image.path.display()
    ))
}

impl FailbackDisks {
    /// Fails unless the VM of `report` would start from the images of the last complete round.
    pub(in crate::failover::own_disks) fn check_report(&self, report: &VmReport) -> Result<(), Refusal> {
        let selection = self.choice.lock();
        selection
            .written
            .iter()
            .find(|disk| !is_in_definition(disk, report))
            .map_or(Ok(()), |disk| Err(redefined_error(disk, report)))
    }
}

impl Failbacks {
    /// Fails unless the VM's current definition points to the images of the last complete round.
    pub(super) async fn check_definition(&self, failback: &FailbackDisks) -> Result<(), Refusal> {
        self.old_copy_report(failback.vm).await?.map_or(Ok(()), |report| failback.check_report(&report))
    }

    /// Checks that the VM would start from the written images, and that they are unchanged. Runs before the VM is
    /// redefined, and again before it starts.
    pub(super) async fn check_before_start(&self, failback: &FailbackDisks) -> Result<(), Refusal> {
        let reports = self.node.vms.service()?.list_vm(failback.vm).await?;
        let Some(report) = reports.iter().find(|report| report.role != VmRole::Replica) else {
            return Ok(());
        };
        if !self.was_handed_back(failback.vm) {
            // The other site is lost. If the written image is gone too, the defined image is the best remaining copy.
            let written = failback.choice.lock().written.clone();
            let exists =
                |disk: &HomeDisk| network_name(&disk.image.path).is_some() || stored_in(&disk.image.path).exists();
            let bypassed = written.iter().find(|disk| !is_in_definition(disk, report) && exists(disk));
            bypassed.map_or(Ok(()), |disk| Err(revert_definition_error(disk, report)))?;
        } else {
            failback.check_report(report)?;
        }
        // Once the old definition is archived, Landfall itself modifies the files by replacing their dirty bitmaps.
        if report.role != VmRole::Primary {
            return Ok(());
        }
        let checked = failback
            .with_disks(|disks| {
                let mut written = disks.holds().into_iter().flat_map(|round| &round.disks).map(|disk| &disk.image);
                // Skip volumes: VMs are blocked from using them, and they have no modification time.
                let is_file = |image: &Image| image.path.is_absolute() && !links::is_on_volume(&image.path);
                let Some(changed) = written.find(|image| is_file(image) && !disks.is_known(&image.target)) else {
                    return Ok(());
                };
                let message = format!("{} has changed since the failback wrote it", changed.path.display());
                Err(images_redefined(message))
            })
            .await;
        match checked {
            // There is nothing better to start from, but the operator must know.
            Err(why) if why.code == codes::IMAGES_REDEFINED && !self.was_handed_back(failback.vm) => {
                let message = format!(
                    "{} may start with outdated data: {}; \
                     check the data in the guest before you rely on it",
                    report.vm.name, why.message
                );
                self.node.events.record(Happening::critical(codes::IMAGES_REDEFINED, message.clone()).vm(failback.vm));
                self.disks.update_state(failback.vm, |write_state| write_state.status.note = Some(message));
                Ok(())
            }
            checked => checked,
        }
    }

    /// Replaces `why` with a more specific error if a changed definition is what blocks a half-written round.
    pub(super) async fn explain_blocked_round(&self, failback: &FailbackDisks, why: Refusal) -> Refusal {
        let Ok(Some(report)) = self.old_copy_report(failback.vm).await else { return why };
        let selection = failback.choice.lock();
        selection
            .chosen
            .iter()
            .find(|disk| !is_in_definition(disk, &report))
            .map_or(why, |disk| revert_definition_error(disk, &report))
    }
}
