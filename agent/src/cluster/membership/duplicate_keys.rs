//! Watches incoming connections for a node key that two hosts use at once
//! ([`crate::decide::cluster::duplicate_keys`]).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::{Direction, Link};
use landfall_proto::trust::Caller;
use tokio::sync::watch;

use crate::codes;
use crate::decide::cluster::duplicate_keys::{ActiveLink, DuplicateKey, DuplicateKeyDetector, remedy};
use crate::node::Node;
use crate::node::network::admission::caller_name;
use crate::node::workers::Wake;
use landfall_api::events::Happening;

/// How often connections are sampled. A live connection has traffic within [`landfall_proto::limits::KEEP_ALIVE`].
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The state that the worker keeps between iterations.
#[derive(Default)]
struct WorkerState {
    twins: DuplicateKeyDetector,
    /// The number of datagrams received as of the previous check, by connection id.
    datagram_counts: BTreeMap<usize, u64>,
}

/// Starts the worker that detects duplicate identities and publishes them in `duplicates`.
pub fn start(node: &Node, duplicates: watch::Sender<Vec<DuplicateKey>>) {
    node.start_worker("twins", Wake::every(CHECK_INTERVAL), node, move |node, worker_state| {
        Box::pin(detect_duplicates(node, duplicates.clone(), worker_state))
    });
}

async fn detect_duplicates(node: &Node, duplicates: watch::Sender<Vec<DuplicateKey>>, worker_state: &mut WorkerState) {
    let WorkerState { twins, datagram_counts } = worker_state;
    // Data connections are left out: the other end has a separate endpoint and port for them.
    let links = node.calls.endpoint(Alpn::Control).links();
    let mut new_counts = BTreeMap::new();
    let mut active_links = Vec::new();
    for link in links.iter().filter(|link| link.direction() == Direction::Inbound) {
        let link_id = link.connection().stable_id();
        let datagrams = link.connection().stats().udp_rx.datagrams;
        if datagram_counts.get(&link_id).copied().unwrap_or_default() < datagrams {
            active_links.extend(describe_link(link));
        }
        new_counts.insert(link_id, datagrams);
    }
    *datagram_counts = new_counts;
    for duplicate in twins.check(&active_links, node.outside.clock.now()) {
        let DuplicateKey { who, addresses } = &duplicate;
        let message = format!("{who} connects from {} at the same time: {}", addresses.join(" and "), remedy(who));
        node.events.record(
            Happening::critical(codes::IDENTITY_TWICE, message).with("peer", who).with("at", &addresses.join(",")),
        );
    }
    let active_alarms: Vec<DuplicateKey> = twins.active_alarms().cloned().collect();
    duplicates.send_if_modified(|duplicates| {
        let changed = *duplicates != active_alarms;
        *duplicates = active_alarms;
        changed
    });
}

/// Returns the identity and addresses of a connection, or `None` if it is irrelevant to duplicate detection.
fn describe_link(link: &Link) -> Option<ActiveLink> {
    let caller = link.caller();
    let remote = link.remote();
    let remote_address = match caller.as_ref() {
        // A TCP link has a synthetic address, and the same node may also be connected over UDP.
        _ if link.is_over_tcp() => return None,
        Caller::Member { .. } => SocketAddr::new(remote.ip().to_canonical(), remote.port()).to_string(),
        // A NAT may give one node several ports.
        Caller::PeerNode { .. } => remote.ip().to_canonical().to_string(),
        _ => return None,
    };
    Some(ActiveLink {
        key: caller.key(),
        who: caller_name(&caller),
        local_address: link.connection().local_ip().map(|address| address.to_string()).unwrap_or_default(),
        remote_address,
    })
}
