//! Manages the replicas stored on this node: their stores, cached statistics and registration with the VM service.

pub mod apply_limit;
pub mod integrity;
pub mod inventory;
mod locations;
pub mod obstacles;
pub mod points;
mod registration;
pub mod retention;
pub(crate) mod space;
pub mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::{Epoch, StorageName, VmId};
use landfall_proto::message::control::{Consistency, HolderFigures, Point, PointState, StagingFaults, Traffic};
use landfall_proto::message::data::ChangeSet;
use landfall_proto::model::Replica;
use landfall_proto::seam::Time;
use landfall_replica::folder::layout::Pulse;
use landfall_replica::folder::{Manifest, ReplicaStore, leftover};
use landfall_replica::internal::{FoldCounter, count_folds};
use landfall_store::internal::is_relisting;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, sleep, timeout};

pub use self::points::history::ExportSummary;
use self::retention::holds::StorePolicy;
use crate::node::Node;
use crate::node::blocking::blocking;
use crate::replica_host::replicas::integrity::scrub::ScrubStatus;
use crate::replica_host::replicas::integrity::verifications::Verifications;
use crate::replica_host::replicas::obstacles::Obstacles;
use crate::replica_host::replicas::retention::point_interval::PointTimers;

/// How long the VM service may take to register a replica.
const REGISTER_DEADLINE: Duration = Duration::from_secs(10);

/// How often to retry opening a replica. Short, so that a file system that is mounted late is noticed soon.
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);

/// How long a statistics query waits for a staged change set to be committed. Shorter than the callers' timeouts.
const COMMIT_WAIT: Duration = Duration::from_secs(1);
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A replica's store, shared behind an async mutex.
pub type SharedStore = Arc<AsyncMutex<ReplicaStore>>;

/// A shared handle to all replicas stored on this node.
#[derive(Clone)]
pub struct Replicas {
    pub(crate) node: Node,
    open_stores: Arc<AsyncMutex<BTreeMap<VmId, SharedStore>>>,
    stats_cache: Arc<Mutex<BTreeMap<VmId, HolderFigures>>>,
    /// Replicas that could not be opened, with the time and error of the last try.
    open_errors: Arc<Mutex<BTreeMap<VmId, (Time, Refusal)>>>,
    /// Replicas whose last change set could not be stored because the disk was full or faulty.
    staging_errors: Arc<Mutex<BTreeMap<VmId, (Time, Refusal)>>>,
    /// Replicas whose last repair failed, for example on full storage.
    repair_errors: Arc<Mutex<BTreeMap<VmId, Refusal>>>,
    listed_by_service: Arc<Mutex<BTreeSet<VmId>>>,
    /// Replicas with a change set that is fully staged but not yet a recovery point.
    awaiting_commit: Arc<Mutex<BTreeSet<VmId>>>,
    /// The number of active readers of each replica's files, such as exports, restores and verifications.
    readers: Arc<Mutex<BTreeMap<VmId, u32>>>,
    /// Replicas that are unregistered but may still be in an outdated list of the VM service.
    unregistered: Arc<Mutex<BTreeSet<VmId>>>,
    scrub_statuses: Arc<Mutex<BTreeMap<VmId, Option<ScrubStatus>>>>,
    progress_counters: Arc<Mutex<BTreeMap<VmId, Pulse>>>,
    /// The storage location and last epoch of each former replica whose recovery points are still on this node.
    former_replicas: Arc<Mutex<BTreeMap<VmId, (StorageName, Epoch)>>>,
    /// The new storage location of each replica that has moved on this node, until the site has committed it.
    pub(crate) uncommitted_locations: Arc<Mutex<BTreeMap<VmId, StorageName>>>,
    pub(crate) arrival_times: retention::arrival_times::ArrivalTimes,
    point_timers: PointTimers,
    change_meters: retention::unusual_change::ChangeMeters,
    records: inventory::records::Records,
    merge_queue: space::merge::MergeQueue,
    fold_counter: FoldCounter,
    replays: points::replay::Replays,
    quotas: space::quotas::QuotaState,
    pub(crate) pins: retention::failover_pins::TemporaryPins,
    pub(crate) verifications: Verifications,
    pub(crate) obstacles: Obstacles,
}

/// How long `close_all` waits for disk work to finish. Enough to apply a change set of a few hundred MiB.
const CLOSE_DEADLINE: Duration = Duration::from_secs(5);
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Replicas {
    /// Creates the handle for `node`. Stores are opened on first use.
    pub fn new(node: Node) -> Self {
        Self {
            node,
            open_stores: Arc::default(),
            stats_cache: Arc::default(),
            open_errors: Arc::default(),
            staging_errors: Arc::default(),
            repair_errors: Arc::default(),
            listed_by_service: Arc::default(),
            awaiting_commit: Arc::default(),
            readers: Arc::default(),
            unregistered: Arc::default(),
            scrub_statuses: Arc::default(),
            progress_counters: Arc::default(),
            former_replicas: Arc::default(),
            uncommitted_locations: Arc::default(),
            arrival_times: retention::arrival_times::ArrivalTimes::default(),
            point_timers: PointTimers::default(),
            change_meters: retention::unusual_change::ChangeMeters::default(),
            records: inventory::records::Records::default(),
            merge_queue: space::merge::MergeQueue::default(),
            fold_counter: FoldCounter::default(),
            replays: Arc::default(),
            quotas: space::quotas::QuotaState::default(),
            pins: retention::failover_pins::TemporaryPins::default(),
            verifications: Verifications::default(),
            obstacles: Obstacles::default(),
        }
    }

    /// Returns the store of a replica, opening it if necessary. Opening completes work that a crash interrupted.
    pub async fn store(&self, replica: &Replica) -> Result<SharedStore, Refusal> {
        let vm = replica.vm.id;
        let mut open = self.open_stores.lock().await;
        if self.forget_former_if_moved(replica) {
            open.remove(&vm);
        }
        if let Some(store) = open.get(&vm) {
            return Ok(Arc::clone(store));
        }
        let store = match self.open_store(replica).await {
            Ok(store) => store,
            Err(why) => {
                let why = self.with_failover_remedy(replica, self.with_found_files(replica, why).await);
                self.record_open_error(vm, &why);
                return Err(why);
            }
        };
        self.open_errors.lock().remove(&vm);
        let store = Arc::new(AsyncMutex::new(store));
        open.insert(vm, Arc::clone(&store));
        Ok(store)
    }

    async fn open_store(&self, replica: &Replica) -> Result<ReplicaStore, Refusal> {
        let (vm, folder) = (replica.vm.id, self.folder(&replica.storage, replica.vm.id)?);
        let acknowledged = self.has_acknowledged(replica);
        let policy = Arc::new(StorePolicy::new(self, vm));
        let (fold_counter, node) = (self.fold_counter.clone(), self.node.clone());
        blocking(move || {
            inventory::records::claim(&node, &folder, vm)?;
            let open = if acknowledged { ReplicaStore::open_acknowledged } else { ReplicaStore::open_wanted };
            let mut store = open(&folder, vm, policy.clone())?;
            count_folds(&mut store, fold_counter);
            _ = policy.newest_at_open.set(store.manifest().newest().map_or(0, |newest| newest.sequence));
            Ok(store)
        })
        .await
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
    fn has_acknowledged(&self, replica: &Replica) -> bool {
        replica.acknowledged && replica.seeding.is_none() && replica.in_sync.contains(&self.node.me)
    }

    fn record_open_error(&self, vm: VmId, refusal: &Refusal) {
        let now = self.node.outside.clock.now();
        let before = self.open_errors.lock().insert(vm, (now, refusal.clone()));
        if before.is_none_or(|(_, before)| before != *refusal) {
            tracing::warn!(%vm, %refusal, "could not open a replica");
            let message = format!(
                "the replica of {vm} cannot be opened on this host: {}; check its storage (Landfall keeps retrying)",
                refusal.message
            );
            self.node.events.record(Happening::warning("replica_not_opened", message).vm(vm).node(&self.node.name));
        }
    }

    /// Returns true if `replica` failed to open and still fails. Retries at most once per `REOPEN_INTERVAL`.
    async fn still_fails_to_open(&self, replica: &Replica) -> bool {
        let Some(tried_at) = self.open_errors.lock().get(&replica.vm.id).map(|(at, _)| *at) else { return false };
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
        self.open_stores.lock().await.remove(&vm);
        self.stats_cache.lock().remove(&vm);
        self.scrub_statuses.lock().remove(&vm);
        self.open_errors.lock().remove(&vm);
        self.staging_errors.lock().remove(&vm);
        self.awaiting_commit.lock().remove(&vm);
        self.progress_counters.lock().remove(&vm);
        self.former_replicas.lock().remove(&vm);
        self.arrival_times.forget(vm);
        self.point_timers.forget(vm);
        self.replays.lock().remove(&vm);
        self.quotas.forget(vm);
    }

    /// Closes every store once its current work ends, so that the stores are unlocked if the node restarts in this
    /// process. Waits at most five seconds; a store that is still busy closes later.
    pub async fn close_all(&self) {
        let open = std::mem::take(&mut *self.open_stores.lock().await);
        let until = Instant::now() + CLOSE_DEADLINE;
        for store in open.into_values() {
            while Arc::strong_count(&store) > 1 && Instant::now() < until {
                sleep(CLOSE_POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the recovery points of `store`, oldest first, each with the nodes that have it (the in-sync set).
    pub fn points(&self, store: &ReplicaStore) -> Vec<Point> {
        let state = self.node.state();
        let mut copies = vec![self.node.name.clone()];
        if let Some(replica) =
            state.replicas.get(&store.manifest().vm).filter(|record| record.in_sync.contains(&self.node.me))
        {
            let members = replica.in_sync.iter().filter_map(|member| state.members.get(member));
            copies = members.map(|member| member.node.clone()).collect();
        }
        let mut points = store.points();
        for point in points.iter_mut().filter(|point| point.state != PointState::Unreachable) {
            point.copies.clone_from(&copies);
        }
        points
    }

    /// Returns true if `set` becomes a retained recovery point: it is application-consistent, or `point_interval` has
    /// elapsed. A resumed change set keeps the original decision.
    pub fn should_retain(&self, replica: &Replica, store: &ReplicaStore, set: &ChangeSet) -> bool {
        let earlier_decision = store.begun(set.tip).map(|set| set.stays);
        earlier_decision.unwrap_or_else(|| {
            set.consistency == Consistency::Application
                || self.point_timers.should_retain(&self.node, replica, store.manifest())
        })
    }

    /// Updates the `point_interval` timer after a change set was committed to `store`.
    pub fn record_commit(&self, vm: VmId, store: &ReplicaStore) {
        if store.last_part().is_none() {
            self.point_timers.record_commit(&self.node, vm, store.manifest());
        }
    }

    /// Caches the state of `store` for `stats`, so that queries do not wait for the disk.
    pub fn refresh_stats(&self, vm: VmId, epoch: Epoch, store: &ReplicaStore) {
        let points = self.points(store);
        self.arrival_times.update(&self.node.state(), vm, &points, self.node.outside.clock.wall());
        let fault = store.fault().map(ToString::to_string);
        let damage = store.damage().map(|damage| self.with_repair_error(vm, damage));
        let damage = damage.or_else(|| store.doubt().map(str::to_owned));
        let awaits_commit = store.staged_log().is_some_and(|log| !log.set.tip.is_part());
        if awaits_commit {
            self.awaiting_commit.lock().insert(vm)
        } else {
            self.awaiting_commit.lock().remove(&vm)
        };
        self.scrub_statuses.lock().insert(vm, ScrubStatus::from_store(store));
        let mut stats = self.stats_cache.lock();
        let received = stats.get(&vm).map(|stats| stats.received).unwrap_or_default();
        let branches = store.branches();
        stats.insert(vm, HolderFigures { epoch, points, received, fault, damage, branches });
    }

    /// Adds `traffic` to the statistics of the replica of `vm`.
    pub fn record_traffic(&self, vm: VmId, traffic: Traffic) {
        if let Some(stats) = self.stats_cache.lock().get_mut(&vm) {
            stats.received = stats.received.and(traffic);
        }
    }

    /// Returns the recovery points, traffic and errors of this node's copy of a replica. Opens the store if necessary.
    pub async fn stats(&self, vm: VmId) -> Option<HolderFigures> {
        let state = self.node.state();
        let replica = state.replicas.get(&vm)?;
        if !replica.is_kept_at(self.node.me) {
            return self.stale_copy_stats(&state, replica).await;
        }
        if replica.receiver() == self.node.me {
            self.wait_for_commit(vm).await;
        }
        if let Some((_, refusal)) = self.open_errors.lock().get(&vm) {
            return Some(error_stats(replica.epoch, refusal));
        }
        // A fork makes an older point the newest. Bypass the cache until a committed fork is applied here, because the
        // newest cached point may be the wrong one to use.
        let has_fork = |stats: &HolderFigures| {
            let newest = stats.points.last().map_or(u64::MAX, |point| point.sequence);
            state.fork_of(vm).is_none_or(|fork| fork.run.is_some() || is_relisting(&fork) || newest >= fork.number)
        };
        if let Some(stats) = self.cached_stats(vm, replica.epoch).filter(has_fork) {
            return Some(stats);
        }
        match self.lock_with_fork(replica).await {
            Ok(store) => self.refresh_stats(vm, replica.epoch, &store),
            Err(refusal) => return Some(error_stats(replica.epoch, &refusal)),
        }
        self.cached_stats(vm, replica.epoch)
    }

    /// Returns the cached statistics of a replica, plus any error that has occurred since.
    fn cached_stats(&self, vm: VmId, epoch: Epoch) -> Option<HolderFigures> {
        let mut stats = self.stats_cache.lock().get(&vm).cloned()?;
        points::forks::hide_cancelled(&self.node.state(), vm, &mut stats.points);
        let staging_error = || self.staging_errors.lock().get(&vm).map(|(_, refusal)| refusal.to_string());
        // Report why the VM could not start only if there is a point to start from. For a failed-over VM, the failover
        // reports this itself.
        let could_run = !stats.points.is_empty() && !self.node.state().vm(vm).is_failed_over();
        let obstacle = || self.obstacles.get(vm).filter(|_| could_run).map(|error| error.to_string());
        let space_error = || self.quotas.shortage_error(vm).filter(|_| !self.node.state().vm(vm).is_failed_over());
        let fault = stats.fault.clone().or_else(staging_error).or_else(|| space_error().map(|error| error.to_string()));
        Some(HolderFigures { epoch, fault: fault.or_else(obstacle), ..stats })
    }

    /// Waits briefly until a fully staged change set of `vm` is committed. The previous replica host may already have
    /// acknowledged it, so statistics should include its recovery point.
    async fn wait_for_commit(&self, vm: VmId) {
        let started_at = Instant::now();
        while self.awaiting_commit.lock().contains(&vm) && started_at.elapsed() < COMMIT_WAIT {
            sleep(COMMIT_POLL_INTERVAL).await;
        }
    }

    /// Returns the storage locations (as probed by the VM service) and replicas that currently cannot store changes.
    /// Reads only cached state, so a hung disk does not block the call.
    pub fn staging_faults(&self) -> StagingFaults {
        let failed = self.stats_cache.lock().clone().into_iter().filter_map(|(vm, stats)| Some((vm, stats.fault?)));
        let mut replicas: BTreeMap<VmId, String> = failed.collect();
        replicas.extend(self.staging_errors.lock().iter().map(|(vm, (_, refusal))| (*vm, refusal.to_string())));
        replicas.extend(self.open_errors.lock().iter().map(|(vm, (_, refusal))| (*vm, refusal.to_string())));
        StagingFaults::new(self.node.vms.storage_errors(), replicas)
    }

    /// Returns the handle of the local node.
    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    /// Marks the replica's files as in use until the returned guard is dropped.
    pub(crate) fn read_guard(&self, vm: VmId) -> ReadGuard {
        *self.readers.lock().entry(vm).or_default() += 1;
        ReadGuard { vm, readers: Arc::clone(&self.readers) }
    }

    /// Returns true if the replica's files have an active reader.
    pub fn has_readers(&self, vm: VmId) -> bool {
        self.reader_count(vm) > 0
    }

    /// Returns the number of active readers of the replica's files.
    pub(crate) fn reader_count(&self, vm: VmId) -> u32 {
        self.readers.lock().get(&vm).copied().unwrap_or(0)
    }

    /// Returns true if the cached statistics of `vm` list a recovery point in the state `wanted`.
    pub(crate) fn has_points_in_state(&self, vm: VmId, wanted: PointState) -> bool {
        let stats = self.stats_cache.lock();
        stats.get(&vm).is_some_and(|stats| stats.points.iter().any(|point| point.state == wanted))
    }

    /// Returns the scrub status of a replica, or `None` if it is not open or has no recovery point.
    pub(crate) fn scrub_status(&self, vm: VmId) -> Option<ScrubStatus> {
        self.scrub_statuses.lock().get(&vm).copied().flatten()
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
        let mut open = self.open_stores.lock().await;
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
}

fn error_stats(epoch: Epoch, fault: &Refusal) -> HolderFigures {
    HolderFigures {
        epoch,
        points: Vec::new(),
        received: Traffic::default(),
        fault: Some(fault.to_string()),
        damage: None,
        branches: Vec::new(),
    }
}

/// A guard that marks a replica's files as in use.
pub(crate) struct ReadGuard {
    vm: VmId,
    readers: Arc<Mutex<BTreeMap<VmId, u32>>>,
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        let mut readers = self.readers.lock();
        if let Some(count) = readers.get_mut(&self.vm) {
            *count -= 1;
            if *count == 0 {
                readers.remove(&self.vm);
            }
        }
    }
}
