//! Manages the replicas stored on this node: their stores, cached statistics and registration with the VM service.

pub mod apply_limit;
pub mod integrity;
pub mod inventory;
pub mod obstacles;
pub mod points;
mod registration;
pub mod retention;
pub(crate) mod space;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{Epoch, StorageName, VmId};
use landfall_proto::message::control::{Consistency, HolderFigures, Point, PointState, StagingFaults, Traffic};
use landfall_proto::message::data::ChangeSet;
use landfall_proto::model::Replica;
use landfall_proto::seam::Time;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::layout::Pulse;
use landfall_replica::folder::{Manifest, ReplicaStore, leftover};
use landfall_store::internal::is_relisting;
use parking_lot::Mutex;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, sleep, timeout};

pub use self::points::history::Exported;
use self::retention::holds::Committed;
use crate::codes;
use crate::node::Node;
use crate::node::blocking::blocking;
use crate::replica_host::replicas::integrity::scrub::Unread;
use crate::replica_host::replicas::integrity::verifications::Proving;
use crate::replica_host::replicas::obstacles::Obstacles;
use crate::replica_host::replicas::retention::point_interval::Spacing;

/// How long the VM service may take to register a replica.
const REGISTER_DEADLINE: Duration = Duration::from_secs(10);

/// How often to retry opening a replica. Short, so that a file system that is mounted late is noticed soon.
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);

/// How long a statistics query waits for a staged change set to be committed. Shorter than the callers' timeouts.
const LISTED_WITHIN: Duration = Duration::from_secs(1);
const LISTED_CHECK: Duration = Duration::from_millis(20);

/// A replica's store, shared behind an async mutex.
pub type SharedStore = Arc<AsyncMutex<ReplicaStore>>;

/// A shared handle to all replicas stored on this node.
#[derive(Clone)]
pub struct Replicas {
    pub(crate) node: Node,
    open: Arc<AsyncMutex<BTreeMap<VmId, SharedStore>>>,
    figures: Arc<Mutex<BTreeMap<VmId, HolderFigures>>>,
    /// Replicas that could not be opened, with the time and error of the last try.
    shut: Arc<Mutex<BTreeMap<VmId, (Time, Refusal)>>>,
    /// Replicas whose last staging failed because the disk was full or faulty.
    unstaged: Arc<Mutex<BTreeMap<VmId, (Time, Refusal)>>>,
    listed: Arc<Mutex<BTreeSet<VmId>>>,
    /// Replicas with a change set that is fully staged but not yet a recovery point.
    unlisted: Arc<Mutex<BTreeSet<VmId>>>,
    /// The number of active readers of each replica's files, such as exports, restores and verifications.
    readers: Arc<Mutex<BTreeMap<VmId, u32>>>,
    /// Replicas that are unregistered but may still be in an outdated list of the VM service.
    let_go: Arc<Mutex<BTreeSet<VmId>>>,
    unread: Arc<Mutex<BTreeMap<VmId, Option<Unread>>>>,
    pulses: Arc<Mutex<BTreeMap<VmId, Pulse>>>,
    /// The storage location and last epoch of each former replica whose recovery points are still on this node.
    former: Arc<Mutex<BTreeMap<VmId, (StorageName, Epoch)>>>,
    pub(crate) sightings: retention::arrival_times::Sightings,
    spacing: Spacing,
    merge_queue: retention::merge::MergeQueue,
    replays: points::replay::Replays,
    shares: space::quotas::Shares,
    pub(crate) chosen: retention::failover_pins::Chosen,
    pub(crate) proving: Proving,
    pub(crate) obstacles: Obstacles,
}

/// How long `close_all` waits for disk work to finish. Enough to apply a change set of a few hundred MiB.
const CLOSE_DEADLINE: Duration = Duration::from_secs(5);
const CLOSE_CHECK: Duration = Duration::from_millis(10);

impl Replicas {
    /// Creates the handle for `node`. Stores are opened on first use.
    pub fn new(node: Node) -> Self {
        Self {
            node,
            open: Arc::default(),
            figures: Arc::default(),
            shut: Arc::default(),
            unstaged: Arc::default(),
            listed: Arc::default(),
            unlisted: Arc::default(),
            readers: Arc::default(),
            let_go: Arc::default(),
            unread: Arc::default(),
            pulses: Arc::default(),
            former: Arc::default(),
            sightings: retention::arrival_times::Sightings::default(),
            spacing: Spacing::default(),
            merge_queue: retention::merge::MergeQueue::default(),
            replays: Arc::default(),
            shares: space::quotas::Shares::default(),
            chosen: retention::failover_pins::Chosen::default(),
            proving: Proving::default(),
            obstacles: Obstacles::default(),
        }
    }

    /// Returns the folder of the replica of `vm`. Fails if this node has no storage location named `storage`.
    pub fn folder(&self, storage: &StorageName, vm: VmId) -> Result<PathBuf, Refusal> {
        let location = self.node.config.storage.iter().find(|location| location.name == *storage);
        let location = location.ok_or_else(|| {
            Refusal::new(Class::Failed, codes::NO_STORAGE, format!("this host has no storage location '{storage}'"))
                .field("storage")
                .remedy(
                    "add a [[storage]] section with this name to the host's configuration file, then restart the \
                     agent",
                )
        })?;
        Ok(location.path.join(vm.to_string()))
    }

    /// Returns the store of a replica, opening it if necessary. Opening completes work that a crash interrupted.
    pub async fn store(&self, replica: &Replica) -> Result<SharedStore, Refusal> {
        let vm = replica.vm.id;
        let mut open = self.open.lock().await;
        if self.has_left_former(replica) {
            open.remove(&vm);
        }
        if let Some(store) = open.get(&vm) {
            return Ok(Arc::clone(store));
        }
        let store = self
            .opened(replica)
            .await
            .map_err(|why| self.advise(replica, why))
            .inspect_err(|refusal| self.record_shut(vm, refusal))?;
        self.shut.lock().remove(&vm);
        let store = Arc::new(AsyncMutex::new(store));
        open.insert(vm, Arc::clone(&store));
        Ok(store)
    }

    async fn opened(&self, replica: &Replica) -> Result<ReplicaStore, Refusal> {
        let (vm, folder) = (replica.vm.id, self.folder(&replica.storage, replica.vm.id)?);
        let acknowledged = self.has_acknowledged(replica);
        let wants = Arc::new(Committed::of(self, vm));
        blocking(move || {
            let open = if acknowledged { ReplicaStore::open_acknowledged } else { ReplicaStore::open_wanted };
            let store = open(&folder, vm, wants.clone())?;
            _ = wants.opened_with.set(store.manifest().newest().map_or(0, |newest| newest.sequence));
            Ok(store)
        })
        .await
    }

    /// Returns the progress counter that long operations on the store of `vm` increment.
    pub fn pulse(&self, vm: VmId) -> Pulse {
        self.pulses.lock().entry(vm).or_default().clone()
    }

    /// Returns the value of the progress counter of `vm`, or 0 if the VM has none.
    pub fn beats(&self, vm: VmId) -> u64 {
        self.pulses.lock().get(&vm).map_or(0, Pulse::beats)
    }

    /// Returns true if, according to the committed state, this node must have an acknowledged point of `replica`.
    fn has_acknowledged(&self, replica: &Replica) -> bool {
        replica.acknowledged && replica.seeding.is_none() && replica.in_sync.contains(&self.node.me)
    }

    fn record_shut(&self, vm: VmId, refusal: &Refusal) {
        let now = self.node.outside.clock.now();
        let before = self.shut.lock().insert(vm, (now, refusal.clone()));
        if before.is_none_or(|(_, before)| before != *refusal) {
            tracing::warn!(%vm, %refusal, "could not open a replica");
            let message = format!("the replica of {vm} cannot be opened on this host: {}", refusal.message);
            self.node.events.record(Happening::warning("replica_not_opened", message).vm(vm).node(&self.node.name));
        }
    }

    /// Returns true if `replica` failed to open and still fails. Retries at most once per `REOPEN_INTERVAL`.
    async fn stays_shut(&self, replica: &Replica) -> bool {
        let Some(tried) = self.shut.lock().get(&replica.vm.id).map(|(at, _)| *at) else { return false };
        if self.node.outside.clock.now().since(tried) < REOPEN_INTERVAL {
            return true;
        }
        match timeout(REGISTER_DEADLINE, self.store(replica)).await {
            Ok(Ok(store)) => {
                self.record(replica.vm.id, replica.epoch, &*store.lock().await);
                false
            }
            Ok(Err(_)) | Err(_) => true,
        }
    }

    /// Closes the store of `vm` and drops its cached state. Does not delete any files.
    pub async fn close(&self, vm: VmId) {
        self.open.lock().await.remove(&vm);
        self.figures.lock().remove(&vm);
        self.unread.lock().remove(&vm);
        self.shut.lock().remove(&vm);
        self.unstaged.lock().remove(&vm);
        self.unlisted.lock().remove(&vm);
        self.pulses.lock().remove(&vm);
        self.former.lock().remove(&vm);
        self.sightings.forget(vm);
        self.spacing.forget(vm);
        self.replays.lock().remove(&vm);
        self.shares.forget(vm);
    }

    /// Closes every store once its current work ends, so that the stores are unlocked if the node restarts in this
    /// process. Waits at most five seconds; a store that is still busy closes later.
    pub async fn close_all(&self) {
        let open = std::mem::take(&mut *self.open.lock().await);
        let until = Instant::now() + CLOSE_DEADLINE;
        for store in open.into_values() {
            while Arc::strong_count(&store) > 1 && Instant::now() < until {
                sleep(CLOSE_CHECK).await;
            }
        }
    }

    /// Returns the recovery points of `store`, oldest first, each with the nodes that have it (the in-sync set).
    pub fn points(&self, store: &ReplicaStore) -> Vec<Point> {
        let state = self.node.state();
        let mut copies = vec![self.node.name.clone()];
        if let Some(replica) =
            state.replicas.get(&store.manifest().vm).filter(|one| one.in_sync.contains(&self.node.me))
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
    pub fn stays(&self, replica: &Replica, store: &ReplicaStore, set: &ChangeSet) -> bool {
        let begun = store.begun(set.tip).map(|set| set.stays);
        begun.unwrap_or_else(|| {
            set.consistency == Consistency::Application || self.spacing.stays(&self.node, replica, store.manifest())
        })
    }

    /// Updates the `point_interval` timer after a change set was committed to `store`.
    pub fn listed(&self, vm: VmId, store: &ReplicaStore) {
        if store.last_part().is_none() {
            self.spacing.listed(&self.node, vm, store.manifest());
        }
    }

    /// Caches the state of `store` for [`Replicas::figures`], so that queries do not wait for the disk.
    pub fn record(&self, vm: VmId, epoch: Epoch, store: &ReplicaStore) {
        let points = self.points(store);
        self.sightings.see(&self.node.state(), vm, &points, self.node.outside.clock.wall());
        let fault = store.fault().map(ToString::to_string);
        let damage = store.damage().or_else(|| store.doubt().map(str::to_owned));
        let unlisted = store.staged_log().is_some_and(|log| !log.set.tip.is_part());
        if unlisted {
            self.unlisted.lock().insert(vm)
        } else {
            self.unlisted.lock().remove(&vm)
        };
        self.unread.lock().insert(vm, Unread::of(store));
        let mut figures = self.figures.lock();
        let received = figures.get(&vm).map(|figures| figures.received).unwrap_or_default();
        let branches = store.branches();
        figures.insert(vm, HolderFigures { epoch, points, received, fault, damage, branches });
    }

    /// Adds `traffic` to the statistics of the replica of `vm`.
    pub fn received(&self, vm: VmId, traffic: Traffic) {
        if let Some(figures) = self.figures.lock().get_mut(&vm) {
            figures.received = figures.received.and(traffic);
        }
    }

    /// Returns the recovery points, traffic and errors of this node's copy of a replica. Opens the store if necessary.
    pub async fn figures(&self, vm: VmId) -> Option<HolderFigures> {
        let state = self.node.state();
        let replica = state.replicas.get(&vm)?;
        if !replica.is_kept_at(self.node.me) {
            return self.older_copy(&state, replica).await;
        }
        if replica.receiver() == self.node.me {
            self.listed_all(vm).await;
        }
        if let Some((_, refusal)) = self.shut.lock().get(&vm) {
            return Some(without_points(replica.epoch, refusal));
        }
        // Bypass the cache until the committed fork is applied here: the newest cached point may be the wrong one to
        // use.
        let has_fork = |figures: &HolderFigures| {
            let newest = figures.points.last().map_or(u64::MAX, |point| point.sequence);
            state.fork_of(vm).is_none_or(|fork| fork.run.is_some() || is_relisting(&fork) || newest >= fork.number)
        };
        if let Some(figures) = self.known(vm, replica.epoch).filter(has_fork) {
            return Some(figures);
        }
        match self.forked(replica).await {
            Ok(store) => self.record(vm, replica.epoch, &store),
            Err(refusal) => return Some(without_points(replica.epoch, &refusal)),
        }
        self.known(vm, replica.epoch)
    }

    /// Returns the cached statistics of a replica, plus any error that has occurred since.
    fn known(&self, vm: VmId, epoch: Epoch) -> Option<HolderFigures> {
        let mut figures = self.figures.lock().get(&vm).cloned()?;
        points::forks::hide_cancelled(&self.node.state(), vm, &mut figures.points);
        let unstaged = || self.unstaged.lock().get(&vm).map(|(_, refusal)| refusal.to_string());
        // Report a start obstacle only if there is a point to start from. For a failed-over VM, the failover reports
        // it.
        let could_run = !figures.points.is_empty() && !self.node.state().vm(vm).is_failed_over();
        let obstacle = || self.obstacles.of(vm).filter(|_| could_run).map(|found| found.to_string());
        let waits = || self.shares.lack(vm).filter(|_| !self.node.state().vm(vm).is_failed_over());
        let fault = figures.fault.clone().or_else(unstaged).or_else(|| waits().map(|lack| lack.to_string()));
        Some(HolderFigures { epoch, fault: fault.or_else(obstacle), ..figures })
    }

    /// Waits briefly until a fully staged change set of `vm` is committed. The previous replica host may already have
    /// acknowledged it, so statistics should include its recovery point.
    async fn listed_all(&self, vm: VmId) {
        let begun = Instant::now();
        while self.unlisted.lock().contains(&vm) && begun.elapsed() < LISTED_WITHIN {
            sleep(LISTED_CHECK).await;
        }
    }

    /// Returns the storage locations (as probed by the VM service) and replicas that currently cannot store changes.
    /// Reads only cached state, so a hung disk does not block the call.
    pub fn faults(&self) -> StagingFaults {
        let failed = self.figures.lock().clone().into_iter().filter_map(|(vm, figures)| Some((vm, figures.fault?)));
        let mut replicas: BTreeMap<VmId, String> = failed.collect();
        replicas.extend(self.unstaged.lock().iter().map(|(vm, (_, refusal))| (*vm, refusal.to_string())));
        replicas.extend(self.shut.lock().iter().map(|(vm, (_, refusal))| (*vm, refusal.to_string())));
        StagingFaults::new(self.node.vms.storage_faults(), replicas)
    }

    /// Returns the handle of the local node.
    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    /// Marks the replica's files as in use until the returned guard is dropped.
    pub(crate) fn read(&self, vm: VmId) -> Reading {
        *self.readers.lock().entry(vm).or_default() += 1;
        Reading { vm, readers: Arc::clone(&self.readers) }
    }

    /// Returns true if the replica's files have an active reader.
    pub fn is_read(&self, vm: VmId) -> bool {
        self.reader_count(vm) > 0
    }

    /// Returns the number of active readers of the replica's files.
    pub(crate) fn reader_count(&self, vm: VmId) -> u32 {
        self.readers.lock().get(&vm).copied().unwrap_or(0)
    }

    /// Returns true if the cached statistics of `vm` list a recovery point in the state `wanted`.
    pub(crate) fn has_points_in(&self, vm: VmId, wanted: PointState) -> bool {
        let figures = self.figures.lock();
        figures.get(&vm).is_some_and(|figures| figures.points.iter().any(|point| point.state == wanted))
    }

    /// Returns the scrub status of a replica, or `None` if it is not open or has no recovery point.
    pub(crate) fn unread(&self, vm: VmId) -> Option<Unread> {
        self.unread.lock().get(&vm).copied().flatten()
    }

    /// Moves a superseded replica's files away for deletion, if its manifest still equals `expected`. No store can be
    /// opened meanwhile. Returns the folder to delete, or `None` if the files are in use or have changed.
    pub async fn set_aside(&self, vm: VmId, folder: PathBuf, judged: Manifest) -> Result<Option<PathBuf>, Refusal> {
        let mut open = self.open.lock().await;
        if self.is_read(vm) {
            return Ok(None);
        }
        if let Some(store) = open.remove(&vm)
            && let Err(used) = Arc::try_unwrap(store)
        {
            open.insert(vm, used);
            return Ok(None);
        }
        let aside = blocking(move || leftover::set_aside(&folder, vm, &judged)).await;
        drop(open);
        aside
    }
}

fn without_points(epoch: Epoch, fault: &Refusal) -> HolderFigures {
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
pub(crate) struct Reading {
    vm: VmId,
    readers: Arc<Mutex<BTreeMap<VmId, u32>>>,
}

impl Drop for Reading {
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
