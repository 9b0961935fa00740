//! Makes the leader step down if it cannot hold the site's floating IP address (*CAP address*) and another node can.
//!
//! A leader that loses the address asks the other nodes directly, because gossip alone must not trigger a change (R7).
//! If no node can hold the address, the leader continues without it, since a cluster cannot work without a leader.

use std::time::Duration;

use landfall_proto::message::control::ControlAnswer;
use landfall_proto::{Class, Refusal};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::cap_address::AddressState;
use crate::cluster::owner;
use crate::codes;
use crate::decide::cluster::leader_transfer::{self, LeaderCandidate};
use crate::latest::LatestAndUpdate;
use crate::node::Node;
use crate::node::network::rpc;
use landfall_api::events::Happening;

/// The timeout for asking another node whether it can hold the CAP address.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// How often a leader without the CAP address looks for a successor.
const QUERY_INTERVAL: Duration = Duration::from_secs(1);

/// Answers the leader's query whether this node can hold the CAP address.
pub fn handle_address_query(node: &Node) -> ControlAnswer {
    let fault = match &node.cap_address {
        Some(keeper) => keeper.state().fault,
        None => Some("a witness never holds the CAP's address".to_owned()),
    };
    fault.map_or(ControlAnswer::Done, |why| {
        ControlAnswer::Refused(Refusal::new(Class::Failed, codes::CAP_ADDRESS_UNFIT, why))
    })
}

/// Transfers leadership whenever this node cannot hold the CAP address and another node can. Runs until dropped.
pub(super) async fn step_down_on_failure(mut address_state: watch::Receiver<AddressState>, node: Node) {
    loop {
        let fault = address_state.latest_and_update().fault.clone();
        if let Some(fault) = &fault
            && node.owner.active_term().is_some()
            && let candidates = capable_successors(&node).await
            && let Some(successor) = leader_transfer::best_successor(&candidates)
        {
            let message = format!(
                "{} is stepping down as the site's leader because it cannot hold the site's shared IP address \
                 (CAP): {fault}; another host takes over; fix this so that the host can lead again",
                node.name
            );
            node.events.record(Happening::critical("cap_given_up", message).node(&node.name));
            if let Err(refusal) = owner::transfer_to(&node, successor, &candidates).await {
                tracing::warn!(%refusal, "failed to hand over the leader role");
            }
        }
        if let Ok(Err(_)) = timeout(QUERY_INTERVAL, address_state.changed()).await {
            return;
        }
    }
}

/// Returns the possible successors that report that they can hold the CAP address.
async fn capable_successors(node: &Node) -> Vec<LeaderCandidate> {
    let mut candidates = owner::successor_candidates(node);
    candidates.retain(|successor| leader_transfer::check_can_lead(successor).is_ok());
    let requests = candidates.iter().map(|successor| async {
        rpc::could_hold_address().try_ask_member(node, successor.member, QUERY_TIMEOUT).await.is_some()
    });
    let can_hold = futures_util::future::join_all(requests).await;
    candidates.into_iter().zip(can_hold).filter(|(_, can_hold)| *can_hold).map(|(successor, _)| successor).collect()
}
