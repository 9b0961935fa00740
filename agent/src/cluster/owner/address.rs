//! Assigns the cluster's shared IP address (the CAP address) to this node while it is the leader.

use std::sync::Arc;

use async_trait::async_trait;
use landfall_proto::Refusal;
use landfall_proto::id::Term;
use landfall_proto::seam::Time;

use super::without_address;
use crate::cap_address::Hold;
use crate::cap_address::holding::CapAddressKeeper;
use crate::decide::cluster::cap_address;
use crate::node::Node;
use crate::node::lease::{GiveBack, Tenure};

impl CapAddressKeeper {
    /// Holds the CAP address whenever `node` has the leader lease, until the task is dropped.
    async fn follow(self: Arc<Self>, node: Node) {
        let (lease, clock) = (self.lease, Arc::clone(&node.outside.clock));
        let mut tenures = node.owner.watch();
        let mut begun: Option<(Term, Time)> = None;
        loop {
            let tenure: Option<Tenure> = *tenures.borrow_and_update();
            match tenure {
                Some(Tenure { term, ends_at, vacant, .. }) => {
                    // A term first appears here after its election, so the takeover delay counts from that moment.
                    let from = match begun {
                        Some((known, from)) if known == term => from,
                        // No delay is needed, because the previous leader has released the address.
                        _ if vacant => clock.now(),
                        _ => cap_address::taken_from(clock.now(), lease),
                    };
                    begun = Some((term, from));
                    self.orders.renew(Hold { t0: cap_address::asked_at(ends_at, lease), from });
                }
                None if begun.take().is_some() => drop(self.orders.drop_address()),
                None => {}
            }
            if tenures.changed().await.is_err() {
                return;
            }
        }
    }
}

/// Starts the workers that hold the CAP address while `node` is the leader, and step down if it cannot hold the
/// address.
pub fn hold_address(node: &Node) {
    let Some(keeper) = node.cap_address.clone() else { return };
    node.owner.gives_back(Arc::<CapAddressKeeper>::clone(&keeper));
    let standing = keeper.watch();
    node.start_loop("cap-address", node, move |node| Arc::clone(&keeper).follow(node));
    node.start_loop("standing-back", node, move |node| without_address::stand_back(standing.clone(), node));
}

#[async_trait]
impl GiveBack for CapAddressKeeper {
    async fn give_back(&self, _: Term) -> Result<(), Refusal> {
        self.give_up().await
    }
}
