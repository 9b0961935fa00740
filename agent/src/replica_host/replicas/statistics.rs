//! Caches the state and the errors of each replica, so that queries do not wait for the disk.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::Refusal;
use landfall_proto::id::{Epoch, UnixMillis, VmId};
use landfall_proto::message::control::{Point, PointState, ReplicaFigures, StagingFaults, Traffic};
use landfall_proto::seam::Time;
use landfall_replica::folder::ReplicaStore;
use landfall_store::State;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::obstacles::Obstacles;
use super::retention::arrival_times::ArrivalTimes;
use crate::decide::replica_host::comparisons::mark_points;
use crate::node::{Node, history};

/// How long a statistics query waits for a staged change set to be committed. Shorter than the callers' timeouts.
const COMMIT_WAIT: Duration = Duration::from_secs(1);
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The last known state of each replica. The stages that meet an error record it here.
pub struct Statistics {
    cache: Mutex<BTreeMap<VmId, ReplicaFigures>>,
    /// Replicas with a change set that is fully staged but not yet a recovery point.
    awaiting_commit: Mutex<BTreeSet<VmId>>,
    scrub_statuses: Mutex<BTreeMap<VmId, Option<ScrubStatus>>>,
    /// Replicas that could not be opened, with the time and error of the last try.
    pub(super) open_errors: Mutex<BTreeMap<VmId, (Time, Refusal)>>,
    /// Replicas whose last change set could not be stored because the disk was full or faulty.
    pub(super) staging_errors: Mutex<BTreeMap<VmId, (Time, Refusal)>>,
    /// Replicas whose last repair failed, for example on full storage.
    pub(super) repair_errors: Mutex<BTreeMap<VmId, Refusal>>,
    /// Replicas that are waiting for disk space.
    pub(super) shortages: Mutex<BTreeMap<VmId, Shortage>>,
    pub(crate) obstacles: Obstacles,
    node: Node,
    arrival_times: ArrivalTimes,
}

#[derive(Clone, Debug)]
pub(super) struct Shortage {
    /// The minimum disk space that the rejected changes need.
    pub(super) needed: u64,
    pub(super) since: Time,
    pub(super) refusal: Refusal,
    /// The fork whose points were pruned to keep the guest running, if that is the cause. Such a shortage never times
    /// out.
    pub(super) pruned_fork: Option<u64>,
}

/// The scrub status of one replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScrubStatus {
    /// The oldest verification time of any of the replica's data. Unverified data counts from when it was written.
    pub(crate) verified_at: UnixMillis,
    /// A recovery point whose files another program has modified.
    pub(super) suspect: Option<u64>,
}

impl ScrubStatus {
    fn from_store(store: &ReplicaStore) -> Option<Self> {
        let suspects = store.suspects();
        let points = store.manifest().points.iter().filter(|point| store.damage_of(point).is_empty());
        let suspect = points.map(|point| point.sequence).find(|point| suspects.contains(point));
        Some(Self { verified_at: store.read_back_at()?, suspect })
    }
}

impl Statistics {
    pub(super) fn new(node: Node, arrival_times: ArrivalTimes) -> Self {
        let (cache, awaiting_commit, scrub_statuses, obstacles) = Default::default();
        let (open_errors, staging_errors, repair_errors, shortages) = Default::default();
        Self {
            cache,
            awaiting_commit,
            scrub_statuses,
            open_errors,
            staging_errors,
            repair_errors,
            shortages,
            obstacles,
            node,
            arrival_times,
        }
    }

    /// Drops the state of a replica that was closed. Its repair error and its obstacle still apply.
    pub(super) fn forget(&self, vm: VmId) {
        self.cache.lock().remove(&vm);
        self.scrub_statuses.lock().remove(&vm);
        self.open_errors.lock().remove(&vm);
        self.staging_errors.lock().remove(&vm);
        self.awaiting_commit.lock().remove(&vm);
        self.shortages.lock().remove(&vm);
    }

    /// Returns the recovery points of `store`, oldest first, each with the nodes that have it (the in-sync set).
    pub fn points(&self, store: &ReplicaStore) -> Vec<Point> {
        let state = self.node.state();
        let mut copies = vec![self.node.name.clone()];
        if let Some(replica) =
            state.vm(store.manifest().vm).replica().filter(|record| record.in_sync.contains(&self.node.me))
        {
            let members = replica.in_sync.iter().filter_map(|member| state.cluster.members.get(member));
            copies = members.map(|member| member.node.clone()).collect();
        }
        let mut points = store.points();
        for point in points.iter_mut().filter(|point| point.state != PointState::Unreachable) {
            point.copies.clone_from(&copies);
        }
        points
    }

    /// Caches the state of `store` for `stats`, so that queries do not wait for the disk.
    pub fn refresh_stats(&self, vm: VmId, epoch: Epoch, store: &ReplicaStore) {
        let points = self.points(store);
        self.arrival_times.update(&self.node.state(), vm, &points, self.node.outside.clock.wall());
        history::rpo::observe_stored(&self.node, vm, &points);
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
        let mut stats = self.cache.lock();
        let received = stats.get(&vm).map(|stats| stats.received).unwrap_or_default();
        let branches = store.branches();
        stats.insert(vm, ReplicaFigures { epoch, points, received, fault, damage, branches });
    }

    /// Adds `traffic` to the statistics of the replica of `vm`.
    pub fn record_traffic(&self, vm: VmId, traffic: Traffic) {
        if let Some(stats) = self.cache.lock().get_mut(&vm) {
            stats.received = stats.received.and(traffic);
        }
    }

    pub(super) fn record_open_error(&self, vm: VmId, refusal: &Refusal) {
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

    /// Returns the cached statistics of a replica, plus any error that has occurred since.
    pub(super) fn cached_stats(&self, vm: VmId, epoch: Epoch) -> Option<ReplicaFigures> {
        let mut stats = self.cache.lock().get(&vm).cloned()?;
        hide_cancelled(&self.node.state(), vm, &mut stats.points);
        // The cache itself shows only damaged files, so that no repair is tried on these points.
        mark_points(&self.node.state(), vm, &mut stats.points);
        let staging_error = || self.staging_errors.lock().get(&vm).map(|(_, refusal)| refusal.to_string());
        // Report why the VM could not start only if there is a point to start from. For a failed-over VM, the failover
        // reports this itself.
        let could_run = !stats.points.is_empty() && !self.node.state().vm(vm).is_failed_over();
        let obstacle = || self.obstacles.get(vm).filter(|_| could_run).map(|error| error.to_string());
        let shortage = || self.shortages.lock().get(&vm).map(|shortage| shortage.refusal.to_string());
        let space_error = || shortage().filter(|_| !self.node.state().vm(vm).is_failed_over());
        let fault = stats.fault.clone().or_else(staging_error).or_else(space_error);
        Some(ReplicaFigures { epoch, fault: fault.or_else(obstacle), ..stats })
    }

    /// Waits briefly until a fully staged change set of `vm` is committed. The previous replica host may already have
    /// acknowledged it, so statistics should include its recovery point.
    pub(super) async fn wait_for_commit(&self, vm: VmId) {
        let started_at = Instant::now();
        while self.awaiting_commit.lock().contains(&vm) && started_at.elapsed() < COMMIT_WAIT {
            sleep(COMMIT_POLL_INTERVAL).await;
        }
    }

    /// Returns the storage locations (as probed by the VM service) and replicas that currently cannot store changes.
    /// Reads only cached state, so a hung disk does not block the call.
    pub fn staging_faults(&self) -> StagingFaults {
        let failed = self.cache.lock().clone().into_iter().filter_map(|(vm, stats)| Some((vm, stats.fault?)));
        let mut replicas: BTreeMap<VmId, String> = failed.collect();
        replicas.extend(self.staging_errors.lock().iter().map(|(vm, (_, refusal))| (*vm, refusal.to_string())));
        replicas.extend(self.open_errors.lock().iter().map(|(vm, (_, refusal))| (*vm, refusal.to_string())));
        StagingFaults::new(self.node.vms.storage_errors(), replicas)
    }

    /// Returns true if the cached statistics of `vm` list a damaged recovery point.
    pub(super) fn has_damaged_points(&self, vm: VmId) -> bool {
        let stats = self.cache.lock();
        stats.get(&vm).is_some_and(|stats| stats.points.iter().any(|point| point.state == PointState::Damaged))
    }

    /// Returns the scrub status of a replica, or `None` if it is not open or has no recovery point.
    pub(crate) fn scrub_status(&self, vm: VmId) -> Option<ScrubStatus> {
        self.scrub_statuses.lock().get(&vm).copied().flatten()
    }

    /// Appends to a description of `damage` why the last repair failed, so that nobody gives up data that can be saved.
    pub(super) fn with_repair_error(&self, vm: VmId, damage: String) -> String {
        match self.repair_errors.lock().get(&vm) {
            Some(why) => format!("{damage}; its repair on {} failed: {why}", self.node.name),
            None => damage,
        }
    }
}

/// Removes the recovery points of a cancelled failover from `points`, until the fork back to the primary's last point.
pub(super) fn hide_cancelled(state: &State, vm: VmId, points: &mut Vec<Point>) {
    if state.vm(vm).must_fork_back() && points.iter().any(|point| !state.vm(vm).is_own_point(point.sequence)) {
        points.retain(|point| !state.vm(vm).is_own_point(point.sequence));
    }
}
