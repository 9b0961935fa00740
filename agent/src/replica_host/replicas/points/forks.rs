//! Applies a replica's committed fork to the copy on this node.
//!
//! A *fork* lists an older recovery point again as the newest, so that later change sets build on it. See
//! `store/src/state/forks.rs`.

use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::message::control::{HolderFigures, Point};
use landfall_proto::message::rewind::Which;
use landfall_proto::model::{PointName, Replica};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::ReplicaStore;
use landfall_replica::folder::leftover::manifest_of;
use landfall_replica::internal::relist;
use landfall_store::State;
use landfall_store::internal::{is_relisting, may_have_journal};
use tokio::sync::OwnedMutexGuard;

use crate::codes;
use crate::decide::vms::next_step::lost_images_remedy;
use crate::node::blocking::blocking;
use crate::node::{member_view, rewind, rpc};
use crate::replica_host::replicas::Replicas;

/// The timeout for asking the replica host whether it has lost a failed-over VM. Shorter than the callers' timeouts.
const HOLDER_DEADLINE: Duration = Duration::from_millis(700);

/// Removes the recovery points of a cancelled failover from `points`, until the fork back to the primary's last point.
pub(in crate::replica_host::replicas) fn hide_cancelled(state: &State, vm: VmId, points: &mut Vec<Point>) {
    if state.must_fork_back(vm) && points.iter().any(|point| !state.is_own_point(vm, point.sequence)) {
        points.retain(|point| !state.is_own_point(vm, point.sequence));
    }
}

impl Replicas {
    /// Applies the latest committed fork to `store`, if it is not applied yet. Performs blocking I/O.
    pub(crate) fn apply_fork(&self, replica: &Replica, store: &mut ReplicaStore) -> Result<(), Refusal> {
        let vm = replica.vm.id;
        let fork = self.node.state().fork_of(vm).filter(|fork| !store.has_fork(fork.number));
        // A node that is receiving a new full copy has no earlier point to fork from.
        let Some(fork) = fork.filter(|_| replica.seeding.is_none()) else { return Ok(()) };
        let result = match is_relisting(&fork) {
            // A copy that lacks the restored point gets the restored blocks from the primary instead.
            true => relist(store, fork.from, fork.number, fork.at)
                .or_else(|why| if why.class == Class::NotFound { Ok(()) } else { Err(why) }),
            false => store.fork(fork.from, fork.number),
        };
        self.refresh_stats(vm, replica.epoch, store);
        result
    }

    /// Locks the store of `replica` and applies any pending fork.
    pub(crate) async fn lock_with_fork(&self, replica: &Replica) -> Result<OwnedMutexGuard<ReplicaStore>, Refusal> {
        let mut store = self.store(replica).await?.lock_owned().await;
        let (this, replica) = (self.clone(), replica.clone());
        blocking(move || this.apply_fork(&replica, &mut store).map(|()| store)).await
    }

    /// Replaces the remedy of a "replica missing" error for a failed-over VM, whose writes the primary cannot resend.
    pub(in crate::replica_host::replicas) fn with_failover_remedy(&self, replica: &Replica, why: Refusal) -> Refusal {
        let state = self.node.state();
        let runs_here = replica.holder == self.node.me && state.vm(replica.vm.id).is_failed_over();
        if runs_here && why.code == codes::REPLICA_MISSING {
            why.remedy(lost_images_remedy(&state, replica.vm.id))
        } else {
            why
        }
    }

    /// Returns the statistics of this node's out-of-sync copy of a failed-over VM, if the replica host is unreachable
    /// or has lost the VM's images.
    pub(in crate::replica_host::replicas) async fn stale_copy_stats(
        &self,
        state: &State,
        replica: &Replica,
    ) -> Option<HolderFigures> {
        let vm = replica.vm.id;
        let folder = self.folder(&replica.storage, vm).ok().filter(|_| state.vm(vm).is_failed_over())?;
        blocking(move || Ok(manifest_of(&folder, vm))).await.ok()??;
        if member_view::liveness(&self.node).get(&replica.holder) == Some(&true) {
            let run = rpc::run(vm).try_ask_member(&self.node, replica.holder, HOLDER_DEADLINE).await??;
            run.fault.filter(|fault| fault.code == codes::RUN_LOST)?;
        }
        let store = self.store(replica).await.ok()?;
        self.refresh_stats(vm, replica.epoch, &*store.lock().await);
        let stats = self.cached_stats(vm, replica.epoch);
        if !self.node.state().replicas.get(&vm).is_some_and(|current| current.is_kept_at(self.node.me)) {
            self.close(vm).await;
        }
        stats
    }

    /// If `point` is a rewind point (tick), builds a recovery point from it here. Errors are ignored, and surface when
    /// the point is used.
    pub(crate) async fn materialize_if_tick(&self, vm: VmId, point: PointName) {
        if may_have_journal(&self.node.state(), vm) {
            let which = Which::Number(point.sequence);
            drop(rewind::build_point(which, |_| self.materialize_point(vm, which)).await);
        }
    }
}
