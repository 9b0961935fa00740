//! Defines `Failbacks`, and implements failback through a replica at the home site. For direct failback, see `rounds`.
//!
//! The replica host writes the changes into the VM's original images while the VM still runs at the other site, and
//! writes the final changes just before starting it.
//!
//! A disk without a usable image gets a new one. If that fails too, all disks run from the replica folder, as they do
//! after the failover commands for a single VM.

use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Fqdn, VmId};
use landfall_proto::message::control::Consistency;
use landfall_proto::message::site::{Signs, SiteAnswer};
use landfall_proto::model::{DiskSpec, FailoverId, PointName, Replica, RunStep, SiteChange};
use landfall_replica::folder::InstanceDir;
use landfall_replica::folder::instance::OwnDisks;
use landfall_replica::image::unchanged::Volumes;
use landfall_store::State;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::{VmReport, VmRole};
use tokio::sync::Semaphore;

use super::encryption::{check_plaintext_vm, fall_back_to_replica};
use super::image_selection::{excluded_disks, regained_disks_note};
use super::progress::WriteState;
use super::replica_writer::{WriteError, WritePass, run_ended_error};
use crate::codes;
use crate::decide::failover::admission;
use crate::decide::failover::own_disks::{DiskAction, Purpose, check_measured, unmeasured_note, unusable_image_error};
use crate::decide::site::run::move_in::runs_from_replica_note;
use crate::failover::admission::peer::authorized_replica;
use crate::failover::admission::{Admissions, Start};
use crate::failover::context::{FailoverContext, VmTasks};
use crate::failover::hosts::LocalVms;
use crate::failover::hosts::instances::InstanceSpec;
use crate::failover::own_disks::OwnImages;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, vm_service::vm_locations};
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;

/// How often the images are updated from the replica while a VM waits to move, which keeps the final pass short. A
/// successful preflight check is reused for the same time.
const IMAGE_REFRESH_INTERVAL: Duration = Duration::from_secs(300);

/// Returns the step of `vm` in the move or failback that brings it to this site, if there is one.
pub(super) fn arrival_step(state: &State, vm: VmId) -> Option<RunStep> {
    state.runs.run_of(vm).filter(|(run, _)| run.arrives && run.goal.has_two_halves()).map(|(_, row)| row.progress.step)
}

/// Returns the ID of the branch that keeps the temporary replacements of excluded disks. It must differ from the
/// failover's `id`, which names the branch that a cancel would create.
fn temporary_disks_branch(id: FailoverId) -> FailoverId {
    FailoverId(!id.0)
}

/// Brings failed-over VMs back into their own images on this host.
#[derive(Clone)]
pub struct Failbacks {
    pub(super) node: Node,
    pub(super) replicas: Replicas,
    pub(super) senders: Senders,
    pub(super) tasks: Arc<VmTasks>,
    pub(super) local: Arc<LocalVms>,
    pub(super) disks: Arc<OwnImages>,
    pub(super) admissions: Arc<Admissions>,
    /// Lets one round at a time use the disk space for staging logs.
    pub(super) log_permit: Arc<Semaphore>,
}

impl Failbacks {
    pub(in crate::failover) fn new(
        context: &FailoverContext,
        local: Arc<LocalVms>,
        disks: Arc<OwnImages>,
        admissions: Arc<Admissions>,
    ) -> Arc<Self> {
        let FailoverContext { node, replicas, senders, tasks } = context.clone();
        let log_permit = Arc::new(Semaphore::new(1));
        Arc::new(Self { node, replicas, senders, tasks, local, disks, admissions, log_permit })
    }

    pub(in crate::failover) fn prune_write_states(&self, state: &State) {
        let is_active = |vm: &VmId| {
            arrival_step(state, *vm).is_some()
                || state.vm(*vm).is_being_restored()
                || state.runs.restore_of(*vm).is_some()
        };
        let is_idle =
            |vm: &VmId| state.vms.inbound.contains(vm) && state.vm(*vm).inbound_step() < Some(RunStep::Writing);
        self.disks.write_states.lock().retain(|vm, write_state| {
            // A write that hangs outlasts its run, and blocks the next one.
            let io_began_at = write_state.io_began_at;
            if !state.vms.inbound.contains(vm) {
                // Release the volumes held for rounds. A failback through a replica opens them itself.
                write_state.rounds = None;
            }
            if is_idle(vm) || !is_active(vm) {
                // Discard the findings of an earlier failback, which do not apply to the next.
                *write_state = WriteState { rounds: write_state.rounds.take(), io_began_at, ..WriteState::default() };
            }
            is_active(vm) || io_began_at.is_some()
        });
        self.admissions.retain_arrivals(|vm| is_active(vm) && !is_idle(vm));
    }

    /// Returns true if the original images of `vm` were updated recently, or if the VM will not use them.
    pub(in crate::failover) fn are_images_fresh(&self, vm: VmId) -> bool {
        self.write_status(vm).note.is_some() || self.was_admitted_recently(vm)
    }

    pub(super) fn was_admitted_recently(&self, vm: VmId) -> bool {
        let written_at = self.disks.write_states.lock().get(&vm).and_then(|write_state| write_state.written_at);
        written_at.is_some_and(|at| self.node.outside.clock.now().since(at) < IMAGE_REFRESH_INTERVAL)
    }

    /// Returns the status of the writes to the original images of `vm`. The VM is not reported as ready to move while
    /// its definition points to other images.
    pub fn write_status(&self, vm: VmId) -> Signs {
        let snapshot = self
            .disks
            .write_states
            .lock()
            .get(&vm)
            .map(|write_state| (write_state.status.clone(), write_state.rounds.clone()));
        let (mut status, rounds) = snapshot.unwrap_or_default();
        status.fault = self.disks.stalled_write_error(vm).or(status.fault);
        let definition_error =
            rounds.zip(self.node.vms.vm(vm)).and_then(|(rounds, report)| rounds.check_report(&report).err());
        match self.node.state().vm(vm).inbound_step().filter(|_| definition_error.is_some()) {
            Some(RunStep::Writing | RunStep::Prepared) => _ = status.written_percent.take_if(|percent| *percent == 100),
            Some(RunStep::Stopping | RunStep::Stopped) => status.fault = definition_error,
            _ => {}
        }
        status
    }

    pub(in crate::failover) async fn update_home_images(&self, replica: &Replica) -> Result<(), Refusal> {
        let vm = replica.vm.id;
        vm_locations::refuse_running_elsewhere(&self.node, vm, Duration::ZERO).await?;
        // The preflight check was not possible before replication was reversed. The VM still runs at the other site.
        if self.node.state().vm(vm).failover().is_none() {
            self.admit_arrival(vm).await?;
        }
        let written = match self.ensure_can_move_in(replica).await {
            Ok(()) => self.write_back(replica, &WritePass::Ahead).await,
            Err(why) => Err(WriteError::Refused(why)),
        };
        let note = match written {
            Ok(_) => None,
            Err(WriteError::Refused(why)) => Some(fall_back_to_replica(&self.node.state(), vm, why)?),
            Err(WriteError::RunEnded) => {
                self.disks.write_states.lock().remove(&vm);
                self.admissions.retain_arrivals(|other| *other != vm);
                return Ok(());
            }
        };
        self.disks.update_state(vm, |write_state| {
            write_state.status.written_percent = Some(100);
            write_state.status.note = note;
            write_state.written_at = Some(self.node.outside.clock.now());
        });
        Ok(())
    }

    /// Runs the preflight check for `vm`, counting the memory of earlier VMs in the same failback.
    async fn admit_arrival(&self, vm: VmId) -> Result<(), Refusal> {
        let points = self.replicas.stats(vm).await.map(|figures| figures.points).unwrap_or_default();
        let stays_off = points.last().is_some_and(|point| point.consistency == Consistency::Off);
        self.admit_locally(vm, stays_off).await
    }

    /// Runs the preflight check for `vm` on this host and records the result. A VM that `stays_off` needs no memory.
    pub(super) async fn admit_locally(&self, vm: VmId, stays_off: bool) -> Result<(), Refusal> {
        self.admissions.update_arrival(vm, |arrival| arrival.will_start = !stays_off);
        let overcommit =
            self.node.state().runs.run_of(vm).is_some_and(|(run, _)| self.node.state().runs.choices_of(run).overcommit);
        let admitted = admission::require_admitted(
            self.admissions.admit_one(Start { vm, host: self.node.me, stays_off }, overcommit).await,
        );
        self.disks.update_state(vm, |write_state| write_state.status.fault = admitted.clone().err());
        admitted
    }

    /// Handles a preflight request from the site `from`, which was authenticated by its certificate. The VMs in
    /// `earlier` get their memory first, like those that come earlier in a site move.
    pub async fn handle_preflight(
        &self,
        from: &Fqdn,
        vm: VmId,
        earlier: &[VmId],
        overcommit: bool,
    ) -> Result<SiteAnswer, Refusal> {
        let state = self.node.state();
        let host = authorized_replica(&state, from, vm)?.host;
        let ahead =
            state.vms.replicas.values().filter(|replica| replica.primary == *from && earlier.contains(&replica.vm.id));
        let mut starts: Vec<Start> = ahead.map(|replica| Start::on(replica.host, replica.vm.id)).collect();
        starts.retain(|start| start.host == host && start.vm != vm);
        starts.push(Start::on(host, vm));
        let mut admission = self.admissions.admit(&starts, overcommit).await.remove(starts.len() - 1);
        if state.runs.run_of(vm).is_none_or(|(run, _)| !run.goal.has_two_halves()) {
            let reason = "a planned failover starts the VM from its replica's files";
            admission.obstacles.extend(check_plaintext_vm(&state, vm, reason).err());
        }
        Ok(SiteAnswer::Admission(admission))
    }

    /// Decides, once per failover, which disks use the VM's original images, and writes the final changes to them.
    pub(in crate::failover) async fn finish_home_images(
        &self,
        run: &InstanceSpec,
        folder: &InstanceDir,
    ) -> Result<(), Refusal> {
        let vm = run.replica.vm.id;
        let own_disks = match folder.own_disks()? {
            None if !run.test && !folder.is_made() && !folder.is_of_branch() => {
                self.decide_own_disks(run, folder).await?
            }
            decided => decided,
        };
        let Some(own_disks) = own_disks else { return Ok(()) };
        // Up to `Prepared`, `run` is still the failover that the VM is about to leave for its original images.
        if arrival_step(&self.node.state(), vm).is_none_or(|step| step > RunStep::Prepared) {
            self.disks.update_state(vm, |write_state| {
                *write_state = WriteState {
                    status: Signs { note: own_disks.why_not, ..write_state.status.clone() },
                    ..WriteState::default()
                }
            });
            self.admissions.retain_arrivals(|other| *other != vm);
        }
        if !own_disks.excluded.is_empty() {
            let change = SiteChange::ExcludedAgain { vm, failover: run.failover, disks: own_disks.excluded.clone() };
            self.node.proposer.commit_change(change).await?;
        }
        Ok(())
    }

    /// Deletes the record of the old images once `vm` has started from `own_disks`. Until then the VM may be rolled
    /// back, and the next failback must write the same images.
    pub(in crate::failover) async fn forget_old_images(&self, vm: VmId, own_disks: &OwnDisks) -> Result<(), Refusal> {
        if own_disks.disks.len() <= own_disks.excluded.len() {
            return Ok(());
        }
        match self.disks.old_images(vm).await? {
            Some(old) => blocking(move || old.forget()).await,
            None => Ok(()),
        }
    }

    async fn decide_own_disks(&self, run: &InstanceSpec, folder: &InstanceDir) -> Result<Option<OwnDisks>, Refusal> {
        let vm = run.replica.vm.id;
        let point = folder.point().entry();
        let mut own_disks = OwnDisks::default();
        if arrival_step(&self.node.state(), vm).is_some() {
            let pass = WritePass::Last { run: Box::new(run.clone()), point: point.sequence };
            match self.write_back(&run.replica, &pass).await {
                Ok(written) => own_disks = written,
                Err(WriteError::Refused(why)) => {
                    own_disks.why_not = Some(fall_back_to_replica(&self.node.state(), vm, why)?)
                }
                Err(WriteError::RunEnded) => return Err(run_ended_error()),
            }
        }
        // A VM that is launched by a command cannot mix original images with replica files.
        if self.node.vms.defines_vms().await? || !own_disks.disks.is_empty() {
            own_disks.excluded = self.disks.regained_disks(&run.replica, |disk| point.disk(disk).is_some()).await?;
        }
        if !own_disks.excluded.is_empty() {
            let branch = temporary_disks_branch(run.id);
            let name = PointName { sequence: point.sequence, root: point.root };
            self.replicas.change_store(&run.replica, move |store| store.hold_point(branch, name)).await?;
            let note = regained_disks_note(&own_disks.excluded, &format!("branch {branch}"));
            let message = format!(
                "{}: {note}; \
                 run `landfall failover status {vm}` to list the branches",
                run.replica.vm.name
            );
            self.node.events.record(Happening::warning("branch_kept", message).vm(vm).node(&self.node.name));
            own_disks.why_not = Some(own_disks.why_not.map_or(note.clone(), |other| format!("{note}; {other}")));
            own_disks.disks.extend(own_disks.excluded.iter().cloned());
        }
        if own_disks == OwnDisks::default() {
            return Ok(None);
        }
        own_disks.is_all = point
            .disks
            .iter()
            .all(|disk| own_disks.disks.contains(&disk.target) || !is_disk_of_guest(disk.target.as_str()));
        folder.record_own_disks(&own_disks).map(|()| Some(own_disks))
    }

    /// Describes what a failback with `disks` would do to the images that `vm` left on this host.
    pub async fn describe_failback(&self, vm: VmId, disks: Vec<DiskSpec>) -> Result<Vec<String>, Refusal> {
        let state = self.node.state();
        let record = state.vm(vm);
        let Some(spec) = record.spec().filter(|_| record.is_home()) else { return Ok(Vec::new()) };
        // Ask the VM service if there is no cached report, because it may not have listed its VMs yet.
        let old_copy = match self.node.vms.vm(vm) {
            Some(report) => Some(report).filter(|report| report.role == VmRole::Primary),
            None => self.old_copy_report(vm).await?,
        };
        if old_copy.as_ref().is_some_and(|report| check_measured(report).is_err()) {
            return Ok(vec![unmeasured_note(&self.node.name)]);
        }
        if state.vm(vm).inbound().is_some() {
            // An earlier attempt has chosen images, and may still hold them open.
            return match self.plan_rounds(vm, &disks).await {
                Err(why) if why.code != codes::CONSENT_NEEDED => Ok(vec![why.to_string()]),
                planned => Ok(planned?.plan.notes()),
            };
        }
        let has_disk = |target: &DiskTarget| disks.iter().any(|disk| disk.target == *target);
        let recorded = self.disks.old_images(vm).await?;
        let (old, mut temporary_disks) = match old_copy {
            Some(report) => (self.disks.own_images(vm, &report.images), excluded_disks(&state, vm).to_vec()),
            None => {
                let old = recorded.as_ref().filter(|old| Some(old.left_by) == state.vm(vm).left_by());
                let Some(replica) = record.replica() else { return Ok(Vec::new()) };
                (old.map(|old| old.images()).unwrap_or_default(), self.disks.regained_disks(replica, has_disk).await?)
            }
        };
        temporary_disks.retain(has_disk);
        let mut request = self.disks.failback_request(spec, &old, &disks, &temporary_disks).await?;
        request.mount_points = recorded.map(|old| old.mount_points).unwrap_or_default();
        let is_command = request.purpose == Purpose::HomecomingOfCommand;
        let is_replaced = |(target, action): &(DiskTarget, DiskAction)| {
            matches!(action, DiskAction::New { .. }) && old.iter().any(|image| image.target == *target)
        };
        let (mut notes, leaves_images) = match self.disks.plan_disks(request, Volumes::default()).await {
            Ok(planned) => (planned.plan.notes(), planned.plan.actions.iter().any(is_replaced)),
            Err(why) if is_command => return Ok(vec![runs_from_replica_note(&why)]),
            Err(why) if why.is_retryable() => (vec![runs_from_replica_note(&why)], true),
            Err(why) => (vec![fall_back_to_replica(&state, vm, why)?], true),
        };
        if leaves_images {
            notes.push("any libvirt snapshots that the VM had at this site stay with the old images".to_owned());
        }
        notes.extend((!temporary_disks.is_empty()).then(|| regained_disks_note(&temporary_disks, "a branch")));
        Ok(notes)
    }

    /// Fails if an unplanned failover runs the VM here and it cannot move into its original images. Other VMs pass.
    pub(super) async fn ensure_can_move_in(&self, replica: &Replica) -> Result<(), Refusal> {
        let state = self.node.state();
        let is_branch = state.vm(replica.vm.id).failover().is_some_and(|failover| failover.order.is_none());
        let Some(running) = state.vm(replica.vm.id).running().filter(|_| is_branch) else { return Ok(()) };
        let point =
            running.point.ok_or_else(|| unusable_image_error("the failover has not started the VM yet".to_owned()))?;
        self.check_movable(replica, running.id, point).await.map(drop)
    }

    /// Checks that a recovery point can capture all the VM's writes. Returns the failover's folder and the VM's report.
    pub(in crate::failover) async fn check_movable(
        &self,
        replica: &Replica,
        id: FailoverId,
        point: PointName,
    ) -> Result<(InstanceDir, VmReport), Refusal> {
        let report = self.node.vms.service()?.list_vm(replica.vm.id).await?.into_iter().next();
        let report =
            report.ok_or_else(|| unusable_image_error("the failover has not started the VM yet".to_owned()))?;
        // Excluded disks are in no recovery point. They already use the VM's original images.
        let excluded = self.disks.regained_disks(replica, |_| true).await?;
        let (this, replica) = (self.clone(), replica.clone());
        let mut store = self.replicas.store(&replica).await?.lock_owned().await;
        blocking(move || {
            let folder = store.begin_instance(id, point, false)?;
            let disks = folder.point().entry().disks.iter().map(|disk| &disk.target);
            let is_detached = |disk: &&DiskTarget| report.vm.disks.iter().all(|attached| attached.target != **disk);
            if let Some(disk) = disks.filter(|disk| is_disk_of_guest(disk.as_str())).find(is_detached) {
                // The point would have that disk, and the VM would start with it again.
                return Err(unusable_image_error(format!("the VM's disk '{disk}' was detached after the failover")));
            }
            let images = report.images.iter().filter(|image| is_disk_of_guest(image.target.as_str()));
            let images = images.filter(|image| !excluded.contains(&image.target));
            let written_bytes = images.map(|image| folder.written_bytes(image)).sum::<Result<u64, _>>()?;
            // The data is stored twice: in the change set and in the recovery point.
            this.replicas.space.check_reserve(&replica, written_bytes.saturating_mul(2))?;
            Ok((folder, report))
        })
        .await
    }
}
