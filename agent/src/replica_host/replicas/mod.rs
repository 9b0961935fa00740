//! The replicas that this node receives: their folders, their registration with the VM service, their figures.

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

/// How often a replica that could not be opened is tried again: a file system that is mounted late is noticed soon.
const REOPEN_INTERVAL: Duration = Duration::from_secs(2);

/// How long a request for figures waits for a staged change set to be listed, and how often it checks. The wait is
/// shorter than the callers' deadlines.
const LISTED_WITHIN: Duration = Duration::from_secs(1);
const LISTED_CHECK: Duration = Duration::from_millis(20);

/// A replica's store, used by one at a time.
pub type SharedStore = Arc<AsyncMutex<ReplicaStore>>;

/// The replicas of this node.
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
    /// Replicas with a change set that is fully staged but not listed.
    unlisted: Arc<Mutex<BTreeSet<VmId>>>,
    /// How many exports of each replica read its files.
    readers: Arc<Mutex<BTreeMap<VmId, u32>>>,
    /// Replicas that are unregistered but may still be in an outdated list of the VM service.
    let_go: Arc<Mutex<BTreeSet<VmId>>>,
    unread: Arc<Mutex<BTreeMap<VmId, Option<Unread>>>>,
    pulses: Arc<Mutex<BTreeMap<VmId, Pulse>>>,
    /// Where the points of VMs without a replica were found, and the last assignment that they have seen.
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

/// How long a node that begins anew waits for work on its replicas' disks to end, and how often it checks: a change set
/// of some hundred MiB is applied within.
const CLOSE_DEADLINE: Duration = Duration::from_secs(5);
const CLOSE_CHECK: Duration = Duration::from_millis(10);

impl Replicas {
    /// The replicas of `node`, none of them open yet.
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

    /// The folder of a replica at a storage location of this node.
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

    /// The store of a replica, opened if necessary. Opening completes work that a crash interrupted.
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

    /// The progress of long work on the store of a replica that is kept here.
    pub fn pulse(&self, vm: VmId) -> Pulse {
        self.pulses.lock().entry(vm).or_default().clone()
    }

    /// How often that work has made progress; 0 for any other VM.
    pub fn beats(&self, vm: VmId) -> u64 {
        self.pulses.lock().get(&vm).map_or(0, Pulse::beats)
    }

    /// Whether the committed state says that this node has acknowledged a point of `replica`, and so must have one.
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

    /// Whether a replica could not be opened and still cannot: it is tried again from time to time.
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

    /// Closes a store whose replica is not here any more; its files stay until `leftovers` removes them.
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

    /// Closes every store once its current work ends, so that this node finds them unlocked when it begins anew. A
    /// store that is busy for over five seconds is closed later.
    pub async fn close_all(&self) {
        let open = std::mem::take(&mut *self.open.lock().await);
        let until = Instant::now() + CLOSE_DEADLINE;
        for store in open.into_values() {
            while Arc::strong_count(&store) > 1 && Instant::now() < until {
                sleep(CLOSE_CHECK).await;
            }
        }
    }

    /// The points of a store with the nodes that have them, oldest first: what was acknowledged is on every node of the
    /// in-sync set.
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

    /// The holder's decision whether a change set's point stays: as decided when the change set began, else by the
    /// elapsed time. An application-consistent point always stays.
    pub fn stays(&self, replica: &Replica, store: &ReplicaStore, set: &ChangeSet) -> bool {
        let begun = store.begun(set.tip).map(|set| set.stays);
        begun.unwrap_or_else(|| {
            set.consistency == Consistency::Application || self.spacing.stays(&self.node, replica, store.manifest())
        })
    }

    /// A change set has just landed in `store`.
    pub fn listed(&self, vm: VmId, store: &ReplicaStore) {
        if store.last_part().is_none() {
            self.spacing.listed(&self.node, vm, store.manifest());
        }
    }

    /// Records a store's state for [`Replicas::figures`], so that a query never waits for the disk.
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

    /// Counts what came for a replica: bytes of content, or of frames.
    pub fn received(&self, vm: VmId, traffic: Traffic) {
        if let Some(figures) = self.figures.lock().get_mut(&vm) {
            figures.received = figures.received.and(traffic);
        }
    }

    /// What this node knows of a replica that it receives; the store is opened if it is not.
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
        // Until the fork is made here, the newest point may be one that must not be taken.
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

    /// The recorded figures of a replica, with any later fault.
    fn known(&self, vm: VmId, epoch: Epoch) -> Option<HolderFigures> {
        let mut figures = self.figures.lock().get(&vm).cloned()?;
        points::forks::hide_cancelled(&self.node.state(), vm, &mut figures.points);
        let unstaged = || self.unstaged.lock().get(&vm).map(|(_, refusal)| refusal.to_string());
        // Without a point there is nothing yet that could run.
        // Why a failed-over VM does not run is reported with its run.
        let could_run = !figures.points.is_empty() && !self.node.state().vm(vm).is_failed_over();
        let obstacle = || self.obstacles.of(vm).filter(|_| could_run).map(|found| found.to_string());
        let waits = || self.shares.lack(vm).filter(|_| !self.node.state().vm(vm).is_failed_over());
        let fault = figures.fault.clone().or_else(unstaged).or_else(|| waits().map(|lack| lack.to_string()));
        Some(HolderFigures { epoch, fault: fault.or_else(obstacle), ..figures })
    }

    /// Waits a moment while something is staged of a replica that this node has just come to hold: it may have been
    /// acknowledged, and is listed by `copies::complete`.
    async fn listed_all(&self, vm: VmId) {
        let begun = Instant::now();
        while self.unlisted.lock().contains(&vm) && begun.elapsed() < LISTED_WITHIN {
            sleep(LISTED_CHECK).await;
        }
    }

    /// Where staging fails at present: storage locations, by the VM service's synced probe, and replicas that failed or
    /// could not be opened. A hung disk does not block this.
    pub fn faults(&self) -> StagingFaults {
        let failed = self.figures.lock().clone().into_iter().filter_map(|(vm, figures)| Some((vm, figures.fault?)));
        let mut replicas: BTreeMap<VmId, String> = failed.collect();
        replicas.extend(self.unstaged.lock().iter().map(|(vm, (_, refusal))| (*vm, refusal.to_string())));
        replicas.extend(self.shut.lock().iter().map(|(vm, (_, refusal))| (*vm, refusal.to_string())));
        StagingFaults::new(self.node.vms.storage_faults(), replicas)
    }

    /// This node.
    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    /// Registers a reader of the replica's files, until the result is dropped.
    pub(crate) fn read(&self, vm: VmId) -> Reading {
        *self.readers.lock().entry(vm).or_default() += 1;
        Reading { vm, readers: Arc::clone(&self.readers) }
    }

    /// Whether somebody reads the replica's files.
    pub fn is_read(&self, vm: VmId) -> bool {
        self.reader_count(vm) > 0
    }

    /// How many read the replica's files.
    pub(crate) fn reader_count(&self, vm: VmId) -> u32 {
        self.readers.lock().get(&vm).copied().unwrap_or(0)
    }

    /// Whether a replica is known to have points in a state; `false` if it was not opened yet.
    pub(crate) fn has_points_in(&self, vm: VmId, wanted: PointState) -> bool {
        let figures = self.figures.lock();
        figures.get(&vm).is_some_and(|figures| figures.points.iter().any(|point| point.state == wanted))
    }

    /// What is to be read back of a replica; `None` if it was not opened yet, or has no point.
    pub(crate) fn unread(&self, vm: VmId) -> Option<Unread> {
        self.unread.lock().get(&vm).copied().flatten()
    }

    /// Sets aside the files of a replica that is not received here, if they still match `judged`. Returns the folder to
    /// remove, or `None` if the files are in use. Nothing here opens them meanwhile.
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

/// A registered reader of a replica's files.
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
