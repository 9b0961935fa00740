//! This node's view of consensus. It is only informational: a partitioned leader still reports itself as leader.

use std::collections::{BTreeMap, BTreeSet};

use landfall_proto::id::MemberId;
use landfall_proto::model::LogMark;
use openraft::{LogIdOptionExt, RaftMetrics, ServerState};
use tokio::sync::watch;

use super::Raft;

/// A follower's replication progress, as seen by the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The index of the follower's last replicated entry, if known.
    pub matched: Option<u64>,
    /// The number of entries that the follower is missing.
    pub lag: u64,
}

/// The state of consensus on this node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// The member that this node believes to be the leader.
    pub leader: Option<MemberId>,
    /// Whether this node believes that it is the leader.
    pub is_leader: bool,
    /// The Raft term, roughly the number of elections so far. Not used for fencing.
    pub vote_term: u64,
    /// The index of the last entry of the log.
    pub last_log: Option<u64>,
    /// The index of the last entry applied.
    pub applied: Option<u64>,
    /// The index of the last entry in the snapshot.
    pub snapshot: Option<u64>,
    /// Members that vote.
    pub voters: BTreeSet<MemberId>,
    /// Members that follow without a vote.
    pub learners: BTreeSet<MemberId>,
    /// The number of voters that can fail without losing quorum. During a membership change, both the old and the new
    /// voter set need a majority.
    pub tolerates: usize,
    /// Whether a change of voters is under way.
    pub changing: bool,
    /// The progress of the other members, if this node is the leader.
    pub followers: BTreeMap<MemberId, Progress>,
    /// The fatal error that stopped consensus on this node, if any. The node no longer votes.
    pub fault: Option<String>,
}

impl Status {
    pub(super) fn from_metrics(metrics: &RaftMetrics<u64, openraft::EmptyNode>) -> Self {
        let member = MemberId::from_number;
        let membership = metrics.membership_config.membership();
        let is_leader = metrics.state == ServerState::Leader;
        let next = metrics.last_log_index.map_or(0, |index| index + 1);
        let progress =
            |matched: Option<u64>| Progress { matched, lag: next.saturating_sub(matched.map_or(0, |m| m + 1)) };
        let tolerated = membership.get_joint_config().iter().map(|voters| voters.len().saturating_sub(1) / 2);
        let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id);
        Self {
            leader: metrics.current_leader.map(member),
            is_leader,
            vote_term: metrics.current_term,
            last_log: metrics.last_log_index,
            applied: metrics.last_applied.index(),
            snapshot: metrics.snapshot.index(),
            voters: membership.voter_ids().map(member).collect(),
            learners: membership.learner_ids().map(member).collect(),
            tolerates: tolerated.min().unwrap_or_default(),
            changing: membership.get_joint_config().len() > 1,
            followers: others.map(|(id, matched)| (member(*id), progress(matched.index()))).collect(),
            fault: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }

    /// Returns the last committed entry known to be on each member's disk, including that of the leader `me`. Empty
    /// unless this node is the leader.
    pub fn marks(&self, me: MemberId) -> BTreeMap<MemberId, LogMark> {
        let Some(committed) = self.applied.filter(|_| self.is_leader) else { return BTreeMap::new() };
        let mark = |index: u64| LogMark { vote: self.vote_term, index: index.min(committed) };
        let others = self.followers.iter().filter_map(|(member, progress)| Some((*member, mark(progress.matched?))));
        others.chain([(me, mark(committed))]).collect()
    }

    /// Returns the last entry known to be on the disk of `member`, committed or not. Valid only in this leader's term.
    pub fn led(&self, member: MemberId) -> Option<LogMark> {
        let index = self.followers.get(&member).filter(|_| self.is_leader)?.matched?;
        Some(LogMark { vote: self.vote_term, index })
    }
}

/// Spawns a task that publishes status changes until consensus stops.
pub(super) fn spawn_watcher(raft: &Raft) -> watch::Receiver<Status> {
    let mut metrics = raft.metrics();
    let (status, receiver) = watch::channel(Status::from_metrics(&metrics.borrow_and_update()));
    tokio::spawn(async move {
        while metrics.changed().await.is_ok() {
            let next = Status::from_metrics(&metrics.borrow_and_update());
            status.send_if_modified(|current| {
                let differs = *current != next;
                *current = next;
                differs
            });
            if status.is_closed() {
                break;
            }
        }
    });
    receiver
}
