//! `VmTasks` runs one task at a time for each VM, and records the task's current step and error. A task holds the VM's
//! *task slot* while it runs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use landfall_api::shapes::values::Step;
use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{Command, FailoverStep, Outcome};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{RETRY_PAUSE, SERVICE_DEADLINE, call_within};
use crate::decide::failover::next_task::Task;
use crate::node::Node;

/// Maximum number of concurrent `call_service` calls. Hundreds at once would time out in the VM service's queue.
const MAX_SERVICE_CALLS: usize = 24;

/// Holds a VM's task slot, and releases it on drop.
pub(in crate::failover) struct BusyGuard {
    this: VmTasks,
    vm: VmId,
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.this.busy.lock().remove(&self.vm);
    }
}

/// Serializes the tasks of each VM, and records their progress and errors.
#[derive(Clone)]
pub(in crate::failover) struct VmTasks {
    node: Node,
    busy: Arc<Mutex<BTreeSet<VmId>>>,
    /// The VMs whose task slot a request is waiting for.
    awaited: Arc<Mutex<BTreeMap<VmId, Weak<()>>>>,
    /// The task that caused each VM's currently reported error.
    error_sources: Arc<Mutex<BTreeMap<VmId, Task>>>,
    service_permits: Arc<Semaphore>,
}

impl VmTasks {
    pub(in crate::failover) fn new(node: &Node) -> Arc<Self> {
        Arc::new(Self {
            node: node.clone(),
            busy: Default::default(),
            awaited: Default::default(),
            error_sources: Default::default(),
            service_permits: Arc::new(Semaphore::new(MAX_SERVICE_CALLS)),
        })
    }

    /// Calls the VM service within the concurrency limit. The timeout starts once the call has a permit.
    pub(in crate::failover) async fn call_service(
        &self,
        action: &str,
        call: impl Future<Output = Result<(), Refusal>>,
    ) -> Result<(), Refusal> {
        let _permit = self.service_permits.acquire().await;
        call_within(SERVICE_DEADLINE, action, call).await
    }

    /// Publishes the current `step` of `vm`. `run_vm` is the VM that its failover runs here: `vm` or its test copy.
    pub(in crate::failover) fn set_step(&self, vm: VmId, step: Step, run_vm: Option<VmId>) {
        let mut status = self.node.failover_progress.lock();
        let status = status.entry(vm).or_default();
        step.word().clone_into(&mut status.step);
        status.run_vm = run_vm;
    }

    pub(in crate::failover) async fn commit_step(&self, vm: VmId, step: FailoverStep) -> Result<Outcome, Refusal> {
        let command = Command::Failover { vm, step: Box::new(step) };
        self.node.proposer.commit(command).await.map(|(outcome, _)| outcome)
    }

    pub(in crate::failover) fn retain_errors(&self, vms: &BTreeSet<VmId>) {
        self.error_sources.lock().retain(|vm, _| vms.contains(vm));
    }

    pub(in crate::failover) fn is_busy(&self, vm: VmId) -> bool {
        self.busy.lock().contains(&vm)
    }

    pub(in crate::failover) fn prune_waiters(&self) {
        self.awaited.lock().retain(|_, waiter| waiter.strong_count() > 0);
    }

    /// Spawns a maintenance task for `vm`, unless the VM is busy.
    pub(in crate::failover) fn spawn_upkeep<T: Clone, F>(&self, worker: &T, vm: VmId, work: impl FnOnce(T) -> F)
    where
        F: Future<Output = Result<(), Refusal>> + Send + 'static,
    {
        self.spawn_task(worker, vm, Task::Upkeep, work);
    }

    pub(in crate::failover) fn spawn_task<T: Clone, F>(
        &self,
        worker: &T,
        vm: VmId,
        task: Task,
        work: impl FnOnce(T) -> F,
    ) where
        F: Future<Output = Result<(), Refusal>> + Send + 'static,
    {
        if let Some(guard) = self.try_acquire(vm) {
            self.node.tasks.spawn(guard.run(task, work(worker.clone()).boxed()));
        }
    }

    /// Acquires the task slot of `vm`. Returns `None` if it is taken, or if a request is waiting for it.
    pub(in crate::failover) fn try_acquire(&self, vm: VmId) -> Option<BusyGuard> {
        let is_awaited = self.awaited.lock().get(&vm).is_some_and(|waiter| waiter.strong_count() > 0);
        if is_awaited { None } else { self.acquire_if_free(vm) }
    }

    fn acquire_if_free(&self, vm: VmId) -> Option<BusyGuard> {
        let is_free = self.busy.lock().insert(vm);
        is_free.then(|| BusyGuard { this: self.clone(), vm })
    }

    /// Waits for the task slot of `vm`, ahead of new tasks. A task that keeps failing would otherwise starve the
    /// caller.
    pub(in crate::failover) async fn acquire(&self, vm: VmId) -> BusyGuard {
        let waiter = Arc::new(());
        loop {
            if let Some(guard) = self.acquire_if_free(vm) {
                return guard;
            }
            self.awaited.lock().insert(vm, Arc::downgrade(&waiter));
            tokio::time::sleep(RETRY_PAUSE / 10).await;
        }
    }

    /// Sets or clears the error that `task` reports for `vm`, unless another task's error takes precedence.
    pub(in crate::failover) fn set_error(&self, vm: VmId, task: Task, fault: Option<Refusal>) {
        let mut sources = self.error_sources.lock();
        if sources.get(&vm).is_some_and(|source| !task.replaces_fault_of(*source, fault.is_some())) {
            return;
        }
        sources.remove(&vm);
        if let Some(status) = self.node.failover_progress.lock().get_mut(&vm) {
            sources.extend(fault.is_some().then_some((vm, task)));
            status.fault = fault;
        }
    }

    /// Lets any task replace the VM's error if the task that caused it is no longer `due`, and so can never clear it.
    pub(in crate::failover) fn release_stale_error(&self, vm: VmId, due: &[Task]) {
        let mut sources = self.error_sources.lock();
        if sources.get(&vm).is_some_and(|source| !due.contains(source)) {
            sources.remove(&vm);
        }
    }
}

impl BusyGuard {
    /// Runs `work` and records its error, treating a panic like any other. After an error, holds the slot until the
    /// retry.
    async fn run(self, task: Task, work: BoxFuture<'static, Result<(), Refusal>>) {
        let fault = self.this.node.supervisor.isolate_panic("failovers", work).await.flatten().err();
        self.this.set_error(self.vm, task, fault.clone());
        if let Some(refusal) = fault {
            tracing::info!(vm = %self.vm, ?task, %refusal, "a failover step failed; retrying");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
