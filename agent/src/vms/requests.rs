//! Sends requests about VMs to a paired site, and limits how many are sent at a time.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use landfall_proto::Refusal;
use landfall_proto::id::Fqdn;

use crate::node::Node;
use crate::node::network::{peers, rpc::Question};

/// Maximum number of VMs processed concurrently. With more, requests would time out while queued.
pub(crate) const VM_CONCURRENCY: usize = 64;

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
        Refusal { message, ..refusal }
            .remedy("repeat the command once `landfall status` shows that the site is reachable")
    })?
}
