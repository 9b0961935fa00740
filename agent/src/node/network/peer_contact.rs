//! Tracks when each paired site last sent a message. A site behind NAT cannot be queried, so its messages and
//! keep-alives are its only signs of life. [`crate::decide::operations::signs_of_life`] explains how long to listen.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join, join_all, try_join};
use landfall_proto::id::{Fqdn, MemberId};
use landfall_proto::message::control::ControlAnswer;
use landfall_proto::seam::Time;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout};

use crate::decide::operations::signs_of_life::{KeepAlives, Liveness, Observations, judge};
use crate::decide::operations::unreachable_peer::{IN_FLIGHT_TIME, UNREACHABLE_AFTER};
use crate::node::{Node, members::member_view, network::keep_alives, network::rpc};

/// How long another member may take to report its last contact with a site.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's last contact with each paired site. Clones share the same tables.
#[derive(Clone, Debug, Default)]
pub struct LastContacts {
    /// The time of each site's last message.
    messages: Arc<Mutex<BTreeMap<Fqdn, Time>>>,
    /// When the latest check of each site began, if it found the site silent.
    silent_checks: Arc<Mutex<BTreeMap<Fqdn, Instant>>>,
}

fn lock_table(node: &Node) -> MutexGuard<'_, BTreeMap<Fqdn, Time>> {
    node.last_contacts.messages.lock()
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
    ControlAnswer::Heard(elapsed_on_node(node, peer).and_then(|ago| ago.as_millis().try_into().ok()))
}

fn elapsed_on_node(node: &Node, peer: &Fqdn) -> Option<Duration> {
    lock_table(node).get(peer).map(|at| node.outside.clock.now().since(*at))
}

/// Returns the time since any member last heard from `peer`. All live members are asked, because a paired site talks to
/// whichever responds first.
pub async fn elapsed_in_cluster(node: &Node, peer: &Fqdn) -> Option<Duration> {
    let question = &rpc::heard(peer.clone());
    let live = member_view::liveness(node);
    let others = live.iter().filter(|(member, live)| **live && **member != node.me);
    let queries = others.map(|(member, _)| *member).map(|member| async move {
        let ago = question.try_ask_member(node, member, QUERY_TIMEOUT).await??;
        Some((node.outside.clock.now(), Duration::from_millis(ago)))
    });
    let answers = join_all(queries.collect::<Vec<_>>()).await.into_iter().flatten();
    // Add the time spent waiting for the slowest member.
    let ages = answers.map(|(at, ago)| ago.saturating_add(node.outside.clock.now().since(at)));
    ages.chain(elapsed_on_node(node, peer)).min()
}

/// Awaits `question` to `peer`, and listens for signs of life meanwhile. Returns the result, and true if
/// `is_unanswered` holds for it although `peer` is alive.
pub async fn ask_and_listen<A>(
    node: &Node,
    peer: &Fqdn,
    question: impl Future<Output = A>,
    is_unanswered: impl FnOnce(&A) -> bool,
) -> (A, bool) {
    let asked_at = Instant::now();
    // An answer ends the watch early, as the error of `try_join`.
    let asking = async move {
        let answer = question.await;
        if is_unanswered(&answer) { Ok(answer) } else { Err(answer) }
    };
    let watching = async {
        sleep(IN_FLIGHT_TIME).await;
        Ok::<_, A>(keep_alives::watch_in_cluster(node, peer).await)
    };
    let outcome = try_join(Box::pin(asking), Box::pin(watching)).await;
    let (answer, is_alive) = match outcome {
        Ok((answer, reports)) => (answer, Some(is_peer_alive(node, peer, asked_at, &reports).await)),
        Err(answer) => (answer, None),
    };
    let state = node.state();
    let mut silent_checks = node.last_contacts.silent_checks.lock();
    silent_checks.retain(|cap, _| cap != peer && state.peers.contains(cap));
    if is_alive == Some(false) {
        silent_checks.insert(peer.clone(), asked_at);
    }
    (answer, is_alive == Some(true))
}

/// Returns true if `peer` is alive although it did not answer the request sent at `asked_at`.
async fn is_peer_alive(node: &Node, peer: &Fqdn, asked_at: Instant, keep_alives: &[KeepAlives]) -> bool {
    let hosts: Vec<MemberId> = match node.state().peers.get(peer) {
        Some(peer) => peer.list.members.iter().map(|member| member.id).collect(),
        None => Vec::new(),
    };
    loop {
        let heard_ago = elapsed_in_cluster(node, peer).await;
        let found_silent_ago = node.last_contacts.silent_checks.lock().get(peer).map(Instant::elapsed);
        let asked_ago = asked_at.elapsed();
        match judge(Observations { asked_ago, heard_ago, found_silent_ago, hosts: &hosts, keep_alives }) {
            Liveness::Alive => return true,
            Liveness::Silent => return false,
            Liveness::Undecided(remaining) => sleep(remaining).await,
        }
    }
}

/// Returns true if a failover has just found `peer` silent, which the site's monitor takes longer to notice, and this
/// node has not heard from it since.
pub fn was_just_silent(node: &Node, peer: &Fqdn) -> bool {
    let checked_ago = node.last_contacts.silent_checks.lock().get(peer).map(Instant::elapsed);
    checked_ago.is_some_and(|checked_ago| {
        checked_ago < UNREACHABLE_AFTER
            && elapsed_on_node(node, peer).is_none_or(|ago| ago.saturating_add(IN_FLIGHT_TIME) >= checked_ago)
    })
}

/// Awaits `check`. If that takes longer than a live site needs to answer, also runs `work` and returns its result.
pub async fn while_unanswered<A, B>(
    mut check: impl Future<Output = A> + Unpin,
    work: impl Future<Output = B>,
) -> (A, Option<B>) {
    if let Ok(verdict) = timeout(IN_FLIGHT_TIME, &mut check).await {
        return (verdict, None);
    }
    let (verdict, result) = join(check, work).await;
    (verdict, Some(result))
}
