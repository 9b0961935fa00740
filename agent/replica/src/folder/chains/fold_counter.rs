//! Counts the unfinished folds of all replicas on a host, because each fold keeps a whole backing chain open.

use std::sync::{Arc, Weak};

use super::job::Job;
use crate::folder::ReplicaStore;

/// The number of unfinished folds at which a host is busy. More would only take turns on the same disks.
pub(in crate::folder) const BUSY_FOLDS: usize = 8;

/// The number of unfinished folds on a host. Clones share the same count.
#[derive(Clone, Debug, Default)]
pub struct FoldCounter(Arc<()>);

impl FoldCounter {
    /// Counts one fold until the result is dropped.
    pub(in crate::folder) fn ticket(&self) -> Weak<()> {
        Arc::downgrade(&self.0)
    }

    pub(in crate::folder) fn is_busy(&self) -> bool {
        Arc::weak_count(&self.0) >= BUSY_FOLDS
    }
}

/// Counts the folds of a newly opened `store` in its host's `counter`. Performs blocking I/O.
pub fn count_folds(store: &mut ReplicaStore, counter: FoldCounter) {
    let queue = &mut store.merge_queue;
    if counter.is_busy() {
        // Opening the store has started folds regardless of the host's load. They restart later.
        queue.jobs.retain(Job::is_merge);
    }
    queue.jobs.iter_mut().for_each(|job| job.count_in(&counter));
    queue.host_folds = counter;
}
