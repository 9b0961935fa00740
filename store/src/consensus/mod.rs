//! The replicated log, which every member applies to its [`State`]. Only this module uses openraft.
//!
//! [`Consensus`] provides elections, replication, compaction and membership changes. The agent sets the policy: who
//! acts as the site's leader, who votes, and when this node may start an election.
//!
//! Raft leadership alone gives no authority, because openraft 0.9 lets a leader vote for a returning candidate during
//! its own lease. A leader first suspends voting ([`Consensus::hold_votes_until`]), then confirms its leadership with a
//! majority ([`Consensus::linearizable`]), and only then relies on its lease.

mod error;
mod leader_transfer;
mod log_store;
mod proposal_check;
mod recovery;
mod runtime;
mod state_machine;
mod status;
mod tail;
mod types;
mod wire;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use landfall_proto::id::{MemberId, Position, UnixMillis};
use landfall_proto::model::{LogMark, Proposal, Timing};
use landfall_proto::planted::{self, Bug};
use landfall_proto::seam::{Clock, Random, Time};
use openraft::error::{CheckIsLeaderError, InitializeError, InstallSnapshotError, RaftError};
use openraft::raft::AppendEntriesResponse;
use openraft::storage::RaftLogStorage;
use openraft::{ChangeMembers, EmptyNode, LogIdOptionExt, SnapshotPolicy};
use tokio::sync::{Mutex, Semaphore, watch};

use crate::feed::SettingsFeed;
use crate::kv::Kv;
use crate::limits;
use crate::state::State;
pub use error::{OLDER_VERSION, OpenError, ProposeError, ServeError};
use error::{serve_error, stopped_error, write_error};
pub use leader_transfer::Yielding;
use log_store::LogStore;
pub use recovery::{foresee, recover};
use state_machine::Machine;
pub use status::{Progress, Status};
use tail::Tail;
pub use types::Applied;
use types::{LogId, Raft, StorageError};
pub use wire::{Rpc, Wire, WireError, level_of, reads, speaker};

/// The dependencies and settings for starting consensus.
#[derive(Clone, Debug)]
pub struct ConsensusSetup {
    /// The store for the log, the vote and snapshots.
    pub kv: Arc<dyn Kv>,
    /// This node's member ID.
    pub me: MemberId,
    /// The heartbeat, election and lease durations.
    pub timing: Timing,
    /// The transport to the other members.
    pub wire: Arc<dyn Wire>,
    /// The clock for leases. It must keep running while the host is suspended.
    pub clock: Arc<dyn Clock>,
    /// The source of randomness for election timeouts.
    pub random: Arc<dyn Random>,
}

/// A handle to the local Raft node. Clones share the same node.
#[derive(Clone)]
pub struct Consensus {
    inner: Arc<Inner>,
}

struct Inner {
    me: MemberId,
    raft: Raft,
    /// The ID of the last log entry at startup.
    startup_log_id: Option<LogId>,
    /// The stored vote term and last log index at startup.
    startup_mark: LogMark,
    /// Whether this node was the only member at startup.
    began_alone: bool,
    /// Set if the node restarted as the only member: until when it waits for members that a stale log does not list.
    alone_until: Option<Time>,
    last_time: Option<UnixMillis>,
    clock: Arc<dyn Clock>,
    /// Cleared on shutdown, so that remaining handles keep no connection open.
    wire: parking_lot::Mutex<Option<Arc<dyn Wire>>>,
    lease: Duration,
    tail: Arc<Tail>,
    /// The clock time, in nanoseconds, until which vote requests are rejected.
    vote_hold_until: AtomicU64,
    honours_hold: bool,
    /// The clock time, in nanoseconds, of the last message from a leader, or 0 if none has arrived.
    leader_seen_at: AtomicU64,
    /// Whether a voter had a longer log in this node's last election.
    is_behind: Arc<AtomicBool>,
    /// The term in which this node was last asked to campaign, and the latest expiry of any earlier leader's lease.
    requested_election: parking_lot::Mutex<Option<(u64, Time)>>,
    /// Whether this node campaigns when a leader asks it to take over.
    accepts_leadership: AtomicBool,
    proposal_permits: Semaphore,
    /// Allows one membership change at a time.
    membership_lock: Mutex<()>,
    state: watch::Receiver<Arc<State>>,
    status: watch::Receiver<Status>,
}

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus").field("me", &self.inner.me).finish_non_exhaustive()
    }
}

fn to_nanos(time: Time) -> u64 {
    u64::try_from(time.0.as_nanos()).unwrap_or(u64::MAX)
}

fn raft_config(timing: Timing) -> Result<openraft::Config, OpenError> {
    let config = openraft::Config {
        cluster_name: "landfall".to_owned(),
        heartbeat_interval: timing.heartbeat_ms,
        election_timeout_min: timing.election_min_ms,
        election_timeout_max: timing.election_max_ms,
        install_snapshot_timeout: limits::SNAPSHOT_TIMEOUT.as_millis() as u64,
        max_payload_entries: limits::APPEND_ENTRIES,
        replication_lag_threshold: limits::LAG_FOR_SNAPSHOT,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(limits::SNAPSHOT_EVERY),
        snapshot_max_chunk_size: limits::SNAPSHOT_CHUNK,
        max_in_snapshot_log_to_keep: limits::LOG_KEEP,
        // The agent later turns this off and triggers elections itself.
        enable_elect: true,
        ..openraft::Config::default()
    };
    config.validate().map_err(|error| OpenError::Timing(error.to_string()))
}

impl Consensus {
    /// Starts consensus from the store in `setup`. Voting is suspended for one lease period, because the leader from
    /// before the restart may still rely on this node's vote.
    pub async fn open(setup: ConsensusSetup) -> Result<Self, OpenError> {
        Self::start(setup, true).await
    }

    /// Like [`Consensus::open`], but never suspends voting. Tests use this to show why the suspension is needed.
    #[doc(hidden)]
    pub async fn open_without_vote_hold(setup: ConsensusSetup) -> Result<Self, OpenError> {
        Self::start(setup, false).await
    }

    async fn start(setup: ConsensusSetup, honours_hold: bool) -> Result<Self, OpenError> {
        let store_error = |error: StorageError| OpenError::Store(error.to_string());
        let config = Arc::new(raft_config(setup.timing)?);
        let tail = Arc::<Tail>::default();
        let machine = Machine::open(setup.kv.clone(), tail.clone()).map_err(store_error)?;
        let state = machine.watch();
        let retry_delay = Duration::from_millis(setup.timing.heartbeat_ms);
        let is_behind = Arc::<AtomicBool>::default();
        let network =
            wire::Network { wire: setup.wire.clone(), tail: tail.clone(), retry_delay, is_behind: is_behind.clone() };
        let mut log = LogStore::new(setup.kv, setup.me, tail.clone());
        let began_alone = log.check_resume(machine.members()).map_err(store_error)?;
        let last = log.get_log_state().await.map_err(store_error)?.last_log_id;
        let index = last.index().unwrap_or_default().max(machine.next_index().saturating_sub(1));
        let startup_mark = LogMark { vote: log.vote_term().map_err(store_error)?, index };
        let last_time = log.last_proposal_time().map_err(store_error)?;
        let raft_startup = Raft::new(setup.me.number(), config, network, log.clone(), machine);
        // openraft's start-up future is large, and the caller's may be on a small stack.
        let raft = runtime::with_random(setup.random, Box::pin(raft_startup)).await;
        let raft = raft.map_err(|error| OpenError::Store(error.to_string()))?;
        let lease_end = setup.clock.now().after(setup.timing.lease());
        let hold = AtomicU64::new(to_nanos(lease_end));
        let inner = Inner {
            me: setup.me,
            status: status::spawn_watcher(&raft),
            raft,
            startup_log_id: last,
            startup_mark,
            began_alone,
            alone_until: (began_alone && last.is_some()).then_some(lease_end),
            last_time,
            clock: setup.clock,
            wire: parking_lot::Mutex::new(Some(setup.wire)),
            lease: setup.timing.lease(),
            tail,
            vote_hold_until: hold,
            honours_hold: honours_hold && !planted::is(Bug::NoVoteHold),
            leader_seen_at: AtomicU64::new(0),
            is_behind,
            requested_election: parking_lot::Mutex::new(None),
            accepts_leadership: AtomicBool::new(true),
            proposal_permits: Semaphore::new(limits::PROPOSALS_WAITING),
            membership_lock: Mutex::new(()),
            state,
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Returns this node's member ID.
    pub fn me(&self) -> MemberId {
        self.inner.me
    }

    /// Returns the vote term and last log index that were on disk at startup.
    pub fn kept(&self) -> LogMark {
        self.inner.startup_mark
    }

    /// Returns true if the log listed no other member at startup. Only such a node resumes leading immediately.
    pub fn began_alone(&self) -> bool {
        self.inner.began_alone
    }

    /// Returns the timestamp of the newest logged command at startup, a lower bound for the current time.
    pub fn last_time(&self) -> Option<UnixMillis> {
        self.inner.last_time
    }

    /// Waits until this node has applied the last entry that its log had at startup, or an entry from a later leader.
    /// Until then the state may be older than before the restart, because only a leader knows the commit index.
    pub async fn caught_up(&self) {
        let last = self.inner.startup_log_id;
        let wait = self.inner.raft.wait(None);
        if let Err(error) = wait.metrics(move |metrics| metrics.last_applied >= last, "caught up").await {
            tracing::warn!(%error, "consensus stopped before this host had caught up");
            std::future::pending::<()>().await;
        }
    }

    /// Returns true if [`Consensus::caught_up`] would return immediately.
    pub fn has_caught_up(&self) -> bool {
        self.inner.raft.metrics().borrow().last_applied >= self.inner.startup_log_id
    }

    /// Initializes a cluster with `members`, which must have empty logs, as voters. Does nothing if a log exists.
    pub async fn found(&self, members: BTreeSet<MemberId>) -> Result<(), ProposeError> {
        let nodes: std::collections::BTreeMap<u64, EmptyNode> =
            members.iter().map(|member| (member.number(), EmptyNode::default())).collect();
        match self.inner.raft.initialize(nodes).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(RaftError::APIError(error)) => Err(ProposeError::Membership(error.to_string())),
            Err(RaftError::Fatal(error)) => Err(stopped_error(&error)),
        }
    }

    /// Commits `proposal` and returns the result of applying it. Waits indefinitely for a majority. If the future is
    /// dropped, the proposal may or may not be committed.
    pub async fn propose(&self, proposal: Proposal) -> Result<Applied, ProposeError> {
        proposal_check::check_proposal(&proposal, self.state().cluster.level)?;
        let Ok(_permit) = self.inner.proposal_permits.try_acquire() else {
            return Err(ProposeError::Busy("too many changes are waiting for quorum"));
        };
        self.inner.raft.client_write(proposal).await.map(|written| written.data).map_err(write_error)
    }

    /// Confirms with a majority that this node still leads, and waits until it has applied everything that was
    /// committed before the call; returns that position.
    pub async fn linearizable(&self) -> Result<Position, ProposeError> {
        if planted::is(Bug::LeadNotConfirmed) {
            return Ok(self.state().applied);
        }
        match self.inner.raft.ensure_linearizable().await {
            Ok(read) => Ok(Position::new(self.state().cluster.incarnation, read.index().unwrap_or_default())),
            Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(forward))) => {
                Err(ProposeError::NotLeader { leader: forward.leader_id.map(MemberId::from_number) })
            }
            Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => Err(ProposeError::NoQuorum),
            Err(RaftError::Fatal(error)) => Err(stopped_error(&error)),
        }
    }

    /// Rejects all vote requests until `time`. An existing suspension is never shortened.
    pub fn hold_votes_until(&self, time: Time) {
        self.inner.vote_hold_until.fetch_max(to_nanos(time), Ordering::SeqCst);
    }

    /// Handles an RPC that another member sent through its [`Wire`].
    pub async fn serve(&self, rpc: Rpc, payload: &[u8]) -> Result<Vec<u8>, ServeError> {
        let malformed = |error: crate::rows::RowError| ServeError::Malformed(error.to_string());
        let raft = &self.inner.raft;
        let answer = match rpc {
            Rpc::Append => {
                let request = wire::decode_append(payload).map_err(malformed)?;
                let appended = raft.append_entries(request).await.map_err(|error| serve_error(&error))?;
                if !matches!(appended, AppendEntriesResponse::HigherVote(_)) {
                    self.record_leader_contact();
                }
                wire::encode_one(&appended)
            }
            Rpc::Vote => {
                let request = wire::decode_one(payload).map_err(malformed)?;
                if self.inner.honours_hold
                    && to_nanos(self.inner.clock.now()) < self.inner.vote_hold_until.load(Ordering::SeqCst)
                {
                    return Err(ServeError::VotesHeld);
                }
                wire::encode_one(&raft.vote(request).await.map_err(|error| serve_error(&error))?)
            }
            Rpc::Snapshot => {
                let request = wire::decode_snapshot(payload).map_err(malformed)?;
                if request.offset.saturating_add(request.data.len() as u64) > limits::SNAPSHOT_BYTES {
                    return Err(ServeError::Malformed("the snapshot is too large".to_owned()));
                }
                let vote = request.vote;
                let answer: wire::SnapshotAnswer = match raft.install_snapshot(request).await {
                    Ok(installed) => {
                        if installed.vote == vote {
                            self.record_leader_contact();
                        }
                        Ok(installed)
                    }
                    Err(RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch))) => Err(mismatch),
                    Err(RaftError::Fatal(error)) => return Err(ServeError::Stopped(error.to_string())),
                };
                wire::encode_one(&answer)
            }
            Rpc::Yield => return self.serve_yield(payload).await,
            Rpc::Stand => return self.serve_stand(payload).await,
        };
        answer.map_err(malformed)
    }

    /// Starts an election if this node is a voter and not the leader. The result appears in the status.
    pub async fn stand(&self) -> Result<(), ProposeError> {
        self.inner.is_behind.store(false, Ordering::SeqCst);
        self.inner.raft.trigger().elect().await.map_err(|error| stopped_error(&error))
    }

    /// Returns true if a voter had a longer log in this node's last election, so that this node must catch up first.
    pub fn is_behind(&self) -> bool {
        self.inner.is_behind.load(Ordering::SeqCst)
    }

    /// Enables or disables elections triggered by openraft's own timer. They are initially enabled.
    pub fn set_elections(&self, allowed: bool) {
        self.inner.raft.runtime_config().elect(allowed);
    }

    /// Enables or disables leader heartbeats. A leader whose disk hangs disables them so that another node is elected.
    pub fn set_heartbeats(&self, allowed: bool) {
        self.inner.raft.runtime_config().heartbeat(allowed);
    }

    /// Returns the current consensus status.
    pub fn status(&self) -> Status {
        Status::from_metrics(&self.inner.raft.metrics().borrow())
    }

    /// Subscribes to the consensus status. Do not hold a borrow of the value across an await.
    pub fn watch_status(&self) -> watch::Receiver<Status> {
        self.inner.status.clone()
    }

    /// Returns the committed state, as far as this node has applied it.
    pub fn state(&self) -> Arc<State> {
        self.inner.state.borrow().clone()
    }

    /// Subscribes to the committed state, which is updated once per batch of entries.
    pub fn watch_state(&self) -> watch::Receiver<Arc<State>> {
        self.inner.state.clone()
    }

    /// The feed of settings changes.
    pub fn settings_feed(&self) -> SettingsFeed {
        SettingsFeed::new(self.watch_state())
    }

    /// Adds `member` as a non-voting learner. Returns once the change is committed, not once `member` has caught up.
    pub async fn add_learner(&self, member: MemberId) -> Result<(), ProposeError> {
        let _changing = self.lock_membership()?;
        let added = self.inner.raft.add_learner(member.number(), EmptyNode::default(), false).await;
        added.map(drop).map_err(write_error)
    }

    /// Replaces the voters with `voters`, which must already be members. Removed voters become learners.
    pub async fn change_voters(&self, voters: BTreeSet<MemberId>) -> Result<(), ProposeError> {
        let _changing = self.lock_membership()?;
        let ids = voters.into_iter().map(MemberId::number).collect();
        let change = ChangeMembers::ReplaceAllVoters(ids);
        self.inner.raft.change_membership(change, true).await.map(drop).map_err(write_error)
    }

    /// Removes the voter or learner `member`. Does nothing if `member` is neither.
    pub async fn remove(&self, member: MemberId) -> Result<(), ProposeError> {
        let _changing = self.lock_membership()?;
        let ids = BTreeSet::from([member.number()]);
        if self.status().voters.contains(&member) {
            let change = ChangeMembers::RemoveVoters(ids.clone());
            self.inner.raft.change_membership(change, true).await.map_err(write_error)?;
        }
        let change = ChangeMembers::RemoveNodes(ids);
        self.inner.raft.change_membership(change, false).await.map(drop).map_err(write_error)
    }

    fn lock_membership(&self) -> Result<tokio::sync::MutexGuard<'_, ()>, ProposeError> {
        self.inner.membership_lock.try_lock().map_err(|_| ProposeError::Busy("a membership change is in progress"))
    }

    /// Waits until consensus stops without a call to [`Consensus::shutdown`], and returns the reason.
    pub async fn died(&self) -> String {
        let mut status = self.watch_status();
        while status.changed().await.is_ok() {}
        if self.wire().is_none() {
            std::future::pending::<()>().await;
        }
        self.status().fault.unwrap_or_else(|| "an internal error".to_owned())
    }

    /// Stops consensus and rejects further RPCs. All acknowledged entries are already on disk.
    pub async fn shutdown(&self) {
        drop(self.wire().take());
        if self.inner.raft.shutdown().await.is_err() {
            tracing::error!("consensus did not shut down cleanly");
        }
    }
}

#[cfg(test)]
mod chaos_tests;
#[cfg(test)]
mod durability_tests;
#[cfg(test)]
mod leader_transfer_tests;
#[cfg(test)]
mod test_cluster;
#[cfg(test)]
mod tests;
