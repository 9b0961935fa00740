//! Commits a change set on the replica host, once every node with an up-to-date copy (the *in-sync set*) has staged it,
//! that is, written it durably to its log (invariant R13).
//!
//! A fully staged change set may already have been acknowledged, by this node or the previous replica host. A new
//! replica host therefore commits it on the whole in-sync set without waiting for the primary, so that a failover finds
//! the recovery point.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{Epoch, MemberId, NodeName, VmId};
use landfall_proto::message::control::Point;
use landfall_proto::model::{Command, Replica};
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::ReplicaStore;
use landfall_vm::aside::wait;
use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep};

use super::COPY_TIMEOUT;
use super::forwarding::{Forwarder, StagingOutcome};
use crate::codes;
use crate::node::workers::Wake;
use crate::node::workers::blocking::blocking;
use crate::replica_host::receive::Receiver;
use crate::replica_host::replicas::SharedStore;

/// How often the worker looks for replicas to reconcile when the committed state has not changed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The delay after a failed reconciliation. Each attempt can block the sender while a second copy is unreachable.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// How often a session checks whether its replica is still frozen, that is, closed to changes while a node copies it.
const THAW_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A callback that fails if the session may no longer acknowledge a recovery point.
pub type SessionCheck<'a> = &'a (dyn Fn() -> Result<(), Refusal> + Sync);

/// The assignment epoch and in-sync set with which this node last reconciled a replica.
type ReconciledWith = (Epoch, BTreeSet<MemberId>);

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct WorkerState {
    reconciled: BTreeMap<VmId, ReconciledWith>,
    failed_at: BTreeMap<VmId, Instant>,
}

impl Receiver {
    /// Commits the fully staged change set in `store`.
    ///
    /// Waits until each node of the in-sync set has staged it or has been removed from the set. Then applies it here
    /// and tells the other nodes to apply it. `staging_time` is how long staging took on this node.
    pub(crate) fn commit_staged(
        &self,
        assignment: (VmId, Epoch),
        store: &mut ReplicaStore,
        forwarder: &mut Forwarder,
        staging_time: Duration,
        check_session: SessionCheck<'_>,
    ) -> Result<Point, Refusal> {
        let log = store.staged_log();
        // A change set that is already being applied was staged by all nodes.
        let staging = log.as_ref().map(|log| forwarder.wait_for_copies(store, log, staging_time));
        if store.state().staged.is_some_and(|staged| staged.tip.is_part()) {
            // A copy that misses a batch still has every recovery point, so it stays in sync until the next point.
            check_session()?;
        } else {
            wait(self.prepare_acknowledgement(assignment, staging.as_ref(), check_session))?;
        }
        let point = self.apply_staged(assignment.0, store);
        self.replicas.refresh_stats(assignment.0, assignment.1, store);
        let point = point?;
        if let Some(log) = &log {
            forwarder.request_apply(log.set.tip);
        }
        let staged_on = staging.map(|staging| staging.staged_on).unwrap_or_default();
        Ok(Point { copies: self.copy_host_names(staged_on), ..point })
    }

    fn apply_staged(&self, vm: VmId, store: &mut ReplicaStore) -> Result<Point, Refusal> {
        self.replicas.retention.changes.count_staged(vm, store);
        let state = self.node.state();
        let settings = || self.node.state().resolved_settings();
        let primary = state.vm(vm).replica().map(|replica| replica.primary.clone());
        // Report progress while queued behind other replicas, so the wait is not mistaken for a stall.
        let pulse = self.replicas.progress_counter(vm);
        let limit = || {
            pulse.beat();
            settings().apply_vm_limit
        };
        let _permit = primary.map(|primary| self.apply_limiter.acquire(&primary, limit));
        store.set_disks_at_once(settings().apply_disk_limit);
        let point = store.commit()?;
        self.replicas.retention.record_commit(vm, store);
        self.replicas.retention.changes.end_comparison(vm, &point);
        Ok(point)
    }

    /// Returns the names of this node and `others`, ordered by member id.
    fn copy_host_names(&self, mut others: BTreeSet<MemberId>) -> Vec<NodeName> {
        let state = self.node.state();
        others.insert(self.node.me);
        others.iter().filter_map(|member| state.cluster.members.get(member)).map(|member| member.node.clone()).collect()
    }

    /// Commits the state changes needed before a recovery point is acknowledged: this node must be the replica host,
    /// and the in-sync set may contain only nodes that have the point.
    async fn prepare_acknowledgement(
        &self,
        (vm, epoch): (VmId, Epoch),
        staging: Option<&StagingOutcome>,
        check_session: SessionCheck<'_>,
    ) -> Result<(), Refusal> {
        check_session()?;
        let state = self.node.state();
        let Some(replica) = state.vm(vm).replica() else { return Err(Refusal::not_found("vm", &vm.to_string())) };
        if replica.seeding == Some(self.node.me) {
            self.node.proposer.commit(Command::Seeded { vm, epoch }).await?;
        } else if !replica.acknowledged {
            self.node.proposer.commit(Command::Acknowledged { vm, epoch }).await?;
        }
        if let Some(staging) = staging {
            let others = self.pending.required_copies(self.node.state().vm(vm).replica(), self.node.me);
            for member in others.difference(&staging.staged_on) {
                self.evict_copy(vm, epoch, *member, staging.failed_on.get(member)).await?;
            }
        }
        check_session()
    }

    /// Removes a copy from the in-sync set because it lacks the point that is about to be acknowledged.
    async fn evict_copy(&self, vm: VmId, epoch: Epoch, member: MemberId, why: Option<&Refusal>) -> Result<(), Refusal> {
        self.node.proposer.commit(Command::Leave { vm, epoch, member }).await?;
        let state = self.node.state();
        let (Some(replica), Some(host)) = (state.vm(vm).replica(), state.cluster.members.get(&member)) else {
            return Ok(());
        };
        let why = why.map_or_else(
            || "the latest changes were not sent to that host".to_owned(),
            |refusal| refusal.message.clone(),
        );
        let message = format!(
            "the second copy on {} of the replica of {} is out of sync: {why}; Landfall rebuilds the copy when a \
             host is available",
            host.node, replica.vm.name
        );
        self.node.events.record(Happening::warning("copy_lost", message).vm(vm).node(&host.node));
        Ok(())
    }

    /// Locks a session's store. Waits while it is frozen (closed to changes) for a new second copy. Blocks the thread.
    ///
    /// After [`COPY_TIMEOUT`] the store is thawed, and the joining node must repeat its final pass. During a replica
    /// transfer the store is returned still frozen.
    pub(crate) fn lock_when_thawed<'a>(&self, vm: VmId, store: &'a SharedStore) -> MutexGuard<'a, ReplicaStore> {
        let started_at = Instant::now();
        loop {
            let guard = wait(store.lock());
            let is_for_new_copy =
                || self.node.state().vm(vm).replica().is_some_and(|replica| replica.handover.is_none());
            if !guard.is_frozen() || !is_for_new_copy() {
                return guard;
            }
            if started_at.elapsed() >= COPY_TIMEOUT {
                guard.thaw();
                return guard;
            }
            drop(guard);
            wait(sleep(THAW_POLL_INTERVAL));
        }
    }

    /// Starts the worker that reconciles each replica assigned to this node with its second copies.
    pub fn start_worker(&self) {
        self.node.start_worker("held-replicas", Wake::on_commit(CHECK_INTERVAL), self, |this, worker_state| {
            Box::pin(this.sync_with_copies(worker_state))
        });
    }

    async fn sync_with_copies(&self, worker_state: &mut WorkerState) {
        let WorkerState { reconciled, failed_at } = worker_state;
        let state = self.node.state();
        let is_hosted_here = |replica: &Replica| {
            replica.host == self.node.me && replica.receiver() == self.node.me && replica.acknowledged
        };
        reconciled.retain(|vm, _| state.vms.replicas.get(vm).is_some_and(is_hosted_here));
        failed_at.retain(|_, at| at.elapsed() < RETRY_DELAY);
        for replica in state.vms.replicas.values().filter(|replica| is_hosted_here(replica)) {
            let (vm, current) = (replica.vm.id, (replica.epoch, replica.in_sync.clone()));
            if failed_at.contains_key(&vm) {
                continue;
            }
            let is_notified = !self.pending.take_unnotified(vm);
            if is_notified && reconciled.get(&vm) == Some(&current) {
                continue;
            }
            match self.reconcile_replica(replica).await {
                Ok(()) => drop(reconciled.insert(vm, current)),
                Err(refusal) => {
                    tracing::debug!(%vm, %refusal, "a replica on this host could not be brought up to date yet");
                    reconciled.remove(&vm);
                    failed_at.insert(vm, Instant::now());
                }
            }
        }
    }

    /// Commits the replica's fully staged change set, if any. Otherwise tells the second copies the newest recovery
    /// point.
    async fn reconcile_replica(&self, replica: &Replica) -> Result<(), Refusal> {
        let (this, vm, epoch) = (self.clone(), replica.vm.id, replica.epoch);
        let store = self.replicas.store(replica).await?;
        let mut store = Arc::clone(&store).lock_owned().await;
        blocking(move || {
            let Some(epochs) = store.epochs_at(epoch) else { return Ok(()) };
            store.take_up(&epochs)?;
            let mut forwarder = Forwarder::new(this.node.clone(), this.pending.clone(), vm, epochs);
            if store.state().staged_whole {
                let check_assigned = || this.check_assignment(vm, epoch);
                this.commit_staged((vm, epoch), &mut store, &mut forwarder, Duration::ZERO, &check_assigned).map(drop)
            } else if store.state().staged.is_some() || forwarder.sync_newest_point(&store) {
                // A change set that is still arriving will update the second copies itself.
                Ok(())
            } else {
                Err(Refusal::new(
                    Class::Unreachable,
                    codes::COPY_UNREACHABLE,
                    "a host with a copy of the replica is unreachable",
                )
                .remedy("check the hosts with `landfall node list`"))
            }
        })
        .await
    }

    /// Fails unless the replica of `vm` is assigned to this node at `epoch`. Does not check the sender.
    pub(crate) fn check_assignment(&self, vm: VmId, epoch: Epoch) -> Result<(), Refusal> {
        let state = self.node.state();
        let replica = state.vm(vm).replica().filter(|replica| replica.receiver() == self.node.me);
        if replica.is_some_and(|replica| replica.epoch == epoch) {
            return Ok(());
        }
        let message = format!("the replica's host assignment has changed (epoch {epoch} is not current on this host)");
        Err(Refusal::new(Class::Refused, Code::StaleEpoch.word(), message).field("epoch"))
    }
}
