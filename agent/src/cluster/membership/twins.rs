//! Watches incoming connections for keys that two hosts use ([`twins`](crate::decide::cluster::twins)).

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

/// How often: every living connection shows itself within [`landfall_proto::limits::KEEP_ALIVE`].
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// What the worker remembers between its steps.
#[derive(Default)]
struct Memory {
    twins: Twins,
    /// The datagrams that each connection had received.
    before: BTreeMap<usize, u64>,
}

/// Looks for them, and publishes those that it finds in `standing`.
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

/// Whose connection it is.
fn of(link: &Link) -> Option<ActiveLink> {
    let caller = link.caller();
    let remote = link.remote();
    let there = match caller.as_ref() {
        // Its address is made up, and the same node may be connected over UDP as well.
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
