//! Makes the leader step down if it cannot hold the CAP's IP address and another node can.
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
use crate::decide::cluster::succession::{self, Heir};
use crate::node::Node;
use crate::node::question;
use landfall_api::events::Happening;

/// The timeout for asking another node whether it can hold the CAP address.
const ASK_DEADLINE: Duration = Duration::from_millis(500);

/// How often a leader without the CAP address looks for a successor.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// Answers the leader's query whether this node can hold the CAP address.
pub fn could_hold(node: &Node) -> ControlAnswer {
    let fault = match &node.cap_address {
        Some(keeper) => keeper.standing().fault,
        None => Some("a witness never holds the CAP's address".to_owned()),
    };
    fault.map_or(ControlAnswer::Done, |why| {
        ControlAnswer::Refused(Refusal::new(Class::Failed, codes::CAP_ADDRESS_UNFIT, why))
    })
}

/// Transfers leadership whenever this node cannot hold the CAP address and another node can. Runs until dropped.
pub(super) async fn stand_back(mut standing: watch::Receiver<AddressState>, node: Node) {
    loop {
        let fault = standing.borrow_and_update().fault.clone();
        if let Some(fault) = &fault
            && node.owner.acting().is_some()
            && let able = who_could(&node).await
            && let Some(heir) = succession::best(&able)
        {
            let message = format!(
                "{} is stepping down as the site's leader because it cannot hold the site's shared IP address \
                 (CAP): {fault}",
                node.name
            );
            node.events.record(Happening::critical("cap_given_up", message).node(&node.name));
            if let Err(refusal) = owner::give(&node, heir, &able).await {
                tracing::warn!(%refusal, "failed to hand over the leader role");
            }
        }
        if let Ok(Err(_)) = timeout(ASK_INTERVAL, standing.changed()).await {
            return;
        }
    }
}

/// Returns the possible successors that report that they can hold the CAP address.
async fn who_could(node: &Node) -> Vec<Heir> {
    let able: Vec<_> = owner::heirs(node).into_iter().filter(|heir| succession::check_able(heir).is_ok()).collect();
    let asked = able.iter().map(|heir| async {
        question::could_hold_address().answer_of(node, heir.member, ASK_DEADLINE).await.is_some()
    });
    let could = futures_util::future::join_all(asked).await;
    able.into_iter().zip(could).filter(|(_, could)| *could).map(|(heir, _)| heir).collect()
}
