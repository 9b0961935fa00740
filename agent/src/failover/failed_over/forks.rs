//! Forks the replica of a failed-over VM, so that the VM can add its own recovery points, and forks back after a
//! cancel.
//!
//! A *fork* lists an earlier point again as the newest, under a new number. The replica host chooses and commits the
//! number, and every copy of the replica then makes the same fork.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::Refusal;
use landfall_proto::id::VmId;
use landfall_proto::model::{PointName, Replica, StayStep};
use landfall_replica::folder::InstanceDir;
use landfall_store::State;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::decide::failover::own_points::{is_fork_due, is_reversed_by_run};
use crate::decide::replica_host::holds::fork_back_point;
use crate::decide::vms::verb::stay_command;
use crate::failover::context::{CHECK_INTERVAL, RETRY_PAUSE};
use crate::failover::failed_over::FailedOverVms;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;
use crate::send::source::marks;

/// The recovery points that every copy of a replica must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct RequiredPoints {
    /// The point that the VM runs from, so that it could also start on this host, or the target of its restore.
    start: Option<PointName>,
    /// The sequence number of the fork.
    fork: Option<u64>,
}

fn required_points(state: &State, vm: VmId) -> RequiredPoints {
    RequiredPoints {
        start: state.vm(vm).runs_from().or_else(|| state.vm(vm).pinned_points().last()),
        fork: state.vm(vm).fork().map(|fork| fork.number),
    }
}

/// The state of the fork worker.
#[derive(Default)]
struct ForkWorkerState {
    tasks: JoinSet<(VmId, Option<RequiredPoints>)>,
    busy: BTreeSet<VmId>,
    /// The required points that each local copy is already known to have.
    met: BTreeMap<VmId, RequiredPoints>,
}

impl FailedOverVms {
    /// Starts the fork worker. It runs outside the VM's task slot, because a cancel must not wait for a slow fork.
    pub(in crate::failover) fn start_fork_worker(&self) {
        self.node.start_worker("forks", Wake::on_change(CHECK_INTERVAL), self, |this, worker_state| {
            Box::pin(this.reconcile_forks(worker_state))
        });
    }

    async fn reconcile_forks(&self, worker_state: &mut ForkWorkerState) {
        let ForkWorkerState { tasks, busy, met } = worker_state;
        while let Some(Ok((vm, result))) = tasks.try_join_next() {
            busy.remove(&vm);
            met.extend(result.map(|required| (vm, required)));
        }
        let state = self.node.state();
        let copies = state.vms.replicas.values().filter(|replica| replica.in_sync.contains(&self.node.me));
        met.retain(|vm, _| state.vms.replicas.contains(vm));
        for replica in copies {
            let (vm, required) = (replica.vm.id, required_points(&state, replica.vm.id));
            let is_met = required == met.get(&vm).copied().unwrap_or(RequiredPoints { start: None, fork: None });
            if (is_met && !self.must_fork(&state, replica)) || !busy.insert(vm) {
                continue;
            }
            let (this, replica) = (self.clone(), replica.clone());
            tasks.spawn(async move {
                let result = this
                    .node
                    .supervisor
                    .isolate_panic("forks", Box::pin(this.fork_replica(&replica, required)))
                    .await
                    .flatten();
                if let Err(refusal) = &result {
                    tracing::info!(%vm, %refusal, "cannot create recovery points for a failed-over VM yet; retrying");
                    sleep(RETRY_PAUSE).await;
                }
                (vm, result.ok().map(|()| required))
            });
        }
    }

    /// Returns true if this host has to commit a fork of `replica`.
    fn must_fork(&self, state: &State, replica: &Replica) -> bool {
        let vm = replica.vm.id;
        let is_up =
            || state.vm(vm).running().is_some_and(|run| self.settled_runs.lock().iter().any(|(id, _)| *id == run.id));
        replica.host == self.node.me && (state.vm(vm).must_fork_back() || (is_fork_due(state, vm) && is_up()))
    }

    async fn fork_replica(&self, replica: &Replica, required: RequiredPoints) -> Result<(), Refusal> {
        let vm = replica.vm.id;
        if let Some(start) = required.start.filter(|_| replica.host != self.node.me) {
            self.replicas.points.materialize_if_needed(vm, start).await;
        }
        // Keep the store locked until the fork is committed, or an incoming change set could take its number.
        let mut store = self.replicas.lock_with_fork(replica).await?;
        let state = self.node.state();
        if !self.must_fork(&state, replica) {
            return Ok(());
        }
        let (store, number) = blocking(move || store.fork_number().map(|number| (store, number))).await?;
        let listed =
            store.manifest().points.iter().map(|entry| PointName { sequence: entry.sequence, root: entry.root });
        let running = state.vm(vm).running();
        let from = running.map_or_else(|| fork_back_point(&state, vm, &listed.collect::<Vec<_>>()), |run| run.point);
        let from = from.ok_or_else(|| Refusal::not_found("point", "newest"))?;
        let step = StayStep::Fork { epoch: replica.epoch, run: running.map(|run| run.id), from, number };
        self.node.proposer.commit(stay_command(vm, step)).await?;
        drop(store);
        self.replicas.lock_with_fork(replica).await.map(drop)
    }

    /// Starts change tracking before the VM boots. A failure is only logged: the first cycle then reads the disks in
    /// full.
    pub(super) async fn start_change_tracking(&self, vm: VmId, run: &InstanceDir) {
        let state = self.node.state();
        if !is_reversed_by_run(&state, vm)
            && let Err(refusal) = marks::track_from_start(&self.node, vm, run).await
        {
            tracing::info!(%vm, %refusal, "could not start change tracking for a failed-over VM; its first recovery point will read the \
                 disks in full");
        }
    }
}
