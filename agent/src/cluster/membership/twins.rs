//! Watches incoming connections for a node key that two hosts use at once ([`twins`](crate::decide::cluster::twins)).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::{Direction, Link};
use landfall_proto::trust::Caller;
use tokio::sync::watch;

use crate::codes;
use crate::decide::cluster::twins::{ActiveLink, Twin, Twins, remedy};
use crate::node::Node;
use crate::node::admission::who;
use crate::node::workers::Wake;
use landfall_api::events::Happening;

/// How often connections are sampled. A live connection has traffic within [`landfall_proto::limits::KEEP_ALIVE`].
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct Memory {
    twins: Twins,
    /// The number of datagrams received as of the previous check, by connection id.
    before: BTreeMap<usize, u64>,
}

/// Starts the worker that detects duplicate identities and publishes them in `duplicates`.
pub fn start(node: &Node, standing: watch::Sender<Vec<Twin>>) {
    node.start_worker("twins", Wake::every(CHECK_INTERVAL), node, move |node, memory| {
        Box::pin(check(node, standing.clone(), memory))
    });
}

async fn check(node: &Node, standing: watch::Sender<Vec<Twin>>, memory: &mut Memory) {
    let Memory { twins, before } = memory;
    // Data connections are left out: the other end has a separate endpoint and port for them.
    let links = node.calls.endpoint(Alpn::Control).links();
    let mut counted = BTreeMap::new();
    let mut heard = Vec::new();
    for link in links.iter().filter(|link| link.direction() == Direction::Inbound) {
        let key = link.connection().stable_id();
        let datagrams = link.connection().stats().udp_rx.datagrams;
        if before.get(&key).copied().unwrap_or_default() < datagrams {
            heard.extend(of(link));
        }
        counted.insert(key, datagrams);
    }
    *before = counted;
    for twin in twins.check(&heard, node.outside.clock.now()) {
        let Twin { who, addresses } = &twin;
        let message = format!("{who} connects from {} at the same time: {}", addresses.join(" and "), remedy(who));
        node.events.record(
            Happening::critical(codes::IDENTITY_TWICE, message).with("peer", who).with("at", &addresses.join(",")),
        );
    }
    let fresh: Vec<Twin> = twins.standing().cloned().collect();
    standing.send_if_modified(|standing| {
        let changed = *standing != fresh;
        *standing = fresh;
        changed
    });
}

/// Returns the identity and addresses of a connection, or `None` if it is irrelevant to duplicate detection.
fn of(link: &Link) -> Option<ActiveLink> {
    let caller = link.caller();
    let remote = link.remote();
    let there = match caller.as_ref() {
        // A TCP link has a synthetic address, and the same node may also be connected over UDP.
        _ if link.is_over_tcp() => return None,
        Caller::Member { .. } => SocketAddr::new(remote.ip().to_canonical(), remote.port()).to_string(),
        // A NAT may give one node several ports.
        Caller::PeerNode { .. } => remote.ip().to_canonical().to_string(),
        _ => return None,
    };
    Some(ActiveLink {
        key: caller.key(),
        who: who(&caller),
        here: link.connection().local_ip().map(|address| address.to_string()).unwrap_or_default(),
        there,
    })
}
