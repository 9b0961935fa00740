//! Keeps this host reachable when another site cannot connect to it, for example behind NAT. The host keeps outgoing
//! connections open to all hosts of that site, which use them to connect back. These connections need keep-alives, so a
//! directly reachable host opens none.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::alpn::Alpn;
use landfall_proto::calls::routes::Route;
use landfall_proto::endpoint::Direction;
use landfall_proto::id::Fqdn;
use landfall_proto::message::control::Reach;
use landfall_proto::model::Peer;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep};

use crate::agent::Agent;
use crate::node::network::connectivity::{self, AgentPort};
use crate::node::{Node, network::peers};

/// How often to check for new peers, new members and lost connections.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long to rely on a peer's confirmation that it can connect to this host.
const REACHABILITY_TTL: Duration = Duration::from_secs(3600);
/// Pause before retrying when no host of a peer answered the request to connect back to this host.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// How often connections that fell back to TCP try UDP again.
const UDP_RETRY_INTERVAL: Duration = Duration::from_secs(300);

/// Runs one reachability task for each peer. Never returns.
pub async fn stay_reachable(agent: Agent) {
    let (mut tasks, mut by_peer) = (JoinSet::new(), BTreeMap::<Fqdn, AbortHandle>::new());
    let mut udp_tried_at = Instant::now();
    loop {
        sleep(CHECK_INTERVAL).await;
        while tasks.try_join_next().is_some() {}
        by_peer.retain(|_, task| !task.is_finished());
        let Ok(context) = agent.context() else { continue };
        for cap in context.node.state().peers.iter().map(|(cap, _)| cap) {
            by_peer.entry(cap.clone()).or_insert_with(|| {
                let (agent, cap) = (agent.clone(), cap.clone());
                tasks.spawn(async move {
                    _ = tokio::join!(keep_connections_open(&agent, &cap), announce_members(&agent, &cap))
                })
            });
        }
        if udp_tried_at.elapsed() >= UDP_RETRY_INTERVAL {
            udp_tried_at = Instant::now();
            context.node.calls.return_to_udp().await;
        }
    }
}

/// Returns this node and its record of the site named `cap`, or `None` if the sites are no longer paired.
fn node_and_peer(agent: &Agent, cap: &Fqdn) -> Option<(Node, Peer)> {
    let node = agent.context().ok()?.node;
    let peer = node.state().peers.get(cap)?.clone();
    Some((node, peer))
}

/// Waits until the site `cap` fails to connect to this host, then keeps connections open to all hosts of that site.
/// Does not test again, because the open connections can make this host appear directly reachable.
async fn keep_connections_open(agent: &Agent, cap: &Fqdn) -> Option<()> {
    let (mut next_test, mut tested_versions) = (Instant::now(), None);
    loop {
        let (node, peer) = node_and_peer(agent, cap)?;
        let list_versions = Some((peer.list.position, node.state().cluster.members_changed));
        if tested_versions != list_versions || next_test <= Instant::now() {
            tested_versions = list_versions;
            match can_peer_connect(&node, &peer).await {
                Some(false) => break,
                Some(true) => next_test = Instant::now() + REACHABILITY_TTL,
                None => next_test = Instant::now() + RETRY_PAUSE,
            }
        }
        drop(node);
        sleep(CHECK_INTERVAL).await;
    }
    tracing::info!(%cap, "the other site cannot connect to this host, so this host will keep outgoing connections to that site open");
    loop {
        let (node, peer) = node_and_peer(agent, cap)?;
        let agent_ports = peer
            .list
            .members
            .iter()
            .flat_map(|member| [Alpn::Control, Alpn::Data].map(|alpn| AgentPort::for_member(cap, member, alpn)));
        join_all(agent_ports.map(async |port| drop(node.calls.link(&port.target, port.alpn).await))).await;
        drop(node);
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns whether `peer` can connect directly to both ports of this host, or `None` if no host of `peer` answers.
async fn can_peer_connect(node: &Node, peer: &Peer) -> Option<bool> {
    let is_direct = |reach: &Reach| reach.fault.is_none() && matches!(reach.route.0, Route::Listed | Route::Outside);
    for member in &peer.list.members {
        let control_port = AgentPort::for_member(&peer.list.cap, member, Alpn::Control);
        if let Ok((control, data)) = connectivity::request_reverse_test(node, &control_port.target).await {
            return Some(is_direct(&control) && is_direct(&data));
        }
    }
    None
}

/// Sends each new member list to a peer that connects to this host from behind NAT. The leader also sends the list, but
/// such a peer has no connection to a leader that it does not know yet.
async fn announce_members(agent: &Agent, cap: &Fqdn) -> Option<()> {
    let mut announced_version = None;
    loop {
        let (node, peer) = node_and_peer(agent, cap)?;
        let list_version = Some(node.state().cluster.members_changed);
        if announced_version != list_version && uses_unlisted_address(&node, &peer) {
            match peers::sync_with_peer(&node, &peer).await {
                Ok(()) => announced_version = list_version,
                Err(refusal) => {
                    tracing::debug!(%cap, %refusal, "could not send the list of hosts to the other site; retrying")
                }
            }
        }
        drop(node);
        sleep(CHECK_INTERVAL).await;
    }
}

/// Returns true if a host of `peer` is connected to this host from an address other than its listed address.
fn uses_unlisted_address(node: &Node, peer: &Peer) -> bool {
    let links = node.calls.endpoint(Alpn::Control).links();
    links.iter().filter(|link| link.direction() == Direction::Inbound).any(|link| {
        let from = (link.remote().ip().to_canonical(), link.remote().port()).into();
        peer.list.by_key(&link.caller().key()).is_some_and(|member| member.control != from)
    })
}
