//! The leader's failure detector: probes unreachable nodes, declares them down, and reassigns their replicas.
//!
//! The loop never waits for a probe. If it runs late, it assumes that this machine stalled, and declares no node down.
//!
//! A node is probed directly and through two other nodes. If a replica has no second copy, the primary sends a full
//! copy to another node after `rehome_without_copy_after`, unless the original replica host returns first. A replica
//! host that cannot write is replaced in the same way.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use landfall_api::events::Happening;
use landfall_proto::id::MemberId;
use landfall_proto::message::control::StagingFaults;
use landfall_proto::model::{Command, Replica};
use landfall_proto::seam::Time;
use landfall_store::State;
use landfall_store::internal::images_to_resume;
use tokio::sync::watch;

use crate::cluster::owner::notices::Notices;
use crate::decide::cluster::node_loss::{self, DownSince, Watch};
use crate::decide::cluster::rehoming::{self, Nodes, Patience, Rehome, Unable};
use crate::decide::replica_host::placement;
use crate::decide::replica_host::placement::{NodeState, PlacementRequest};
use crate::node::targets::control_target;
use crate::node::{Node, assignment, member_view, peers, question, reach};

/// How often the leader checks member liveness.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The timeout for a direct or indirect probe.
const PROBE_DEADLINE: Duration = Duration::from_millis(1_000);

/// How often each reachable replica host is polled for storage errors.
const STORAGE_INTERVAL: Duration = Duration::from_secs(2);

/// The hash context that makes the random choice of a new host independent of the leader's other choices.
const DRAW: &str = "landfall 2026 new home draw";

/// Monitors the members whenever this node is the leader, and publishes the failed members in `down`.
pub async fn watch_over(node: Node, down: watch::Sender<DownSince>) {
    let mut interval = node.interval(CHECK_INTERVAL);
    let (mut watch, mut storage, mut questions) = (Watch::default(), Storage::default(), Questions::new());
    let notices = Notices::new(node.tasks.clone());
    loop {
        tokio::select! {
            biased;
            _ = interval.tick() => {}
            () = verdict_due(&node, &watch) => {}
            Some(answer) = questions.next() => {
                let now = node.outside.clock.now();
                match answer {
                    Answer::Suspect { member, asked, reached } => watch.answered(now, member, asked, reached),
                    Answer::Receiver { member, faults } => storage.heard(now, member, &faults),
                }
                continue;
            }
        }
        if node.owner.acting().is_none() {
            (watch, storage, questions) = (Watch::default(), Storage::default(), Questions::new());
            down.send_if_modified(|down| !std::mem::take(down).is_empty());
            node.owning().await;
            continue;
        }
        let state = node.state();
        let settings = state.resolved_settings();
        let live = member_view::live(&node);
        let silent_since = member_view::silent_since(&node);
        let now = node.outside.clock.now();
        for member in watch.tick(now, &live, &silent_since, settings.node_down_after) {
            let (node, live) = (node.clone(), live.clone());
            let reached = async move { ask(&node, member, &live).await };
            questions.push(reached.map(move |reached| Answer::Suspect { member, asked: now, reached }).boxed());
        }
        publish(&node, &state, &watch, &down);
        for member in storage.due(now, &state, &live) {
            let node = node.clone();
            let faults = async move { staging_faults(&node, member).await };
            questions.push(faults.map(move |faults| Answer::Receiver { member, faults }).boxed());
        }
        let patience =
            Patience { down_after: settings.node_down_after, without_copy: settings.rehome_without_copy_after };
        let nodes = Nodes {
            up: live.iter().filter(|(_, live)| **live).map(|(member, _)| *member).collect(),
            down: down.borrow().clone(),
            unable: storage.unable.clone(),
            quarantined: node.quarantines.held().into_keys().collect(),
        };
        drop_useless_copies(&node, &state, &nodes, patience).await;
        // Do not move a replica if it is failed over (its node may run the VM even while unreachable), if the VM's old
        // disks are not imported yet, or if a host that is not down has images newer than all recovery points.
        let has_newer_images =
            |vm| images_to_resume(&state, vm, 0).is_some_and(|images| !nodes.down.contains_key(&images.host));
        let stays = |vm: &landfall_proto::id::VmId| state.vm(*vm).is_pinned() || has_newer_images(*vm);
        for replica in state.replicas.values().filter(|replica| !stays(&replica.vm.id)) {
            let now = node.outside.clock.now();
            if let Some(rehome) = rehoming::rehome(replica, &nodes, patience, now) {
                carry_out(&node, &state, replica, rehome, &notices).await;
            }
        }
    }
}

/// Removes unusable second copies from the in-sync sets of failed-over VMs that have not started. Such a VM has no
/// replication cycle that would detect the missing files.
async fn drop_useless_copies(node: &Node, state: &State, nodes: &Nodes, patience: Patience) {
    let unstarted = state.failovers().filter(|vm| vm.is_failed_over() && !state.has_forked(vm.id));
    for replica in unstarted.filter_map(|vm| vm.replica) {
        let useless = rehoming::useless_copy(replica, nodes, patience, node.outside.clock.now());
        if let Some((member, term)) = useless.zip(node.owner.acting()) {
            _ = node
                .proposer
                .commit_here(None, term, Command::Leave { vm: replica.vm.id, epoch: replica.epoch, member })
                .await;
        }
    }
}

/// Sleeps until a suspected node is due to be declared down, which may be before the next periodic check.
async fn verdict_due(node: &Node, watch: &Watch) {
    match watch.next_verdict(node.state().resolved_settings().node_down_after) {
        Some(at) => tokio::time::sleep(at.since(node.outside.clock.now())).await,
        None => std::future::pending().await,
    }
}

/// The probes in flight: a liveness probe per suspected member, and a storage probe per replica host.
type Questions = FuturesUnordered<BoxFuture<'static, Answer>>;

/// The result of a probe.
enum Answer {
    /// Whether any node reached a suspected member.
    Suspect { member: MemberId, asked: Time, reached: bool },
    /// The errors that keep a replica host from storing incoming changes.
    Receiver { member: MemberId, faults: StagingFaults },
}

/// Returns true if `suspect` is reachable, directly or through one of up to two other nodes.
async fn ask(node: &Node, suspect: MemberId, live: &BTreeMap<MemberId, bool>) -> bool {
    let state = node.state();
    let direct = reach::probe(node, suspect);
    let proxies = node_loss::proxies(node.me, suspect, live);
    let others = proxies.into_iter().filter_map(|proxy| control_target(&state, proxy)).map(|target| async move {
        matches!(question::probe_for(suspect).ask(&node.calls, &target, PROBE_DEADLINE).await, Ok(Ok(true)))
    });
    let (direct, others) = tokio::join!(direct, join_all(others));
    direct || others.contains(&true)
}

fn publish(node: &Node, state: &State, watch: &Watch, down: &watch::Sender<DownSince>) {
    let fresh: DownSince =
        state.members.keys().filter_map(|member| Some((*member, watch.down_since(*member)?))).collect();
    down.send_if_modified(|down| {
        for member in fresh.keys().filter(|member| !down.contains_key(member)) {
            if let Some(member) = state.members.get(member) {
                let message = format!(
                    "{} is considered lost because no other host can reach it; check the host, its network and \
                     its Landfall agent",
                    member.node
                );
                node.events.record(Happening::critical("node_down", message).node(&member.node));
            }
        }
        let changed = *down != fresh;
        *down = fresh.clone();
        changed
    });
}

/// Tracks the storage errors of reachable replica hosts, and when each error began.
#[derive(Default)]
struct Storage {
    asked: Option<Time>,
    unable: BTreeMap<MemberId, Unable>,
}

impl Storage {
    /// Returns the replica hosts to poll now, and forgets the errors of all other members.
    fn due(&mut self, now: Time, state: &State, live: &BTreeMap<MemberId, bool>) -> BTreeSet<MemberId> {
        if self.asked.is_some_and(|at| now.since(at) < STORAGE_INTERVAL) {
            return BTreeSet::new();
        }
        self.asked = Some(now);
        let receivers: BTreeSet<_> = with_copies(state).filter(|member| live.get(member) == Some(&true)).collect();
        self.unable.retain(|member, _| receivers.contains(member));
        receivers
    }

    fn heard(&mut self, now: Time, member: MemberId, faults: &StagingFaults) {
        let unable = self.unable.entry(member).or_default();
        let before = unable.clone();
        unable.heard(faults, now);
        for (storage, why) in faults.storage.iter().filter(|(name, _)| !before.storage.contains_key(name)) {
            tracing::warn!(%member, %storage, why, "a replica host cannot write to a storage location");
        }
        for (vm, why) in faults.replicas.iter().filter(|(vm, _)| !before.replicas.contains_key(vm)) {
            tracing::warn!(%member, %vm, why, "a replica host cannot store incoming changes for a replica");
        }
    }
}

/// Returns the members that store a replica or a second copy.
fn with_copies(state: &State) -> impl Iterator<Item = MemberId> {
    state.replicas.values().flat_map(|replica| replica.in_sync.iter().copied().chain([replica.receiver()]))
}

/// Asks `member` for its storage errors. Returns none if it is unreachable, which gossip detects separately.
async fn staging_faults(node: &Node, member: MemberId) -> StagingFaults {
    question::probe().answer_of(node, member, PROBE_DEADLINE).await.unwrap_or_default()
}

async fn carry_out(node: &Node, state: &State, replica: &Replica, rehome: Rehome, notices: &Notices) {
    let (vm, epoch) = (replica.vm.id, replica.epoch);
    let command = match rehome {
        Rehome::Assign(to) => Command::Assign { vm, epoch, to },
        Rehome::Seed { instead_of } => match new_home(node, state, replica, instead_of) {
            Some(to) => Command::Seed { vm, epoch, to },
            None => return,
        },
    };
    let Some(term) = node.owner.acting() else { return };
    match node.proposer.commit_here(None, term, command).await {
        Ok((Ok(_), position)) => {
            let Ok(state) = node.proposer.applied(position, tokio::time::Instant::now() + PROBE_DEADLINE).await else {
                return;
            };
            let Some(replica) = state.replicas.get(&vm) else { return };
            let Ok(at) = assignment::location(&state, replica) else { return };
            let message = match rehome {
                Rehome::Assign(_) => format!("the replica of {} was taken over by {}", replica.vm.name, at.node),
                Rehome::Seed { .. } => format!(
                    "no host with a replica of {} is reachable, so the primary site will send a full copy to {}",
                    replica.vm.name, at.node
                ),
            };
            node.events.record(Happening::warning("replica_rehomed", message).vm(vm).node(&at.node));
            if !node.config.testing.drop_moved_notices {
                // Notify in the background. An unreachable peer would delay this loop, which suspends failure
                // detection.
                let (node, primary) = (node.clone(), replica.primary.clone());
                let announced = Arc::clone(&state);
                let sent = notices.send(async move {
                    peers::announce_moved(&node, &announced, &primary, question::moved(vm, at)).await;
                });
                if !sent {
                    tracing::info!(%vm, "too many notifications are pending: the primary will ask the CAP instead");
                }
            }
        }
        Ok((Err(refusal), _)) | Err(refusal) => {
            tracing::info!(%vm, %refusal, "the change of replica host is not committed yet")
        }
    }
}

/// Chooses a host for a new full copy of `replica`, by the same rules as the initial placement.
fn new_home(node: &Node, state: &State, replica: &Replica, instead_of: MemberId) -> Option<MemberId> {
    let mut candidates = member_view::candidates(node, replica.vm.id);
    for candidate in &mut candidates {
        if candidate.member == instead_of {
            candidate.state = NodeState::Down;
        }
    }
    let request = PlacementRequest::of(replica, Some(instead_of));
    let (chosen, passed_over) = placement::choose(&candidates, &request, member_view::draw(state, replica.vm.id, DRAW));
    if chosen.is_none() {
        tracing::warn!(vm = %replica.vm.id, ?passed_over, "no host is available to store a new copy of the replica");
    }
    chosen
}
