//! Assigns the *CAP address*, the floating IP of the site's client access point, to this node while it is the leader.

use std::sync::Arc;

use async_trait::async_trait;
use landfall_proto::Refusal;
use landfall_proto::id::Term;
use landfall_proto::seam::Time;

use super::without_address;
use crate::cap_address::AddressLease;
use crate::cap_address::handle::CapAddressKeeper;
use crate::decide::cluster::cap_address;
use crate::latest::LatestAndUpdate;
use crate::node::Node;
use crate::node::lease::{LeaderResource, Tenure};

impl CapAddressKeeper {
    /// Holds the CAP address whenever `node` has the leader lease, until the task is dropped.
    async fn hold_while_owner(self: Arc<Self>, node: Node) {
        let (lease, clock) = (self.lease, Arc::clone(&node.outside.clock));
        let mut tenures = node.owner.watch();
        let mut current_term: Option<(Term, Time)> = None;
        loop {
            let tenure: Option<Tenure> = tenures.latest_and_update();
            match tenure {
                Some(Tenure { term, ends_at, vacant, .. }) => {
                    // A term first appears here after its election, so the takeover delay counts from that moment.
                    let not_before = match current_term {
                        Some((known_term, not_before)) if known_term == term => not_before,
                        // No delay is needed, because the previous leader has released the address.
                        _ if vacant => clock.now(),
                        _ => cap_address::earliest_takeover(clock.now(), lease),
                    };
                    current_term = Some((term, not_before));
                    self.mailbox.renew(AddressLease {
                        requested_at: cap_address::lease_requested_at(ends_at, lease),
                        not_before,
                    });
                }
                None if current_term.take().is_some() => drop(self.mailbox.drop_address()),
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
pub fn start_address_workers(node: &Node) {
    let Some(keeper) = node.cap_address.clone() else { return };
    node.owner.register_resource(Arc::<CapAddressKeeper>::clone(&keeper));
    let address_state = keeper.watch();
    node.start_loop("cap-address", node, move |node| Arc::clone(&keeper).hold_while_owner(node));
    node.start_loop("standing-back", node, move |node| {
        without_address::step_down_on_failure(address_state.clone(), node)
    });
}

#[async_trait]
impl LeaderResource for CapAddressKeeper {
    async fn give_back(&self, _: Term) -> Result<(), Refusal> {
        self.release().await
    }
}
