//! Keeps a node reachable that another site cannot dial, as behind NAT: it holds connections to all nodes of that site,
//! which dial back through them. Each costs keep-alives, so a node that can be dialled holds none.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::Direction;
use landfall_proto::feature;
use landfall_proto::id::Fqdn;
use landfall_proto::message::control::Reach;
use landfall_proto::model::Peer;
use landfall_proto::routes::Route;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use crate::agent::Agent;
use crate::node::reach::{self, Way};
use crate::node::{Node, peers};

/// How often new peers, new members and lost connections are looked for.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a peer's word holds that it can dial this node.
const DIALLED_FOR: Duration = Duration::from_secs(3600);
/// The pause after no node of a peer has said whether it can.
const ASK_AGAIN: Duration = Duration::from_secs(5);
/// How often connections over TCP try UDP again.
const UDP_AGAIN: Duration = Duration::from_secs(300);

/// Runs as long as the agent does.
pub async fn stay_reachable(agent: Agent) {
    let (mut tasks, mut by_peer) = (JoinSet::new(), BTreeMap::<Fqdn, AbortHandle>::new());
    let mut udp_tried = Instant::now();
    loop {
        sleep(CHECK_EVERY).await;
        while tasks.try_join_next().is_some() {}
        by_peer.retain(|_, task| !task.is_finished());
        let Ok(context) = agent.context() else { continue };
        for cap in context.node.state().peers.iter().map(|(cap, _)| cap) {
            by_peer.entry(cap.clone()).or_insert_with(|| {
                let (agent, cap) = (agent.clone(), cap.clone());
                tasks.spawn(async move { _ = tokio::join!(hold_lines(&agent, &cap), announce_members(&agent, &cap)) })
            });
        }
        if udp_tried.elapsed() >= UDP_AGAIN {
            udp_tried = Instant::now();
            context.node.calls.return_to_udp().await;
        }
    }
}

/// This node and its record of `cap`, as long as both are paired.
fn paired(agent: &Agent, cap: &Fqdn) -> Option<(Node, Peer)> {
    let node = agent.context().ok()?.node;
    let peer = node.state().peers.get(cap)?.clone();
    Some((node, peer))
}

/// Holds connections to all nodes of `cap` once that has failed to dial this node. It never asks again then, because
/// these connections may make its own address seem to work.
async fn hold_lines(agent: &Agent, cap: &Fqdn) -> Option<()> {
    let (mut due, mut asked_at) = (Instant::now(), None);
    loop {
        let (node, peer) = paired(agent, cap)?;
        let lists = Some((peer.list.position, node.state().members_changed));
        // An older version dials only where a node is listed.
        if peer.list.level.0 >= feature::OUTSIDE_ADDRESSES && (asked_at != lists || due <= Instant::now()) {
            asked_at = lists;
            match can_dial(&node, &peer).await {
                Some(false) => break,
                Some(true) => due = Instant::now() + DIALLED_FOR,
                None => due = Instant::now() + ASK_AGAIN,
            }
        }
        drop(node);
        sleep(CHECK_EVERY).await;
    }
    tracing::info!(%cap, "the other site cannot connect to this host, so this host will keep outgoing connections to that site open");
    loop {
        let (node, peer) = paired(agent, cap)?;
        let ways = peer
            .list
            .members
            .iter()
            .flat_map(|member| [Alpn::Control, Alpn::Data].map(|alpn| Way::to(cap, member, alpn)));
        join_all(ways.map(async |way| drop(node.calls.link(&way.target, way.alpn).await))).await;
        drop(node);
        sleep(CHECK_EVERY).await;
    }
}

/// Whether the first node of `peer` that answers reaches both ports of this one without its help.
async fn can_dial(node: &Node, peer: &Peer) -> Option<bool> {
    let is_direct = |reach: &Reach| reach.fault.is_none() && matches!(reach.route.0, Route::Listed | Route::Outside);
    for member in &peer.list.members {
        let way = Way::to(&peer.list.cap, member, Alpn::Control);
        if let Ok((control, data)) = reach::ask_back(node, &way.target).await {
            return Some(is_direct(&control) && is_direct(&data));
        }
    }
    None
}

/// Sends each new member list to a peer that this node can dial back. The owner sends it too, but a peer behind NAT has no
/// connection to an owner that it does not know yet.
async fn announce_members(agent: &Agent, cap: &Fqdn) -> Option<()> {
    let mut announced = None;
    loop {
        let (node, peer) = paired(agent, cap)?;
        let members = Some(node.state().members_changed);
        if announced != members && is_heard_elsewhere(&node, &peer) {
            match peers::tell(&node, &peer).await {
                Ok(()) => announced = members,
                Err(refusal) => {
                    tracing::debug!(%cap, %refusal, "could not send the list of hosts to the other site; retrying")
                }
            }
        }
        drop(node);
        sleep(CHECK_EVERY).await;
    }
}

/// Whether a node of `peer` has a connection to this one from another address than it is listed at.
fn is_heard_elsewhere(node: &Node, peer: &Peer) -> bool {
    let links = node.calls.endpoint(Alpn::Control).links();
    links.iter().filter(|link| link.direction() == Direction::Inbound).any(|link| {
        let from = (link.remote().ip().to_canonical(), link.remote().port()).into();
        peer.list.by_key(&link.caller().key()).is_some_and(|member| member.control != from)
    })
}
