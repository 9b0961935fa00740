//! Tracks when each paired site last sent a message. This is the only sign of life from a site behind NAT, which cannot
//! be queried.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use landfall_proto::feature;
use landfall_proto::id::Fqdn;
use landfall_proto::level::Form;
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::seam::Time;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

use crate::decide::operations::unreachable_peer;
use crate::node::{Node, members::member_view, network::rpc};

/// How long another member may take to report its last contact with a site.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The time of this node's last message from each paired site. Clones share the same table.
#[derive(Clone, Debug, Default)]
pub struct LastContacts(Arc<Mutex<BTreeMap<Fqdn, Time>>>);

fn lock_table(node: &Node) -> MutexGuard<'_, BTreeMap<Fqdn, Time>> {
    node.last_contacts.0.lock()
}

/// Records that a known member of `peer` has just sent a message.
pub fn record(node: &Node, peer: &Fqdn) {
    let mut table = lock_table(node);
    if table.insert(peer.clone(), node.outside.clock.now()).is_none() {
        let state = node.state();
        table.retain(|cap, _| state.peers.contains(cap));
    }
}

/// Answers another member's query for the time since this node last heard from `peer`.
pub fn answer_query(node: &Node, peer: &Fqdn) -> ControlAnswer {
    ControlAnswer::Heard(Form, elapsed_on_node(node, peer).and_then(|ago| ago.as_millis().try_into().ok()))
}

fn elapsed_on_node(node: &Node, peer: &Fqdn) -> Option<Duration> {
    lock_table(node).get(peer).map(|at| node.outside.clock.now().since(*at))
}

/// Returns the time since any member last heard from `peer`. All live members are asked, because a paired site talks to
/// whichever responds first.
pub async fn elapsed_in_cluster(node: &Node, peer: &Fqdn) -> Option<Duration> {
    let (state, question) = (&node.state(), &rpc::heard(peer.clone()));
    let live = member_view::liveness(node);
    let others =
        live.iter().filter(|(member, live)| **live && **member != node.me && state.level >= feature::LAST_HEARD);
    let queries = others.map(|(member, _)| *member).map(|member| async move {
        let ago = question.try_ask_member(node, member, QUERY_TIMEOUT).await??;
        Some((node.outside.clock.now(), Duration::from_millis(ago)))
    });
    let answers = join_all(queries.collect::<Vec<_>>()).await.into_iter().flatten();
    // Add the time spent waiting for the slowest member.
    let ages = answers.map(|(at, ago)| ago.saturating_add(node.outside.clock.now().since(at)));
    ages.chain(elapsed_on_node(node, peer)).min()
}

/// Returns true if `peer` is alive although it did not answer the request sent at `asked_at`. Only a later message
/// counts, because the peer may have just failed.
pub async fn is_peer_alive(node: &Node, peer: &Fqdn, asked_at: Instant) -> bool {
    let is_new = |ago: Duration| ago.saturating_add(unreachable_peer::IN_FLIGHT_TIME) < asked_at.elapsed();
    match elapsed_in_cluster(node, peer).await {
        Some(ago) if is_new(ago) => true,
        Some(ago) if ago < unreachable_peer::UNREACHABLE_AFTER => {
            sleep_until(asked_at + unreachable_peer::LISTEN_TIME).await;
            elapsed_in_cluster(node, peer).await.is_some_and(is_new)
        }
        _ => false,
    }
}
