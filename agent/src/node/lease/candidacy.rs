//! Guards that temporarily prevent this node from running for leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use landfall_store::consensus::Consensus;

/// Counts the guards that prevent this node from starting an election on its own.
#[derive(Clone)]
pub struct ElectionBlocker {
    guard_count: Arc<AtomicUsize>,
}

/// Prevents this node from starting an election until dropped.
pub struct ElectionGuard(Arc<AtomicUsize>);

impl Drop for ElectionGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl ElectionBlocker {
    /// Disables automatic elections, leaving them to [`crate::cluster::owner::run_election_timer`].
    pub fn new(consensus: &Consensus) -> Self {
        consensus.set_elections(false);
        Self { guard_count: Arc::default() }
    }

    /// Prevents this node from starting an election until the returned guard is dropped.
    pub fn block(&self) -> ElectionGuard {
        self.guard_count.fetch_add(1, Ordering::SeqCst);
        ElectionGuard(Arc::clone(&self.guard_count))
    }

    pub(crate) fn is_blocked(&self) -> bool {
        self.guard_count.load(Ordering::SeqCst) != 0
    }
}
