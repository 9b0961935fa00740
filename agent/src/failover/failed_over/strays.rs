//! Handles *strays*: VMs that exist on this host although the committed state places them elsewhere. A stray is a
//! definition left behind by a migration, an old copy that started with its host, or a failed-over VM that was migrated
//! here.
//!
//! A running stray is stopped only by a committed decision about that VM (R18). Otherwise `doctor` reports it.

use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, FailoverId};
use landfall_store::State;
use landfall_vm::instant::Note;
use landfall_vm::service::{STOP_DEADLINE, VmReport, VmRole, VmState};
use tokio::time::Instant;

use crate::codes;
use crate::decide::failover::hosts::{held_failover, is_old_copy, is_outdated, must_end_local_copies};
use crate::decide::failover::next_task::{is_stray, is_unrecorded_failover};
use crate::failover::context::call_within;
use crate::failover::failed_over::FailedOverVms;

fn old_copy_note(vm: VmId, message: String, remedy: String) -> Note {
    Note { vm, code: codes::OLD_COPY.to_owned(), message, remedy }
}

impl FailedOverVms {
    pub(in crate::failover) fn report_strays(&self, state: &State) {
        let (me, mut notes) = (self.node.me, Vec::new());
        for report in self.node.vms.vms().as_deref().into_iter().flatten() {
            let (vm, record) = (report.vm.id, state.vm(report.vm.id));
            let is_running = report.state == VmState::Running;
            let is_away =
                || held_failover(&record, me).is_none() && (record.replica().is_some() || state.vm(vm).is_locked());
            match report.role {
                VmRole::Primary if is_stray(&record, me, is_running) && is_away() => {
                    notes.push(if is_running {
                        self.running_old_copy_note(vm)
                    } else {
                        self.stale_definition_note(vm)
                    });
                }
                VmRole::FailedOver if is_running && is_unrecorded_failover(&record, me) => {
                    notes.push(self.unrecorded_vm_note(state, report))
                }
                _ => {}
            }
        }
        let mut archived = self.archived_at.lock();
        let day = Duration::from_millis(self.node.config.testing.day_ms());
        archived.retain(|vm, at| at.elapsed() < day && state.vms.replicas.contains(vm));
        notes.extend(archived.keys().map(|vm| self.archived_definition_note(*vm)));
        *self.node.vms.stray_notes.lock() = notes;
    }

    /// Stops the old copy of `vm` if a committed decision requires it. Also archives the definition, which would start
    /// from outdated disks once the VM returns to this site.
    pub(in crate::failover) async fn stop_old_copy(&self, vm: VmId) -> Result<(), Refusal> {
        // A VM that a failover started here is not an old copy, even if it was redefined since.
        let state = self.node.state();
        if let Some(running) = state.vm(vm).running().filter(|_| held_failover(&state.vm(vm), self.node.me).is_some())
            && self.was_started(vm, running.id).await?
        {
            return Ok(());
        }
        // The probe brings this node's state up to date.
        self.node.proposer.commit(Command::Probe).await?;
        let is_running = self
            .node
            .vms
            .vm(vm)
            .is_some_and(|report| report.role == VmRole::Primary && report.state == VmState::Running);
        if is_running && must_end_local_copies(&self.node.state(), vm) {
            self.local.lock(vm, true).await?;
            // Avoid `shut_down`, after which the VM would restart if the failover were cancelled.
            let service = self.node.vms.service()?;
            call_within(STOP_DEADLINE, "stop a VM", service.stop(vm)).await?;
        }
        self.archive_old_copy(vm).await
    }

    /// Archives the definition of this host's old copy of `vm`. Does nothing if there is none, or if it is running.
    pub(super) async fn archive_old_copy(&self, vm: VmId) -> Result<(), Refusal> {
        let state = self.node.state();
        if !is_old_copy(&state.vm(vm), self.node.me) && !is_outdated(&state, vm, self.node.me) {
            return Ok(());
        }
        let service = self.node.vms.service()?;
        let is_stopped_copy = |report: &VmReport| report.role == VmRole::Primary && report.state == VmState::Stopped;
        if !service.list_vm(vm).await?.iter().any(is_stopped_copy) {
            return Ok(());
        }
        // Use a fresh ID. The definition archived under the failover's ID is the one that a failback uses.
        let archive_id = FailoverId(self.node.outside.random.u128());
        self.tasks.call_service("archive a VM's definition", service.retire(vm, archive_id)).await?;
        self.archived_at.lock().insert(vm, Instant::now());
        let message = format!(
            "VM {vm} now belongs at another site, so its old definition on {} was archived with the ID {archive_id}; \
             its disk images were kept, and no action is needed unless the VM last ran there from local disks",
            self.node.name
        );
        self.node.events.record(Happening::warning("old_copy", message).vm(vm).node(&self.node.name));
        Ok(())
    }

    fn running_old_copy_note(&self, vm: VmId) -> Note {
        let message = format!(
            "an old copy of the VM is running on {}, although the VM must not run at this site",
            self.node.name
        );
        old_copy_note(
            vm,
            message,
            format!("save any data that you need from the old copy, then run `landfall vm stop {vm}` at this site"),
        )
    }

    fn stale_definition_note(&self, vm: VmId) -> Note {
        let host = &self.node.name;
        let remedy = format!(
            "Landfall archives the definition automatically; if this warning persists, run `virsh undefine \
                 {vm}` on {host}"
        );
        old_copy_note(
            vm,
            format!("{host} still has an outdated definition of the VM; do not start the VM on that host"),
            remedy,
        )
    }

    fn archived_definition_note(&self, vm: VmId) -> Note {
        let host = &self.node.name;
        let message = format!(
            "an outdated definition of the VM on {host} was blocked from starting and archived; its images \
                 were kept"
        );
        let remedy = format!(
            "no action is needed, unless the VM last ran on {host} from local disks; this warning clears after a day"
        );
        old_copy_note(vm, message, remedy)
    }

    fn unrecorded_vm_note(&self, state: &State, report: &VmReport) -> Note {
        let (vm, host) = (report.vm.id, &self.node.name);
        let replica_host = state.vm(vm).failover().and_then(|failover| state.cluster.members.get(&failover.host));
        let (message, remedy) = match replica_host.map(|member| &member.node) {
            Some(replica_host) => (
                format!(
                    "the VM is running on {host}, but its disks are stored on {replica_host}, the host that it was \
                     failed over to"
                ),
                format!("leave {replica_host} running until the VM is protected again"),
            ),
            None => (
                format!("the VM is running on {host} as a failed-over VM, but this site has no record of the failover"),
                format!(
                    "if the VM is also running at its home site, run `landfall vm stop {vm}` here; what it wrote \
                     here is kept as a branch"
                ),
            ),
        };
        Note { vm, code: codes::RUNS_UNRECORDED.to_owned(), message, remedy }
    }
}
