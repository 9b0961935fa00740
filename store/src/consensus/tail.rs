//! An in-memory cache of the newest log entries, which also tracks the entries that are not yet durable.
//!
//! A leader syncs in parallel with its followers: entries are replicated from this cache before they reach the leader's
//! disk. openraft counts the leader's copy immediately, although a power failure could still lose it. An entry is
//! therefore not applied, acknowledged or reported to followers as committed until it is durable locally.

use std::collections::{BTreeMap, VecDeque};

use landfall_proto::planted::{self, Bug};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::Consensus;
use super::types::LogEntry;
use crate::limits;

/// The sync progress of the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct SyncProgress {
    /// The index of the first entry that is not yet durable.
    pending: Option<u64>,
    /// The error of a failed append. No entry becomes durable after a failure.
    failed: Option<String>,
}

/// The newest log entries and their sync progress.
#[derive(Debug, Default)]
pub(super) struct Tail {
    cache: Mutex<EntryCache>,
    durable: watch::Sender<SyncProgress>,
}

#[derive(Debug, Default)]
struct EntryCache {
    /// Consecutive entries by index, each with its encoded length in bytes.
    entries: BTreeMap<u64, (LogEntry, usize)>,
    bytes: usize,
    /// The first index of each unsynced append, oldest first.
    pending_appends: VecDeque<u64>,
}

impl Tail {
    /// Caches newly appended entries with their encoded lengths.
    pub(super) fn push(&self, entries: impl IntoIterator<Item = (LogEntry, usize)>) {
        let mut cache = self.cache.lock();
        for (entry, length) in entries {
            let index = entry.log_id.index;
            cache.truncate(index);
            if cache.entries.last_key_value().is_some_and(|(last, _)| last + 1 != index) {
                cache.truncate(0);
            }
            cache.bytes += length;
            cache.entries.insert(index, (entry, length));
        }
        cache.evict_durable();
    }

    /// Records an unsynced append that starts at index `first`. Appends must complete in the order they began.
    pub(super) fn begin_append(&self, first: u64) {
        if planted::is(Bug::OwnCopyNotSynced) {
            return;
        }
        let mut cache = self.cache.lock();
        cache.pending_appends.push_back(first);
        let pending = cache.pending_appends.front().copied();
        self.durable.send_modify(|durable| durable.pending = pending);
    }

    /// Records the result of the oldest unsynced append.
    pub(super) fn finish_append(&self, result: Result<(), String>) {
        let mut cache = self.cache.lock();
        if let Err(why) = result {
            self.durable.send_modify(|durable| durable.failed = Some(why));
            return;
        }
        cache.pending_appends.pop_front();
        let pending = cache.pending_appends.front().copied();
        cache.evict_durable();
        self.durable.send_modify(|durable| durable.pending = pending);
    }

    /// Removes the entries at index `from` and above.
    pub(super) fn truncate(&self, from: u64) {
        self.cache.lock().truncate(from);
    }

    /// Removes the entries at index `upto` and below.
    pub(super) fn purge(&self, upto: u64) {
        let mut cache = self.cache.lock();
        while let Some(first) = cache.entries.first_key_value().map(|(first, _)| *first).filter(|first| *first <= upto)
        {
            cache.remove_entry(first);
        }
    }

    /// Returns true if entry `index` is durable on this node.
    pub(super) fn is_durable(&self, index: u64) -> bool {
        let durable = self.durable.borrow();
        durable.failed.is_none() && durable.pending.is_none_or(|pending| index < pending)
    }

    /// Waits until every entry up to `index` is durable on this node. Fails if an append has failed.
    pub(super) async fn wait_durable(&self, index: u64) -> Result<(), String> {
        let mut durable = self.durable.subscribe();
        let reached = durable
            .wait_for(|durable| durable.failed.is_some() || durable.pending.is_none_or(|pending| index < pending));
        match reached.await {
            Ok(durable) => durable.failed.clone().map_or(Ok(()), Err),
            Err(_) => Err("the log is closed".to_owned()),
        }
    }

    /// Returns the index of the oldest cached entry.
    pub(super) fn first_index(&self) -> Option<u64> {
        self.cache.lock().entries.first_key_value().map(|(first, _)| *first)
    }

    /// Calls `visit` with each cached entry in `start..end` and its length, until `visit` returns false.
    pub(super) fn read(&self, start: u64, end: u64, mut visit: impl FnMut(&LogEntry, usize) -> bool) {
        let cache = self.cache.lock();
        for (entry, length) in cache.entries.range(start..end.max(start)).map(|(_, entry)| entry) {
            if !visit(entry, *length) {
                break;
            }
        }
    }
}

impl Consensus {
    /// Waits until all entries that this node appended as leader are on disk, or a write has failed.
    pub async fn written(&self) {
        if let Err(why) = self.inner.tail.wait_durable(u64::MAX).await {
            tracing::warn!(%why, "the last entries of the consensus log could not be written to disk");
        }
    }
}

impl EntryCache {
    fn remove_entry(&mut self, index: u64) {
        if let Some((_, length)) = self.entries.remove(&index) {
            self.bytes -= length;
        }
    }

    fn truncate(&mut self, from: u64) {
        for (_, (_, length)) in self.entries.split_off(&from) {
            self.bytes -= length;
        }
    }

    /// Evicts the oldest entries until the cache is within its limits. Unsynced entries are never evicted.
    fn evict_durable(&mut self) {
        while self.entries.len() > limits::TAIL_ENTRIES || self.bytes > limits::TAIL_BYTES {
            let Some(first) = self.entries.first_key_value().map(|(first, _)| *first) else { return };
            if self.pending_appends.front().is_some_and(|pending| first >= *pending) {
                return;
            }
            self.remove_entry(first);
        }
    }
}
