//! Watches a paired site's connections for keep-alives. Only the side that dialled sends them, and each host of that
//! site dials whichever member responds first, so every member watches its own inbound connections.

use std::time::Duration;

use futures_util::future::{join, join_all};
use landfall_proto::alpn::Alpn;
use landfall_proto::endpoint::{Direction, Link};
use landfall_proto::id::{Fqdn, MemberId};
use landfall_proto::message::site::{MemberAnswer, MemberRequest};
use landfall_proto::trust::Caller;
use quinn::ConnectionError;
use tokio::time::sleep;

use crate::decide::operations::signs_of_life::{KeepAlives, WATCH_TIME, is_silence_conclusive};
use crate::node::{Node, members::member_view, network::rpc};

/// How long another member may take to watch and report. A missing report only lengthens the wait.
const REPORT_TIMEOUT: Duration = WATCH_TIME.saturating_add(Duration::from_millis(500));

/// Watches the connections from `peer` on all live members, and returns their reports.
pub(super) async fn watch_in_cluster(node: &Node, peer: &Fqdn) -> Vec<KeepAlives> {
    let question = &rpc::member(MemberRequest::Listen(peer.clone()));
    let mut others = member_view::liveness(node);
    others.retain(|member, live| *live && *member != node.me);
    let queries = others.into_keys().map(|member| async move {
        match question.try_ask_member(node, member, REPORT_TIMEOUT).await? {
            MemberAnswer::Listened { heard: is_heard, covered: watched_hosts } => {
                Some(KeepAlives { is_heard, watched_hosts })
            }
            _ => None,
        }
    });
    let queries = join_all(queries.collect::<Vec<_>>());
    let (own, reports) = join(watch_on_node(node, peer), queries).await;
    reports.into_iter().flatten().chain([own]).collect()
}

/// Answers another member's request to watch the connections from `peer`.
pub async fn answer_query(node: &Node, peer: &Fqdn) -> MemberAnswer {
    let KeepAlives { is_heard, watched_hosts } = watch_on_node(node, peer).await;
    MemberAnswer::Listened { heard: is_heard, covered: watched_hosts }
}

/// Data connections are left out, because a router may deliver queued bulk data long after its sender has died.
async fn watch_on_node(node: &Node, peer: &Fqdn) -> KeepAlives {
    let (mut links, mut is_conclusive) = (Vec::<(MemberId, u64, Link)>::new(), true);
    for link in node.calls.endpoint(Alpn::Control).links() {
        let caller = link.caller();
        let Caller::PeerNode { cap, member } = caller.as_ref() else { continue };
        if cap == peer && !link.is_closed() {
            is_conclusive &= is_silence_conclusive(link.connection().rtt(), link.is_over_tcp());
            if link.direction() == Direction::Inbound {
                links.push((member.id, count_frames(&link), link));
            }
        }
    }
    if !links.is_empty() {
        sleep(WATCH_TIME).await;
    }
    let is_heard = links.iter().any(|(_, frames, link)| count_frames(link) != *frames);
    // A host that has closed its connection sends no keep-alives, although it may be alive.
    links.retain(|(.., link)| matches!(link.connection().close_reason(), None | Some(ConnectionError::TimedOut)));
    KeepAlives { is_heard, watched_hosts: is_conclusive.then(|| links.iter().map(|(host, ..)| *host).collect()) }
}

/// Counts the received frames of keep-alives, their retransmissions, and the traffic that postpones them.
///
/// Unlike `udp_rx`, `frame_rx` counts only decrypted packets that are no duplicates, so nobody can forge or replay one.
fn count_frames(link: &Link) -> u64 {
    let frames = link.connection().stats().frame_rx;
    frames.ping + frames.immediate_ack + frames.acks + frames.stream
}
