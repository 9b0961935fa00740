//! The leader's worker that moves replicas, one at a time per node, and the leader role off drained nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::{MemberId, VmId};
use landfall_proto::model::{Command, Outcome, Replica};
use landfall_proto::seam::Time;
use landfall_store::State;

use crate::cluster::owner;
use crate::decide::cluster::drain::{self, Tie, Use};
use crate::node::workers::Wake;
use crate::node::{Node, member_view, peers};

/// How often the leader checks the drained nodes.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The minimum time between attempts to move a replica or the leader role. An immediate retry would fail again.
const REST: Duration = Duration::from_secs(10);

/// The hash context that makes the random choice of a destination independent of the leader's other choices.
const DRAW: &str = "landfall 2026 drained node draw";

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct Memory {
    begun: BTreeMap<VmId, Time>,
    /// When this node last tried to transfer leadership.
    offered: Option<Time>,
}

/// Starts the leader's worker that evacuates drained nodes.
pub fn start(node: &Node) {
    let wake = Wake::every(CHECK_INTERVAL).while_owner().only_if(|state| !state.drained.is_empty());
    node.start_worker("draining", wake, node, |node, memory| Box::pin(empty_drained(node, memory)));
}

async fn empty_drained(node: &Node, memory: &mut Memory) {
    let Memory { begun, offered } = memory;
    let (state, now) = (node.state(), node.outside.clock.now());
    begun.retain(|_, at| now.since(*at) < REST);
    for member in &state.drained {
        step(node, &state, *member, begun).await;
    }
    let rested = offered.is_none_or(|at| now.since(at) >= REST);
    if state.drained.contains(&node.me) && rested {
        *offered = Some(now);
        if let Err(refusal) = owner::order(node, None).await {
            tracing::info!(%refusal, "this host is drained but could not hand over the leader role; retrying");
        }
    }
}

/// Starts moving the next replica off `member`, unless a move is in progress.
async fn step(node: &Node, state: &State, member: MemberId, begun: &mut BTreeMap<VmId, Time>) {
    let ties: Vec<(&Replica, Tie)> = ties(node, state, member);
    // Second copies are replaced in parallel, but replicas that `member` receives move one at a time.
    let moving = ties.iter().any(|(replica, tie)| *tie == Tie::UnderWay && replica.receiver() == member);
    if moving {
        return;
    }
    let due = ties
        .into_iter()
        .find(|(replica, tie)| matches!(tie, Tie::Hold(_) | Tie::Fill(_)) && !begun.contains_key(&replica.vm.id));
    let Some((replica, tie)) = due else { return };
    begun.insert(replica.vm.id, node.outside.clock.now());
    let (vm, epoch, name) = (replica.vm.id, replica.epoch, &replica.vm.name);
    let (command, to) = match tie {
        Tie::Hold(to) => (Command::Handover { vm, epoch, to: Some(to) }, to),
        Tie::Fill(to) => (Command::Seed { vm, epoch, to }, to),
        Tie::None | Tie::UnderWay | Tie::Stays(_) => return,
    };
    let Some(term) = node.owner.acting() else { return };
    let at = |member| state.members.get(&member).map(|member| member.node.clone());
    let (Some(from), Some(to)) = (at(member), at(to)) else { return };
    match node.proposer.commit_here(None, term, command).await {
        Ok((Ok(outcome), _)) => {
            if let Outcome::Epoch(new) = outcome
                && new != epoch
            {
                node.tasks.spawn(peers::announce_holder(node.clone(), vm, new));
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
pub fn ties<'a>(node: &Node, state: &'a State, member: MemberId) -> Vec<(&'a Replica, Tie)> {
    let down: BTreeSet<MemberId> = node.down.borrow().keys().copied().collect();
    let concerned =
        state.replicas.values().filter(|replica| replica.receiver() == member || replica.in_sync.contains(&member));
    concerned
        .map(|replica| {
            let vm = replica.vm.id;
            let usage = Use {
                promoted: state.vm(vm).is_failed_over() && (replica.holder == member || !state.has_forked(vm)),
                tested: state.vm(vm).test.is_some(),
                returning: state.vm(vm).returning.is_some(),
            };
            let candidates = member_view::candidates(node, vm);
            (replica, drain::tie(replica, member, &candidates, &down, usage, member_view::draw(state, vm, DRAW)))
        })
        .collect()
}
