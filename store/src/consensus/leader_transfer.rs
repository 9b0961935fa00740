//! Leadership transfer: makes another member the leader without waiting for the current lease to expire.
//!
//! A voter that recently received a heartbeat rejects vote requests, which is what makes the leader's lease safe. Only
//! the leader relies on this, so once it has stopped acting it can release the voters. It stores a vote for its
//! successor in the next term, then sends that vote to the other voters.
//!
//! This skips only the wait, and keeps Raft's guarantees:
//!
//! - The vote is durable before it is acknowledged.
//! - Only a node that is still in the old term accepts the vote, and any vote from a later term overrides it.
//! - The vote elects nobody. The successor still runs a normal election, which checks its log.
//!
//! openraft 0.9 has no transfer API. The vote is therefore installed with an empty snapshot, which openraft discards as
//! outdated after it has processed the vote.

use std::collections::BTreeSet;
use std::io::Cursor;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use landfall_proto::id::MemberId;
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::Time;
use openraft::Snapshot;
use parking_lot::MutexGuard;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::error::{serve_error, stopped_error};
use super::types::{SnapshotMeta, Vote};
use super::{Consensus, Progress, ProposeError, Rpc, ServeError, Wire, WireError, to_nanos, wire};

/// How long a voter may take to persist the vote: ten times the p99 sync latency of a busy machine. The successor
/// automatically asks slower voters again.
const VOTE_DEADLINE: Duration = Duration::from_millis(500);

/// How long to wait for the successor to catch up before aborting the transfer.
const CATCH_UP_DEADLINE: Duration = Duration::from_secs(1);

/// A leadership transfer: the term that ends, and the successor.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct TransferRequest {
    /// The outgoing leader's vote.
    pub(super) from: Vote,
    /// The successor.
    to: u64,
}

impl TransferRequest {
    fn vote(&self) -> Vote {
        Vote::new(self.from.leader_id().get_term() + 1, self.to)
    }
}

/// A prepared leadership transfer. Blocks membership changes while it exists.
#[derive(Debug)]
pub struct Yielding<'a> {
    consensus: &'a Consensus,
    yielded: TransferRequest,
    _membership_guard: tokio::sync::MutexGuard<'a, ()>,
}

impl Consensus {
    /// Prepares a leadership transfer to `to`, and blocks membership changes until the result is dropped. Fails unless
    /// this node is the leader and `to` is another voter with the complete log.
    pub async fn begin_to_yield(&self, to: MemberId) -> Result<Yielding<'_>, ProposeError> {
        let membership_guard = self.lock_membership()?;
        let from = self.vote().await?;
        let status = self.status();
        if !status.is_leader || from.leader_id().voted_for() != Some(self.me().number()) || !from.is_committed() {
            return Err(ProposeError::NotLeader { leader: status.leader });
        }
        if to == self.me() || !status.voters.contains(&to) {
            return Err(ProposeError::Membership(format!("member {to} does not vote")));
        }
        let is_lagging = |progress: &Progress| progress.lag > 0 && !planted::is(Bug::LaggardIsGivenLead);
        if status.changing || status.followers.get(&to).is_none_or(is_lagging) {
            return Err(ProposeError::Busy("the next leader does not have the whole log yet"));
        }
        Ok(Yielding {
            consensus: self,
            yielded: TransferRequest { from, to: to.number() },
            _membership_guard: membership_guard,
        })
    }

    /// Steps down after losing quorum, so that this node's heartbeats no longer prevent an election. Does nothing if
    /// this node is the only voter or is not the leader.
    pub async fn step_aside(&self) -> Result<(), ProposeError> {
        let from = self.vote().await?;
        let status = self.status();
        let is_leader = from.is_committed() && from.leader_id().voted_for() == Some(self.me().number());
        match status.voters.iter().find(|voter| **voter != self.me()) {
            Some(other) if is_leader => self.install_vote(TransferRequest { from, to: other.number() }.vote()).await,
            _ => Ok(()),
        }
    }

    /// Returns when the last message from the leader arrived, or `None` if none has or the leader has stepped down.
    pub fn heard_leader(&self) -> Option<Time> {
        match self.inner.leader_seen_at.load(Ordering::SeqCst) {
            0 => None,
            nanos => Some(Time(Duration::from_nanos(nanos))),
        }
    }

    /// Returns the time until which this node, as leader of `vote_term`, must wait for earlier leases to expire, if
    /// any.
    ///
    /// It must wait if it was asked to take over in a different term than the one it won. It must also wait after
    /// restarting as the only member: its data directory may be a backup from before other members joined, in which
    /// case their leader will contact it within one lease period.
    pub fn counts_from(&self, vote_term: u64) -> Option<Time> {
        let candidacy = *self.inner.requested_election.lock();
        let candidacy = candidacy.filter(|(term, _)| *term != vote_term && !planted::is(Bug::HeirWaitsForNobody));
        let alone_until = self.inner.alone_until.filter(|_| !planted::is(Bug::LoneNodeActsAtOnce));
        candidacy.map(|(_, until)| until).max(alone_until)
    }

    pub(super) fn wire(&self) -> MutexGuard<'_, Option<Arc<dyn Wire>>> {
        self.inner.wire.lock()
    }

    fn record_candidacy(&self, term: u64) {
        let until = self.inner.clock.now().after(self.inner.lease);
        *self.inner.requested_election.lock() = Some((term, until));
    }

    pub(super) fn record_leader_contact(&self) {
        self.inner.leader_seen_at.store(to_nanos(self.inner.clock.now()).max(1), Ordering::SeqCst);
    }

    async fn vote(&self) -> Result<Vote, ProposeError> {
        self.inner.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|error| stopped_error(&error))
    }

    /// Persists `vote` if it is greater than the current vote, which also ends this node's leadership.
    async fn install_vote(&self, vote: Vote) -> Result<(), ProposeError> {
        let empty = Snapshot { meta: SnapshotMeta::default(), snapshot: Box::new(Cursor::new(Vec::new())) };
        self.inner.raft.install_full_snapshot(vote, empty).await.map(drop).map_err(|error| stopped_error(&error))
    }

    /// Handles [`Rpc::Yield`]: votes for the successor, unless this node has moved to another term.
    pub(super) async fn serve_yield(&self, payload: &[u8]) -> Result<Vec<u8>, ServeError> {
        let request: TransferRequest = decode_request(payload)?;
        let hold = self.inner.vote_hold_until.load(Ordering::SeqCst);
        let is_follower = self.still_follows(request).await?;
        if is_follower {
            self.install_vote(request.vote()).await.map_err(|error| serve_error(&error))?;
            self.release_vote_hold(hold);
        }
        encode_response(is_follower)
    }

    /// Handles [`Rpc::Stand`]: starts an election immediately, as the successor of the requesting leader.
    pub(super) async fn serve_stand(&self, payload: &[u8]) -> Result<Vec<u8>, ServeError> {
        let request: TransferRequest = decode_request(payload)?;
        let hold = self.inner.vote_hold_until.load(Ordering::SeqCst);
        let is_follower = self.still_follows(request).await?;
        let starts_election =
            is_follower && request.to == self.me().number() && self.inner.accepts_leadership.load(Ordering::SeqCst);
        if starts_election {
            self.record_candidacy(request.vote().leader_id().get_term());
            self.release_vote_hold(hold);
            let elect = self.inner.raft.trigger().elect().await;
            elect.map_err(|error| serve_error(&error))?;
        }
        encode_response(starts_election)
    }

    /// Returns true if this node still follows the outgoing leader.
    async fn still_follows(&self, request: TransferRequest) -> Result<bool, ServeError> {
        let vote = self.vote().await.map_err(|error| serve_error(&error))?;
        Ok(vote == request.from || planted::is(Bug::LateYieldTaken))
    }

    /// Sets whether this node accepts leadership transfers. Initially true; a node clears it before shutting down.
    pub fn set_succeeds(&self, allowed: bool) {
        self.inner.accepts_leadership.store(allowed, Ordering::SeqCst);
    }

    /// Resumes voting after the leader has stepped down. `hold` is the end of the vote suspension as the caller read
    /// it; if the suspension has been extended since, it stays.
    fn release_vote_hold(&self, hold: u64) {
        let _ = self.inner.vote_hold_until.compare_exchange(hold, 0, Ordering::SeqCst, Ordering::SeqCst);
        self.inner.leader_seen_at.store(0, Ordering::SeqCst);
    }
}

impl Yielding<'_> {
    /// Performs the transfer: this node steps down, the voters are released, and the successor starts an election.
    /// `upto` is the last log index that the successor must have.
    ///
    /// The caller must have finished all work that relies on its lease. Returns once the successor is a candidate; the
    /// status shows whether it wins. After [`ProposeError::Busy`] this node is still the leader. After any other error,
    /// a normal election follows.
    pub async fn finish(self, upto: u64) -> Result<(), ProposeError> {
        let (consensus, to) = (self.consensus, MemberId::from_number(self.yielded.to));
        let mut status = consensus.watch_status();
        let caught_up = status.wait_for(|status| {
            let is_current = |progress: &Progress| progress.matched >= Some(upto) && progress.lag == 0;
            !status.is_leader || status.followers.get(&to).is_some_and(is_current)
        });
        if !matches!(timeout(CATCH_UP_DEADLINE, caught_up).await, Ok(Ok(_))) {
            return Err(ProposeError::Busy("the next leader does not have the whole log yet"));
        }
        let voters = consensus.status().voters;
        consensus.set_heartbeats(false);
        consensus.release_vote_hold(consensus.inner.vote_hold_until.load(Ordering::SeqCst));
        let step_down_result = consensus.install_vote(self.yielded.vote()).await;
        consensus.set_heartbeats(true);
        step_down_result?;
        let payload = wire::encode_one(&self.yielded).map_err(|error| ProposeError::Membership(error.to_string()))?;
        self.release_voters(&voters, &payload).await;
        match consensus.send_transfer_rpc(to, Rpc::Stand, payload).await {
            Ok(true) => Ok(()),
            Ok(false) => Err(ProposeError::Membership(format!("member {to} refuses to become the leader"))),
            Err(error) => Err(ProposeError::Membership(format!("member {to} cannot become the leader: {error}"))),
        }
    }

    /// Releases the other voters. Returns once they form a majority with this node and the successor, or all calls end.
    async fn release_voters(&self, voters: &BTreeSet<MemberId>, payload: &[u8]) {
        let (me, to) = (self.consensus.me(), MemberId::from_number(self.yielded.to));
        let mut calls: FuturesUnordered<_> = voters
            .iter()
            .filter(|voter| **voter != me && **voter != to)
            .map(|voter| {
                let (consensus, voter, payload) = (self.consensus.clone(), *voter, payload.to_vec());
                // Spawned, so that the remaining calls complete after a majority has answered.
                tokio::spawn(async move { consensus.send_transfer_rpc(voter, Rpc::Yield, payload).await })
            })
            .collect();
        let mut released_voters = usize::from(voters.contains(&me)) + 1;
        while released_voters * 2 <= voters.len()
            && let Some(answer) = calls.next().await
        {
            released_voters += usize::from(matches!(answer, Ok(Ok(true))));
        }
    }
}

impl Consensus {
    async fn send_transfer_rpc(&self, to: MemberId, rpc: Rpc, payload: Vec<u8>) -> Result<bool, WireError> {
        let wire = self.wire().clone().ok_or_else(|| WireError::Unreachable("this host has stopped".to_owned()))?;
        let call = wire.call(to, rpc, payload, VOTE_DEADLINE);
        let timeout_error = |_| WireError::NoAnswer("late".to_owned());
        let bytes = timeout(VOTE_DEADLINE, call).await.map_err(timeout_error)??;
        wire::decode_one(&bytes).map_err(|error| WireError::NoAnswer(error.to_string()))
    }
}

fn decode_request(payload: &[u8]) -> Result<TransferRequest, ServeError> {
    wire::decode_one(payload).map_err(|error| ServeError::Malformed(error.to_string()))
}

fn encode_response(is_accepted: bool) -> Result<Vec<u8>, ServeError> {
    wire::encode_one(&is_accepted).map_err(|error| ServeError::Malformed(error.to_string()))
}
