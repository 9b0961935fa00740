//! Makes every host's definition of a VM use the new image that a restore has given one of its disks.
//!
//! A definition that kept the replaced image would start the VM without the writes since the restore, and the replica
//! would follow it. The new image is committed, so a host that is down updates its definition when it returns. A host
//! that cannot reach the image is then unable to start the VM. If the VM starts there first, its replication waits.

use std::path::PathBuf;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, LaunchImage, SiteChange};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::{Image, ImageFormat};
use landfall_vm::service::{VmReport, VmRole, VmState};

use crate::decide::failover::own_disks::{DiskAction, Plan};
use crate::failover::own_disks::OwnImages;
use crate::node::replication::replaced_images::{are_disks_chosen, image_in_use, missed_image};
use crate::node::vm_service::vm_locations;
use crate::node::workers::Wake;

/// How often this host looks for definitions to update.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How old the other hosts' VM lists may be for a plan.
const MAX_SURVEY_AGE: Duration = Duration::from_secs(2);

impl OwnImages {
    /// Points this host's definition of `vm` to the new `image`, and has the other hosts do the same. Idempotent.
    pub(super) async fn attach_new_image(&self, vm: VmId, image: &Image) -> Result<(), Refusal> {
        self.node.vms.service()?.replace_image(vm, image).await?;
        let (path, raw) = (image.path.to_string_lossy().into_owned(), image.format == ImageFormat::Raw);
        let image = LaunchImage { target: image.target.clone(), path, raw };
        let change = SiteChange::ImageReplaced { host: self.node.me, vm, image };
        self.node.proposer.commit_change(change).await
    }

    /// Returns a plan note if `plan` gives `vm` a new image, and other hosts define the VM or may do so.
    pub(super) async fn other_definitions_note(&self, vm: VmId, plan: &Plan) -> Option<String> {
        if !plan.actions.iter().any(|(_, action)| matches!(action, DiskAction::New { .. })) {
            return None;
        }
        let survey = vm_locations::recent_survey(&self.node, MAX_SURVEY_AGE).await;
        let (state, defined_on) = (self.node.state(), survey.locate(vm).off_on);
        let others = defined_on.iter().chain(&survey.unreachable).filter(|host| **host != self.node.me);
        let names: Vec<String> =
            others.filter_map(|host| Some(state.cluster.members.get(host)?.node.to_string())).collect();
        let hosts = (!names.is_empty()).then(|| names.join(", "))?;
        Some(format!("any definition of the VM on {hosts} is changed to use the new image too"))
    }

    /// Starts the worker that updates this host's definitions after restores on other hosts.
    pub(in crate::failover) fn start_definition_worker(&self) {
        self.node.start_worker("new-images", Wake::every(CHECK_INTERVAL), self, |this, ()| {
            Box::pin(this.schedule_definition_updates())
        });
    }

    async fn schedule_definition_updates(&self) {
        if self.node.vms.vms().is_none() {
            return;
        }
        for (vm, _) in self.node.state().vms.images_to_follow(self.node.me) {
            // This only saves a commit per check while the VM runs. `update_definition` decides, on a fresh report.
            let is_running = self.node.vms.vm(vm).is_some_and(|report| report.state == VmState::Running);
            if !is_running || missed_image(&self.node, vm).is_none() {
                self.tasks.spawn_upkeep(self, vm, |this| async move { this.follow_new_images(vm).await });
            }
        }
    }

    async fn follow_new_images(&self, vm: VmId) -> Result<(), Refusal> {
        // The probe brings this node's state up to date.
        self.node.proposer.commit(Command::Probe).await?;
        let mut images = self.node.state().vms.images_to_follow(self.node.me);
        images.retain(|(other, _)| *other == vm);
        for (_, new) in images {
            let format = if new.raw { ImageFormat::Raw } else { ImageFormat::Qcow2 };
            // A definition does not include the size.
            let image = Image { target: new.target.clone(), path: PathBuf::from(&new.path), format, bytes: 0 };
            if !self.update_definition(vm, &image).await? {
                continue;
            }
            let change = SiteChange::ImageFollowed { host: self.node.me, vm, image: new };
            self.node.proposer.commit_change(change).await?;
        }
        Ok(())
    }

    /// Points this host's definition of `vm`, if it has one, to `image`, and records what happened. Returns false
    /// if that must wait until the VM has stopped.
    async fn update_definition(&self, vm: VmId, image: &Image) -> Result<bool, Refusal> {
        let service = self.node.vms.service()?;
        let reports = service.list_vm(vm).await?;
        // A disk that the report does not list may still be in the definition, so the VM service must check it.
        let is_current = |report: &VmReport| image_in_use(report, &image.target) == Some(image.path.as_path());
        let outdated = reports.iter().find(|report| report.role == VmRole::Primary && !is_current(report));
        let Some(report) = outdated else { return Ok(true) };
        let (state, is_running) = (self.node.state(), report.state == VmState::Running);
        let is_chosen = are_disks_chosen(&self.node, &state, vm);
        if is_running && !is_chosen && state.vm(vm).primary().is_some() {
            return Ok(false);
        }
        let (name, host, target, path) = (&report.vm.name, &self.node.name, &image.target, image.path.display());
        let restored = format!("a restore gave disk {target} of {name} the new image {path}");
        let event = if is_running || is_chosen {
            // A person has chosen this image, or nothing would have warned them of a switch, so the definition stays.
            let message = format!(
                "{restored}, but the VM uses another image on {host}; give it the same path on every host, with \
                 `virsh edit {vm}`"
            );
            Happening::critical("replaced_image_runs", message)
        } else {
            match self.tasks.call_service("update a VM's definition", service.replace_image(vm, image)).await {
                // This definition does not have the disk.
                Err(why) if why.class == Class::NotFound => return Ok(true),
                replaced => replaced?,
            }
            let message = format!(
                "{restored}, and the VM's definition on {host} now uses that path too; if {host} cannot reach the \
                 image, mount its storage there before you start the VM on that host"
            );
            Happening::warning("definition_updated", message)
        };
        self.node.events.record(event.vm(vm).node(host));
        Ok(true)
    }
}
