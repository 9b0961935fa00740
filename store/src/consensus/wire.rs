//! The RPCs between consensus members, their encoding, and the transport trait that the agent implements.
//!
//! The agent resolves addresses and manages connections; this module only gives it bytes to deliver. An append request
//! always fits into one 1 MiB data frame.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use landfall_proto::codec;
use landfall_proto::id::MemberId;
use landfall_proto::level::Level;
use landfall_proto::planted::{self, Bug};
use openraft::error::{
    InstallSnapshotError, NetworkError, RPCError, RaftError, RemoteError, SnapshotMismatch, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, VoteRequest,
    VoteResponse,
};
use openraft::{AnyError, EmptyNode};

use super::leader_transfer::TransferRequest;
use super::tail::Tail;
use super::types::{LogEntry, LogId, SnapshotMeta, Types, Vote};
use crate::limits;
use crate::rows::{RowError, RowReader, RowWriter};

/// The type of an RPC. It is sent separately, because the payload does not contain it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
pub enum Rpc {
    /// Entries, or a heartbeat.
    Append,
    /// A candidate asks for a vote.
    Vote,
    /// One chunk of a snapshot.
    Snapshot,
    /// The leader is stepping down and asks the receiver to vote for its successor.
    Yield,
    /// The leader is stepping down and asks the receiver, its successor, to start an election.
    Stand,
}

/// The reason an RPC received no response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The member is unreachable or rejected the RPC. The caller backs off before retrying.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The RPC timed out. The caller retries immediately.
    #[error("no answer: {0}")]
    NoAnswer(String),
}

/// The transport for consensus RPCs.
#[async_trait]
pub trait Wire: Send + Sync + fmt::Debug + 'static {
    /// Delivers `payload` to [`super::Consensus::serve`] on member `to` and returns the response. Callers wait at most
    /// `deadline`. Must not open a connection: a member is [`WireError::Unreachable`] until the agent has connected.
    async fn call(&self, to: MemberId, rpc: Rpc, payload: Vec<u8>, deadline: Duration) -> Result<Vec<u8>, WireError>;
}

pub(super) fn encode_append(request: &AppendEntriesRequest<Types>) -> Result<Vec<u8>, RowError> {
    let mut rows = RowWriter::default();
    rows.push(&(request.vote, request.prev_log_id, request.leader_commit))?;
    rows.push_all(&request.entries)?;
    Ok(rows.finish())
}

pub(super) fn decode_append(bytes: &[u8]) -> Result<AppendEntriesRequest<Types>, RowError> {
    let mut rows = RowReader::new(bytes);
    let (vote, prev_log_id, leader_commit): (Vote, Option<LogId>, Option<LogId>) = rows.next()?;
    let mut entries: Vec<LogEntry> = Vec::new();
    while !rows.is_empty() {
        entries.push(rows.next()?);
    }
    Ok(AppendEntriesRequest { vote, prev_log_id, leader_commit, entries })
}

pub(super) fn encode_snapshot(request: &InstallSnapshotRequest<Types>) -> Result<Vec<u8>, RowError> {
    let mut rows = RowWriter::default();
    rows.push(&(request.vote, &request.meta, request.offset, request.done))?;
    rows.push_raw(&request.data)?;
    Ok(rows.finish())
}

pub(super) fn decode_snapshot(bytes: &[u8]) -> Result<InstallSnapshotRequest<Types>, RowError> {
    let mut rows = RowReader::new(bytes);
    let (vote, meta, offset, done): (Vote, SnapshotMeta, u64, bool) = rows.next()?;
    let data = rows.next_raw()?.to_vec();
    rows.expect_end()?;
    Ok(InstallSnapshotRequest { vote, meta, offset, data, done })
}

pub(super) fn encode_one<T: serde::Serialize>(value: &T) -> Result<Vec<u8>, RowError> {
    let mut rows = RowWriter::default();
    rows.push(value)?;
    Ok(rows.finish())
}

pub(super) fn decode_one<T: serde::de::DeserializeOwned>(bytes: &[u8]) -> Result<T, RowError> {
    let mut rows = RowReader::new(bytes);
    let value = rows.next()?;
    rows.expect_end()?;
    Ok(value)
}

/// Returns true if `payload` decodes as a request of type `rpc`. Used by tests of malformed input. For `Yield` and
/// `Stand`, only the framing is checked.
pub fn reads(rpc: Rpc, payload: &[u8]) -> bool {
    match rpc {
        Rpc::Append => decode_append(payload).is_ok(),
        Rpc::Vote => decode_one::<VoteRequest<u64>>(payload).is_ok(),
        Rpc::Snapshot => decode_snapshot(payload).is_ok(),
        Rpc::Yield | Rpc::Stand => RowReader::new(payload).next_raw().is_ok(),
    }
}

/// Returns the format level that a member needs to decode the log entries in `payload`.
pub fn level_of(rpc: Rpc, payload: &[u8]) -> Level {
    let (mut rows, mut level) = (RowReader::new(payload), Level::FIRST);
    while rpc == Rpc::Append && !rows.is_empty() {
        let Ok(row) = rows.next_raw() else { break };
        level = level.max(codec::level_of(row));
    }
    level
}

/// Returns the leader or candidate that a request claims to come from, or `None` if it names none or is malformed.
/// Consensus trusts this claim, so the agent compares it with the authenticated sender.
pub fn speaker(rpc: Rpc, payload: &[u8]) -> Option<MemberId> {
    let mut rows = RowReader::new(payload);
    let vote = match rpc {
        Rpc::Append => rows.next::<(Vote, Option<LogId>, Option<LogId>)>().ok()?.0,
        Rpc::Vote => rows.next::<VoteRequest<u64>>().ok()?.vote,
        Rpc::Snapshot => rows.next::<(Vote, SnapshotMeta, u64, bool)>().ok()?.0,
        Rpc::Yield | Rpc::Stand => rows.next::<TransferRequest>().ok()?.from,
    };
    vote.leader_id().voted_for().map(MemberId::from_number)
}

/// The response to a snapshot chunk.
pub(super) type SnapshotAnswer = Result<InstallSnapshotResponse<u64>, SnapshotMismatch>;

/// Creates openraft's client for each other member.
pub(super) struct Network {
    pub(super) wire: Arc<dyn Wire>,
    /// Tracks which local log entries are durable.
    pub(super) tail: Arc<Tail>,
    /// The delay before retrying an unreachable member.
    pub(super) retry_delay: Duration,
    /// Set when a vote response shows that the voter has a longer log.
    pub(super) is_behind: Arc<AtomicBool>,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = MemberClient;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> MemberClient {
        MemberClient {
            wire: self.wire.clone(),
            tail: self.tail.clone(),
            to: target,
            announced_commit: None,
            retry_delay: self.retry_delay,
            is_behind: self.is_behind.clone(),
        }
    }
}

/// The RPC client for one member.
pub(super) struct MemberClient {
    wire: Arc<dyn Wire>,
    tail: Arc<Tail>,
    to: u64,
    /// The newest commit index that was sent to this follower.
    announced_commit: Option<LogId>,
    retry_delay: Duration,
    is_behind: Arc<AtomicBool>,
}

impl MemberClient {
    /// Returns the commit index to announce, which only advances to locally durable entries. If `may_wait`, waits
    /// briefly for the local sync, which started before the follower's.
    async fn commit_to_announce(&mut self, committed: Option<LogId>, may_wait: bool) -> Option<LogId> {
        let Some(id) = committed else { return self.announced_commit };
        if may_wait && !self.tail.is_durable(id.index) {
            _ = tokio::time::timeout(limits::COMMIT_NOTICE_WAIT, self.tail.wait_durable(id.index)).await;
        }
        if self.tail.is_durable(id.index) {
            self.announced_commit = Some(id);
        }
        self.announced_commit
    }

    #[expect(clippy::result_large_err, reason = "openraft defines the error")]
    async fn call<E: std::error::Error>(
        &self,
        rpc: Rpc,
        payload: Result<Vec<u8>, RowError>,
        option: &RPCOption,
    ) -> Result<Vec<u8>, RPCError<u64, EmptyNode, E>> {
        let payload = payload.map_err(|error| RPCError::Unreachable(Unreachable::new(&error)))?;
        let answer = self.wire.call(MemberId::from_number(self.to), rpc, payload, option.hard_ttl()).await;
        answer.map_err(|error| match &error {
            WireError::Unreachable(_) => RPCError::Unreachable(Unreachable::new(&error)),
            WireError::NoAnswer(_) => RPCError::Network(NetworkError::new(&error)),
        })
    }
}

/// Reports an undecodable response as "unreachable": after any other error, openraft retries without backoff.
fn decode_error<E: std::error::Error>(error: &RowError) -> RPCError<u64, EmptyNode, E> {
    RPCError::Unreachable(Unreachable::new(&AnyError::error(format!("the answer cannot be read: {error}"))))
}

impl RaftNetwork<Types> for MemberClient {
    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, RPCError<u64, EmptyNode, RaftError<u64>>> {
        request.leader_commit = self.commit_to_announce(request.leader_commit, request.entries.is_empty()).await;
        let answer = self.call(Rpc::Append, encode_append(&request), &option).await;
        if answer.is_err() && planted::is(Bug::CommitWithoutQuorum) {
            return Ok(AppendEntriesResponse::Success);
        }
        decode_one(&answer?).map_err(|error| decode_error(&error))
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        option: RPCOption,
    ) -> Result<InstallSnapshotResponse<u64>, RPCError<u64, EmptyNode, RaftError<u64, InstallSnapshotError>>> {
        let answer = self.call(Rpc::Snapshot, encode_snapshot(&request), &option).await?;
        let answer: SnapshotAnswer = decode_one(&answer).map_err(|error| decode_error(&error))?;
        answer.map_err(|mismatch| {
            let error = RaftError::APIError(InstallSnapshotError::SnapshotMismatch(mismatch));
            RPCError::RemoteError(RemoteError::new(self.to, error))
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<u64>,
        option: RPCOption,
    ) -> Result<VoteResponse<u64>, RPCError<u64, EmptyNode, RaftError<u64>>> {
        let answer = self.call(Rpc::Vote, encode_one(&request), &option).await?;
        let answer: VoteResponse<u64> = decode_one(&answer).map_err(|error| decode_error(&error))?;
        if answer.last_log_id > request.last_log_id {
            self.is_behind.store(true, Ordering::SeqCst);
        }
        Ok(answer)
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(self.retry_delay))
    }
}
