//! Confirms with the leader, whose lease a quorum backs, that this node's committed state is current.
//!
//! A replica host that has not confirmed its state for two lease periods may have lost its role unnoticed. It keeps
//! accepting data but flags each response, and a flagged response does not count as an acknowledgement.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::seam::{Clock, Time};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::node::Node;
use crate::node::network::rpc;
use crate::node::quorum::no_quorum::no_quorum_error;
use crate::node::quorum::propose::COMMIT_DEADLINE;
use crate::node::workers::Wake;

/// How long the leader may take to respond.
const CONFIRM_DEADLINE: Duration = Duration::from_secs(1);

/// The pause between the attempts of [`catch_up`].
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Tracks when this node's committed state was last confirmed as current.
#[derive(Clone)]
pub struct StateFreshness {
    clock: Arc<dyn Clock>,
    lease: Duration,
    confirmed_at: Arc<Mutex<Option<Time>>>,
}

impl StateFreshness {
    /// Creates a tracker whose state is not confirmed yet.
    pub fn new(clock: Arc<dyn Clock>, lease: Duration) -> Self {
        Self { clock, lease, confirmed_at: Arc::default() }
    }

    /// Returns true if the state was confirmed within the last two lease periods.
    pub fn is_fresh(&self) -> bool {
        let confirmed_at = *self.confirmed_at.lock();
        confirmed_at.is_some_and(|confirmed_at| self.clock.now().since(confirmed_at) < self.lease * 2)
    }

    /// Returns true if the state is confirmed, asking the leader first if necessary. The background worker may not have
    /// asked yet if this node has only just been assigned a replica.
    pub async fn ensure_fresh(&self, node: &Node) -> bool {
        if !self.is_fresh() {
            self.renew(node).await;
        }
        self.is_fresh()
    }

    async fn renew(&self, node: &Node) {
        if let Some(requested_at) = sync_with_leader(node).await {
            let mut confirmed_at = self.confirmed_at.lock();
            *confirmed_at = (*confirmed_at).max(Some(requested_at));
        }
    }

    /// Starts a worker that confirms the state twice per lease period while this node receives any replica.
    pub fn start(self, node: &Node) {
        node.start_worker("confirming", Wake::every(self.lease / 2), node, move |node, ()| {
            Box::pin(self.clone().renew_if_needed(node))
        });
    }

    async fn renew_if_needed(self, node: &Node) {
        if node.state().vms.replicas.values().any(|replica| replica.receiver() == node.me) {
            self.renew(node).await;
        }
    }
}

/// Returns true if this node could apply everything that was committed before the call.
pub async fn is_current(node: &Node) -> bool {
    sync_with_leader(node).await.is_some()
}

/// Waits until this node knows the current leader and has applied all committed entries. A leader change needs only a
/// majority, so the other nodes may learn of it later.
pub async fn catch_up(node: &Node) -> Result<(), Refusal> {
    let caught_up = async {
        while !is_current(node).await {
            sleep(RETRY_PAUSE).await;
        }
    };
    timeout(COMMIT_DEADLINE, caught_up).await.map_err(|_| no_quorum_error())
}

/// Asks the leader for its commit position and waits until that is applied locally. Returns the time of the request.
async fn sync_with_leader(node: &Node) -> Option<Time> {
    let requested_at = node.outside.clock.now();
    if node.owner.active_term().is_some() {
        return Some(requested_at);
    }
    let leader = node.consensus.status().leader?;
    let (_, position) = rpc::confirm().try_ask_member(node, leader, CONFIRM_DEADLINE).await?;
    node.proposer.wait_applied(position, Instant::now() + CONFIRM_DEADLINE).await.ok()?;
    Some(requested_at)
}
