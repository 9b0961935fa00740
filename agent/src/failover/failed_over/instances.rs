//! Starts a VM from a recovery point on its replica host, for a real or test failover.
//!
//! A host of kind `directory` executes the launch command that the primary site supplies, if that site is trusted.
//! A host of kind `libvirt` never does.
//!
//! A failed-over VM stays on its host until an operator restarts it on another. An unreachable host may only be
//! partitioned, so an automatic restart could cause split brain.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landfall_api::shapes::values::Step;
use landfall_proto::id::{DiskTarget, VM_NAME_MAX, VmId, VmName};
use landfall_proto::model::{FailoverId, FailoverKind, FailoverStep, TestFailover, VmSpec};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::InstanceDir;
use landfall_replica::folder::instance::{self, OwnDisks};
use landfall_store::State;
use landfall_store::state::{Instance, Start, VmRecord};
use landfall_vm::service::{Registration, Startup, StartupImage, Terms, VmService, VmState};

use super::copy_pruning::prune_earlier_points;
use crate::decide::failover::launch_command;
use crate::decide::failover::next_task::{HostFacts, StartProgress, Task};
use crate::decide::failover::own_points::may_remove_earlier_points;
use crate::failover::context::{SERVICE_DEADLINE, call_within};
use crate::failover::failed_over::{FailedOverVms, takeover};
use crate::failover::hosts::instances::{InstanceSpec, test_vm_id};
use crate::failover::hosts::network;
use crate::node::vm_service::vm_locations;
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::SharedStore;

/// Suffix for the name of a test VM, as in Hyper-V.
const TEST_NAME_SUFFIX: &str = " - Test";

impl FailedOverVms {
    /// Forgets the runs that should no longer be up, so that they are restarted if they are required again.
    pub(in crate::failover) fn prune_instances(&self, state: &State) {
        let active_runs: BTreeSet<_> = state.failovers().filter_map(|vm| Some(state.vm(vm.id).running()?.id)).collect();
        self.start_attempts.lock().retain(|id, _| active_runs.contains(id));
        self.held_runs.lock().retain(|id| active_runs.contains(id));
        let mut local_runs = BTreeSet::new();
        for vm in state.failovers() {
            local_runs.extend(vm.test().filter(|test| test.node == self.node.me).map(|test| test.id));
            let is_open =
                vm.failover().is_some_and(|failover| failover.host == self.node.me && !failover.state.is_over());
            if is_open
                && state.vm(vm.id).moves_in_as().is_none()
                && state.vm(vm.id).planned_restart().is_none()
                && state.vm(vm.id).stops_for_failback().is_none()
            {
                local_runs.extend(state.vm(vm.id).running().map(|running| running.id));
            }
        }
        self.settled_runs.lock().retain(|(id, _)| local_runs.contains(id));
    }

    pub(in crate::failover) fn run_progress(&self, run: &InstanceSpec) -> StartProgress {
        let settled = self.settled_runs.lock();
        if self.is_released(run) {
            StartProgress::Down
        } else if settled.contains(&(run.id, run.completed)) {
            StartProgress::Settled
        } else if settled.contains(&(run.id, !run.completed)) {
            StartProgress::Up
        } else {
            StartProgress::Down
        }
    }

    /// Reports the status of the started runs of `vm`. A VM has one status, so a move or restore overrides a test.
    pub(in crate::failover) fn report_instances(&self, state: &State, vm: &VmRecord<'_>, facts: &HostFacts) {
        let is_busy =
            || vm.is_leaving_or_branched() || vm.returning().is_some() || state.runs.restore_of(vm.id).is_some();
        if facts.is_test_up
            && !is_busy()
            && let Some(test) = vm.test()
        {
            self.report_vm_state(vm.id, test_vm_id(test.id));
        }
        if facts.run == StartProgress::Settled {
            self.report_vm_state(vm.id, vm.id);
        }
    }

    /// Returns the run that the test failover of `vm` requires, if any.
    pub(in crate::failover) fn desired_test(&self, state: &State, vm: &VmRecord<'_>) -> Option<InstanceSpec> {
        let &TestFailover { id, point, .. } = vm.test()?;
        let replica =
            state.vm_records().replica_of_point(&self.replicas.locations.cached_replica(state, vm.id)?, point);
        Some(InstanceSpec { replica, id, failover: id, point, test: true, completed: false, needs_verification: false })
    }

    /// Returns the run that the VM's failover requires on this host. `None` until a restart has chosen its point.
    pub(in crate::failover) fn desired_failover(&self, state: &State, record: &VmRecord<'_>) -> Option<InstanceSpec> {
        let vm = record.id;
        let failover = record.failover().filter(|failover| failover.host == self.node.me)?;
        let replica = &self.replicas.locations.cached_replica(state, vm)?;
        let Instance { id, point, .. } = state.vm(vm).running()?;
        let point = point.or(failover.state.is_over().then_some(failover.point))?;
        Some(InstanceSpec {
            replica: state.vm_records().replica_of_point(replica, point),
            id,
            failover: failover.id,
            point,
            test: false,
            completed: may_remove_earlier_points(state, vm)
                && !self.replicas.integrity.is_verifying(vm, point.sequence),
            needs_verification: failover.kind == FailoverKind::Unplanned || id != failover.id,
        })
    }

    /// Updates the status of `vm` from the VM service's report on `run_vm`, which is `vm` or its test copy.
    fn report_vm_state(&self, vm: VmId, run_vm: VmId) {
        let Some(report) = self.node.vms.vm(run_vm) else { return };
        let step = match report.state {
            VmState::Running => Step::Running,
            VmState::Stopped => Step::Stopped,
        };
        self.tasks.set_step(vm, step, Some(run_vm));
        // Show replication errors only for a running VM. A stopped VM's error must explain why it is off.
        let send_error =
            self.senders.precopy_status(vm).filter(|_| step == Step::Running).and_then(|figures| figures.fault);
        self.tasks.set_error(vm, Task::Watch, report.fault.or(send_error));
    }

    /// Creates the images, registers the VM and starts it. Idempotent.
    pub(in crate::failover) async fn start_instance(&self, run: InstanceSpec) -> Result<(), Refusal> {
        let vm = run.replica.vm.id;
        self.replicas.retention.pins.release_failover_pin(vm);
        self.tasks.set_step(vm, Step::Preparing, Some(run.vm()));
        if !run.test && self.has_migrated(&run).await? {
            self.settled_runs.lock().insert((run.id, run.completed));
            return Ok(());
        }
        if !run.test {
            self.ensure_images_exist(vm).await?;
            if self.was_started(vm, run.id).await? && !self.local.is_running_now(vm).await? {
                // The home site may have taken the VM over while this host was down.
                takeover::query_home_site(&self.node, vm).await?;
            }
        }
        let store = self.replicas.store(&run.replica).await?;
        let InstanceSpec { id, test, .. } = run;
        if !test {
            let mut guard = Arc::clone(&store).lock_owned().await;
            let (replicas, replica) = (self.replicas.clone(), run.replica.clone());
            blocking(move || replicas.space.free_space_for_failover(&replica, &mut guard)).await?;
        }
        let folder = self.prepare_images(&run, &store).await?;
        let folder = self.shorten_chains(&run, &store, folder).await?;
        self.lock_backing_files(vm).await?;
        if !test {
            // Committing this step shows a host that was partitioned whether the failover was cancelled or moved.
            self.tasks.commit_step(vm, FailoverStep::Start { id: run.failover }).await?;
            if self.node.state().vm(vm).moves_in_as().is_some() || !run.is_current(&self.node.state()) {
                return Ok(());
            }
            self.record_incarnation(vm).await?;
            self.close_previous_instance(&run, &store).await?;
        }
        let own_disks = folder.own_disks()?.unwrap_or_default();
        let completed = self.verify_and_prune_points(&run, &store, &folder, &own_disks).await?;
        if !test {
            // The VM may still be locked from when this site was its primary.
            self.restores.set_lock(vm, self.node.state().vm(vm).is_barred_by_takeover()).await?;
        }
        self.tasks.set_step(vm, Step::Starting, Some(run.vm()));
        // The images are ready. Wait for the VM's turn in the boot order.
        let mut states = self.node.consensus.watch_state();
        drop(states.wait_for(|state| state.vm(vm).start() != Start::Later || !run.is_current(state)).await);
        if !run.is_current(&self.node.state()) {
            return Ok(());
        }
        // An import must know of the failover before the VM writes (R24). If it has run, an earlier record says so.
        if !test
            && let Err(why) = self.replicas.inventory.save_record(vm).await
            && folder.started_in().is_none()
        {
            return Err(why);
        }
        self.register_and_start(&run, &folder, own_disks.clone()).await?;
        self.failbacks.forget_old_images(vm, &own_disks).await?;
        self.settled_runs.lock().insert((id, completed));
        Ok(())
    }

    /// Starts verifying the run's recovery point, or unpins it if it was copied in full. If the failover is complete,
    /// prunes the earlier points and returns true.
    async fn verify_and_prune_points(
        &self,
        run: &InstanceSpec,
        store: &SharedStore,
        folder: &InstanceDir,
        own_disks: &OwnDisks,
    ) -> Result<bool, Refusal> {
        let InstanceSpec { id, point, .. } = *run;
        let vm = run.replica.vm.id;
        let all_raw =
            own_disks.disks.is_empty() && folder.point().entry().disks.iter().all(|disk| run.is_raw(&disk.target));
        let is_unverified = run.needs_verification && !all_raw && store.lock().await.is_unread(point.sequence);
        if is_unverified
            && let Err(refusal) = self.replicas.integrity.verify_point(vm, Some(point.sequence), true).await
        {
            tracing::warn!(%vm, %refusal, "could not start verifying the recovery point; starting the VM anyway");
        }
        let is_compared = !folder.is_of_branch();
        let completed = run.completed && !self.replicas.integrity.is_verifying(vm, point.sequence);
        if completed {
            self.mark_overwritten_points(&self.node.vms.service()?.list().await?).await?;
        }
        let (mut guard, now) = (Arc::clone(store).lock_owned().await, self.node.outside.clock.wall());
        let first_own_point = self.node.state().vm(vm).first_own_point().unwrap_or(u64::MAX);
        blocking(move || {
            if all_raw {
                // Every byte was compared with its hash while it was copied.
                if let Some(entry) = guard.manifest().point(point.sequence).filter(|_| is_compared).cloned() {
                    let known_damage = guard.damage_of(&entry);
                    guard.take_examined(&entry, now, &[], &known_damage)?;
                }
                guard.release_instance(id)?;
            }
            // A modified file may mean that a `blockcommit` into a recovery point is in progress.
            if completed && !guard.is_touched(point.sequence) {
                prune_earlier_points(&mut guard, point.sequence, first_own_point)
            } else {
                Ok(())
            }
        })
        .await?;
        if completed || all_raw {
            self.replicas.refresh_stats(vm, run.replica.epoch, &*store.lock().await);
        }
        Ok(completed)
    }

    /// Returns true if this host has ever started `vm` for the run `id`, even before a reboot.
    pub(super) async fn was_started(&self, vm: VmId, id: FailoverId) -> Result<bool, Refusal> {
        let folders = self.replicas.folders(vm);
        blocking(move || Ok(folders.iter().any(|folder| instance::was_started(folder, id)))).await
    }

    /// Returns true if the VM was started here and now runs on another host. Before the first start, fails while an old
    /// copy runs on another host, and archives the local old copy.
    async fn has_migrated(&self, run: &InstanceSpec) -> Result<bool, Refusal> {
        let vm = run.replica.vm.id;
        let was_started = self.was_started(vm, run.id).await?;
        // A VM that has never been at this site has no old copy here, and its failover waits for no other host.
        if !was_started && run.id == run.failover && self.node.state().vm(vm).lineage().is_none() {
            return Ok(false);
        }
        let location_check = vm_locations::refuse_running_elsewhere(&self.node, vm, Duration::ZERO).await;
        if was_started {
            return Ok(
                location_check.is_err() && self.node.vms.vm(vm).is_none_or(|report| report.state != VmState::Running)
            );
        }
        location_check?;
        self.archive_old_copy(vm).await.map(|()| false)
    }

    async fn register_and_start(
        &self,
        run: &InstanceSpec,
        folder: &InstanceDir,
        own_disks: OwnDisks,
    ) -> Result<(), Refusal> {
        let vm = spec_at_point(run, folder);
        let launch = &vm.launch;
        let images: BTreeMap<DiskTarget, std::path::PathBuf> = vm
            .disks
            .iter()
            .filter(|disk| !own_disks.disks.contains(&disk.target))
            .map(|disk| (disk.target.clone(), folder.image(&disk.target, run.is_raw(&disk.target))))
            .chain(own_disks.new.clone())
            .collect();
        let command = launch_command(launch, &images);
        let startable = !command.is_empty();
        let mut images: Vec<_> = images.into_iter().map(|(target, path)| StartupImage { target, path }).collect();
        self.use_newest_definition(run, folder, &mut images).await?;
        let name = match run.test {
            true => test_name(&run.replica.vm.name)?,
            false => run.replica.vm.name.clone(),
        };
        let (state, replica, id, paths) = (self.node.state(), run.replica.clone(), run.id, folder.places());
        let network = blocking(move || network::load_or_create(&state, &replica, id, &paths)).await?;
        let spec = VmSpec { id: run.vm(), name, adapters: network.adapters, ..vm.clone() };
        let startup = Some(Startup { test: run.test, command, images, seed: network.seed });
        let mut terms = self.local.start_terms(&run.replica).await?;
        terms.own_disks = own_disks.disks.into_iter().filter(|disk| !own_disks.new.contains_key(disk)).collect();
        if self.node.vms.abilities().await?.connects_tests {
            terms.in_drill = self.test_networks.connect_vm(&self.node, vm.id, run.id).await?;
        }
        self.register_vm(run, spec, startup, &terms).await?;
        self.start_if_due(run, folder, startable).await
    }

    pub(super) async fn register_vm(
        &self,
        run: &InstanceSpec,
        vm: VmSpec,
        startup: Option<Startup>,
        terms: &Terms,
    ) -> Result<(), Refusal> {
        let service = self.node.vms.service()?;
        let registration = Registration {
            vm,
            primary: run.replica.primary.clone(),
            epoch: run.replica.epoch,
            folder: self.replicas.folder(&run.replica.storage, run.replica.vm.id)?,
            run: startup,
        };
        self.tasks.call_service("register a VM", service.register_with(&registration, terms)).await
    }

    pub(in crate::failover) async fn stop_vm(&self, service: &dyn VmService, vm: VmId) -> Result<(), Refusal> {
        match call_within(SERVICE_DEADLINE, "stop a VM", service.stop(vm)).await {
            Err(refusal) if refusal.class == Class::NotFound => Ok(()),
            done => done,
        }
    }
}

/// Returns the VM with the disks of the run's recovery point. Disks may have been added, detached or excluded since.
fn spec_at_point(run: &InstanceSpec, folder: &InstanceDir) -> VmSpec {
    let targets = run.replica.vm.disks.iter().map(|disk| disk.target.clone());
    let absent: Vec<DiskTarget> = targets.filter(|target| !folder.has(target)).collect();
    let disks = folder.point().entry().specs().into_iter().map(|(disk, _)| disk).collect();
    VmSpec { disks, ..run.replica.vm.clone().without(&absent) }
}

/// Returns the name of a test VM, truncating the original name so that the suffix fits.
fn test_name(vm: &VmName) -> Result<VmName, Refusal> {
    let prefix: String = vm.as_str().chars().take(VM_NAME_MAX - TEST_NAME_SUFFIX.len()).collect();
    format!("{}{TEST_NAME_SUFFIX}", prefix.trim_end()).parse()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_failover_name_is_truncated_to_fit_the_vm_name_limit() {
        for (name, test) in [("web".to_owned(), "web - Test".to_owned()), ("ä".repeat(100), "ä".repeat(93) + " - Test")]
        {
            assert_eq!(test_name(&name.parse().unwrap()).unwrap().as_str(), test);
        }
    }
}
