//! Builds the parts and runs the reconciliation loop: collects facts about each VM, lets `decide` choose the next
//! task, and dispatches that task to the responsible part.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::FailoverState;
use landfall_store::State;
use landfall_store::state::VmRecord;
use landfall_vm::service::{VmReport, VmState};

use crate::decide::failover::next_task::{HostFacts, Task, due_tasks};
use crate::failover::admission::Admissions;
use crate::failover::cleanup::Cleanup;
use crate::failover::context::{CHECK_INTERVAL, FailoverContext, VmTasks};
use crate::failover::departure::Departures;
use crate::failover::failed_over::FailedOverVms;
use crate::failover::hosts::LocalVms;
use crate::failover::own_disks::failback::Failbacks;
use crate::failover::own_disks::restore::{Restore, Restores};
use crate::failover::own_disks::{OwnImages, image_mounts};
use crate::failover::reversal::former_host::Reversals;
use crate::failover::split_brain::divergence::SplitBrain;
use crate::failover::split_brain::old_copies;
use crate::node::Node;
use crate::node::workers::Wake;
use crate::replica_host::replicas::Replicas;
use crate::send::senders::Senders;

/// Chooses the next task of each VM and dispatches it to the responsible part.
#[derive(Clone)]
pub struct Dispatcher {
    context: FailoverContext,
    pub(crate) local: Arc<LocalVms>,
    pub(crate) disks: Arc<OwnImages>,
    pub(crate) admissions: Arc<Admissions>,
    pub(crate) restores: Arc<Restores>,
    pub(crate) failbacks: Arc<Failbacks>,
    pub(crate) failed_over: Arc<FailedOverVms>,
    departing: Arc<Departures>,
    reversals: Arc<Reversals>,
    split_brain: Arc<SplitBrain>,
    cleanup: Arc<Cleanup>,
}

impl Dispatcher {
    /// Creates the parts. No work starts until [`Self::start_workers`] is called.
    pub fn new(node: Node, replicas: Replicas, senders: Senders) -> Self {
        let context = FailoverContext { tasks: VmTasks::new(&node), node, replicas, senders };
        let local = LocalVms::new(&context);
        let disks = OwnImages::new(&context, local.clone());
        let admissions = Admissions::new(&context, local.clone());
        let restores = Restores::new(&context, local.clone(), disks.clone());
        let failbacks = Failbacks::new(&context, local.clone(), disks.clone(), admissions.clone());
        let failed_over = FailedOverVms::new(&context, local.clone(), restores.clone(), failbacks.clone());
        Self {
            departing: Departures::new(&context, local.clone(), disks.clone()),
            reversals: Reversals::new(&context, local.clone(), disks.clone(), failed_over.clone()),
            split_brain: SplitBrain::new(&context, local.clone(), failed_over.clone()),
            cleanup: Cleanup::new(&context, local.clone(), disks.clone(), restores.clone(), failed_over.clone()),
            context,
            local,
            disks,
            admissions,
            restores,
            failbacks,
            failed_over,
        }
    }

    /// Starts the background workers of all parts.
    pub fn start_workers(&self) {
        let node = &self.context.node;
        if node.vms.service().is_err() {
            // A witness has neither VMs nor replicas.
            return;
        }
        node.start_loop("old-tests", self, |this| async move { this.failed_over.run_test_cleanup().await });
        self.admissions.start_obstacle_worker();
        self.failed_over.start_cleanup_worker();
        self.cleanup.start_watching_bars();
        self.cleanup.start_selftest_cleanup();
        self.failed_over.start_watching_points();
        self.local.start_replica_lock_worker();
        self.failed_over.start_fork_worker();
        self.disks.start_definition_worker();
        image_mounts::start_worker(node);
        old_copies::start(node);
        node.start_worker("failovers", Wake::on_commit(CHECK_INTERVAL), self, |this, ()| Box::pin(this.reconcile()));
    }

    /// Starts the next task of each idle VM.
    async fn reconcile(&self) {
        let FailoverContext { node, tasks, .. } = &self.context;
        let state = node.state();
        self.prune_stale_state(&state);
        self.failed_over.report_strays(&state);
        self.split_brain.exchange_branches(&state);
        let reports = node.vms.vms().unwrap_or_default();
        let reports: BTreeMap<VmId, &VmReport> = reports.iter().map(|report| (report.vm.id, report)).collect();
        let mut vms: BTreeSet<VmId> = reports.keys().chain(state.vms.primaries.keys()).copied().collect();
        vms.extend(state.failovers().map(|vm| vm.id).chain(state.vms.vms_with_ended_instances()));
        vms.extend(state.runs.active().flat_map(|(_, run)| &run.vms).map(|row| row.vm));
        tasks.retain_errors(&vms);
        for vm in vms {
            // Check before collecting the facts. Otherwise a task that finishes in between would be chosen again.
            let is_idle = !tasks.is_busy(vm);
            let record = state.vm(vm);
            let facts = self.collect_facts(&state, &record, reports.get(&vm).copied());
            let pending_tasks = due_tasks(&state, node.me, &record, &facts);
            tasks.release_stale_error(vm, &pending_tasks);
            self.failed_over.report_instances(&state, &record, &facts);
            if let Some(&task) = pending_tasks.first().filter(|_| is_idle) {
                let state = Arc::clone(&state);
                tasks.spawn_task(self, vm, task, |this| async move {
                    this.run_task(&state, vm, task).await.unwrap_or(Ok(()))
                });
            }
        }
    }

    fn prune_stale_state(&self, state: &State) {
        self.local.prune_lock_cache(state);
        self.failed_over.prune_instances(state);
        self.failbacks.prune_write_states(state);
        self.failed_over.test_networks.prune_ended(state);
        self.context.tasks.prune_waiters();
        self.failed_over.forget_pruned_copies(state);
        self.local.prune_shutdown_requests(state);
        self.context.node.failover_progress.lock().retain(|vm, _| {
            state.vm(*vm).is_in_failover() || state.runs.restore_of(*vm).is_some() || state.vms.inbound.contains(vm)
        });
    }

    fn collect_facts(&self, state: &State, vm: &VmRecord<'_>, report: Option<&VmReport>) -> HostFacts {
        let FailoverContext { replicas, senders, .. } = &self.context;
        let run = self.failed_over.desired_failover(state, vm);
        HostFacts {
            role: report.map(|report| report.role),
            is_running: report.is_some_and(|report| report.state == VmState::Running),
            is_locked: self
                .local
                .cached_lock_state(vm.id)
                .filter(|is_locked| *is_locked || !self.restores.has_leftover_log(state, vm.id)),
            knows_history: vm.replica().is_some() || replicas.locations.cached_replica(state, vm.id).is_some(),
            run: run.as_ref().map(|run| self.failed_over.run_progress(run)).unwrap_or_default(),
            is_verifying: run.is_some_and(|run| replicas.integrity.is_verifying(vm.id, run.point.sequence)),
            is_sending_ahead: senders.precopy_status(vm.id).is_some() && !senders.is_precopy_done(vm.id),
            is_test_up: self.failed_over.is_test_up(vm),
            has_retained_point: self.failed_over.has_retained_point(vm),
            is_home_fresh: self.failbacks.are_images_fresh(vm.id),
            is_start_due: report.is_some_and(|report| self.local.is_start_due(state, report)),
        }
    }

    /// Runs `task`, or returns `None` if `state` lacks the records that it needs. Each future is boxed, so that the
    /// largest does not determine the size of all.
    async fn run_task(&self, state: &State, vm: VmId, task: Task) -> Option<Result<(), Refusal>> {
        let record = state.vm(vm);
        let run = self.failed_over.desired_failover(state, &record);
        let history = self.context.replicas.locations.cached_replica(state, vm);
        let restore = Restore::from_state(state, vm);
        let work: BoxFuture<'_, Result<(), Refusal>> = match task {
            Task::Vacate => self.failed_over.clean_up_ended_instance(vm).boxed(),
            Task::Lock => self.restores.reconcile_lock(vm).boxed(),
            Task::EndOldCopy => self.failed_over.stop_old_copy(vm).boxed(),
            Task::GiveWay => self.failed_over.stop_superseded_vm(vm).boxed(),
            Task::ReadHistory => self.context.replicas.find_replica(vm).map(|found| found.map(drop)).boxed(),
            Task::FindNewestPoint => self.failed_over.commit_restart_point(history.as_ref()?).boxed(),
            Task::TakeBack => self
                .failed_over
                .cancel_failover(run.as_ref()?, record.failover()?.state == FailoverState::Abandoning)
                .boxed(),
            Task::MoveIn => self.failed_over.move_in(run.as_ref()?, state.vm(vm).moves_in_as()?).boxed(),
            Task::HandToOtherHost => {
                self.failed_over.hand_to_other_host(run.as_ref()?, state.vm(vm).planned_restart()?).boxed()
            }
            Task::OfferHome => {
                self.failed_over.offer_failback_point(run.as_ref()?, state.vm(vm).outbound()?.token).boxed()
            }
            Task::CompleteRound => self.failbacks.complete_round(vm).boxed(),
            Task::FetchRound => {
                self.restores.yield_to_failback(vm).and_then(move |()| self.failbacks.fetch_round(vm)).boxed()
            }
            Task::Arrive => self.failbacks.complete_failback(vm).boxed(),
            Task::BringUp => self.failed_over.start_or_roll_back(run.as_ref()?).boxed(),
            Task::RetainPoint => self
                .failed_over
                .prune_to_start_point(record.replica()?, record.failover()?.id, record.failover()?.point)
                .boxed(),
            Task::Depart => {
                self.departing.advance_departure(vm, record.departure()?.clone(), record.primary()?.clone()).boxed()
            }
            Task::Reverse => self.reversals.reverse_replication(vm, record.failover()?.clone()).boxed(),
            Task::Adopt => self.reversals.register_as_primary(vm).boxed(),
            Task::TakeHome => {
                self.reversals.import_old_disks(vm, *record.returning()?, record.replica()?.clone()).boxed()
            }
            Task::PrepareHome => self.failbacks.update_home_images(record.replica()?).boxed(),
            Task::ApplyResolution => self.split_brain.apply_resolution(vm, record.rival()?.clone()).boxed(),
            Task::StopGivenUp => self.split_brain.stop_reassigned_vm(vm, *record.unknown_right()?).boxed(),
            Task::Restore => self.restores.run_next_step(restore.as_ref()?).boxed(),
            Task::StartAgain => self.local.run_pending_start(vm).boxed(),
            Task::RecordStart => self.local.record_external_start(vm).boxed(),
            Task::BringUpTest => {
                self.failed_over.start_instance(self.failed_over.desired_test(state, &record)?).boxed()
            }
            Task::Watch | Task::Upkeep => return None,
        };
        Some(work.await)
    }
}
