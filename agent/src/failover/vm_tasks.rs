//! Runs one task at a time for each VM, and records the step and the error of that task.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use landfall_api::shapes::words::Step;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, FailoverStep, Outcome};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::SERVICE_DEADLINE;
use crate::decide::failover::next_task::Task;
use crate::failover::RETRY_PAUSE;
use crate::node::Node;

/// How many VMs it is asked about at a time. With hundreds, their deadlines would pass in its queue.
const SERVICE_TURNS: usize = 24;

/// The right to work on one VM, until it is dropped.
pub(super) struct BusyGuard {
    this: VmTasks,
    vm: VmId,
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.this.busy.lock().remove(&self.vm);
    }
}

/// Gives each VM to one task at a time, and reports its progress.
#[derive(Clone)]
pub(super) struct VmTasks {
    node: Node,
    busy: Arc<Mutex<BTreeSet<VmId>>>,
    /// The VMs whose next turn a request waits for.
    awaited: Arc<Mutex<BTreeMap<VmId, Weak<()>>>>,
    /// The task whose fault each VM shows.
    fault_owners: Arc<Mutex<BTreeMap<VmId, Task>>>,
    turns: Arc<Semaphore>,
}

impl VmTasks {
    pub(in crate::failover) fn new(node: &Node) -> Arc<Self> {
        Arc::new(Self {
            node: node.clone(),
            busy: Default::default(),
            awaited: Default::default(),
            fault_owners: Default::default(),
            turns: Arc::new(Semaphore::new(SERVICE_TURNS)),
        })
    }

    /// Makes a call of the VM service, whose deadline begins with its turn. `what` follows "to".
    pub(in crate::failover) async fn in_turn(
        &self,
        what: &str,
        call: impl Future<Output = Result<(), Refusal>>,
    ) -> Result<(), Refusal> {
        let _turn = self.turns.acquire().await;
        tokio::time::timeout(SERVICE_DEADLINE, call).await.unwrap_or_else(|_| Err(super::running::runs::silent(what)))
    }

    pub(in crate::failover) fn step(&self, vm: VmId, step: Step, run_vm: Option<VmId>) {
        let mut figures = self.node.runs.lock();
        let figures = figures.entry(vm).or_default();
        step.word().clone_into(&mut figures.step);
        figures.run_vm = run_vm;
    }

    pub(in crate::failover) async fn commit(&self, vm: VmId, step: FailoverStep) -> Result<Outcome, Refusal> {
        let command = Command::Failover { vm, step: Box::new(step) };
        self.node.proposer.commit(command).await.map(|(outcome, _)| outcome)
    }

    pub(in crate::failover) fn retain_faults(&self, vms: &BTreeSet<VmId>) {
        self.fault_owners.lock().retain(|vm, _| vms.contains(vm));
    }

    pub(in crate::failover) fn is_busy(&self, vm: VmId) -> bool {
        self.busy.lock().contains(&vm)
    }

    pub(in crate::failover) fn forget_waiters(&self) {
        self.awaited.lock().retain(|_, waiter| waiter.strong_count() > 0);
    }

    /// Does some upkeep for `vm`, unless it has a task.
    pub(in crate::failover) fn work<T: Clone, F>(&self, worker: &T, vm: VmId, work: impl FnOnce(T) -> F)
    where
        F: Future<Output = Result<(), Refusal>> + Send + 'static,
    {
        self.begin_task(worker, vm, Task::Upkeep, work);
    }

    pub(in crate::failover) fn begin_task<T: Clone, F>(
        &self,
        worker: &T,
        vm: VmId,
        task: Task,
        work: impl FnOnce(T) -> F,
    ) where
        F: Future<Output = Result<(), Refusal>> + Send + 'static,
    {
        if let Some(turn) = self.turn_of(vm) {
            self.node.tasks.spawn(turn.run(task, work(worker.clone()).boxed()));
        }
    }

    /// `None` if a task has it.
    pub(in crate::failover) fn turn_of(&self, vm: VmId) -> Option<BusyGuard> {
        let is_awaited = self.awaited.lock().get(&vm).is_some_and(|waiter| waiter.strong_count() > 0);
        if is_awaited { None } else { self.free_turn(vm) }
    }

    fn free_turn(&self, vm: VmId) -> Option<BusyGuard> {
        let is_free = self.busy.lock().insert(vm);
        is_free.then(|| BusyGuard { this: self.clone(), vm })
    }

    /// Takes the turn after the present one. A task that keeps failing would otherwise never leave a gap.
    pub(in crate::failover) async fn next_turn_of(&self, vm: VmId) -> BusyGuard {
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
    pub(in crate::failover) fn fault(&self, vm: VmId, task: Task, fault: Option<Refusal>) {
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
    pub(in crate::failover) fn release_fault(&self, vm: VmId, due: &[Task]) {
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
