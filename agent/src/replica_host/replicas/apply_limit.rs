//! Enforces `apply_vm_limit`: the number of change sets from one primary cluster that this node applies concurrently.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::Fqdn;
use parking_lot::{Condvar, Mutex, MutexGuard};

/// How often a waiting applier rechecks the limit, which may have been raised meanwhile.
const RECHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Counts the change sets being applied, per primary cluster.
#[derive(Clone, Debug, Default)]
pub struct ApplyLimiter(Arc<(Mutex<BTreeMap<Fqdn, usize>>, Condvar)>);

/// A permit to apply one change set. Released on drop.
#[derive(Debug)]
pub struct ApplyPermit(ApplyLimiter, Fqdn);

impl ApplyLimiter {
    fn counts(&self) -> MutexGuard<'_, BTreeMap<Fqdn, usize>> {
        self.0.0.lock()
    }

    /// Blocks until a permit for `primary` is available. `limit` is called on every check; `None` means unlimited.
    pub fn acquire(&self, primary: &Fqdn, limit: impl Fn() -> Option<usize>) -> ApplyPermit {
        let mut counts = self.counts();
        while limit().is_some_and(|limit| counts.get(primary).is_some_and(|count| *count >= limit.max(1))) {
            self.0.1.wait_for(&mut counts, RECHECK_INTERVAL);
        }
        *counts.entry(primary.clone()).or_default() += 1;
        drop(counts);
        ApplyPermit(self.clone(), primary.clone())
    }
}

impl Drop for ApplyPermit {
    fn drop(&mut self) {
        let mut counts = self.0.counts();
        if let Some(count) = counts.get_mut(&self.1) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.1);
            }
        }
        drop(counts);
        // Wake all waiters: a single woken thread might be waiting for another cluster's permit.
        self.0.0.1.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn concurrent_writes_of_incoming_changes_to_replicas_are_limited_per_primary_site() {
        let applying = ApplyLimiter::default();
        let [one, other]: [Fqdn; 2] = ["p.contoso.com", "q.contoso.com"].map(|cap| cap.parse().unwrap());
        let first = applying.acquire(&one, || Some(1));
        // Another primary has its own limit. Otherwise this call would block forever.
        let beside = applying.acquire(&other, || Some(1));
        let (entered, heard) = mpsc::channel();
        let (waiter, cap) = (applying.clone(), one.clone());
        let waiting = std::thread::spawn(move || {
            let place = waiter.acquire(&cap, || Some(1));
            entered.send(()).unwrap();
            drop(place);
        });
        assert!(heard.try_recv().is_err());
        assert_eq!(applying.counts()[&one], 1);
        drop(first);
        heard.recv_timeout(Duration::from_secs(10)).unwrap();
        waiting.join().unwrap();
        drop(beside);
        assert!(applying.counts().is_empty());
    }
}
