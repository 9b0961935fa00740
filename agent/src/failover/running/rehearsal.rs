//! What a failover would change in a VM, as the VM service of its replica's holder has rehearsed it. Both sites show that
//! in their plans.

use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::level::Form;
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::model::Replica;
use landfall_store::State;
use tokio::time::timeout;

use crate::node::Node;
use crate::node::notes;
use crate::node::peers;
use crate::node::question;

/// How long the holder may take: less than a peer that asks waits.
const DEADLINE: Duration = Duration::from_millis(1_500);

/// Answers `from`, as its certificate proved it.
pub async fn answer(node: &Node, from: &Fqdn, vm: VmId) -> ControlAnswer {
    let state = node.state();
    match state.replicas.get(&vm).filter(|replica| replica.primary == *from) {
        Some(replica) => ControlAnswer::Notes(Form, notes::of_member(node, replica.holder, Some(vm), DEADLINE).await),
        None => ControlAnswer::Refused(Refusal::not_found("vm", &vm.to_string())),
    }
}

/// The warnings of a plan at the replica's site.
pub async fn here(node: &Node, replica: &Replica) -> Vec<String> {
    let notes = notes::of_member(node, replica.holder, Some(replica.vm.id), DEADLINE).await;
    notes.into_iter().map(|note| note.message).collect()
}

/// The warnings of a plan at the VM's site; none if the other one is older or silent.
pub async fn there(node: &Node, state: &State, vm: VmId) -> Vec<String> {
    let Some(peer) = state.primaries.get(&vm).and_then(|primary| state.peers.get(&primary.to)) else {
        return Vec::new();
    };
    match timeout(2 * DEADLINE, peers::first_answer(node, peer, &question::rehearsal(vm))).await {
        Ok(Ok(Ok(notes))) => notes.into_iter().map(|note| format!("at {}, {}", peer.list.cap, note.message)).collect(),
        _ => Vec::new(),
    }
}
