//! The leader's worker that keeps the Raft voters and learners in sync with the member list, one change at a time.

use std::collections::BTreeMap;
use std::time::Duration;

use landfall_proto::id::MemberId;
use landfall_proto::seam::Time;
use landfall_store::consensus::Consensus;
use tokio::time::timeout;

use crate::decide::cluster::voters::{self, Change, ConsensusGroup};
use crate::latest::Latest;
use crate::node::workers::Wake;
use crate::node::{Node, members::member_view};

/// How often the leader compares the consensus group with the member list.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The most log entries that a caught-up member may lack: one heartbeat's worth on a busy cluster.
const LAG_MAX: u64 = 100;

/// How long a voter must be down before it is replaced, in multiples of `node_down_after`. This is one minute by
/// default, so a restart does not change the voters.
const VOTER_DOWN_FACTOR: u32 = 12;

/// The number of voters needed to tolerate one failure. With fewer, any caught-up member is promoted immediately.
const FAULT_TOLERANT_VOTERS: usize = 3;

/// How long a member must be continuously reachable before it is promoted to voter.
const VOTER_UPTIME_MIN: Duration = Duration::from_secs(3);

/// The timeout for one change of the consensus group, after which the change is retried.
const CHANGE_DEADLINE: Duration = Duration::from_secs(10);

/// Starts the leader's worker that adds, promotes and removes members of the consensus group.
pub fn start(node: &Node) {
    let wake = Wake::every(CHECK_INTERVAL).per_tenure();
    node.start_worker("consensus-group", wake, node, |node, live_since| Box::pin(reconcile_group(node, live_since)));
}

async fn reconcile_group(node: &Node, live_since: &mut BTreeMap<MemberId, Time>) {
    let _guard = node.proposer.voter_lock().lock().await;
    let group = observe_group(node, live_since);
    let Some(change) = voters::next_change(&group) else { return };
    tracing::info!(?change, "changing the consensus group");
    match timeout(CHANGE_DEADLINE, apply_change(&node.consensus, &change)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::warn!(?change, %error, "failed to change the consensus group; retrying"),
        Err(_) => tracing::warn!(?change, "changing the consensus group is taking a long time"),
    }
}

async fn apply_change(consensus: &Consensus, change: &Change) -> Result<(), landfall_store::consensus::ProposeError> {
    match change {
        Change::AddLearner(member) => consensus.add_learner(*member).await,
        Change::Voters(voters) => consensus.change_voters(voters.clone()).await,
        Change::Drop(member) => consensus.remove(*member).await,
    }
}

/// Returns the current state of the consensus group. `live_since` tracks, across calls, when each member became
/// reachable.
fn observe_group(node: &Node, live_since: &mut BTreeMap<MemberId, Time>) -> ConsensusGroup {
    let (state, status, now) = (node.state(), node.consensus.status(), node.outside.clock.now());
    let caught_up = status
        .followers
        .iter()
        .filter(|(_, progress)| progress.matched.is_some() && progress.lag <= LAG_MAX)
        .map(|(member, _)| *member)
        .chain([node.me])
        .collect();
    let live = member_view::liveness(node);
    live_since.retain(|member, _| live.get(member) == Some(&true));
    for member in live.iter().filter(|(_, live)| **live).map(|(member, _)| *member) {
        live_since.entry(member).or_insert(now);
    }
    let replace_after = state.resolved_settings().node_down_after * VOTER_DOWN_FACTOR;
    let (down, quarantined) = (node.down.latest(), node.quarantines.snapshot());
    let has_elapsed = |since: &Time, time: Duration| now.since(*since) >= time;
    // While the cluster has too few voters, new members skip the minimum uptime.
    let skips_wait = |member: &MemberId| !status.voters.contains(member) && status.voters.len() < FAULT_TOLERANT_VOTERS;
    ConsensusGroup {
        members: state.cluster.members.keys().copied().collect(),
        voters: status.voters.clone(),
        learners: status.learners.clone(),
        caught_up,
        long_down: down
            .iter()
            .filter(|(_, since)| has_elapsed(since, replace_after))
            .map(|(member, _)| *member)
            .collect(),
        stable: live_since
            .iter()
            .filter(|(member, since)| {
                skips_wait(member) || (has_elapsed(since, VOTER_UPTIME_MIN) && !quarantined.contains_key(member))
            })
            .map(|(member, _)| *member)
            .collect(),
    }
}
