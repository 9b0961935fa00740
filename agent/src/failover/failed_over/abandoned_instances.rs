//! Stops the local instance of a failed-over VM after its failover has moved to another host, or was cancelled while
//! this host was considered lost.
//!
//! The VM must stop because it may be running elsewhere. Its writes are saved as a branch, because they were only
//! presumed lost and nobody chose to discard them.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, FailoverId, StayStep};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::closing::End;
use landfall_replica::folder::instance::{has_failovers, images_of};
use landfall_replica::image::durable;
use landfall_store::State;
use landfall_store::state::InstanceEnd;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{VmReport, VmRole, VmState};

use crate::codes;
use crate::decide::failover::hosts::{Arrival, is_failover_revoked};
use crate::decide::vms::verb::stay_command;
use crate::failover::branches::branch_expiry;
use crate::failover::context::{SERVICE_DEADLINE, call_within, file_uses, file_uses_by_others};
use crate::failover::failed_over::FailedOverVms;
use crate::node::vm_service::vm_locations;
use crate::node::workers::blocking::blocking;

/// Subdirectory of `data_dir` that records, per VM, the cluster incarnation in which a failover last started it here.
const INCARNATIONS_DIR: &str = "failovers";

impl FailedOverVms {
    /// Records the cluster's incarnation, which `cluster recover` changes, before a failover starts `vm` on this host.
    pub(super) async fn record_incarnation(&self, vm: VmId) -> Result<(), Refusal> {
        let (folder, current_incarnation) =
            (self.node.config.data_dir.join(INCARNATIONS_DIR), self.node.state().cluster.incarnation);
        if current_incarnation == 0 {
            return Ok(());
        }
        blocking(move || {
            std::fs::create_dir_all(&folder).map_err(|error| durable::fault("create", &folder, &error))?;
            durable::replace(&folder.join(vm.to_string()), current_incarnation.to_string().as_bytes())
        })
        .await
    }

    /// Determines whether the failed-over `vm` was started on this host, and whether `cluster recover` has run since.
    async fn read_arrival(&self, vm: VmId) -> Result<Arrival, Refusal> {
        let (file, current_incarnation) = (
            self.node.config.data_dir.join(INCARNATIONS_DIR).join(vm.to_string()),
            self.node.state().cluster.incarnation,
        );
        let folders = self.replicas.folders(vm);
        blocking(move || {
            let started_in = std::fs::read_to_string(file).ok().and_then(|text| text.parse().ok()).unwrap_or(0);
            let was_started_here = folders.iter().any(|folder| has_failovers(folder));
            Ok(Arrival { was_started_here, may_be_forgotten: started_in != current_incarnation })
        })
        .await
    }

    /// Stops and cleans up the local instance of `vm` that the committed state lists as ended, whatever state the
    /// failover is in now.
    pub(in crate::failover) async fn clean_up_ended_instance(&self, vm: VmId) -> Result<(), Refusal> {
        // The probe brings this node's state up to date.
        self.node.proposer.commit(Command::Probe).await?;
        let state = self.node.state();
        let Some(ended) = state.vm(vm).ended_instance(&self.node.name) else { return Ok(()) };
        if let Some(report) = self.local.report_as(vm, VmRole::FailedOver).await?
            && !self.is_current_instance(&state, &report, ended.id).await?
        {
            if state.vm(vm).replica().is_some() {
                // Stop the VM even if this host cannot lock it.
                drop(self.local.lock(vm, true).await);
            }
            self.remove_local_instance(&state, vm, ended.end == InstanceEnd::HandedOver).await?;
        } else if self.has_failover_files(vm).await? {
            self.close_failovers(&self.replicas.find_replica(vm).await?, End::GaveWay, file_uses(&self.node, vm).await)
                .await?;
        }
        let vacated = StayStep::Vacated(ended.id, self.node.name.clone());
        self.node.proposer.commit(stay_command(vm, vacated)).await.map(drop)
    }

    /// Returns true if `report` describes the VM's current instance, which was migrated here and has replaced the
    /// instance `ended`.
    async fn is_current_instance(&self, state: &State, report: &VmReport, ended: FailoverId) -> Result<bool, Refusal> {
        let vm = report.vm.id;
        let old_folders: Vec<_> = self.replicas.folders(vm).iter().map(|folder| images_of(folder, ended)).collect();
        let mut images = report.images.clone();
        images.retain(|image| is_disk_of_guest(image.target.as_str()));
        let has_other_images = !images.is_empty()
            && !images.iter().any(|image| old_folders.iter().any(|folder| image.path.starts_with(folder)));
        let host = state.vm(vm).failover().map(|failover| failover.host).filter(|host| *host != self.node.me);
        let Some(host) = host.filter(|_| has_other_images && state.vm(vm).has_forked()) else { return Ok(false) };
        let locations = vm_locations::recent_survey(&self.node, Duration::ZERO).await;
        if locations.unreachable.contains(&host) {
            return Err(Refusal::new(
                Class::Unreachable,
                codes::NODE_SILENT,
                "the host that the VM was failed over to is unreachable, so Landfall cannot tell whether the VM \
                 is still on it",
            )
            .remedy("start that host, or check its network connection"));
        }
        let location = locations.locate(vm);
        Ok(!location.runs_on.contains(&host) && (report.state == VmState::Running || !location.off_on.contains(&host)))
    }

    async fn has_failover_files(&self, vm: VmId) -> Result<bool, Refusal> {
        let folders = self.replicas.folders(vm);
        blocking(move || Ok(folders.iter().any(|folder| has_failovers(folder)))).await
    }

    /// Stops the failed-over `vm`, even if its storage is lost. Returns true if this host still has failover files.
    /// `is_in_points` says that recovery points hold all its writes, so a failure to save its definition is ignored.
    pub(super) async fn stop_failed_over(&self, vm: VmId, is_in_points: bool) -> Result<bool, Refusal> {
        let stop_result = self.stop_vm(self.node.vms.service()?.as_ref(), vm).await;
        let has_files = self.has_failover_files(vm).await?;
        // Stopping also saves the VM's definition next to its images, which fails if they are gone or the disk is full.
        if stop_result.is_err() && ((has_files && !is_in_points) || self.local.is_running_now(vm).await?) {
            stop_result?;
        }
        Ok(has_files)
    }

    /// Stops a VM whose failover was cancelled or moved, but that is not listed as ended here. This happens if the VM
    /// was migrated here.
    pub(in crate::failover) async fn stop_superseded_vm(&self, vm: VmId) -> Result<(), Refusal> {
        // Query the VM again: the report that triggered this task may predate a cancel that this host has carried out.
        let Some(report) = self.local.report_as(vm, VmRole::FailedOver).await? else { return Ok(()) };
        let mut arrival = self.read_arrival(vm).await?;
        // Removing a VM that is off loses nothing.
        arrival.may_be_forgotten &= report.state == VmState::Running;
        if !is_failover_revoked(&self.node.state().vm(vm), self.node.me, arrival) {
            return Ok(());
        }
        // The probe brings this node's state up to date.
        self.node.proposer.commit(Command::Probe).await?;
        let state = self.node.state();
        if !is_failover_revoked(&state.vm(vm), self.node.me, arrival) {
            return Ok(());
        }
        self.remove_local_instance(
            &state,
            vm,
            state.vm(vm).running().is_some_and(|run| run.handed_over_by == Some(self.node.me)),
        )
        .await
    }

    /// Stops `vm`, saves its writes as a branch and unregisters it. Idempotent: the VM is unregistered last, because
    /// its presence in the VM service's list triggers the retry.
    async fn remove_local_instance(&self, state: &State, vm: VmId, was_handed_over: bool) -> Result<(), Refusal> {
        let service = self.node.vms.service()?;
        let has_files = self.stop_failed_over(vm, was_handed_over).await?;
        // No recovery point includes the temporary disk that replaced an excluded disk.
        let is_in_points =
            was_handed_over && state.vm(vm).excluded().is_empty() && state.vm(vm).last_images().is_none();
        let end = if is_in_points { End::HandedOver(branch_expiry(&self.node)) } else { End::GaveWay };
        if has_files {
            self.close_failovers(
                &self.replicas.find_replica(vm).await?,
                end,
                file_uses_by_others(&self.node, vm).await,
            )
            .await?;
        }
        self.senders.remove_failed_over_files(vm).await;
        call_within(SERVICE_DEADLINE, "unregister a VM", service.unregister(vm)).await?;
        let name = state.vm(vm).spec().map_or_else(|| format!("VM {vm}"), |spec| spec.name.to_string());
        let files = if has_files { "; the data that the VM wrote on this host is kept as a branch" } else { "" };
        let event = match was_handed_over {
            true => Happening::info("failover_moved", format!("{name} has moved to another host{files}")),
            false => Happening::warning(
                "failover_given_up",
                format!(
                    "{name} is shut off on this host because its failover was cancelled or moved to another \
                     host{files}; do not start it here, and run `landfall vm list` to see where it runs"
                ),
            ),
        };
        self.node.events.record(event.vm(vm).node(&self.node.name));
        Ok(())
    }
}
