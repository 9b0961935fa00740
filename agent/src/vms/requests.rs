//! Sends requests about VMs to a paired site, and limits how many are sent at a time.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use landfall_proto::Refusal;
use landfall_proto::display::format_duration;
use landfall_proto::id::Fqdn;
use tokio::time::{Instant, timeout};

use crate::node::Node;
use crate::node::network::{peers, rpc::Question};

/// Maximum number of VMs processed concurrently. With more, requests would time out while queued.
pub(crate) const VM_CONCURRENCY: usize = 64;

pub(super) const UNREACHABLE_REMEDY: &str =
    "repeat the command once `landfall status` shows that the site is reachable";
const SLOW_REMEDY: &str = "repeat the command, unless `landfall site status` shows that it has started; if it times \
     out again, run `landfall doctor` at that site to find the host or storage that is slow";

/// How long a site may take to show that it is up. Short, because it delays the error for a site that is down.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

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
    let asked_at = Instant::now();
    let why = match peers::ask_peer_within(node, paired_site, question, deadline).await {
        Ok(reply) => return reply,
        Err(why) => why,
    };
    let is_up = async { matches!(timeout(PROBE_TIMEOUT, peers::probe(node, paired_site)).await, Ok(Ok(()))) };
    Err(Box::pin(unanswered_error(peer, why, asked_at.elapsed(), deadline, is_up)).await)
}

/// Explains why a request to `peer` has failed after the time `waited`. A site that was given time for work may only be
/// slow, so `is_up` is awaited if the request used up such a `deadline`.
async fn unanswered_error(
    peer: &Fqdn,
    why: Refusal,
    waited: Duration,
    deadline: Duration,
    is_up: impl Future<Output = bool>,
) -> Refusal {
    if why.code == crate::codes::OLDER_VERSION {
        return why;
    }
    if deadline > peers::PEER_DEADLINE && waited >= deadline && is_up.await {
        let limit = format_duration(deadline.as_secs());
        let message = format!("{peer} is reachable, but did not finish the request within {limit}");
        return Refusal { message, ..why }.remedy(SLOW_REMEDY);
    }
    Refusal { message: format!("{peer} does not answer: {}", why.message), ..why }.remedy(UNREACHABLE_REMEDY)
}

#[cfg(test)]
mod tests {
    use landfall_proto::Class;

    use super::*;

    #[tokio::test]
    async fn request_that_times_out_at_a_reachable_site_does_not_report_the_site_as_silent() {
        let peer: Fqdn = "away.test".parse().unwrap();
        let message = async |waited: u64, is_up: bool| {
            let why = Refusal::new(Class::Unreachable, crate::codes::PEER_UNREACHABLE, "no answer");
            let [waited, deadline] = [waited, 20].map(Duration::from_secs);
            unanswered_error(&peer, why, waited, deadline, std::future::ready(is_up)).await.message
        };
        assert_eq!(message(20, true).await, "away.test is reachable, but did not finish the request within 20s");
        assert_eq!(message(20, false).await, "away.test does not answer: no answer");
        assert_eq!(message(2, true).await, "away.test does not answer: no answer");
    }
}
