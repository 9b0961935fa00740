//! The leader's failure detector: probes unreachable nodes, declares them down, and reassigns their replicas.
//!
//! The loop never waits for a probe. If it runs late, it assumes that this machine stalled, and declares no node down.
//!
//! A node is probed directly and through two other nodes. If a replica has no second copy, the primary sends a full
//! copy to another node after `rehome_without_copy_after`, unless the original replica host returns first. A replica
//! host that cannot write is replaced in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use landfall_api::events::Happening;
use landfall_proto::id::MemberId;
use landfall_proto::message::control::StagingFaults;
use landfall_proto::model::{Command, Replica};
use landfall_proto::seam::Time;
use landfall_store::State;
use tokio::sync::watch;

use crate::cluster::owner::notices::Notices;
use crate::decide::cluster::node_loss::{DownSince, FailureDetector};
use crate::decide::cluster::replica_reassignment::{
    self, NodeConditions, ReassignTimeouts, Reassignment, StagingFailures,
};
use crate::decide::replica_host::placement;
use crate::decide::replica_host::placement::{NodeState, PlacementRequest};
use crate::latest::Latest;
use crate::node::Node;
use crate::node::members::member_view;
use crate::node::network::{connectivity, peers, rpc};
use crate::node::replication::assignment;

/// How often the leader checks member liveness.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The timeout for a probe.
const PROBE_DEADLINE: Duration = Duration::from_millis(1_000);

/// How often each reachable replica host is polled for storage errors.
const STORAGE_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The hash context that makes the random choice of a new host independent of the leader's other choices.
const SEED_CONTEXT: &str = "landfall 2026 new home draw";

/// Monitors the members whenever this node is the leader, and publishes the failed members in `down`.
pub async fn monitor_members(node: Node, down: watch::Sender<DownSince>) {
    let mut interval = node.interval(CHECK_INTERVAL);
    let (mut watch, mut storage, mut probes) =
        (FailureDetector::default(), StorageMonitor::default(), PendingProbes::new());
    let notices = Notices::new(node.tasks.clone());
    loop {
        tokio::select! {
            biased;
            _ = interval.tick() => {}
            () = sleep_until_verdict(&node, &watch) => {}
            Some(answer) = probes.next() => {
                let now = node.outside.clock.now();
                match answer {
                    ProbeResult::Suspect { member, asked, reached } => watch.record_probe_result(now, member, asked, reached),
                    ProbeResult::Receiver { member, faults } => storage.record_faults(now, member, &faults),
                }
                continue;
            }
        }
        if node.owner.active_term().is_none() {
            (watch, storage, probes) = (FailureDetector::default(), StorageMonitor::default(), PendingProbes::new());
            down.send_if_modified(|down| !std::mem::take(down).is_empty());
            node.wait_until_leader().await;
            continue;
        }
        let state = node.state();
        let settings = state.resolved_settings();
        let live = member_view::liveness(&node);
        let silent_since = member_view::unresponsive_since(&node);
        let now = node.outside.clock.now();
        for member in watch.tick(now, &live, &silent_since, settings.node_down_after) {
            let (node, live) = (node.clone(), live.clone());
            let reached = async move { connectivity::probe_suspect(&node, member, &live).await };
            probes.push(reached.map(move |reached| ProbeResult::Suspect { member, asked: now, reached }).boxed());
        }
        publish_down_nodes(&node, &state, &watch, &down);
        for member in storage.members_to_poll(now, &state, &live) {
            let node = node.clone();
            let faults = async move { query_staging_faults(&node, member).await };
            probes.push(faults.map(move |faults| ProbeResult::Receiver { member, faults }).boxed());
        }
        let timeouts =
            ReassignTimeouts { down_after: settings.node_down_after, without_copy: settings.rehome_without_copy_after };
        let nodes = NodeConditions {
            up: live.iter().filter(|(_, live)| **live).map(|(member, _)| *member).collect(),
            down: down.latest(),
            staging_failures: storage.faults.clone(),
            quarantined: node.quarantines.snapshot().into_keys().collect(),
        };
        drop_failed_second_copies(&node, &state, &nodes, timeouts).await;
        // Do not move a replica if it is failed over (its node may run the VM even while unreachable), if the VM's old
        // disks are not imported yet, or if a host that is not down has images newer than all recovery points.
        let has_newer_images =
            |vm| state.vm(vm).images_to_resume(0).is_some_and(|images| !nodes.down.contains_key(&images.host));
        let must_stay = |vm: &landfall_proto::id::VmId| state.vm(*vm).is_pinned() || has_newer_images(*vm);
        for replica in state.vms.replicas.values().filter(|replica| !must_stay(&replica.vm.id)) {
            let now = node.outside.clock.now();
            if let Some(reassignment) = replica_reassignment::reassign(replica, &nodes, timeouts, now) {
                reassign_replica(&node, &state, replica, reassignment, &notices).await;
            }
        }
    }
}

/// Removes unusable second copies from the in-sync sets of failed-over VMs that have not started. Such a VM has no
/// replication cycle that would detect the missing files.
async fn drop_failed_second_copies(node: &Node, state: &State, nodes: &NodeConditions, timeouts: ReassignTimeouts) {
    let unstarted = state.failovers().filter(|vm| vm.is_failed_over() && !state.vm(vm.id).has_forked());
    for replica in unstarted.filter_map(|vm| vm.replica()) {
        let failed_host = replica_reassignment::failed_copy(replica, nodes, timeouts, node.outside.clock.now());
        if let Some((member, term)) = failed_host.zip(node.owner.active_term()) {
            _ = node
                .proposer
                .commit_as_leader(None, term, Command::Leave { vm: replica.vm.id, epoch: replica.epoch, member })
                .await;
        }
    }
}

/// Sleeps until a suspected node is due to be declared down, which may be before the next periodic check.
async fn sleep_until_verdict(node: &Node, detector: &FailureDetector) {
    match detector.next_deadline(node.state().resolved_settings().node_down_after) {
        Some(at) => tokio::time::sleep(at.since(node.outside.clock.now())).await,
        None => std::future::pending().await,
    }
}

/// The probes in flight: a liveness probe per suspected member, and a storage probe per replica host.
type PendingProbes = FuturesUnordered<BoxFuture<'static, ProbeResult>>;

/// The result of a probe.
enum ProbeResult {
    /// Whether any node reached a suspected member with the probe that started at `asked`.
    Suspect { member: MemberId, asked: Time, reached: bool },
    /// The errors that keep a replica host from storing incoming changes.
    Receiver { member: MemberId, faults: StagingFaults },
}

fn publish_down_nodes(node: &Node, state: &State, watch: &FailureDetector, down: &watch::Sender<DownSince>) {
    let current: DownSince =
        state.cluster.members.keys().filter_map(|member| Some((*member, watch.down_since(*member)?))).collect();
    down.send_if_modified(|down| {
        for member in current.keys().filter(|member| !down.contains_key(member)) {
            if let Some(member) = state.cluster.members.get(member) {
                let message = format!(
                    "{} is considered lost because no other host can reach it; check the host, its network and \
                     its Landfall agent",
                    member.node
                );
                node.events.record(Happening::critical("node_down", message).node(&member.node));
            }
        }
        let changed = *down != current;
        *down = current.clone();
        changed
    });
}

/// Tracks the storage errors of reachable replica hosts, and when each error began.
#[derive(Default)]
struct StorageMonitor {
    last_poll: Option<Time>,
    faults: BTreeMap<MemberId, StagingFailures>,
}

impl StorageMonitor {
    /// Returns the replica hosts to poll now, and forgets the errors of all other members.
    fn members_to_poll(&mut self, now: Time, state: &State, live: &BTreeMap<MemberId, bool>) -> BTreeSet<MemberId> {
        if self.last_poll.is_some_and(|at| now.since(at) < STORAGE_POLL_INTERVAL) {
            return BTreeSet::new();
        }
        self.last_poll = Some(now);
        let receivers: BTreeSet<_> = replica_hosts(state).filter(|member| live.get(member) == Some(&true)).collect();
        self.faults.retain(|member, _| receivers.contains(member));
        receivers
    }

    fn record_faults(&mut self, now: Time, member: MemberId, faults: &StagingFaults) {
        let failures = self.faults.entry(member).or_default();
        let previous_failures = failures.clone();
        failures.update(faults, now);
        for (storage, why) in faults.storage.iter().filter(|(name, _)| !previous_failures.storage.contains_key(name)) {
            tracing::warn!(%member, %storage, why, "a replica host cannot write to a storage location");
        }
        for (vm, why) in faults.replicas.iter().filter(|(vm, _)| !previous_failures.replicas.contains_key(vm)) {
            tracing::warn!(%member, %vm, why, "a replica host cannot store incoming changes for a replica");
        }
    }
}

/// Returns the members that store a replica or a second copy.
fn replica_hosts(state: &State) -> impl Iterator<Item = MemberId> {
    state.vms.replicas.values().flat_map(|replica| replica.in_sync.iter().copied().chain([replica.receiver()]))
}

/// Asks `member` for its storage errors. Returns none if it is unreachable, which gossip detects separately.
async fn query_staging_faults(node: &Node, member: MemberId) -> StagingFaults {
    rpc::probe().try_ask_member(node, member, PROBE_DEADLINE).await.unwrap_or_default()
}

async fn reassign_replica(
    node: &Node,
    state: &State,
    replica: &Replica,
    reassignment: Reassignment,
    notices: &Notices,
) {
    let (vm, epoch) = (replica.vm.id, replica.epoch);
    let command = match reassignment {
        Reassignment::Assign(to) => Command::Assign { vm, epoch, to },
        Reassignment::Seed { instead_of } => match choose_new_host(node, state, replica, instead_of) {
            Some(to) => Command::Seed { vm, epoch, to },
            None => return,
        },
    };
    let Some(term) = node.owner.active_term() else { return };
    let position = match node.proposer.commit_as_leader(None, term, command).await {
        Ok((Ok(_), position)) => position,
        Ok((Err(refusal), _)) | Err(refusal) => {
            return tracing::info!(%vm, %refusal, "the change of replica host is not committed yet");
        }
    };
    let Ok(state) = node.proposer.wait_applied(position, tokio::time::Instant::now() + PROBE_DEADLINE).await else {
        return;
    };
    let Some(replica) = state.vm(vm).replica() else { return };
    let Ok(location) = assignment::receiver_location(&state, replica) else { return };
    let message = match reassignment {
        Reassignment::Assign(_) => format!(
            "the replica of {} was taken over by {}; check the former replica host with `landfall node list`",
            replica.vm.name, location.node
        ),
        Reassignment::Seed { .. } => format!(
            "no host with a replica of {} is reachable, so the primary site will send a full copy to {}; \
             check the lost hosts with `landfall node list`",
            replica.vm.name, location.node
        ),
    };
    node.events.record(Happening::warning("replica_rehomed", message).vm(vm).node(&location.node));
    if !node.config.testing.drop_moved_notices {
        // Notify in the background. An unreachable peer would delay this loop, which suspends failure detection.
        let (node, primary) = (node.clone(), assignment::sending_site(&state, replica).clone());
        let is_queued = notices.send(async move {
            peers::notify_primary(&node, &state, &primary, rpc::moved(vm, location)).await;
        });
        if !is_queued {
            tracing::info!(%vm, "too many notifications are pending: the primary will ask the CAP instead");
        }
    }
}

/// Chooses a host other than `instead_of` for a new full copy of `replica`, by the rules of the initial placement.
fn choose_new_host(node: &Node, state: &State, replica: &Replica, instead_of: MemberId) -> Option<MemberId> {
    let mut candidates = member_view::placement_candidates(node, replica.vm.id);
    for candidate in &mut candidates {
        if candidate.member == instead_of {
            candidate.state = NodeState::Down;
        }
    }
    let request = PlacementRequest::for_replica(replica, Some(instead_of));
    let (chosen, passed_over) =
        placement::choose_node(&candidates, &request, member_view::random_seed(state, replica.vm.id, SEED_CONTEXT));
    if chosen.is_none() {
        tracing::warn!(vm = %replica.vm.id, ?passed_over, "no host is available to store a new copy of the replica");
    }
    chosen
}
