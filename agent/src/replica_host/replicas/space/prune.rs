//! Keeps failed-over VMs running when disk space is low, by pruning their post-failover recovery points as a last
//! resort.
//!
//! Second copies keep those points because, unlike this node, they do not have the VM's live images.

use std::cmp::Reverse;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::display::format_size;
use landfall_proto::id::VmId;
use landfall_proto::model::Replica;
use landfall_proto::{Class, Code, Refusal};
use landfall_replica::folder::{OwnPoints, ReplicaStore};
use landfall_store::State;
use tokio::time::{sleep, timeout};

use super::Space;
use super::journals::{IfTooSmall, PruneFor};
use crate::decide::replica_host::reserve;
use crate::node::workers::blocking::blocking;

/// How often free space is measured, and how long to wait for a locked store.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Space {
    /// Monitors the free space of the VMs failed over to this node, and prunes points as needed. Never returns.
    pub(crate) async fn monitor_guest_space(&self) {
        let mut states = self.node.consensus.watch_state();
        while states.wait_for(|state| !self.prunable_replicas(state).is_empty()).await.is_ok() {
            sleep(CHECK_INTERVAL).await;
            let this = self.clone();
            let low_on_space = blocking(move || {
                let mut replicas = this.prunable_replicas(&this.node.state());
                replicas.retain(|replica| this.unmet_free_minimum(replica).is_some());
                Ok(replicas)
            });
            let mut candidates = Vec::new();
            for replica in low_on_space.await.unwrap_or_default() {
                let surplus = self.with_store(&replica, |_, _, store, prunable| store.surplus(prunable)).await;
                candidates.extend(surplus.map(|surplus| (surplus.bytes, replica)));
            }
            // The largest first, so that the fewest VMs lose their points.
            candidates.sort_by_key(|(bytes, _)| Reverse(*bytes));
            for (_, replica) in candidates {
                // Prune one VM per iteration, because some file systems report freed space only later.
                if self.with_store(&replica, Self::prune_for_guest).await == Some(true) {
                    break;
                }
            }
        }
        std::future::pending().await
    }

    fn prunable_replicas(&self, state: &State) -> Vec<Replica> {
        let prunable = state.failovers().filter(|vm| self.prunable_points(state, vm.id).is_some());
        prunable.filter_map(|vm| vm.replica().cloned()).collect()
    }

    /// Returns the post-failover points of `vm` that may be pruned here. Returns `None` while a site operation or a
    /// restart may be about to use one of them.
    fn prunable_points(&self, state: &State, vm: VmId) -> Option<OwnPoints> {
        let is_here = state.vm(vm).replica()?.host == self.node.me && state.vm(vm).makes_own_points();
        // Pruning is allowed during failback rounds, which may take days and can restart from any point.
        let is_in_rounds = state.vm(vm).outbound().is_some() && state.vm(vm).stops_for_failback().is_none();
        let is_moving = (state.runs.run_of(vm).is_some() && !is_in_rounds) || state.vm(vm).planned_restart().is_some();
        let fork = state.vm(vm).fork().filter(|_| is_here && !is_moving)?;
        Some(OwnPoints { first: fork.first, fork: fork.number, start: fork.from })
    }

    /// Returns the minimum free space for the guest of `replica`, if less than that is free. Performs blocking I/O.
    fn unmet_free_minimum(&self, replica: &Replica) -> Option<u64> {
        let balance = self.space_balance(replica)?;
        let minimum =
            reserve::critical_threshold(&self.node.state().resolved_settings(), balance.total).max(balance.kept);
        (balance.free < minimum).then_some(minimum)
    }

    /// Runs `work` on the locked store. Returns `None` if the store is busy, pruning is not allowed, or `work` fails.
    async fn with_store<T: Send + 'static>(
        &self,
        replica: &Replica,
        work: fn(&Self, &Replica, &mut ReplicaStore, OwnPoints) -> Result<T, Refusal>,
    ) -> Option<T> {
        let vm = replica.vm.id;
        let mut store = timeout(CHECK_INTERVAL, self.stores.store(replica).await.ok()?.lock_owned()).await.ok()?;
        let prunable = self.prunable_points(&self.node.state(), vm).filter(|prunable| store.has_fork(prunable.fork))?;
        let this = self.clone();
        let replica = replica.clone();
        let result = blocking(move || work(&this, &replica, &mut store, prunable)).await;
        result.inspect_err(|refusal| tracing::warn!(%vm, %refusal, "failed to prune recovery points to free disk space for a failed-over VM")).ok()
    }

    /// Frees disk space for a failed-over VM. Returns true if recovery points were deleted. Performs blocking I/O.
    fn prune_for_guest(
        &self,
        replica: &Replica,
        store: &mut ReplicaStore,
        prunable: OwnPoints,
    ) -> Result<bool, Refusal> {
        let vm = replica.vm.id;
        // First prune rewind journals, then the batches of an unfinished transfer.
        self.prune_journals(replica, PruneFor::Stored, IfTooSmall::Remove, |_| 1);
        if self.unmet_free_minimum(replica).is_some() {
            store.drop_parts()?;
        }
        let surplus = store.surplus(prunable)?;
        if !self.unmet_free_minimum(replica).is_some_and(|minimum| reserve::is_worth_pruning(surplus.bytes, minimum)) {
            return Ok(false);
        }
        let outcome = store.give_way(prunable);
        self.stores.refresh_stats(vm, replica.epoch, store);
        // Raise the alert if the points are gone from the manifest, even if a later step failed.
        if store.last_part().is_some() || surplus.points.iter().any(|point| store.manifest().point(*point).is_some()) {
            return outcome.map(|_| false);
        }
        let message = format!(
            "storage on {} is nearly full; to keep {} running, Landfall deleted {} of recovery points created \
             since the VM's failover",
            self.node.name,
            replica.vm.name,
            format_size(surplus.bytes)
        );
        self.node.events.record(Happening::critical("points_gave_way", message.clone()).vm(vm).node(&self.node.name));
        // The data needs space twice: as a staged change set and as a recovery point.
        let needed = surplus.bytes.saturating_mul(2);
        let remedy = format!(
            "add disk space, or run `landfall storage list` to see what uses it. Recovery points resume once {} \
             is free in addition to the failover reserve",
            format_size(needed)
        );
        let refusal = Refusal::new(Class::Failed, Code::DiskFull.word(), message).field("failover_reserve");
        self.record_pruned_fork(vm, prunable.fork, needed, refusal.remedy(remedy));
        outcome.map(|_| true)
    }
}
