//! Sends requests about VMs to a paired site, and limits how many are sent at a time.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use landfall_proto::id::Fqdn;
use landfall_proto::{Class, Refusal};

use crate::node::Node;
use crate::node::network::{peers, rpc::Question};
use crate::vms::context::AgentContext;

/// Maximum number of VMs processed concurrently. With more, requests would time out while queued.
pub(crate) const VM_CONCURRENCY: usize = 64;

const UNREACHABLE_REMEDY: &str = "repeat the command once `landfall status` shows that the site is reachable";

/// Runs `futures` with bounded concurrency, and returns their results in order.
pub(crate) async fn join_bounded<F: Future>(futures: Vec<F>) -> Vec<F::Output> {
    stream::iter(futures).buffered(VM_CONCURRENCY).collect().await
}

/// Sends `question` to the paired site `peer`. If that site does not answer, the error says so.
pub(crate) async fn ask_peer<A>(
    node: &Node,
    peer: &Fqdn,
    question: &Question<A>,
    deadline: Duration,
) -> Result<A, Refusal> {
    let state = node.state();
    let paired_site = state.peers.get(peer).ok_or_else(|| Refusal::not_found("peer", peer.as_str()))?;
    peers::ask_peer_within(node, paired_site, question, deadline).await.map_err(|refusal| {
        if refusal.code == crate::codes::OLDER_VERSION {
            return refusal;
        }
        let message = format!("{peer} does not answer: {}", refusal.message);
        Refusal { message, ..refusal }.remedy(UNREACHABLE_REMEDY)
    })?
}

/// Like [`ask_peer`], but fails at once if requests to `peer` are known to fail.
pub(crate) async fn ask_peer_unless_cut_off<A>(
    context: &AgentContext,
    peer: &Fqdn,
    question: &Question<A>,
    deadline: Duration,
) -> Result<A, Refusal> {
    if !context.monitor.is_cut_off(peer) {
        return ask_peer(&context.node, peer, question, deadline).await;
    }
    let reason = context.monitor.refusal_of(peer).map(|why| format!(": {}", why.message)).unwrap_or_default();
    Err(Refusal::new(Class::Unreachable, crate::codes::PEER_UNREACHABLE, format!("{peer} does not answer{reason}"))
        .remedy(UNREACHABLE_REMEDY))
}
