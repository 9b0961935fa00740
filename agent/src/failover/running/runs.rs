//! Running a replica: at its holder, from a point, for a test or for good.
//!
//! A node of kind `directory` starts the command that comes from the primary's cluster: authorizing a primary allows
//! that. A node of kind `libvirt` never does.
//!
//! A VM that is failed over stays at its node until a person restarts it on another: a silent node may only be cut off,
//! and the VM would run twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_api::shapes::words::Step;
use landfall_proto::id::{DiskTarget, VM_NAME_MAX, VmId, VmName};
use landfall_proto::model::{FailoverKind, FailoverStep, PointName, PromotionId, Replica, TestRun, VmSpec};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::RunFolder;
use landfall_replica::folder::run::{self, OwnDisks};
use landfall_store::State;
use landfall_store::internal::is_barred_by_takeover;
use landfall_store::state::{Running, Start, VmRecord};
use landfall_vm::service::{Registration, Startup, StartupImage, Terms, VmService, VmState};
use tokio::time::timeout;

use super::network;
use crate::codes;
use crate::decide::failover::command;
use crate::decide::failover::next_task::{HostFacts, RunProgress, Task};
use crate::decide::failover::own_points::may_remove_earlier_points;
use crate::failover::SERVICE_DEADLINE;
use crate::failover::running::FailedOverVms;
use crate::failover::split_brain::takeover;
use crate::node::blocking::blocking;
use crate::node::vm_locations;
use crate::replica_host::replicas::SharedStore;

/// The end of the name of a test's VM, as in Hyper-V.
const TEST_NAME: &str = " - Test";

/// What is to run.
#[derive(Clone)]
pub(in crate::failover) struct Wanted {
    pub(in crate::failover) replica: Replica,
    /// The run.
    pub(in crate::failover) id: PromotionId,
    /// Its failover, or its test. After a restart on another host that is not the same.
    pub(in crate::failover) failover: PromotionId,
    pub(in crate::failover) point: PointName,
    pub(in crate::failover) test: bool,
    /// Whether its other points can go: the failover is complete, and its own point is not being read back.
    completed: bool,
    /// Whether its point is read back behind the running VM.
    verifies: bool,
}

impl Wanted {
    /// The VM that the VM service gets to see.
    pub(super) fn vm(&self) -> VmId {
        if self.test { test_vm(self.id) } else { self.replica.vm.id }
    }

    pub(super) fn is_raw(&self, target: &DiskTarget) -> bool {
        let image = self.replica.vm.launch.images.iter().find(|image| image.target == *target);
        image.is_some_and(|image| image.raw)
    }

    /// Whether it is still what the cluster wants.
    pub(in crate::failover) fn stands(&self, state: &State) -> bool {
        let vm = state.vm(self.replica.vm.id);
        match self.test {
            true => vm.test.is_some_and(|test| test.id == self.id),
            false => {
                let is_open = vm.promotion.is_some_and(|promotion| !promotion.state.is_over());
                is_open && state.running(vm.id).is_some_and(|running| running.id == self.id)
            }
        }
    }
}

/// The UUID of the VM of a test.
pub fn test_vm(id: PromotionId) -> VmId {
    VmId(uuid::Builder::from_random_bytes(id.0.to_be_bytes()).into_uuid())
}

pub(in crate::failover) fn silent(what: &str) -> Refusal {
    Refusal::new(
        Class::Unreachable,
        codes::VM_SERVICE_SILENT,
        format!("timed out waiting for the VM service to {what}"),
    )
    .remedy("run `landfall node list` to check the host's VM service, and check that libvirt responds")
}

impl FailedOverVms {
    /// Forgets having started the runs that are not to stay up, so that one that is wanted again is started again.
    pub(in crate::failover) fn forget_runs(&self, state: &State) {
        let present: BTreeSet<_> = state.failovers().filter_map(|vm| Some(state.running(vm.id)?.id)).collect();
        self.first_starts.lock().retain(|id, _| present.contains(id));
        let mut wanted = BTreeSet::new();
        for vm in state.failovers() {
            wanted.extend(vm.test.filter(|test| test.node == self.node.me).map(|test| test.id));
            let is_open = vm.promotion.is_some_and(|one| one.holder == self.node.me && !one.state.is_over());
            if is_open
                && state.moves_in_as(vm.id).is_none()
                && state.planned_restart(vm.id).is_none()
                && state.stops_for_failback(vm.id).is_none()
            {
                wanted.extend(state.running(vm.id).map(|running| running.id));
            }
        }
        self.settled.lock().retain(|(id, _)| wanted.contains(id));
    }

    pub(in crate::failover) fn progress_of(&self, run: &Wanted) -> RunProgress {
        let settled = self.settled.lock();
        if settled.contains(&(run.id, run.completed)) {
            RunProgress::Settled
        } else if settled.contains(&(run.id, !run.completed)) {
            RunProgress::Up
        } else {
            RunProgress::Down
        }
    }

    /// Shows the runs of `vm` that are up. A VM has one step, and that of its own move or restore counts more than its test's.
    pub(in crate::failover) fn watch_runs(&self, state: &State, vm: &VmRecord<'_>, facts: &HostFacts) {
        let is_busy =
            || vm.is_leaving_or_branched() || vm.returning.is_some() || state.site.restore_of(vm.id).is_some();
        if facts.is_test_up
            && !is_busy()
            && let Some(test) = vm.test
        {
            self.show(vm.id, test_vm(test.id));
        }
        if facts.run == RunProgress::Settled {
            self.show(vm.id, vm.id);
        }
    }

    /// What the test of `vm` is to run.
    pub(in crate::failover) fn wanted_test(&self, state: &State, vm: &VmRecord<'_>) -> Option<Wanted> {
        let &TestRun { id, point, .. } = vm.test?;
        let replica = state.replica_of_point(&self.replicas.known_history(state, vm.id)?, point);
        Some(Wanted { replica, id, failover: id, point, test: true, completed: false, verifies: false })
    }

    /// What the failover of a VM is to run here. `None` also while the point of a restart is still to be found.
    pub(in crate::failover) fn wanted_failover(&self, state: &State, record: &VmRecord<'_>) -> Option<Wanted> {
        let vm = record.id;
        let promotion = record.promotion.filter(|promotion| promotion.holder == self.node.me)?;
        let replica = &self.replicas.known_history(state, vm)?;
        let Running { id, point, .. } = state.running(vm)?;
        let point = point.or(promotion.state.is_over().then_some(promotion.point))?;
        Some(Wanted {
            replica: state.replica_of_point(replica, point),
            id,
            failover: promotion.id,
            point,
            test: false,
            completed: may_remove_earlier_points(state, vm) && !self.replicas.is_verifying(vm, point.sequence),
            verifies: promotion.kind == FailoverKind::Unplanned || id != promotion.id,
        })
    }

    /// Records what the VM service reports of `run_vm`, which is `vm` or its test.
    fn show(&self, vm: VmId, run_vm: VmId) {
        let Some(report) = self.node.vms.vm(run_vm) else { return };
        let step = match report.state {
            VmState::Running => Step::Running,
            VmState::Stopped => Step::Stopped,
        };
        self.tasks.step(vm, step, Some(run_vm));
        // The fault of a VM that is off says why it is off.
        let ahead = self.senders.figures_ahead(vm).filter(|_| step == Step::Running).and_then(|figures| figures.fault);
        self.tasks.fault(vm, Task::Watch, report.fault.or(ahead));
    }

    /// Makes the images, registers the VM and starts it. Every part may be done again.
    pub(in crate::failover) async fn bring_up(&self, run: Wanted) -> Result<(), Refusal> {
        let vm = run.replica.vm.id;
        self.replicas.chosen.forget(vm);
        self.tasks.step(vm, Step::Preparing, Some(run.vm()));
        if !run.test && self.has_migrated(&run).await? {
            self.settled.lock().insert((run.id, run.completed));
            return Ok(());
        }
        if !run.test {
            self.refuse_lost(vm).await?;
            if self.was_started(vm, run.id).await? && !self.local.runs_now(vm).await? {
                // Home may have taken the VM over while this host was down.
                takeover::ask_home(&self.node, vm).await?;
            }
        }
        let store = self.replicas.store(&run.replica).await?;
        let Wanted { id, test, .. } = run;
        if !test {
            let mut guard = Arc::clone(&store).lock_owned().await;
            let (replicas, replica) = (self.replicas.clone(), run.replica.clone());
            blocking(move || replicas.make_room(&replica, &mut guard)).await?;
        }
        let folder = self.prepare_images(&run, &store).await?;
        let folder = self.shorten_chains(&run, &store, folder).await?;
        self.guard_points(vm).await?;
        if !test {
            // A node that was cut off learns here that the failover was taken back meanwhile, or that the VM has moved.
            self.tasks.commit(vm, FailoverStep::Start { id: run.failover }).await?;
            if self.node.state().moves_in_as(vm).is_some() || !run.stands(&self.node.state()) {
                return Ok(());
            }
            self.record_life(vm).await?;
            self.close_moved_out(&run, &store).await?;
        }
        let own = folder.own_disks()?.unwrap_or_default();
        let completed = self.settle_points(&run, &store, &folder, &own).await?;
        if !test {
            // It may have been locked here as a primary, before it came back as a replica.
            self.restores.set_lock(vm, is_barred_by_takeover(&self.node.state(), vm)).await?;
        }
        self.tasks.step(vm, Step::Starting, Some(run.vm()));
        // Its images are ready, so that it starts as soon as its order comes.
        let mut states = self.node.consensus.watch_state();
        drop(states.wait_for(|state| state.start_of(vm) != Start::Later || !run.stands(state)).await);
        if !run.stands(&self.node.state()) {
            return Ok(());
        }
        self.start(&run, &folder, own.clone()).await?;
        self.failbacks.forget_old_images(vm, &own).await?;
        self.settled.lock().insert((id, completed));
        Ok(())
    }

    /// Has the point of `run` read back or released, and removes the others if the failover is complete. Returns whether it is.
    async fn settle_points(
        &self,
        run: &Wanted,
        store: &SharedStore,
        folder: &RunFolder,
        own: &OwnDisks,
    ) -> Result<bool, Refusal> {
        let Wanted { id, point, .. } = *run;
        let vm = run.replica.vm.id;
        let all_raw = own.disks.is_empty() && folder.point().entry().disks.iter().all(|disk| run.is_raw(&disk.target));
        let is_unread = run.verifies && !all_raw && store.lock().await.is_unread(point.sequence);
        if is_unread && let Err(refusal) = self.replicas.prove(vm, Some(point.sequence), true).await {
            tracing::warn!(%vm, %refusal, "could not start verifying the recovery point; starting the VM anyway");
        }
        let is_compared = !folder.is_of_branch();
        let completed = run.completed && !self.replicas.is_verifying(vm, point.sequence);
        if completed {
            self.mark_taken_points(&self.node.vms.service()?.list().await?).await?;
        }
        let (mut guard, now) = (Arc::clone(store).lock_owned().await, self.node.outside.clock.wall());
        let first_own = self.node.state().first_own_point(vm).unwrap_or(u64::MAX);
        blocking(move || {
            if all_raw {
                // Every byte was compared with its hash while it was copied.
                if let Some(entry) = guard.manifest().point(point.sequence).filter(|_| is_compared).cloned() {
                    let known = guard.damage_of(&entry);
                    guard.take_examined(&entry, now, &[], &known)?;
                }
                guard.release_run(id)?;
            }
            // An older point may be the only whole one.
            let is_whole = guard.manifest().point(point.sequence).is_none_or(|own| guard.damage_of(own).is_empty());
            // A commit into a point's file may be under way.
            if completed && is_whole && !guard.is_touched(point.sequence) {
                guard.retain_only_and_from(point.sequence, first_own)
            } else {
                Ok(())
            }
        })
        .await?;
        if completed || all_raw {
            self.replicas.record(vm, run.replica.epoch, &*store.lock().await);
        }
        Ok(completed)
    }

    /// Whether this node has started `vm` for the failover `id`, in any boot.
    pub(in crate::failover) async fn was_started(&self, vm: VmId, id: PromotionId) -> Result<bool, Refusal> {
        let folders = self.replicas.folders(vm);
        blocking(move || Ok(folders.iter().any(|folder| run::was_started(folder, id)))).await
    }

    /// Whether the VM of a failover has been started here, and runs on another host now. Before its first start, this
    /// waits for the end of the old copies at this site.
    async fn has_migrated(&self, run: &Wanted) -> Result<bool, Refusal> {
        let vm = run.replica.vm.id;
        let was_started = self.was_started(vm, run.id).await?;
        // A VM that has never been at this site has no old copy here, and its failover waits for no other host.
        if !was_started && run.id == run.failover && self.node.state().lineage(vm).is_none() {
            return Ok(false);
        }
        let elsewhere = vm_locations::refuse_running_elsewhere(&self.node, vm, Duration::ZERO).await;
        if was_started {
            return Ok(elsewhere.is_err() && self.node.vms.vm(vm).is_none_or(|report| report.state != VmState::Running));
        }
        elsewhere?;
        self.set_old_copy_aside(vm).await.map(|()| false)
    }

    async fn start(&self, run: &Wanted, folder: &RunFolder, own: OwnDisks) -> Result<(), Refusal> {
        let service = self.node.vms.service()?;
        let vm = spec_at_point(run, folder);
        let launch = &vm.launch;
        let images: BTreeMap<DiskTarget, std::path::PathBuf> = vm
            .disks
            .iter()
            .filter(|disk| !own.disks.contains(&disk.target))
            .map(|disk| (disk.target.clone(), folder.image(&disk.target, run.is_raw(&disk.target))))
            .chain(own.new.clone())
            .collect();
        let command = command(launch, &images);
        let startable = !command.is_empty();
        let images = images.into_iter().map(|(target, path)| StartupImage { target, path }).collect();
        let name = match run.test {
            true => test_name(&run.replica.vm.name)?,
            false => run.replica.vm.name.clone(),
        };
        let (state, replica, id, at) = (self.node.state(), run.replica.clone(), run.id, folder.places());
        let network = blocking(move || network::decide(&state, &replica, id, &at)).await?;
        let spec = VmSpec { id: run.vm(), name, adapters: network.adapters, ..vm.clone() };
        let run_as = Some(Startup { test: run.test, command, images, seed: network.seed });
        let mut terms = self.local.terms(&run.replica).await?;
        terms.own_disks = own.disks.into_iter().filter(|disk| !own.new.contains_key(disk)).collect();
        if self.node.vms.abilities().await?.connects_tests {
            terms.in_drill = self.test_networks.plug(&self.node, vm.id, run.id).await?;
        }
        self.register(run, spec, run_as, &terms).await?;
        let boot = service.boot_id();
        if !run.test && folder.started_in().is_none() {
            self.track_from_start(vm.id, folder).await;
        }
        if self.local.is_left_off(run, folder, &boot).await? {
            // Stopping it tells the service that it is not to be started when it becomes this node's own.
            self.stop(service.as_ref(), run.vm()).await?;
            folder.record_start(&boot)?;
        }
        let is_barred = !run.test && self.local.last_lock(vm.id) == Some(true);
        if startable && !is_barred && folder.started_in().as_ref() != Some(&boot) {
            // It may have been taken back while it waited for its turn.
            let mut stands = false;
            let start = async {
                stands = run.stands(&self.node.state());
                if stands { service.start(run.vm()).await } else { Ok(()) }
            };
            self.tasks.in_turn("start a VM", start).await?;
            if !stands {
                return Ok(());
            }
            folder.record_start(&boot)?;
            let what = if run.test { "a test copy of" } else { "the failed-over VM" };
            let message = format!(
                "{what} {} started on this host from recovery point {}",
                run.replica.vm.name, run.point.sequence
            );
            let event = Happening::info("failover_started", message).vm(run.replica.vm.id).node(&self.node.name);
            self.node.events.record(event);
            // A report of before the start would raise the alarm that the VM has stopped.
            self.node.vms.until_reported(run.vm(), true).await;
        }
        Ok(())
    }

    pub(in crate::failover) async fn register(
        &self,
        run: &Wanted,
        vm: VmSpec,
        run_as: Option<Startup>,
        terms: &Terms,
    ) -> Result<(), Refusal> {
        let service = self.node.vms.service()?;
        let registration = Registration {
            vm,
            primary: run.replica.primary.clone(),
            epoch: run.replica.epoch,
            folder: self.replicas.folder(&run.replica.storage, run.replica.vm.id)?,
            run: run_as,
        };
        self.tasks.in_turn("register a VM", service.register_with(&registration, terms)).await
    }

    pub(in crate::failover) async fn stop(&self, service: &dyn VmService, vm: VmId) -> Result<(), Refusal> {
        match timeout(SERVICE_DEADLINE, service.stop(vm)).await {
            Ok(Err(refusal)) if refusal.class == Class::NotFound => Ok(()),
            Ok(done) => done,
            Err(_) => Err(silent("stop a VM")),
        }
    }
}

/// Returns the VM with the disks of the run's recovery point. Disks may have been added, detached or excluded since.
fn spec_at_point(run: &Wanted, folder: &RunFolder) -> VmSpec {
    let targets = run.replica.vm.disks.iter().map(|disk| disk.target.clone());
    let absent: Vec<DiskTarget> = targets.filter(|target| !folder.has(target)).collect();
    let disks = folder.point().entry().specs().into_iter().map(|(disk, _)| disk).collect();
    VmSpec { disks, ..run.replica.vm.clone().without(&absent) }
}

/// The name of a test's VM: that of the VM as far as there is room for it.
fn test_name(vm: &VmName) -> Result<VmName, Refusal> {
    let kept: String = vm.as_str().chars().take(VM_NAME_MAX - TEST_NAME.len()).collect();
    format!("{}{TEST_NAME}", kept.trim_end()).parse()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vm_with_the_longest_name_can_be_tested() {
        for (name, test) in [("web".to_owned(), "web - Test".to_owned()), ("ä".repeat(100), "ä".repeat(93) + " - Test")]
        {
            assert_eq!(test_name(&name.parse().unwrap()).unwrap().as_str(), test);
        }
    }
}
