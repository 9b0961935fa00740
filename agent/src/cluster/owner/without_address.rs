//! A node that cannot have the CAP's address does not own the CAP while another can.
//!
//! An owner that loses the address asks the others directly whether they could have it, because gossip moves nothing
//! (R7). If one could, the owner gives it the CAP. If none could, the owner continues without the address, since a
//! cluster without an owner can do nothing.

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

/// How long another node may take to say whether it could have the address.
const ASK_DEADLINE: Duration = Duration::from_millis(500);

/// How often an owner without the address asks again.
const ASK_INTERVAL: Duration = Duration::from_secs(1);

/// Answers whether this node could have the address.
pub fn could_hold(node: &Node) -> ControlAnswer {
    let fault = match &node.cap_address {
        Some(keeper) => keeper.standing().fault,
        None => Some("a witness never holds the CAP's address".to_owned()),
    };
    fault.map_or(ControlAnswer::Done, |why| {
        ControlAnswer::Refused(Refusal::new(Class::Failed, codes::CAP_ADDRESS_UNFIT, why))
    })
}

/// Keeps this node from owning the CAP while it cannot have the address and another can, until the task is dropped.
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

/// The nodes that can own the CAP, and say that they could have the address.
async fn who_could(node: &Node) -> Vec<Heir> {
    let able: Vec<_> = owner::heirs(node).into_iter().filter(|heir| succession::check_able(heir).is_ok()).collect();
    let asked = able.iter().map(|heir| async {
        question::could_hold_address().answer_of(node, heir.member, ASK_DEADLINE).await.is_some()
    });
    let could = futures_util::future::join_all(asked).await;
    able.into_iter().zip(could).filter(|(_, could)| *could).map(|(heir, _)| heir).collect()
}
