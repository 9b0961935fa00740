//! The reconciliation loop of `Failover`: collects facts about each VM, lets `decide` choose the next task, and
//! dispatches that task to the responsible component.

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

use super::Failover;
use super::own_disks::restore::Restore;
use crate::decide::failover::next_task::{HostFacts, Task, due_tasks};

impl Failover {
    /// Starts the next task of each idle VM.
    pub(super) async fn reconcile(&self) {
        let state = self.node.state();
        self.forget_what_is_over(&state);
        self.failed_over.note_strays(&state);
        self.exchange_branches(&state);
        let reports = self.node.vms.vms().unwrap_or_default();
        let reports: BTreeMap<VmId, &VmReport> = reports.iter().map(|report| (report.vm.id, report)).collect();
        let mut vms: BTreeSet<VmId> = reports.keys().chain(state.primaries.keys()).copied().collect();
        vms.extend(state.failovers().map(|vm| vm.id).chain(state.vms_with_ended_runs()));
        vms.extend(state.site.active().flat_map(|(_, run)| &run.vms).map(|row| row.vm));
        self.tasks.retain_faults(&vms);
        for vm in vms {
            // Check before collecting the facts. Otherwise a task that finishes in between would be chosen again.
            let is_free = !self.tasks.is_busy(vm);
            let record = state.vm(vm);
            let facts = self.facts(&state, &record, reports.get(&vm).copied());
            let due = due_tasks(&state, self.node.me, &record, &facts);
            self.tasks.release_fault(vm, &due);
            self.failed_over.watch_runs(&state, &record, &facts);
            if let Some(&task) = due.first().filter(|_| is_free) {
                let state = Arc::clone(&state);
                self.tasks.begin_task(self, vm, task, |this| async move {
                    this.carry_out(&state, vm, task).await.unwrap_or(Ok(()))
                });
            }
        }
    }

    fn forget_what_is_over(&self, state: &State) {
        self.local.forget_locks(state);
        self.failed_over.forget_runs(state);
        self.failbacks.forget_homecomings(state);
        self.failed_over.test_networks.retain(state);
        self.tasks.forget_waiters();
        self.failed_over.forget_retained_points(state);
        self.local.forget_shutdowns(state);
        self.node.runs.lock().retain(|vm, _| {
            state.vm(*vm).is_in_failover() || state.site.restore_of(*vm).is_some() || state.site.inbound.contains(vm)
        });
    }

    fn facts(&self, state: &State, vm: &VmRecord<'_>, report: Option<&VmReport>) -> HostFacts {
        let run = self.failed_over.wanted_failover(state, vm);
        HostFacts {
            role: report.map(|report| report.role),
            runs: report.is_some_and(|report| report.state == VmState::Running),
            is_locked: self
                .local
                .last_lock(vm.id)
                .filter(|is_locked| *is_locked || !self.restores.has_log_left(state, vm.id)),
            knows_history: vm.replica.is_some() || self.replicas.known_history(state, vm.id).is_some(),
            run: run.as_ref().map(|run| self.failed_over.progress_of(run)).unwrap_or_default(),
            is_verifying: run.is_some_and(|run| self.replicas.is_verifying(vm.id, run.point.sequence)),
            is_sending_ahead: self.senders.figures_ahead(vm.id).is_some() && !self.senders.has_sent_ahead(vm.id),
            is_test_up: self.failed_over.is_test_up(vm),
            has_retained_point: self.failed_over.has_retained_point(vm),
            is_home_fresh: self.failbacks.is_home_fresh(vm.id),
            is_start_due: report.is_some_and(|report| self.local.is_start_due(state, report)),
        }
    }

    /// Runs `task`, or returns `None` if `state` lacks the records that it needs. Each future is boxed, so that the
    /// largest does not determine the size of all.
    async fn carry_out(&self, state: &State, vm: VmId, task: Task) -> Option<Result<(), Refusal>> {
        let record = state.vm(vm);
        let run = self.failed_over.wanted_failover(state, &record);
        let history = self.replicas.known_history(state, vm);
        let restore = Restore::of(state, vm);
        let work: BoxFuture<'_, Result<(), Refusal>> = match task {
            Task::Vacate => self.failed_over.vacate(vm).boxed(),
            Task::Lock => self.restores.reconcile_lock(vm).boxed(),
            Task::EndOldCopy => self.failed_over.end_old_copy(vm).boxed(),
            Task::GiveWay => self.failed_over.give_way(vm).boxed(),
            Task::ReadHistory => self.replicas.history(vm).map(|found| found.map(drop)).boxed(),
            Task::FindNewestPoint => self.failed_over.find_newest_point(history.as_ref()?).boxed(),
            Task::TakeBack => {
                self.failed_over.take_back(run.as_ref()?, record.promotion?.state == PromotionState::Abandoning).boxed()
            }
            Task::MoveIn => self.failed_over.move_in(run.as_ref()?, state.moves_in_as(vm)?).boxed(),
            Task::HandToOtherHost => {
                self.failed_over.hand_to_other_host(run.as_ref()?, state.planned_restart(vm)?).boxed()
            }
            Task::OfferHome => self.failed_over.offer_home(run.as_ref()?, state.outbound(vm)?.token).boxed(),
            Task::CompleteRound => self.failbacks.complete_round(vm).boxed(),
            Task::FetchRound => self.failbacks.fetch_round(vm).boxed(),
            Task::Arrive => self.failbacks.arrive(vm).boxed(),
            Task::BringUp => self.failed_over.bring_up_or_give_back(run.as_ref()?).boxed(),
            Task::RetainPoint => {
                self.failed_over.retain_point(record.replica?, record.promotion?.id, record.promotion?.point).boxed()
            }
            Task::Depart => self.depart(vm, record.departure?.clone(), record.primary?.clone()).boxed(),
            Task::Reverse => self.go_the_other_way(vm, record.promotion?.clone()).boxed(),
            Task::Adopt => self.adopt(vm).boxed(),
            Task::TakeHome => self.take_home(vm, *record.returning?, record.replica?.clone()).boxed(),
            Task::PrepareHome => self.failbacks.prepare_home(record.replica?).boxed(),
            Task::ApplyResolution => self.apply_resolution(vm, record.rival?.clone()).boxed(),
            Task::StopGivenUp => self.stop_given_up(vm, *record.unknown_right?).boxed(),
            Task::Restore => self.restores.restore(restore.as_ref()?).boxed(),
            Task::StartAgain => self.local.carry_out_start(vm).boxed(),
            Task::RecordStart => self.local.record_start(vm).boxed(),
            Task::BringUpTest => self.failed_over.bring_up(self.failed_over.wanted_test(state, &record)?).boxed(),
            Task::Watch | Task::Upkeep => return None,
        };
        Some(work.await)
    }
}
