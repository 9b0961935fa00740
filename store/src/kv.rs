//! The interface of the ordered, durable key-value store that consensus uses.
//!
//! A commit returns only once it is durable, but reads may see it earlier.
//!
//! Keys starting with `!` are reserved for the store, and `log/`, `raft/` and `snapshot/` for consensus.

use std::fmt;

use async_trait::async_trait;
use tokio::sync::watch;

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// One change of a [`Batch`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets a key.
    Put(Vec<u8>, Vec<u8>),
    /// Removes a key, if it is there.
    Delete(Vec<u8>),
}

/// A list of changes that are applied atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Batch {
    changes: Vec<Change>,
}

impl Batch {
    /// Creates an empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a change that sets `key` to `value`.
    pub fn put(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) {
        self.changes.push(Change::Put(key.into(), value.into()));
    }

    /// Adds a change that removes `key`.
    pub fn delete(&mut self, key: impl Into<Vec<u8>>) {
        self.changes.push(Change::Delete(key.into()));
    }

    /// Returns true if the batch has no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the changes in order. The last change to a key wins.
    pub fn into_changes(self) -> Vec<Change> {
        self.changes
    }
}

/// An error from the key-value store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KvError {
    /// A write or sync failed, now or earlier: what is on disk is no longer known, so nothing more is accepted.
    #[error("this host's state database failed and accepts no more writes: {0}")]
    Poisoned(String),
    /// Reading failed.
    #[error("cannot read this host's state database: {0}")]
    Read(String),
    /// The store was closed, or lost power, while the call waited.
    #[error("this host's state database is closed")]
    Closed,
}

/// Whether the store accepts writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Health {
    /// The store accepts writes.
    #[default]
    Good,
    /// The store has failed permanently, for the given reason.
    Poisoned(String),
}

/// An ordered map of bytes to bytes with atomic, durable commits.
#[async_trait]
pub trait Kv: Send + Sync + fmt::Debug {
    /// Returns the value of `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError>;

    /// Returns the first `bound` pairs with `from <= key < to`, in order.
    fn scan(&self, from: &[u8], to: &[u8], bound: usize) -> Result<Vec<Pair>, KvError>;

    /// Returns the last pair with `from <= key < to`.
    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Pair>, KvError>;

    /// Applies `batch` and waits until it is durable. Batches are ordered by the first poll of their futures. After an
    /// error, all further commits fail.
    async fn commit(&self, batch: Batch) -> Result<(), KvError>;

    /// Subscribes to the store's health.
    fn health(&self) -> watch::Receiver<Health>;
}
