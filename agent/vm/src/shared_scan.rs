//! Lets concurrent callers share one scan of all VMs.
//!
//! In a site failover or failback, every VM needs such a scan at about the same time. With one scan for each, the work
//! would grow with the square of the number of VMs.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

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
        let called_at = Instant::now();
        let mut last = self.0.lock().await;
        if let Some((_, result)) = last.as_ref().filter(|(started_at, _)| *started_at > called_at) {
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

/// One [`SharedScan`] for each key. A key is kept only while it has callers, which bounds the table.
#[derive(Debug)]
pub(crate) struct SharedScans<T>(parking_lot::Mutex<BTreeMap<String, Weak<SharedScan<T>>>>);

impl<T> Default for SharedScans<T> {
    fn default() -> Self {
        Self(parking_lot::Mutex::default())
    }
}

impl<T> SharedScans<T> {
    /// Returns the scan that the current callers with `key` share.
    pub(crate) fn of(&self, key: String) -> Arc<SharedScan<T>> {
        let mut scans = self.0.lock();
        scans.retain(|_, scan| scan.strong_count() > 0);
        let scan = scans.get(&key).and_then(Weak::upgrade).unwrap_or_default();
        scans.insert(key, Arc::downgrade(&scan));
        scan
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};
    use std::time::Duration;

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
}
