//! The leader's worker that moves replicas, one at a time per node, and the leader role off drained nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{Command, Outcome, Replica};
use landfall_proto::seam::Time;
use landfall_store::State;

use crate::cluster::owner;
use crate::decide::cluster::drain::{self, DrainAction, ReplicaUsage};
use crate::latest::Latest;
use crate::node::workers::Wake;
use crate::node::{Node, members::member_view, network::peers};

/// How often the leader checks the drained nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The minimum time between attempts to move a replica or the leader role. An immediate retry would fail again.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// The hash context that makes the random choice of a destination independent of the leader's other choices.
const SEED_CONTEXT: &str = "landfall 2026 drained node draw";

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct WorkerState {
    move_attempts: BTreeMap<VmId, Time>,
    /// When this node last tried to transfer leadership.
    last_transfer: Option<Time>,
}

/// Starts the leader's worker that evacuates drained nodes.
pub fn start(node: &Node) {
    let wake = Wake::every(CHECK_INTERVAL).while_owner().only_if(|state| !state.cluster.drained.is_empty());
    node.start_worker("draining", wake, node, |node, worker_state| Box::pin(evacuate_drained(node, worker_state)));
}

async fn evacuate_drained(node: &Node, worker_state: &mut WorkerState) {
    let WorkerState { move_attempts, last_transfer } = worker_state;
    let (state, now) = (node.state(), node.outside.clock.now());
    move_attempts.retain(|_, at| now.since(*at) < RETRY_DELAY);
    for member in state.cluster.drained.keys() {
        start_next_move(node, &state, *member, move_attempts).await;
    }
    let may_retry = last_transfer.is_none_or(|at| now.since(at) >= RETRY_DELAY);
    if state.cluster.drained.contains(&node.me) && may_retry {
        *last_transfer = Some(now);
        if let Err(refusal) = owner::transfer_leadership(node, None).await {
            tracing::info!(%refusal, "this host is drained but could not hand over the leader role; retrying");
        }
    }
}

/// Starts moving the next replica off `member`, unless a move is in progress.
async fn start_next_move(node: &Node, state: &State, member: MemberId, move_attempts: &mut BTreeMap<VmId, Time>) {
    let remaining: Vec<(&Replica, DrainAction)> = remaining_replicas(node, state, member);
    // Second copies are replaced in parallel, but replicas that `member` receives move one at a time.
    let is_move_in_progress =
        remaining.iter().any(|(replica, action)| *action == DrainAction::UnderWay && replica.receiver() == member);
    if is_move_in_progress {
        return;
    }
    let next_move = remaining.into_iter().find(|(replica, action)| {
        matches!(action, DrainAction::Hold(_) | DrainAction::Fill(_)) && !move_attempts.contains_key(&replica.vm.id)
    });
    let Some((replica, action)) = next_move else { return };
    move_attempts.insert(replica.vm.id, node.outside.clock.now());
    let (vm, epoch, name) = (replica.vm.id, replica.epoch, &replica.vm.name);
    let (command, to) = match action {
        DrainAction::Hold(to) => (Command::Handover { vm, epoch, to: Some(to) }, to),
        DrainAction::Fill(to) => (Command::Seed { vm, epoch, to }, to),
        DrainAction::None | DrainAction::UnderWay | DrainAction::Stays(_) => return,
    };
    let Some(term) = node.owner.active_term() else { return };
    let node_name = |member| state.cluster.members.get(&member).map(|member| member.node.clone());
    let (Some(from), Some(to)) = (node_name(member), node_name(to)) else { return };
    match node.proposer.commit_as_leader(None, term, command).await {
        Ok((Ok(outcome), _)) => {
            if let Outcome::Epoch(new_epoch) = outcome
                && new_epoch != epoch
            {
                node.tasks.spawn(peers::announce_host(node.clone(), vm, new_epoch));
            }
            let message = format!("{from} is drained, so the replica of {name} is moving to {to}");
            node.events.record(Happening::info("replica_drained", message).vm(vm).node(&to));
        }
        Ok((Err(refusal), _)) | Err(refusal) => {
            tracing::info!(%vm, %refusal, "a replica cannot be moved off its drained host yet")
        }
    }
}

/// Returns the replicas still stored on the drained `member`, each with the next step for moving it.
pub fn remaining_replicas<'a>(node: &Node, state: &'a State, member: MemberId) -> Vec<(&'a Replica, DrainAction)> {
    let down: BTreeSet<MemberId> = node.down.latest().keys().copied().collect();
    let hosted_replicas =
        state.vms.replicas.values().filter(|replica| replica.receiver() == member || replica.in_sync.contains(&member));
    hosted_replicas
        .map(|replica| {
            let vm = replica.vm.id;
            let usage = ReplicaUsage {
                failed_over: state.vm(vm).is_failed_over() && (replica.host == member || !state.vm(vm).has_forked()),
                tested: state.vm(vm).test().is_some(),
                returning: state.vm(vm).returning().is_some(),
            };
            let candidates = member_view::placement_candidates(node, vm);
            (
                replica,
                drain::drain_action(
                    replica,
                    member,
                    &candidates,
                    &down,
                    usage,
                    member_view::random_seed(state, vm, SEED_CONTEXT),
                ),
            )
        })
        .collect()
}
