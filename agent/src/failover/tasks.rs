//! Gives each VM's turn to the task that `decide` has chosen, and records that task's fault.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::PromotionState;
use landfall_store::State;
use landfall_store::state::VmRecord;
use landfall_vm::service::{VmReport, VmState};

use super::own_disks::restore::Restore;
use super::{Failover, RETRY_PAUSE};
use crate::decide::failover::next_task::{HostFacts, Task, due_tasks};

/// The right to work on one VM, until it is dropped.
pub(super) struct BusyGuard {
    this: Failover,
    vm: VmId,
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.this.busy.lock().remove(&self.vm);
    }
}

impl Failover {
    /// Begins the next task of each VM that has none.
    pub(super) async fn reconcile(&self) {
        let state = self.node.state();
        self.forget_what_is_over(&state);
        self.note_strays(&state);
        self.exchange_branches(&state);
        let reports = self.node.vms.vms().unwrap_or_default();
        let reports: BTreeMap<VmId, &VmReport> = reports.iter().map(|report| (report.vm.id, report)).collect();
        let mut vms: BTreeSet<VmId> = reports.keys().chain(state.primaries.keys()).copied().collect();
        vms.extend(state.failovers().map(|vm| vm.id).chain(state.vms_with_ended_runs()));
        vms.extend(state.site.active().flat_map(|(_, run)| &run.vms).map(|row| row.vm));
        self.fault_owners.lock().retain(|vm, _| vms.contains(vm));
        for vm in vms {
            // Asked before the facts are collected: a task that ends meanwhile would be chosen once more.
            let is_free = !self.busy.lock().contains(&vm);
            let record = state.vm(vm);
            let facts = self.facts(&state, &record, reports.get(&vm).copied());
            let due = due_tasks(&state, self.node.me, &record, &facts);
            self.release_fault(vm, &due);
            self.watch_runs(&state, &record, &facts);
            if let Some(&task) = due.first().filter(|_| is_free) {
                let state = Arc::clone(&state);
                self.begin_task(
                    vm,
                    task,
                    |this| async move { this.carry_out(&state, vm, task).await.unwrap_or(Ok(())) },
                );
            }
        }
    }

    fn forget_what_is_over(&self, state: &State) {
        self.forget_locks(state);
        self.forget_runs(state);
        self.forget_homecomings(state);
        self.test_networks.retain(state);
        self.awaited.lock().retain(|_, waiter| waiter.strong_count() > 0);
        self.kept.lock().retain(|vm, _| state.vm(*vm).promotion.is_some());
        self.asked_to_stop.lock().retain(|vm, _| state.site.debts.contains(vm) || state.awaits_shutdown(*vm).is_some());
        self.node.runs.lock().retain(|vm, _| {
            state.vm(*vm).is_in_failover() || state.site.restore_of(*vm).is_some() || state.site.inbound.contains(vm)
        });
    }

    fn facts(&self, state: &State, vm: &VmRecord<'_>, report: Option<&VmReport>) -> HostFacts {
        let run = self.wanted_failover(state, vm);
        HostFacts {
            role: report.map(|report| report.role),
            runs: report.is_some_and(|report| report.state == VmState::Running),
            is_locked: self.last_lock(vm.id).filter(|is_locked| *is_locked || !self.has_log_left(state, vm.id)),
            knows_history: vm.replica.is_some() || self.replicas.known_history(state, vm.id).is_some(),
            run: run.as_ref().map(|run| self.progress_of(run)).unwrap_or_default(),
            is_verifying: run.is_some_and(|run| self.replicas.is_verifying(vm.id, run.point.sequence)),
            is_sending_ahead: self.senders.figures_ahead(vm.id).is_some() && !self.senders.has_sent_ahead(vm.id),
            is_test_up: vm.test.is_some_and(|test| self.settled.lock().contains(&(test.id, false))),
            has_retained_point: vm.promotion.is_some_and(|one| self.kept.lock().get(&vm.id) == Some(&one.id)),
            is_home_fresh: self.is_home_fresh(vm.id),
            is_start_due: report.is_some_and(|report| self.is_start_due(state, report)),
        }
    }

    /// `None` if `state` lacks what `task` is about. Each is boxed, so that the largest does not set the size of all.
    async fn carry_out(&self, state: &State, vm: VmId, task: Task) -> Option<Result<(), Refusal>> {
        let record = state.vm(vm);
        let run = self.wanted_failover(state, &record);
        let history = self.replicas.known_history(state, vm);
        let restore = Restore::of(state, vm);
        let work: BoxFuture<'_, Result<(), Refusal>> = match task {
            Task::Vacate => self.vacate(vm).boxed(),
            Task::Lock => self.reconcile_lock(vm).boxed(),
            Task::EndOldCopy => self.end_old_copy(vm).boxed(),
            Task::GiveWay => self.give_way(vm).boxed(),
            Task::ReadHistory => self.replicas.history(vm).map(|found| found.map(drop)).boxed(),
            Task::FindNewestPoint => self.find_newest_point(history.as_ref()?).boxed(),
            Task::TakeBack => {
                self.take_back(run.as_ref()?, record.promotion?.state == PromotionState::Abandoning).boxed()
            }
            Task::MoveIn => self.move_in(run.as_ref()?, state.moves_in_as(vm)?).boxed(),
            Task::HandToOtherHost => self.hand_to_other_host(run.as_ref()?, state.planned_restart(vm)?).boxed(),
            Task::OfferHome => self.offer_home(run.as_ref()?, state.outbound(vm)?.token).boxed(),
            Task::CompleteRound => self.complete_round(vm).boxed(),
            Task::FetchRound => self.fetch_round(vm).boxed(),
            Task::Arrive => self.arrive(vm).boxed(),
            Task::BringUp => self.bring_up_or_give_back(run.as_ref()?).boxed(),
            Task::RetainPoint => {
                self.retain_point(record.replica?, record.promotion?.id, record.promotion?.point).boxed()
            }
            Task::Depart => self.depart(vm, record.departure?.clone(), record.primary?.clone()).boxed(),
            Task::Reverse => self.go_the_other_way(vm, record.promotion?.clone()).boxed(),
            Task::Adopt => self.adopt(vm).boxed(),
            Task::TakeHome => self.take_home(vm, *record.returning?, record.replica?.clone()).boxed(),
            Task::PrepareHome => self.prepare_home(record.replica?).boxed(),
            Task::ApplyResolution => self.apply_resolution(vm, record.rival?.clone()).boxed(),
            Task::StopGivenUp => self.stop_given_up(vm, *record.unknown_right?).boxed(),
            Task::Restore => self.restore(restore.as_ref()?).boxed(),
            Task::StartAgain => self.carry_out_start(vm).boxed(),
            Task::RecordStart => self.record_start(vm).boxed(),
            Task::BringUpTest => self.bring_up(self.wanted_test(state, &record)?).boxed(),
            Task::Watch | Task::Upkeep => return None,
        };
        Some(work.await)
    }

    /// Does some upkeep for `vm`, unless it has a task.
    pub(super) fn work<F>(&self, vm: VmId, work: impl FnOnce(Self) -> F)
    where
        F: Future<Output = Result<(), Refusal>> + Send + 'static,
    {
        self.begin_task(vm, Task::Upkeep, work);
    }

    fn begin_task<F>(&self, vm: VmId, task: Task, work: impl FnOnce(Self) -> F)
    where
        F: Future<Output = Result<(), Refusal>> + Send + 'static,
    {
        if let Some(turn) = self.turn_of(vm) {
            self.node.tasks.spawn(turn.run(task, work(self.clone()).boxed()));
        }
    }

    /// `None` if a task has it.
    pub(super) fn turn_of(&self, vm: VmId) -> Option<BusyGuard> {
        let is_awaited = self.awaited.lock().get(&vm).is_some_and(|waiter| waiter.strong_count() > 0);
        if is_awaited { None } else { self.free_turn(vm) }
    }

    fn free_turn(&self, vm: VmId) -> Option<BusyGuard> {
        let is_free = self.busy.lock().insert(vm);
        is_free.then(|| BusyGuard { this: self.clone(), vm })
    }

    /// Takes the turn after the present one. A task that keeps failing would otherwise never leave a gap.
    pub(super) async fn next_turn_of(&self, vm: VmId) -> BusyGuard {
        let waiter = Arc::new(());
        loop {
            if let Some(turn) = self.free_turn(vm) {
                return turn;
            }
            self.awaited.lock().insert(vm, Arc::downgrade(&waiter));
            tokio::time::sleep(RETRY_PAUSE / 10).await;
        }
    }

    /// Records that `task` has a `fault`, or has got past it.
    pub(super) fn fault(&self, vm: VmId, task: Task, fault: Option<Refusal>) {
        let mut owners = self.fault_owners.lock();
        if owners.get(&vm).is_some_and(|owner| !task.replaces_fault_of(*owner, fault.is_some())) {
            return;
        }
        owners.remove(&vm);
        if let Some(figures) = self.node.runs.lock().get_mut(&vm) {
            owners.extend(fault.is_some().then_some((vm, task)));
            figures.fault = fault;
        }
    }

    /// A task that is not `due` can never get past its fault, so the next outcome of any task replaces that.
    fn release_fault(&self, vm: VmId, due: &[Task]) {
        let mut owners = self.fault_owners.lock();
        if owners.get(&vm).is_some_and(|owner| !due.contains(owner)) {
            owners.remove(&vm);
        }
    }
}

impl BusyGuard {
    /// A panic is the task's fault, like any other.
    async fn run(self, task: Task, work: BoxFuture<'static, Result<(), Refusal>>) {
        let fault = self.this.node.supervisor.contain("failovers", work).await.flatten().err();
        self.this.fault(self.vm, task, fault.clone());
        if let Some(refusal) = fault {
            tracing::info!(vm = %self.vm, ?task, %refusal, "a failover step failed; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
