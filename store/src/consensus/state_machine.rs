//! The Raft state machine: the committed state in memory, and its snapshots in the key-value store.
//!
//! A snapshot is split into small values and written in one atomic batch with its last log ID. A restart loads the
//! snapshot, and openraft replays the later entries. Readers get a consistent state through an `Arc`, which is replaced
//! once per batch of entries.

#![allow(clippy::result_large_err, reason = "openraft fixes the error type, and an error ends the host")]

use std::io::Cursor;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::Position;
use landfall_proto::model::Outcome;
use openraft::storage::RaftStateMachine;
use openraft::{AnyError, EntryPayload, OptionalSend, RaftSnapshotBuilder, Snapshot};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, watch};

use super::log_store::{put, read};
use super::tail::Tail;
use super::types::{Applied, LogEntry, LogId, Membership, SnapshotMeta, StorageError, StorageIOError, Types};
use crate::kv::{Batch, Kv};
use crate::limits;
use crate::state::State;

const META_KEY: &[u8] = b"snapshot/meta";
const CHUNK_PREFIX: &[u8] = b"snapshot/part/";
/// The exclusive upper bound of all snapshot chunk keys.
const CHUNK_END: &[u8] = b"snapshot/part0";

fn read_error(why: impl std::fmt::Display) -> StorageError {
    StorageIOError::read_snapshot(None, AnyError::error(why.to_string())).into()
}

fn write_error(why: impl std::fmt::Display) -> StorageError {
    StorageIOError::write_snapshot(None, AnyError::error(why.to_string())).into()
}

#[derive(Clone, Serialize, Deserialize)]
struct SnapshotHeader {
    meta: SnapshotMeta,
    bytes: u64,
}

/// Stores the snapshot. Writes are serialized, so an older snapshot never replaces a newer one.
#[derive(Debug)]
pub(super) struct SnapshotStore {
    kv: Arc<dyn Kv>,
    write_lock: Mutex<()>,
}

impl SnapshotStore {
    fn load(&self) -> Result<Option<(SnapshotMeta, Vec<u8>)>, StorageError> {
        let Some(stored) = read::<SnapshotHeader>(&*self.kv, META_KEY)? else { return Ok(None) };
        let parts = self.kv.scan(CHUNK_PREFIX, CHUNK_END, usize::MAX).map_err(read_error)?;
        let bytes: Vec<u8> = parts.into_iter().flat_map(|(_, part)| part).collect();
        if bytes.len() as u64 != stored.bytes {
            return Err(read_error(format!(
                "the snapshot has {} bytes, but {} were written",
                bytes.len(),
                stored.bytes
            )));
        }
        Ok(Some((stored.meta, bytes)))
    }

    /// Writes a snapshot, unless the stored snapshot is newer.
    async fn save(&self, meta: &SnapshotMeta, bytes: &[u8]) -> Result<(), StorageError> {
        let _writing = self.write_lock.lock().await;
        if read::<SnapshotHeader>(&*self.kv, META_KEY)?.is_some_and(|stored| stored.meta.last_log_id > meta.last_log_id)
        {
            return Ok(());
        }
        let mut batch = Batch::new();
        for (key, _) in self.kv.scan(CHUNK_PREFIX, CHUNK_END, usize::MAX).map_err(read_error)? {
            batch.delete(key);
        }
        put(&mut batch, META_KEY, &SnapshotHeader { meta: meta.clone(), bytes: bytes.len() as u64 })?;
        for (number, part) in (0u32..).zip(bytes.chunks(limits::SNAPSHOT_VALUE)) {
            batch.put([CHUNK_PREFIX, &number.to_be_bytes()].concat(), part);
        }
        self.kv.commit(batch).await.map_err(write_error)
    }
}

/// The state machine of one node.
#[derive(Debug)]
pub(super) struct Machine {
    snapshots: Arc<SnapshotStore>,
    tail: Arc<Tail>,
    state: watch::Sender<Arc<State>>,
    applied: Option<LogId>,
    membership: Membership,
}

impl Machine {
    /// Loads the state machine from the snapshot in `kv`.
    pub(super) fn open(kv: Arc<dyn Kv>, tail: Arc<Tail>) -> Result<Self, StorageError> {
        let snapshots = Arc::new(SnapshotStore { kv, write_lock: Mutex::new(()) });
        let (meta, state) = match snapshots.load()? {
            Some((meta, bytes)) => (meta, State::from_archive(&bytes).map_err(read_error)?),
            None => (SnapshotMeta::default(), State::default()),
        };
        Ok(Self {
            snapshots,
            tail,
            state: watch::channel(Arc::new(state)).0,
            applied: meta.last_log_id,
            membership: meta.last_membership,
        })
    }

    pub(super) fn watch(&self) -> watch::Receiver<Arc<State>> {
        self.state.subscribe()
    }

    /// Returns the membership as of the last applied entry.
    pub(super) fn members(&self) -> &Membership {
        &self.membership
    }

    /// Returns the index of the next entry to apply.
    pub(super) fn next_index(&self) -> u64 {
        self.applied.map_or(0, |id| id.index + 1)
    }

    /// Replaces the state and membership as if entry `at` had been applied, bypassing the log. Consensus must be
    /// stopped. Nothing changes if `change` fails.
    pub(super) fn rewrite(
        &mut self,
        at: LogId,
        members: openraft::Membership<u64, openraft::EmptyNode>,
        change: impl FnOnce(&mut State) -> Result<(), Refusal>,
    ) -> Result<Arc<State>, Refusal> {
        let mut state = State::clone(&self.state.borrow());
        change(&mut state)?;
        self.applied = Some(at);
        self.membership = Membership::new(Some(at), members);
        self.state.send_replace(Arc::new(state));
        Ok(self.state.borrow().clone())
    }

    /// Applies one entry to `state`.
    fn apply_entry(&mut self, state: &mut State, entry: LogEntry) -> Applied {
        let position = Position::new(state.cluster.incarnation, entry.log_id.index);
        self.applied = Some(entry.log_id);
        let answer = match entry.payload {
            EntryPayload::Normal(proposal) => state.apply(position, &proposal),
            EntryPayload::Blank => {
                state.pass(position);
                Ok(Outcome::Done)
            }
            EntryPayload::Membership(membership) => {
                self.membership = Membership::new(self.applied, membership);
                state.pass(position);
                Ok(Outcome::Done)
            }
        };
        Applied { position, answer }
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, Membership), StorageError> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Applied>, StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        if let Some(last) = entries.last().map(|entry| entry.log_id) {
            // The leader's local copy counts towards the quorum only after it is synced.
            self.tail
                .wait_durable(last.index)
                .await
                .map_err(|why| StorageIOError::apply(last, AnyError::error(why)))?;
        }
        let mut state = State::clone(&self.state.borrow());
        let answers = entries.into_iter().map(|entry| self.apply_entry(&mut state, entry)).collect();
        self.state.send_replace(Arc::new(state));
        Ok(answers)
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            snapshots: self.snapshots.clone(),
            state: self.state.borrow().clone(),
            applied: self.applied,
            membership: self.membership.clone(),
        }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Cursor<Vec<u8>>>, StorageError> {
        Ok(Box::default())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<Cursor<Vec<u8>>>,
    ) -> Result<(), StorageError> {
        let bytes = snapshot.into_inner();
        let state = State::from_archive(&bytes).map_err(read_error)?;
        self.snapshots.save(meta, &bytes).await?;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.state.send_replace(Arc::new(state));
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<Types>>, StorageError> {
        let loaded = self.snapshots.load()?;
        Ok(loaded.map(|(meta, bytes)| Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) }))
    }
}

/// Writes one snapshot without blocking the application of entries.
#[derive(Debug)]
pub(super) struct Builder {
    snapshots: Arc<SnapshotStore>,
    state: Arc<State>,
    applied: Option<LogId>,
    membership: Membership,
}

impl RaftSnapshotBuilder<Types> for Builder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<Types>, StorageError> {
        let bytes = self.state.archive().map_err(write_error)?;
        if bytes.len() as u64 > limits::SNAPSHOT_BYTES {
            return Err(write_error(format!("the state has {} bytes, too many for a snapshot", bytes.len())));
        }
        let meta = SnapshotMeta {
            last_log_id: self.applied,
            last_membership: self.membership.clone(),
            snapshot_id: self.applied.map_or("empty".to_owned(), |id| format!("{}-{}", id.leader_id, id.index)),
        };
        self.snapshots.save(&meta, &bytes).await?;
        Ok(Snapshot { meta, snapshot: Box::new(Cursor::new(bytes)) })
    }
}
