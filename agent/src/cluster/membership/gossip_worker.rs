//! The gossip worker, which publishes this node's status and updates its view of the other members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::close::Close;
use landfall_proto::endpoint::{Direction, Link, Target};
use landfall_proto::id::MemberId;
use landfall_store::State;
use tokio::sync::watch;
use tokio::time::sleep;

use super::own_status::build_own_status;
use crate::gossip::{ContactSchedule, Gossip, GossipInbox, GossipLinks, View};
use crate::latest::Latest;
use crate::node::Node;
use crate::node::network::targets::control_target;

/// The delay before gossip is restarted after it stops.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Runs gossip, restarting it as needed, until the task is dropped.
pub async fn run(node: Node, inbox: GossipInbox, view: watch::Sender<Arc<View>>) {
    // The start time must increase across restarts, even on a machine whose clock resets to 1970 at boot.
    let started_at = node.trust.time(node.outside.clock.wall());
    loop {
        let state = node.state();
        let Some(cap) = state.cap().cloned() else {
            let mut states = node.consensus.watch_state();
            if states.wait_for(|state| state.cap().is_some()).await.is_err() {
                return;
            }
            continue;
        };
        let (targets, targets_rx) = watch::channel(Arc::new(gossip_targets(&state)));
        let links = GossipLinks::new(node.calls.clone(), targets_rx);
        let address = state.cluster.members.get(&node.me).map_or(node.config.advertise, |member| member.control);
        match Gossip::start(&cap, node.me, address, started_at, node.config.testing.gossip, links, inbox.clone()).await
        {
            Ok(gossip) => {
                exchange_status(&node, &gossip, address, &targets, &view).await;
                gossip.stop();
            }
            Err(refusal) => tracing::error!(%refusal, "gossip"),
        }
        sleep(RESTART_PAUSE).await;
        // Reconnect, because older versions identify the sender by its listed address at connection time.
        let links = node.calls.endpoint(Alpn::Gossip).links();
        let is_outbound_gossip = |link: &&Link| link.alpn() == Alpn::Gossip && link.direction() == Direction::Outbound;
        links.iter().filter(is_outbound_gossip).for_each(|link| link.close(Close::Done, "gossip is restarting"));
    }
}

/// Exchanges status until gossip stops or this node's address in the member list differs from `address`. The other
/// members accept gossip only from the listed address.
async fn exchange_status(
    node: &Node,
    gossip: &Gossip,
    address: SocketAddr,
    targets: &watch::Sender<Arc<BTreeMap<SocketAddr, Target>>>,
    view: &watch::Sender<Arc<View>>,
) {
    let round = node.config.testing.gossip.round;
    let (mut interval, mut contact_schedule) = (node.interval(round), ContactSchedule::new(round));
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = gossip.wait_for_member_shutdown() => {}
            () = gossip.wait_for_exit() => return,
        }
        let state = node.state();
        if state.cluster.members.get(&node.me).is_some_and(|member| member.control != address) {
            return;
        }
        let current_targets = gossip_targets(&state);
        let new_addresses: Vec<_> =
            current_targets.keys().filter(|address| !targets.latest().contains_key(address)).copied().collect();
        if *targets.latest() != current_targets {
            targets.send_replace(Arc::new(current_targets));
        }
        new_addresses.into_iter().for_each(|address| gossip.start_round_with(address));
        gossip.contact_due_members(
            &mut contact_schedule,
            state.cluster.members.values().filter(|member| member.id != node.me),
        );
        gossip.publish(&build_own_status(node, &state)).await;
        let members: BTreeSet<MemberId> = state.cluster.members.keys().copied().collect();
        gossip.refresh(&members).await;
        let latest_view = gossip.watch().latest();
        if view.latest() != latest_view {
            view.send_replace(latest_view);
        }
    }
}

fn gossip_targets(state: &State) -> BTreeMap<SocketAddr, Target> {
    state
        .cluster
        .members
        .values()
        .filter_map(|member| Some((member.control, control_target(state, member.id)?)))
        .collect()
}
