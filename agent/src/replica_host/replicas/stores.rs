//! Opens and closes the stores of this node's replicas, tracks who uses them, and applies committed forks.
//!
//! A *fork* lists an older recovery point again as the newest, so that later change sets build on it. See
//! `store/src/state/vms/history/ancestry.rs`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{Epoch, StorageName, VmId};
use landfall_proto::message::control::{ReplicaFigures, Traffic};
use landfall_proto::message::rewind::Which;
use landfall_proto::model::{PointName, Replica};
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::fold_counter::FoldCounter;
use landfall_replica::folder::layout::Pulse;
use landfall_replica::folder::leftover::{self, manifest_of};
use landfall_replica::folder::reclaim::count_folds;
use landfall_replica::folder::{Manifest, ReplicaStore};
use landfall_store::State;
use landfall_store::state::is_relisting;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep, timeout};

use super::locations::Locations;
use super::retention::Retention;
use super::retention::holds::StorePolicy;
use super::statistics::Statistics;
use super::stored::take_imported;
use crate::codes;
use crate::decide::vms::next_step::lost_images_remedy;
use crate::node::workers::blocking::blocking;
use crate::node::{Node, members::member_view, network::rpc};

/// How long the VM service may take to register a replica.
pub(super) const REGISTER_DEADLINE: Duration = Duration::from_secs(10);

/// How often to retry opening a replica. Short, so that a file system that is mounted late is noticed soon.
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);

/// How long `close_all` waits for disk work to finish. Enough to apply a change set of a few hundred MiB.
const CLOSE_DEADLINE: Duration = Duration::from_secs(5);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The timeout for asking the replica host whether it has lost a failed-over VM. Shorter than the callers' timeouts.
const REPLICA_HOST_DEADLINE: Duration = Duration::from_millis(700);

/// A replica's store, shared behind an async mutex.
pub type SharedStore = Arc<AsyncMutex<ReplicaStore>>;

pub(super) type ReplayOutcome = watch::Receiver<Option<Result<(), Refusal>>>;

/// The open stores of this node, and the stages that a store needs.
pub struct Stores {
    pub(crate) node: Node,
    pub(crate) locations: Locations,
    pub(crate) retention: Retention,
    pub(crate) statistics: Statistics,
    pub(super) open: AsyncMutex<BTreeMap<VmId, SharedStore>>,
    /// The guard shared by the readers of each replica's files, such as exports, restores and verifications.
    readers: Mutex<BTreeMap<VmId, ReadGuard>>,
    /// The running or finished replay of each replica, kept until a request collects the outcome or the store closes.
    pub(super) replays: Mutex<BTreeMap<VmId, (Which, ReplayOutcome)>>,
    progress_counters: Mutex<BTreeMap<VmId, Pulse>>,
    fold_counter: FoldCounter,
}

impl Stores {
    pub(super) fn new(node: Node) -> Self {
        let locations = Locations::new(node.clone());
        let retention = Retention::new(node.clone());
        let statistics = Statistics::new(node.clone(), retention.arrival_times.clone());
        let (open, readers, replays, progress_counters, fold_counter) = Default::default();
        Self { node, locations, retention, statistics, open, readers, replays, progress_counters, fold_counter }
    }

    /// Returns the folder of the replica of `vm`, whose record names `storage`.
    pub fn folder(&self, storage: &StorageName, vm: VmId) -> Result<PathBuf, Refusal> {
        self.locations.folder(storage, vm)
    }

    pub(crate) async fn find_replica(&self, vm: VmId) -> Result<Replica, Refusal> {
        self.locations.find_replica(vm).await
    }

    /// Caches the state of `store` for `stats`.
    pub fn refresh_stats(&self, vm: VmId, epoch: Epoch, store: &ReplicaStore) {
        self.statistics.refresh_stats(vm, epoch, store);
    }

    /// Returns the store of a replica, opening it if necessary. Opening completes work that a crash interrupted.
    pub async fn store(&self, replica: &Replica) -> Result<SharedStore, Refusal> {
        let vm = replica.vm.id;
        let mut open = self.open.lock().await;
        if self.locations.forget_former_if_moved(replica) {
            open.remove(&vm);
        }
        if let Some(store) = open.get(&vm) {
            return Ok(Arc::clone(store));
        }
        let store = match self.open_store(replica).await {
            Ok(store) => store,
            Err(why) => {
                let why = self.with_failover_remedy(replica, self.locations.with_found_files(replica, why).await);
                self.statistics.record_open_error(vm, &why);
                return Err(why);
            }
        };
        self.statistics.open_errors.lock().remove(&vm);
        let store = Arc::new(AsyncMutex::new(store));
        open.insert(vm, Arc::clone(&store));
        Ok(store)
    }

    /// Runs `change` on the locked store on a blocking thread. If it succeeds, refreshes the replica's statistics.
    pub(crate) async fn change_store<T: Send + 'static>(
        &self,
        replica: &Replica,
        change: impl FnOnce(&mut ReplicaStore) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let mut store = self.store(replica).await?.lock_owned().await;
        let (result, store) = blocking(move || Ok((change(&mut store)?, store))).await?;
        self.refresh_stats(replica.vm.id, replica.epoch, &store);
        Ok(result)
    }

    async fn open_store(&self, replica: &Replica) -> Result<ReplicaStore, Refusal> {
        let (vm, folder) = (replica.vm.id, self.folder(&replica.storage, replica.vm.id)?);
        let acknowledged = self.has_acknowledged(replica);
        let policy = Arc::new(StorePolicy::new(&self.retention, vm, self.progress_counter(vm)));
        let (fold_counter, node) = (self.fold_counter.clone(), self.node.clone());
        blocking(move || {
            take_imported(&node, &folder, vm)?;
            let open = if acknowledged { ReplicaStore::open_acknowledged } else { ReplicaStore::open_wanted };
            let mut store = open(&folder, vm, policy.clone())?;
            count_folds(&mut store, fold_counter);
            _ = policy.newest_at_open.set(store.manifest().newest().map_or(0, |newest| newest.sequence));
            Ok(store)
        })
        .await
    }

    /// Replaces the remedy of a "replica missing" error for a failed-over VM, whose writes the primary cannot resend.
    fn with_failover_remedy(&self, replica: &Replica, why: Refusal) -> Refusal {
        let state = self.node.state();
        let runs_here = replica.host == self.node.me && state.vm(replica.vm.id).is_failed_over();
        if runs_here && why.code == codes::REPLICA_MISSING {
            why.remedy(lost_images_remedy(&state, replica.vm.id))
        } else {
            why
        }
    }

    /// Returns the progress counter that long operations on the store of `vm` increment.
    pub fn progress_counter(&self, vm: VmId) -> Pulse {
        self.progress_counters.lock().entry(vm).or_default().clone()
    }

    /// Returns the value of the progress counter of `vm`, or 0 if the VM has none.
    pub fn progress_count(&self, vm: VmId) -> u64 {
        self.progress_counters.lock().get(&vm).map_or(0, Pulse::beats)
    }

    /// Returns true if, according to the committed state, this node must have an acknowledged point of `replica`.
    pub(super) fn has_acknowledged(&self, replica: &Replica) -> bool {
        replica.acknowledged && replica.seeding.is_none() && replica.in_sync.contains(&self.node.me)
    }

    /// Returns true if `replica` failed to open and still fails. Retries at most once per `REOPEN_INTERVAL`.
    pub(super) async fn still_fails_to_open(&self, replica: &Replica) -> bool {
        let Some(tried_at) = self.statistics.open_errors.lock().get(&replica.vm.id).map(|(at, _)| *at) else {
            return false;
        };
        if self.node.outside.clock.now().since(tried_at) < REOPEN_INTERVAL {
            return true;
        }
        match timeout(REGISTER_DEADLINE, self.store(replica)).await {
            Ok(Ok(store)) => {
                self.refresh_stats(replica.vm.id, replica.epoch, &*store.lock().await);
                false
            }
            Ok(Err(_)) | Err(_) => true,
        }
    }

    /// Closes the store of `vm` and drops its cached state. Does not delete any files.
    pub async fn close(&self, vm: VmId) {
        self.open.lock().await.remove(&vm);
        self.statistics.forget(vm);
        self.progress_counters.lock().remove(&vm);
        self.locations.forget_former(vm);
        self.retention.forget(vm);
        self.replays.lock().remove(&vm);
    }

    /// Returns true if the store of `vm` is open.
    pub(crate) async fn is_open(&self, vm: VmId) -> bool {
        self.open.lock().await.contains_key(&vm)
    }

    /// Closes the store of `vm`, and keeps it closed while `replace` exchanges its folder.
    pub(crate) async fn while_closed<T: Send + 'static>(
        &self,
        vm: VmId,
        replace: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        self.close(vm).await;
        let mut open = self.open.lock().await;
        open.remove(&vm);
        blocking(replace).await
    }

    /// Closes every store once its current work ends, so that the stores are unlocked if the node restarts in this
    /// process. Waits at most five seconds; a store that is still busy closes later.
    pub async fn close_all(&self) {
        let open = std::mem::take(&mut *self.open.lock().await);
        let until = Instant::now() + CLOSE_DEADLINE;
        for store in open.into_values() {
            while Arc::strong_count(&store) > 1 && Instant::now() < until {
                sleep(CLOSE_POLL_INTERVAL).await;
            }
        }
    }

    /// Records that the open `store` of `replica` has switched to the location `storage`.
    pub(crate) fn record_switch(&self, replica: &Replica, storage: StorageName, store: &mut ReplicaStore) {
        self.locations.set_location(replica.vm.id, storage);
        count_folds(store, self.fold_counter.clone());
        self.refresh_stats(replica.vm.id, replica.epoch, store);
    }

    /// Applies the latest committed fork to `store`, if it is not applied yet. Performs blocking I/O.
    pub(crate) fn apply_fork(&self, replica: &Replica, store: &mut ReplicaStore) -> Result<(), Refusal> {
        let vm = replica.vm.id;
        let fork = self.node.state().vm(vm).fork().filter(|fork| !store.has_fork(fork.number));
        // A node that is receiving a new full copy has no earlier point to fork from.
        let Some(fork) = fork.filter(|_| replica.seeding.is_none()) else { return Ok(()) };
        let result = match is_relisting(&fork) {
            // A copy that lacks the restored point gets the restored blocks from the primary instead.
            true => store
                .fork_at(fork.from, fork.number, &[], Some(fork.at))
                .or_else(|why| if why.class == Class::NotFound { Ok(()) } else { Err(why) }),
            false => store.fork(fork.from, fork.number),
        };
        self.refresh_stats(vm, replica.epoch, store);
        result
    }

    /// Locks the store of `replica` and applies any pending fork.
    pub(crate) async fn lock_with_fork(
        self: &Arc<Self>,
        replica: &Replica,
    ) -> Result<OwnedMutexGuard<ReplicaStore>, Refusal> {
        let mut store = self.store(replica).await?.lock_owned().await;
        let (this, replica) = (Arc::clone(self), replica.clone());
        blocking(move || this.apply_fork(&replica, &mut store).map(|()| store)).await
    }

    /// Returns the recovery points, traffic and errors of this node's copy of a replica. Opens the store if necessary.
    pub async fn stats(self: &Arc<Self>, vm: VmId) -> Option<ReplicaFigures> {
        let state = self.node.state();
        let replica = state.vm(vm).replica()?;
        if !replica.is_kept_at(self.node.me) {
            return self.stale_copy_stats(&state, replica).await;
        }
        if replica.receiver() == self.node.me {
            self.statistics.wait_for_commit(vm).await;
        }
        if let Some((_, refusal)) = self.statistics.open_errors.lock().get(&vm) {
            return Some(error_stats(replica.epoch, refusal));
        }
        // A fork makes an older point the newest. Bypass the cache until a committed fork is applied here, because the
        // newest cached point may be the wrong one to use.
        let has_fork = |stats: &ReplicaFigures| {
            let newest = stats.points.last().map_or(u64::MAX, |point| point.sequence);
            state.vm(vm).fork().is_none_or(|fork| fork.run.is_some() || is_relisting(&fork) || newest >= fork.number)
        };
        if let Some(stats) = self.statistics.cached_stats(vm, replica.epoch).filter(has_fork) {
            return Some(stats);
        }
        match self.lock_with_fork(replica).await {
            Ok(store) => self.refresh_stats(vm, replica.epoch, &store),
            Err(refusal) => return Some(error_stats(replica.epoch, &refusal)),
        }
        self.statistics.cached_stats(vm, replica.epoch)
    }

    /// Returns the statistics of this node's out-of-sync copy of a failed-over VM, if the replica host is unreachable
    /// or has lost the VM's images.
    async fn stale_copy_stats(&self, state: &State, replica: &Replica) -> Option<ReplicaFigures> {
        let vm = replica.vm.id;
        let folder = self.folder(&replica.storage, vm).ok().filter(|_| state.vm(vm).is_failed_over())?;
        blocking(move || Ok(manifest_of(&folder, vm))).await.ok()??;
        if member_view::liveness(&self.node).get(&replica.host) == Some(&true) {
            let run = rpc::run(vm).try_ask_member(&self.node, replica.host, REPLICA_HOST_DEADLINE).await??;
            run.fault.filter(|fault| fault.code == codes::RUN_LOST)?;
        }
        let store = self.store(replica).await.ok()?;
        self.refresh_stats(vm, replica.epoch, &*store.lock().await);
        let stats = self.statistics.cached_stats(vm, replica.epoch);
        if !self.node.state().vm(vm).replica().is_some_and(|current| current.is_kept_at(self.node.me)) {
            self.close(vm).await;
        }
        stats
    }

    /// Returns the handle of the local node.
    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    /// Marks the replica's files as in use until the returned guard is dropped.
    pub(crate) fn read_guard(&self, vm: VmId) -> ReadGuard {
        let mut readers = self.readers.lock();
        readers.retain(|_, guard| Arc::strong_count(guard) > 1);
        Arc::clone(readers.entry(vm).or_default())
    }

    /// Returns true if the replica's files have an active reader.
    pub fn has_readers(&self, vm: VmId) -> bool {
        self.reader_count(vm) > 0
    }

    /// Returns the number of active readers of the replica's files.
    pub(crate) fn reader_count(&self, vm: VmId) -> usize {
        self.readers.lock().get(&vm).map_or(0, |guard| Arc::strong_count(guard) - 1)
    }

    /// Moves a superseded replica's files away for deletion, if its manifest still equals `expected`. No store can be
    /// opened meanwhile. Returns the folder to delete, or `None` if the files are in use or have changed.
    pub async fn move_for_deletion(
        &self,
        vm: VmId,
        folder: PathBuf,
        expected: Manifest,
    ) -> Result<Option<PathBuf>, Refusal> {
        self.ensure_no_reappeared_points(&folder, &expected, None)?;
        let mut open = self.open.lock().await;
        if self.has_readers(vm) {
            return Ok(None);
        }
        if let Some(store) = open.remove(&vm)
            && let Err(store_in_use) = Arc::try_unwrap(store)
        {
            open.insert(vm, store_in_use);
            return Ok(None);
        }
        let moved = blocking(move || leftover::set_aside(&folder, vm, &expected)).await;
        drop(open);
        moved
    }

    /// Fails if `folder`, whose manifest is `local`, has a kept or labelled point that was missing at a rebuild, unless
    /// its `replacement` has that point too.
    pub(super) fn ensure_no_reappeared_points(
        &self,
        folder: &Path,
        local: &Manifest,
        replacement: Option<&Manifest>,
    ) -> Result<(), Refusal> {
        let lost = self.node.state().vm(local.vm).lost_points(self.node.retention_clock.now());
        let is_only_here =
            |point: &&PointName| has_point(local, point) && !replacement.is_some_and(|other| has_point(other, point));
        let Some(point) = lost.iter().find(is_only_here) else { return Ok(()) };
        let message = format!(
            "{} on {} has the kept or labelled recovery point {}, which was missing when the replica was rebuilt",
            folder.display(),
            self.node.name,
            point.sequence
        );
        Err(Refusal::new(Class::Refused, codes::IN_USE, message).field("storage").remedy(
            "wait until its kept and labelled points have expired, or move the directory out of the storage location",
        ))
    }
}

pub(crate) fn has_point(manifest: &Manifest, point: &PointName) -> bool {
    manifest.point(point.sequence).is_some_and(|listed| listed.root == point.root)
}

fn error_stats(epoch: Epoch, fault: &Refusal) -> ReplicaFigures {
    ReplicaFigures {
        epoch,
        points: Vec::new(),
        received: Traffic::default(),
        fault: Some(fault.to_string()),
        damage: None,
        branches: Vec::new(),
    }
}

/// A guard that marks a replica's files as in use.
pub(crate) type ReadGuard = Arc<()>;
