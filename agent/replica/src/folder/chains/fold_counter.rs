//! Counts the unfinished folds of all replicas on a host, because each fold keeps a whole backing chain open.

use std::sync::{Arc, Weak};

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
