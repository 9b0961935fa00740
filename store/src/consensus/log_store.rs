//! Stores the Raft log and vote in the key-value store. Both are durable before they are acknowledged.
//!
//! The commit index only speeds up a restart, after which the leader sends it anyway. It is therefore stored with each
//! appended entry, which avoids a separate sync.
//!
//! A leader reports an append to openraft as complete immediately, and syncs while it replicates. [`Tail`] keeps such
//! entries from being applied or reported as committed until they are durable locally.
//!
//! A leader can thus lose entries that its followers have, through a power failure or because its data directory was
//! restored from a backup. If it resumed its old term, it would reuse their indexes. Its vote for itself is therefore
//! read back as uncommitted, which forces an election. Only the sole member of a cluster resumes immediately.
//! Membership changes are synced before they are replicated, so the local log shows whether the node is the sole
//! member.

#![allow(clippy::result_large_err, reason = "openraft fixes the error type, and an error ends the host")]

use std::fmt::Debug;
use std::ops::{Bound, RangeBounds};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use futures_util::poll;
use landfall_proto::codec;
use landfall_proto::id::{MemberId, UnixMillis};
use landfall_proto::planted::{self, Bug};
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, EntryPayload, LogState, OptionalSend, RaftLogReader};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::tail::Tail;
use super::types::{LogEntry, LogId, Membership, StorageError, StorageIOError, Types, Vote};
use crate::kv::{Batch, Kv};
use crate::limits;

const ENTRY_PREFIX: &[u8] = b"log/";
/// The exclusive upper bound of all entry keys.
const ENTRY_END: &[u8] = b"log0";
const VOTE_KEY: &[u8] = b"raft/vote";
const PURGED_KEY: &[u8] = b"raft/purged";

/// The number of entries fetched by one scan of the store.
const ENTRIES_PER_SCAN: usize = 64;

fn entry_key(index: u64) -> Vec<u8> {
    [ENTRY_PREFIX, &index.to_be_bytes()].concat()
}

fn read_error(error: impl std::error::Error + 'static) -> StorageError {
    StorageIOError::read_logs(AnyError::new(&error)).into()
}

fn write_error(error: impl std::error::Error + 'static) -> StorageError {
    StorageIOError::write_logs(AnyError::new(&error)).into()
}

/// Reads and decodes the value of `key`.
pub(super) fn read<T: DeserializeOwned>(kv: &dyn Kv, key: &[u8]) -> Result<Option<T>, StorageError> {
    let Some(bytes) = kv.get(key).map_err(read_error)? else { return Ok(None) };
    codec::decode(&bytes).map(Some).map_err(read_error)
}

/// Encodes `value` and adds it to `batch` under `key`.
pub(super) fn put<T: Serialize>(batch: &mut Batch, key: &[u8], value: &T) -> Result<(), StorageError> {
    batch.put(key, codec::encode(value).map_err(write_error)?);
    Ok(())
}

/// A log entry, with the last committed log ID known when it was appended.
type StoredEntry = (LogEntry, Option<LogId>);

/// The log of one node.
#[derive(Clone, Debug)]
pub(super) struct LogStore {
    kv: Arc<dyn Kv>,
    me: MemberId,
    tail: Arc<Tail>,
    /// Whether the last saved vote makes this node the leader.
    is_leader: bool,
    /// Whether this node may resume leading in the term that it had before the restart.
    may_resume: bool,
    /// The last log ID known to be committed.
    committed: Option<LogId>,
}

impl LogStore {
    pub(super) fn new(kv: Arc<dyn Kv>, me: MemberId, tail: Arc<Tail>) -> Self {
        Self { kv, me, tail, is_leader: false, may_resume: false, committed: None }
    }

    /// Decides whether this node may resume leading in its previous term. Call once at startup, with the snapshot's
    /// `members`.
    pub(super) fn check_resume(&mut self, members: &Membership) -> Result<bool, StorageError> {
        self.may_resume = self.is_sole_member(members)?;
        // Until a leader sends a commit index, new entries are stored with the commit index from before the restart.
        self.committed = self.last_entry()?.and_then(|(_, committed)| committed);
        Ok(self.may_resume)
    }

    /// Returns the term of the stored vote, or 0 if there is no vote.
    pub(super) fn vote_term(&self) -> Result<u64, StorageError> {
        let vote: Option<Vote> = read(&*self.kv, VOTE_KEY)?;
        Ok(vote.map_or(0, |vote| vote.leader_id().get_term()))
    }

    /// Returns true if the latest membership in the log, or else `members`, has exactly one node.
    fn is_sole_member(&self, members: &Membership) -> Result<bool, StorageError> {
        let entries = self.read_entries(0, u64::MAX, usize::MAX)?;
        let member_count = entries.iter().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(members) => Some(members.nodes().count()),
            _ => None,
        });
        Ok(member_count.unwrap_or_else(|| members.nodes().count()) == 1)
    }

    fn last_entry(&self) -> Result<Option<StoredEntry>, StorageError> {
        let last = self.kv.last(ENTRY_PREFIX, ENTRY_END).map_err(read_error)?;
        last.map(|(_, bytes)| codec::decode(&bytes).map_err(read_error)).transpose()
    }

    /// Returns the proposer's timestamp of the newest command. Searches only the end of the log.
    pub(super) fn last_proposal_time(&self) -> Result<Option<UnixMillis>, StorageError> {
        let last = self.last_index()?.unwrap_or_default();
        let entries = self.read_entries(last.saturating_sub(ENTRIES_PER_SCAN as u64), u64::MAX, usize::MAX)?;
        let time = |entry: &LogEntry| match &entry.payload {
            EntryPayload::Normal(proposal) => Some(proposal.at),
            _ => None,
        };
        Ok(entries.iter().rev().find_map(time))
    }

    fn last_index(&self) -> Result<Option<u64>, StorageError> {
        Ok(self.last_entry()?.map(|(entry, _)| entry.log_id.index))
    }

    async fn commit(&self, batch: Batch) -> Result<(), StorageError> {
        self.kv.commit(batch).await.map_err(write_error)
    }

    /// Submits `batch`, which appends entries starting at index `first`, without waiting for the sync.
    async fn commit_in_background(&self, first: u64, batch: Batch) -> Result<(), StorageError> {
        let (kv, tail) = (self.kv.clone(), self.tail.clone());
        tail.begin_append(first);
        let mut committing = Box::pin(async move { kv.commit(batch).await });
        // Poll once before spawning: the first poll fixes the batch's place in the write order.
        match poll!(pin!(&mut committing)) {
            Poll::Ready(result) => {
                tail.finish_append(result.clone().map_err(|error| error.to_string()));
                result.map_err(write_error)
            }
            Poll::Pending => {
                tokio::spawn(async move { tail.finish_append(committing.await.map_err(|error| error.to_string())) });
                Ok(())
            }
        }
    }

    /// Returns true if `vote` makes this node the leader.
    fn elects_this_node(&self, vote: &Vote) -> bool {
        vote.is_committed() && vote.leader_id().voted_for() == Some(self.me.number())
    }

    /// Waits until everything that was appended is durable.
    async fn wait_durable(&self) -> Result<(), StorageError> {
        let durable = self.tail.wait_durable(u64::MAX).await;
        durable.map_err(|why| StorageIOError::write_logs(AnyError::error(why)).into())
    }

    /// Reads the entries in `start..end`, up to `bytes` in total. The first entry is returned even if it is larger.
    fn read_entries(&self, start: u64, end: u64, bytes: usize) -> Result<Vec<LogEntry>, StorageError> {
        let mut entries: Vec<LogEntry> = Vec::new();
        let mut size = 0;
        let mut next = start;
        // Entries cached in the tail may not have reached the store yet.
        let tail_start = self.tail.first_index().unwrap_or(u64::MAX).min(end);
        while next < tail_start {
            let pairs = self.kv.scan(&entry_key(next), &entry_key(tail_start), ENTRIES_PER_SCAN).map_err(read_error)?;
            for (_, value) in &pairs {
                size += value.len();
                if size > bytes && !entries.is_empty() {
                    return Ok(entries);
                }
                entries.push(codec::decode::<StoredEntry>(value).map_err(read_error)?.0);
            }
            match entries.last() {
                Some(last) if pairs.len() == ENTRIES_PER_SCAN => next = last.log_id.index + 1,
                _ => break,
            }
        }
        self.tail.read(start.max(tail_start), end, |entry, length| {
            size += length;
            let fits = size <= bytes || entries.is_empty();
            if fits {
                entries.push(entry.clone());
            }
            fits
        });
        Ok(entries)
    }

    /// The index of the first entry.
    fn first_index(&self) -> Result<Option<u64>, StorageError> {
        let first = self.kv.scan(ENTRY_PREFIX, ENTRY_END, 1).map_err(read_error)?;
        let index = first.first().and_then(|(key, _)| key.strip_prefix(ENTRY_PREFIX)?.try_into().ok());
        Ok(index.map(u64::from_be_bytes))
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let start = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        self.read_entries(start, end, usize::MAX)
    }

    /// Returns only as many entries as fit into one frame.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<LogEntry>, StorageError> {
        self.read_entries(start, end.min(start.saturating_add(limits::APPEND_ENTRIES)), limits::APPEND_BYTES)
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let purged = read(&*self.kv, PURGED_KEY)?;
        let last = self.last_entry()?.map(|(entry, _)| entry.log_id).or(purged);
        Ok(LogState { last_purged_log_id: purged, last_log_id: last })
    }

    async fn get_log_reader(&mut self) -> Self {
        Self::new(self.kv.clone(), self.me, self.tail.clone())
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let mut batch = Batch::new();
        put(&mut batch, VOTE_KEY, vote)?;
        if !planted::is(Bug::VoteNotStored) {
            self.commit(batch).await?;
        }
        self.is_leader = self.elects_this_node(vote);
        Ok(())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let vote: Option<Vote> = read(&*self.kv, VOTE_KEY)?;
        let vote = vote.map(|mut vote| {
            let resumes = self.may_resume || planted::is(Bug::LeadsOnAfterLoss);
            vote.committed &= resumes || vote.leader_id().voted_for() != Some(self.me.number());
            vote
        });
        self.is_leader = vote.as_ref().is_some_and(|vote| self.elects_this_node(vote));
        Ok(vote)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.last_entry()?.and_then(|(_, committed)| committed))
    }

    async fn append<I>(&mut self, entries: I, flushed: LogFlushed<Types>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (mut batch, mut appended) = (Batch::new(), Vec::new());
        for entry in entries {
            let stored: StoredEntry = (entry, self.committed);
            let bytes = codec::encode(&stored).map_err(write_error)?;
            let (entry, length) = (stored.0, bytes.len());
            batch.put(entry_key(entry.log_id.index), bytes);
            appended.push((entry, length));
        }
        let changes_members = appended.iter().any(|(entry, _)| matches!(entry.payload, EntryPayload::Membership(_)));
        match appended.first().map(|(entry, _)| entry.log_id.index) {
            Some(first) if (self.is_leader || planted::is(Bug::EntryNotSynced)) && !changes_members => {
                self.tail.push(appended);
                self.commit_in_background(first, batch).await?;
            }
            _ => {
                self.commit(batch).await?;
                self.tail.push(appended);
            }
        }
        flushed.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, from: LogId) -> Result<(), StorageError> {
        self.wait_durable().await?;
        let mut batch = Batch::new();
        let last = self.last_index()?.map_or(from.index, |last| last + 1);
        for index in from.index..last {
            batch.delete(entry_key(index));
        }
        self.tail.truncate(from.index);
        self.commit(batch).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), StorageError> {
        let mut batch = Batch::new();
        put(&mut batch, PURGED_KEY, &upto)?;
        let last = self.last_index()?.unwrap_or_default();
        for index in self.first_index()?.unwrap_or(upto.index)..=upto.index.min(last) {
            batch.delete(entry_key(index));
        }
        self.tail.purge(upto.index);
        self.commit(batch).await
    }
}
