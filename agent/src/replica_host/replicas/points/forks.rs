//! Every copy of a replica follows its committed fork. See `store/src/state/forks.rs`.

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
use landfall_store::internal::is_relisting;
use tokio::sync::OwnedMutexGuard;

use crate::codes;
use crate::decide::vms::next_step::without_images;
use crate::node::blocking::blocking;
use crate::node::{member_view, question, rewind};
use crate::replica_host::replicas::Replicas;

/// How long the holder may take to say whether it has lost a run: less than whoever asks this node waits.
const HOLDER_DEADLINE: Duration = Duration::from_millis(700);

/// Takes the points of a cancelled failover off the list of `vm`, until the primary's last point is the newest again.
pub(in crate::replica_host::replicas) fn hide_cancelled(state: &State, vm: VmId, points: &mut Vec<Point>) {
    if state.must_fork_back(vm) && points.iter().any(|point| !state.is_own_point(vm, point.sequence)) {
        points.retain(|point| !state.is_own_point(vm, point.sequence));
    }
}

impl Replicas {
    /// Makes the latest fork in `store`, unless it is made. Blocks.
    pub(crate) fn follow_fork(&self, replica: &Replica, store: &mut ReplicaStore) -> Result<(), Refusal> {
        let vm = replica.vm.id;
        let fork = self.node.state().fork_of(vm).filter(|fork| !store.has_fork(fork.number));
        // A node that is being filled has none of the earlier points.
        let Some(fork) = fork.filter(|_| replica.seeding.is_none()) else { return Ok(()) };
        let made = match is_relisting(&fork) {
            // A copy that lacks the target gets the restored blocks from the primary instead.
            true => relist(store, fork.from, fork.number, fork.at)
                .or_else(|why| if why.class == Class::NotFound { Ok(()) } else { Err(why) }),
            false => store.fork(fork.from, fork.number),
        };
        self.record(vm, replica.epoch, store);
        made
    }

    /// The store of `replica`, which has followed its fork.
    pub(crate) async fn forked(&self, replica: &Replica) -> Result<OwnedMutexGuard<ReplicaStore>, Refusal> {
        let mut store = self.store(replica).await?.lock_owned().await;
        let (this, replica) = (self.clone(), replica.clone());
        blocking(move || this.follow_fork(&replica, &mut store).map(|()| store)).await
    }

    /// `why` the store of `replica` does not open. Its primary cannot send again what a failed-over VM has written.
    pub(in crate::replica_host::replicas) fn advise(&self, replica: &Replica, why: Refusal) -> Refusal {
        let state = self.node.state();
        let runs_here = replica.holder == self.node.me && state.vm(replica.vm.id).is_failed_over();
        if runs_here && why.code == codes::REPLICA_MISSING {
            why.remedy(without_images(&state, replica.vm.id))
        } else {
            why
        }
    }

    /// What this node still has of a failed-over VM whose run may be lost, although it has left the in-sync set.
    pub(in crate::replica_host::replicas) async fn older_copy(
        &self,
        state: &State,
        replica: &Replica,
    ) -> Option<HolderFigures> {
        let vm = replica.vm.id;
        let folder = self.folder(&replica.storage, vm).ok().filter(|_| state.vm(vm).is_failed_over())?;
        blocking(move || Ok(manifest_of(&folder, vm))).await.ok()??;
        if member_view::live(&self.node).get(&replica.holder) == Some(&true) {
            let run = question::run(vm).answer_of(&self.node, replica.holder, HOLDER_DEADLINE).await??;
            run.fault.filter(|fault| fault.code == codes::RUN_LOST)?;
        }
        let store = self.store(replica).await.ok()?;
        self.record(vm, replica.epoch, &*store.lock().await);
        let figures = self.known(vm, replica.epoch);
        if !self.node.state().replicas.get(&vm).is_some_and(|now| now.is_kept_at(self.node.me)) {
            self.close(vm).await;
        }
        figures
    }

    /// Lists `point` here too, if it is a tick that only the holder has made. Whoever needs it finds out if that fails.
    pub(crate) async fn make_if_tick(&self, vm: VmId, point: PointName) {
        if self.node.state().rewind_span().is_some() {
            let which = Which::Number(point.sequence);
            drop(rewind::made(which, |_| self.make_point(vm, which)).await);
        }
    }
}
