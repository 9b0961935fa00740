//! An in-memory key-value store that simulates syncs, disk errors and power failures.
//!
//! It uses no threads and only tokio's clock, so simulations on paused time are deterministic.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::kv::{Batch, Change, Health, Kv, KvError, Pair};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// A store in memory. Clones are handles on the same store.
#[derive(Clone, Debug, Default)]
pub struct MemoryKv {
    inner: Arc<Mutex<Inner>>,
    health: watch::Sender<Health>,
    hung: watch::Sender<bool>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The content visible to reads.
    live: Map,
    /// The content that survives a power failure.
    durable: Map,
    /// Unsynced batches in order, each with its ticket (sequence number).
    unsynced: VecDeque<(u64, Batch)>,
    /// The ticket of the next commit.
    next_ticket: u64,
    /// The number of power failures so far. A commit fails if this changes while it waits.
    power_failures: u64,
    /// How long a sync takes.
    latency: Duration,
    /// Syncs that succeed before one fails.
    fail_after: Option<u64>,
    poisoned: Option<String>,
}

impl MemoryKv {
    /// Creates an empty store whose syncs take no time.
    pub fn new() -> Self {
        Self::default()
    }

    /// Simulates a power failure: unsynced writes are lost, pending commits fail, and injected errors are cleared.
    pub fn cut(&self) {
        self.cut_keeping(0);
    }

    /// Like [`MemoryKv::cut`], but the first `kept` unsynced batches survive, although their commits fail. The
    /// survivors are always a prefix, as in a log that is read up to its first gap.
    pub fn cut_keeping(&self, kept: usize) {
        let mut inner = self.inner.lock();
        for _ in 0..kept {
            let Some((_, batch)) = inner.unsynced.pop_front() else { break };
            apply_batch(&mut inner.durable, batch);
        }
        inner.live = inner.durable.clone();
        inner.unsynced.clear();
        inner.power_failures += 1;
        inner.fail_after = None;
        inner.poisoned = None;
        drop(inner);
        self.health.send_replace(Health::Good);
        self.hung.send_replace(false);
    }

    /// Makes every later sync take `latency`.
    pub fn set_latency(&self, latency: Duration) {
        self.inner.lock().latency = latency;
    }

    /// Lets `successes` more syncs succeed, then fails the next one and poisons the store.
    pub fn fail_sync_after(&self, successes: u64) {
        self.inner.lock().fail_after = Some(successes);
    }

    /// Makes syncs hang until this is called with `false`, or the power is cut.
    pub fn hang(&self, hung: bool) {
        self.hung.send_replace(hung);
    }

    /// Returns the number of unsynced batches.
    pub fn waiting(&self) -> usize {
        self.inner.lock().unsynced.len()
    }

    /// Returns the content that would survive a power failure.
    pub fn durable(&self) -> BTreeMap<Vec<u8>, Vec<u8>> {
        self.inner.lock().durable.clone()
    }

    /// Replaces the content with an earlier [`MemoryKv::durable`], to simulate restoring a backup.
    pub fn put_back(&self, copy: BTreeMap<Vec<u8>, Vec<u8>>) {
        self.inner.lock().durable = copy;
        self.cut();
    }
}

impl Inner {
    fn check_health(&self) -> Result<(), KvError> {
        self.poisoned.clone().map_or(Ok(()), |why| Err(KvError::Poisoned(why)))
    }

    /// Makes all batches up to ticket `own_ticket` durable, unless an injected failure is due.
    fn complete_sync(&mut self, own_ticket: u64) -> Result<(), KvError> {
        self.check_health()?;
        match &mut self.fail_after {
            Some(0) => {
                self.poisoned = Some("sync failed: Input/output error".to_owned());
                self.check_health()?;
            }
            Some(remaining_syncs) => *remaining_syncs -= 1,
            None => {}
        }
        while let Some((ticket, batch)) = self.unsynced.pop_front() {
            if ticket > own_ticket {
                self.unsynced.push_front((ticket, batch));
                break;
            }
            apply_batch(&mut self.durable, batch);
        }
        Ok(())
    }
}

fn apply_batch(map: &mut Map, batch: Batch) {
    for change in batch.into_changes() {
        match change {
            Change::Put(key, value) => drop(map.insert(key, value)),
            Change::Delete(key) => drop(map.remove(&key)),
        }
    }
}

#[async_trait]
impl Kv for MemoryKv {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        Ok(self.inner.lock().live.get(key).cloned())
    }

    fn scan(&self, from: &[u8], to: &[u8], bound: usize) -> Result<Vec<Pair>, KvError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let inner = self.inner.lock();
        let range = inner.live.range(from.to_vec()..to.to_vec());
        Ok(range.take(bound).map(|(key, value)| (key.clone(), value.clone())).collect())
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Pair>, KvError> {
        if from >= to {
            return Ok(None);
        }
        let inner = self.inner.lock();
        Ok(inner.live.range(from.to_vec()..to.to_vec()).next_back().map(|(key, value)| (key.clone(), value.clone())))
    }

    async fn commit(&self, batch: Batch) -> Result<(), KvError> {
        let (failures_at_start, own_ticket, latency) = {
            let mut inner = self.inner.lock();
            inner.check_health()?;
            let own_ticket = inner.next_ticket;
            inner.next_ticket += 1;
            apply_batch(&mut inner.live, batch.clone());
            inner.unsynced.push_back((own_ticket, batch));
            (inner.power_failures, own_ticket, inner.latency)
        };
        if latency > Duration::ZERO {
            tokio::time::sleep(latency).await;
        } else {
            tokio::task::yield_now().await;
        }
        let mut hung = self.hung.subscribe();
        if hung.wait_for(|hung| !hung).await.is_err() {
            return Err(KvError::Closed);
        }
        let mut inner = self.inner.lock();
        if inner.power_failures != failures_at_start {
            return Err(KvError::Closed);
        }
        let result = inner.complete_sync(own_ticket);
        if let (Err(_), Some(why)) = (&result, &inner.poisoned) {
            self.health.send_replace(Health::Poisoned(why.clone()));
        }
        result
    }

    fn health(&self) -> watch::Receiver<Health> {
        self.health.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(key: &str, value: &str) -> Batch {
        let mut batch = Batch::new();
        batch.put(key, value);
        batch
    }

    #[tokio::test(start_paused = true)]
    async fn power_loss_drops_pending_commits_and_keeps_completed_ones() {
        let kv = MemoryKv::new();
        kv.set_latency(Duration::from_millis(10));
        kv.commit(put("a", "1")).await.unwrap();
        let other = kv.clone();
        let pending = tokio::spawn(async move { other.commit(put("b", "2")).await });
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert_eq!(kv.get(b"b").unwrap(), Some(b"2".to_vec()), "reads see what is accepted");
        kv.cut();
        assert_eq!(kv.get(b"b").unwrap(), None);
        assert_eq!(kv.get(b"a").unwrap(), Some(b"1".to_vec()));
        assert_eq!(pending.await.unwrap(), Err(KvError::Closed));
    }

    #[tokio::test(start_paused = true)]
    async fn power_loss_can_keep_a_prefix_of_pending_commits() {
        let kv = MemoryKv::new();
        kv.set_latency(Duration::from_millis(10));
        let commit = |key: &'static str| {
            let kv = kv.clone();
            tokio::spawn(async move { kv.commit(put(key, "1")).await })
        };
        let pending = [commit("a"), commit("b"), commit("c")];
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert_eq!(kv.waiting(), 3);
        kv.cut_keeping(2);
        assert_eq!(kv.durable().into_keys().collect::<Vec<_>>(), [b"a", b"b"]);
        assert_eq!((kv.get(b"b").unwrap(), kv.get(b"c").unwrap()), (Some(b"1".to_vec()), None));
        for pending in pending {
            assert_eq!(pending.await.unwrap(), Err(KvError::Closed), "the caller got no answer");
        }
        kv.cut_keeping(9);
        assert_eq!(kv.durable().len(), 2, "what is gone stays gone");
    }

    #[tokio::test(start_paused = true)]
    async fn all_commits_fail_after_one_failed_sync() {
        let kv = MemoryKv::new();
        let mut health = kv.health();
        kv.fail_sync_after(1);
        kv.commit(put("a", "1")).await.unwrap();
        assert!(matches!(kv.commit(put("b", "2")).await, Err(KvError::Poisoned(_))));
        assert!(matches!(kv.commit(put("c", "3")).await, Err(KvError::Poisoned(_))));
        health.wait_for(|health| *health != Health::Good).await.unwrap();
        kv.cut();
        assert_eq!(kv.durable().len(), 1);
    }
}
