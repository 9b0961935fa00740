//! Decides when to start a leader election, using a pre-vote among the other voters.
//!
//! In openraft 0.9, a node starts an election whenever it has not heard from a leader for long enough, and its new term
//! deposes the current leader. A voter that returns from a partition would thus briefly leave the cluster without an
//! active leader. Here, a node starts an election only if a majority of the voters, itself included, report having no
//! leader. This is for stability, not safety: if two nodes are candidates at once, Raft still elects only one.
//!
//! openraft's own election timers are disabled. It checks them every 1.5 heartbeats and randomizes its timeout only
//! once, so two nodes that start waiting together would split the vote forever.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::sleep;

use crate::decide::cluster::election::{self, Ballot, ElectionTimer, PreVote};
use crate::node::Node;
use crate::node::network::rpc;
use crate::node::network::targets::control_target;

/// The number of pre-vote rounds per lease period. An election starts a quarter period after the lease expires, which
/// leaves time for two rounds.
const ROUNDS_PER_LEASE: u32 = 8;

/// Returns true if this node is the active leader or has heard from a leader within the last lease period.
pub fn has_leader(node: &Node) -> bool {
    if node.consensus.status().is_leader {
        return node.owner.active_term().is_some();
    }
    let heard_at = node.consensus.heard_leader();
    heard_at.is_some_and(|at| node.outside.clock.now().since(at) < node.owner.lease)
}

/// Starts an election whenever one is due, until the task is dropped.
pub async fn run_election_timer(node: Node) {
    let (lease, clock) = (node.owner.lease, &node.outside.clock);
    let mut last_append = (None, clock.now());
    // A voter grants no vote for one lease after startup, and the others may have started along with this node.
    let votes_from = clock.now().after(lease);
    let mut wait = None;
    let mut has_led = false;
    let mut changes = node.consensus.watch_status();
    loop {
        let status = node.consensus.status();
        let now = clock.now();
        if last_append.0 != status.last_log {
            last_append = (status.last_log, now);
        }
        let has_live_leader = has_leader(&node);
        if has_live_leader {
            node.exclusion.clear();
        }
        has_led = status.is_leader || (has_led && !has_live_leader);
        let mut poll = PreVote {
            me: node.me,
            voters: status.voters.clone(),
            witness: node.config.witness,
            unfit: node.cap_address.as_ref().is_some_and(|keeper| keeper.state().fault.is_some()),
            has_leader: status.is_leader || has_live_leader,
            log_idle: now.since(last_append.1),
            answers: BTreeMap::new(),
        };
        let heard_at = node.consensus.heard_leader();
        let quiet_from = election::timeout_start(heard_at, has_led, status.voters.len(), now, lease).max(votes_from);
        let ballot = Ballot::new(node.me, &status.voters, status.vote_term, node.consensus.is_behind());
        let next_timer = || ElectionTimer::next(wait, quiet_from, ballot, now, lease, node.outside.random.u64());
        wait = (!poll.has_leader).then(next_timer);
        let is_due = match election::should_campaign(&poll, lease) {
            Some(is_due) => is_due,
            None => pre_vote(&node, &mut poll, lease).await,
        };
        let remaining = wait.map(|wait| wait.fires_at.since(clock.now())).unwrap_or_default();
        // A sole voter need not let others go first.
        let wait_is_over = remaining.is_zero() || status.voters.len() == 1;
        let starts_election = is_due && wait_is_over && node.gate.is_open() && !node.owner.elections.is_blocked();
        if starts_election {
            node.consensus
                .stand()
                .await
                .unwrap_or_else(|error| tracing::warn!(%error, "this host failed to start a leader election"));
        }
        let round = lease / ROUNDS_PER_LEASE;
        // A follower can sleep until its leader's lease expires or is released. A leader keeps polling because it can
        // be deposed at any time, and a witness because it tracks the growth of its log.
        let is_follower = has_live_leader && status.leader.is_some() && !status.is_leader && !node.config.witness;
        let pause = match remaining {
            _ if is_follower => quiet_from.since(clock.now()).max(round),
            // After an election attempt, wait the minimum time before the next attempt.
            _ if starts_election => lease / 2,
            Duration::ZERO => round,
            remaining => remaining.min(round),
        };
        tokio::select! {
            biased;
            Ok(_) = changes.wait_for(|status| status.leader.is_none()), if is_follower => {}
            () = sleep(pause) => {}
        }
    }
}

/// Asks the other voters whether they have a leader. Returns true once their answers justify an election.
async fn pre_vote(node: &Node, poll: &mut PreVote, lease: Duration) -> bool {
    let state = node.state();
    let others = poll.voters.iter().copied().filter(|voter| *voter != node.me);
    let mut requests: FuturesUnordered<_> = others
        .filter_map(|voter| Some((voter, control_target(&state, voter)?)))
        .map(|(voter, target)| async move { (voter, rpc::hears().ask(&node.calls, &target, lease / 4).await) })
        .collect();
    while let Some((voter, answer)) = requests.next().await {
        match answer {
            Ok(Ok(voter_has_leader)) => drop(poll.answers.insert(voter, voter_has_leader)),
            Ok(_) => {}
            Err(error) => {
                if let Some(other) = state.cluster.members.get(&voter) {
                    node.exclusion.record_call_error(&node.name, &other.node, &error, &node.events);
                }
            }
        }
        if let Some(is_due) = election::should_campaign(poll, lease) {
            return is_due;
        }
    }
    false
}
