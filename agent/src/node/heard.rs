//! When each peer last sent something. A site behind NAT cannot be asked, so this is its only sign of life.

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

use crate::decide::operations::silence;
use crate::node::{Node, member_view, question};

/// How long another member may take to say when it heard a peer.
const DEADLINE: Duration = Duration::from_secs(1);

/// What this node has heard: one row for each peer at most. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Heard(Arc<Mutex<BTreeMap<Fqdn, Time>>>);

fn table(node: &Node) -> MutexGuard<'_, BTreeMap<Fqdn, Time>> {
    node.heard.0.lock()
}

/// Records that a listed node of `peer` has just sent something.
pub fn record(node: &Node, peer: &Fqdn) {
    let mut table = table(node);
    if table.insert(peer.clone(), node.outside.clock.now()).is_none() {
        let state = node.state();
        table.retain(|cap, _| state.peers.contains(cap));
    }
}

/// The answer to another member's question.
pub fn answer(node: &Node, peer: &Fqdn) -> ControlAnswer {
    ControlAnswer::Heard(Form, here(node, peer).and_then(|ago| ago.as_millis().try_into().ok()))
}

fn here(node: &Node, peer: &Fqdn) -> Option<Duration> {
    table(node).get(peer).map(|at| node.outside.clock.now().since(*at))
}

/// How long ago any node of this cluster last received something from `peer`, which talks to the first that answers.
pub async fn anywhere(node: &Node, peer: &Fqdn) -> Option<Duration> {
    let (state, question) = (&node.state(), &question::heard(peer.clone()));
    let live = member_view::live(node);
    let others =
        live.iter().filter(|(member, live)| **live && **member != node.me && state.level >= feature::LAST_HEARD);
    let asked = others.map(|(member, _)| *member).map(|member| async move {
        let ago = question.answer_of(node, member, DEADLINE).await??;
        Some((node.outside.clock.now(), Duration::from_millis(ago)))
    });
    let answers = join_all(asked.collect::<Vec<_>>()).await.into_iter().flatten();
    // An answer ages while the slowest member is waited for.
    let aged = answers.map(|(at, ago)| ago.saturating_add(node.outside.clock.now().since(at)));
    aged.chain(here(node, peer)).min()
}

/// Whether a peer is alive although it has not answered the question of `asked_at`. A recent message is no proof, since
/// the peer may just have died: it must send another.
pub async fn is_heard(node: &Node, peer: &Fqdn, asked_at: Instant) -> bool {
    let is_new = |ago: Duration| ago.saturating_add(silence::IN_FLIGHT) < asked_at.elapsed();
    match anywhere(node, peer).await {
        Some(ago) if is_new(ago) => true,
        Some(ago) if ago < silence::SILENT_AFTER => {
            sleep_until(asked_at + silence::LISTEN).await;
            anywhere(node, peer).await.is_some_and(is_new)
        }
        _ => false,
    }
}
