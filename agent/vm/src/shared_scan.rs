//! Lets concurrent callers share one scan of all VMs.
//!
//! In a site failover or failback, every VM needs such a scan at about the same time. With one scan for each, the work
//! would grow with the square of the number of VMs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::Instant;

/// Runs one scan at a time, and keeps the start time and the result of the last.
#[derive(Debug)]
pub struct SharedScan<T>(Mutex<Option<(Instant, T)>>);

impl<T> Default for SharedScan<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T: Clone + Send> SharedScan<T> {
    /// Returns the result of a scan that started after this call. Runs `scan` unless another caller has run one.
    pub async fn run(&self, scan: impl Future<Output = T>) -> T {
        self.run_within(Duration::ZERO, scan).await
    }

    /// Like [`SharedScan::run`], but also accepts a scan that started less than `max_age` before this call.
    async fn run_within(&self, max_age: Duration, scan: impl Future<Output = T>) -> T {
        let called_at = Instant::now();
        let mut last = self.0.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(started_at, _)| *started_at + max_age > called_at) {
            return result.clone();
        }
        let started_at = Instant::now();
        last.insert((started_at, scan.await)).1.clone()
    }

    /// Waits for the running scan, and blocks further scans until the returned guard is dropped.
    pub(crate) async fn pause(&self) -> impl Send {
        self.0.lock().await
    }
}

/// How long [`SharedScans`] reuses a result at most.
const MAX_REUSE: Duration = Duration::from_secs(10);

/// One [`SharedScan`] for each key. Keys without recent callers are dropped, which bounds the table.
#[derive(Debug)]
pub(crate) struct SharedScans<T>(parking_lot::Mutex<BTreeMap<String, KeyedScan<T>>>);

/// When a scan was last called, and the scan.
type KeyedScan<T> = (Instant, Arc<SharedScan<T>>);

impl<T> Default for SharedScans<T> {
    fn default() -> Self {
        Self(parking_lot::Mutex::default())
    }
}

impl<T: Clone + Send> SharedScans<T> {
    /// Returns the result of a scan for `key` that started after this call, or less than `max_age` before it.
    pub(crate) async fn run(&self, key: String, max_age: Duration, scan: impl Future<Output = T>) -> T {
        let shared = self.of(key);
        shared.run_within(max_age.min(MAX_REUSE), scan).await
    }

    fn of(&self, key: String) -> Arc<SharedScan<T>> {
        let mut scans = self.0.lock();
        scans.retain(|_, (called_at, scan)| Arc::strong_count(scan) > 1 || called_at.elapsed() < MAX_REUSE);
        let scan = scans.remove(&key).map(|(_, scan)| scan).unwrap_or_default();
        scans.insert(key, (Instant::now(), scan.clone()));
        scan
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn concurrent_callers_share_the_next_scan_and_never_get_a_stale_result() {
        let shared = SharedScan::default();
        let count = AtomicU32::new(0);
        let scan = async || {
            let number = count.fetch_add(1, Ordering::Relaxed) + 1;
            sleep(Duration::from_secs(10)).await;
            number
        };
        let call_at = async |second| {
            sleep(Duration::from_secs(second)).await;
            shared.run(scan()).await
        };
        assert_eq!(join_all([0, 1, 2, 9, 11, 100].map(call_at)).await, [1, 2, 2, 2, 3, 4]);
    }

    #[tokio::test(start_paused = true)]
    async fn scan_is_reused_only_by_callers_whose_command_is_older() {
        let (shared, count) = (SharedScans::default(), AtomicU32::new(0));
        let scan = async || count.fetch_add(1, Ordering::Relaxed) + 1;
        let call = async |pause: u64, max_age: u64| {
            sleep(Duration::from_secs(pause)).await;
            shared.run("key".to_owned(), Duration::from_secs(max_age), scan()).await
        };
        assert_eq!([call(0, 0).await, call(2, 3).await, call(2, 3).await], [1, 1, 2]);
        assert_eq!([call(6, 60).await, call(6, 60).await], [2, 3], "a long command scans again");
    }
}
