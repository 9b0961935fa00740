//! The holder's part: the conditions for listing and acknowledging a point (R13).
//!
//! A fully staged change set may have been acknowledged, by this node or the previous holder. So a new holder first
//! completes it in the whole in-sync set, even if the primary asks for nothing. A failover then finds it listed.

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

use super::COPY_PATIENCE;
use super::passing::{Gathered, Passing};
use crate::codes;
use crate::node::blocking::blocking;
use crate::node::workers::Wake;
use crate::replica_host::receive::Receiver;
use crate::replica_host::replicas::SharedStore;

/// How often replicas that this node has just come to hold are checked although no change was reported.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The pause after a failed check: each check may keep a sender waiting while a copy does not answer.
const REST: Duration = Duration::from_secs(2);

/// How often a session checks whether a joining node has got the last part of its copy.
const THAW_CHECK: Duration = Duration::from_millis(5);

/// Whether a point may be acknowledged as far as its sender is concerned.
pub type Allowed<'a> = &'a (dyn Fn() -> Result<(), Refusal> + Sync);

/// The assignment and the members with which this node last reconciled a replica.
type Settled = (Epoch, BTreeSet<MemberId>);

/// What the worker remembers between its steps.
#[derive(Default)]
struct Memory {
    settled: BTreeMap<VmId, Settled>,
    failed: BTreeMap<VmId, Instant>,
}

impl Receiver {
    /// Completes the fully staged change set in `store`. Once each node of the in-sync set has it or has left the set
    /// by commit, it is applied and listed here, and the others are asked to follow. `own` is the local staging time.
    pub(crate) fn complete(
        &self,
        of: (VmId, Epoch),
        store: &mut ReplicaStore,
        passing: &mut Passing,
        own: Duration,
        allowed: Allowed<'_>,
    ) -> Result<Point, Refusal> {
        let log = store.staged_log();
        // A change set that is already being applied was staged by all nodes.
        let gathered = log.as_ref().map(|log| passing.gather(store, log, own));
        if store.state().staged.is_some_and(|staged| staged.tip.is_part()) {
            // A copy that lacks a part still has every point, and leaves the set only with the next one.
            allowed()?;
        } else {
            wait(self.claim_point(of, gathered.as_ref(), allowed))?;
        }
        let point = self.apply_staged(of.0, store);
        self.replicas.record(of.0, of.1, store);
        let point = point?;
        if let Some(log) = &log {
            passing.apply(log.set.tip);
        }
        let have = gathered.map(|gathered| gathered.have).unwrap_or_default();
        Ok(Point { copies: self.named(have), ..point })
    }

    fn apply_staged(&self, vm: VmId, store: &mut ReplicaStore) -> Result<Point, Refusal> {
        let state = self.node.state();
        let settings = || self.node.state().resolved_settings();
        let primary = state.replicas.get(&vm).map(|replica| replica.primary.clone());
        // Waiting behind other replicas is no stall.
        let pulse = self.replicas.pulse(vm);
        let limit = || {
            pulse.beat();
            settings().apply_vm_limit
        };
        let _place = primary.map(|primary| self.applying.enter(&primary, limit));
        store.set_disks_at_once(settings().apply_disk_limit);
        let point = store.commit()?;
        self.replicas.listed(vm, store);
        Ok(point)
    }

    /// The names of this node and `others`, by their ids.
    fn named(&self, mut others: BTreeSet<MemberId>) -> Vec<NodeName> {
        let state = self.node.state();
        others.insert(self.node.me);
        others.iter().filter_map(|member| state.members.get(member)).map(|member| member.node.clone()).collect()
    }

    /// Ensures, by a commit if needed, that a point may be acknowledged: this node is the holder, and every node that
    /// counts as in sync has the point.
    async fn claim_point(
        &self,
        (vm, epoch): (VmId, Epoch),
        gathered: Option<&Gathered>,
        allowed: Allowed<'_>,
    ) -> Result<(), Refusal> {
        allowed()?;
        let state = self.node.state();
        let Some(replica) = state.replicas.get(&vm) else { return Err(Refusal::not_found("vm", &vm.to_string())) };
        if replica.seeding == Some(self.node.me) {
            self.node.proposer.commit(Command::Seeded { vm, epoch }).await?;
        } else if !replica.acknowledged {
            self.node.proposer.commit(Command::Acknowledged { vm, epoch }).await?;
        }
        if let Some(gathered) = gathered {
            let others = self.pending.others(self.node.state().replicas.get(&vm), self.node.me);
            for member in others.difference(&gathered.have) {
                self.leave(vm, epoch, *member, gathered.lost.get(member)).await?;
            }
        }
        allowed()
    }

    /// Removes a copy from the in-sync set because it lacks the point that is about to be acknowledged.
    async fn leave(&self, vm: VmId, epoch: Epoch, member: MemberId, why: Option<&Refusal>) -> Result<(), Refusal> {
        self.node.proposer.commit(Command::Leave { vm, epoch, member }).await?;
        let state = self.node.state();
        let (Some(replica), Some(lost)) = (state.replicas.get(&vm), state.members.get(&member)) else { return Ok(()) };
        let why = why.map_or_else(
            || "the latest changes were not sent to that host".to_owned(),
            |refusal| refusal.message.clone(),
        );
        let message =
            format!("the second copy on {} of the replica of {} is out of sync: {why}", lost.node, replica.vm.name);
        self.node.events.record(Happening::warning("copy_lost", message).vm(vm).node(&lost.node));
        Ok(())
    }

    /// The store of an admitted session, once no other node has frozen it. A node that joins the in-sync set freezes it
    /// for the last part of its copy, and must restart that part after [`COPY_PATIENCE`]. A replica transfer is not cut
    /// short.
    pub(crate) fn thawed<'a>(&self, vm: VmId, store: &'a SharedStore) -> MutexGuard<'a, ReplicaStore> {
        let begun = Instant::now();
        loop {
            let locked = wait(store.lock());
            let joins = || self.node.state().replicas.get(&vm).is_some_and(|replica| replica.handover.is_none());
            if !locked.is_frozen() || !joins() {
                return locked;
            }
            if begun.elapsed() >= COPY_PATIENCE {
                locked.thaw();
                return locked;
            }
            drop(locked);
            wait(sleep(THAW_CHECK));
        }
    }

    /// Reconciles each replica that this node comes to hold.
    pub fn start_worker(&self) {
        self.node.start_worker("held-replicas", Wake::on_commit(CHECK_INTERVAL), self, |this, memory| {
            Box::pin(this.reconcile_held(memory))
        });
    }

    async fn reconcile_held(&self, memory: &mut Memory) {
        let Memory { settled, failed } = memory;
        let state = self.node.state();
        let holds = |replica: &Replica| {
            replica.holder == self.node.me && replica.receiver() == self.node.me && replica.acknowledged
        };
        settled.retain(|vm, _| state.replicas.get(vm).is_some_and(holds));
        failed.retain(|_, at| at.elapsed() < REST);
        for replica in state.replicas.values().filter(|replica| holds(replica)) {
            let (vm, now) = (replica.vm.id, (replica.epoch, replica.in_sync.clone()));
            if failed.contains_key(&vm) {
                continue;
            }
            let is_notified = !self.pending.take_unnotified(vm);
            if is_notified && settled.get(&vm) == Some(&now) {
                continue;
            }
            match self.reconcile_one(replica).await {
                Ok(()) => drop(settled.insert(vm, now)),
                Err(refusal) => {
                    tracing::debug!(%vm, %refusal, "a replica on this host could not be brought up to date yet");
                    settled.remove(&vm);
                    failed.insert(vm, Instant::now());
                }
            }
        }
    }

    /// Completes what is staged of a replica that this node holds, or has the other copies list what is listed here.
    async fn reconcile_one(&self, replica: &Replica) -> Result<(), Refusal> {
        let (this, vm, epoch) = (self.clone(), replica.vm.id, replica.epoch);
        let store = self.replicas.store(replica).await?;
        let mut store = Arc::clone(&store).lock_owned().await;
        blocking(move || {
            let Some(epochs) = store.epochs_at(epoch) else { return Ok(()) };
            store.take_up(&epochs)?;
            let mut passing = Passing::new(this.node.clone(), this.pending.clone(), vm, epochs);
            if store.state().staged_whole {
                let mine = || this.holds(vm, epoch);
                this.complete((vm, epoch), &mut store, &mut passing, Duration::ZERO, &mine).map(drop)
            } else if store.state().staged.is_some() || passing.tell(&store) {
                // A change set that is under way notifies them.
                Ok(())
            } else {
                Err(Refusal::new(
                    Class::Unreachable,
                    codes::COPY_UNREACHABLE,
                    "a host with a copy of the replica is unreachable",
                ))
            }
        })
        .await
    }

    /// Whether this node holds the replica at that assignment, no matter which node sends it.
    pub(crate) fn holds(&self, vm: VmId, epoch: Epoch) -> Result<(), Refusal> {
        let state = self.node.state();
        let replica = state.replicas.get(&vm).filter(|replica| replica.receiver() == self.node.me);
        if replica.is_some_and(|replica| replica.epoch == epoch) {
            return Ok(());
        }
        let message = format!("the replica's host assignment has changed (epoch {epoch} is not current on this host)");
        Err(Refusal::new(Class::Refused, Code::StaleEpoch.word(), message).field("epoch"))
    }
}
