//! Guards that temporarily prevent this node from running for leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use landfall_store::consensus::Consensus;

/// Counts the guards that prevent this node from starting an election on its own.
#[derive(Clone)]
pub struct ElectionBars {
    bars: Arc<AtomicUsize>,
}

/// Prevents this node from starting an election until dropped.
pub struct Bar(Arc<AtomicUsize>);

impl Drop for Bar {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl ElectionBars {
    /// Disables automatic elections, leaving them to [`stand_when_due`](crate::cluster::owner::stand_when_due).
    pub fn new(consensus: &Consensus) -> Self {
        consensus.set_elections(false);
        Self { bars: Arc::default() }
    }

    /// Prevents this node from starting an election until the returned guard is dropped.
    pub fn bar(&self) -> Bar {
        self.bars.fetch_add(1, Ordering::SeqCst);
        Bar(Arc::clone(&self.bars))
    }

    pub(crate) fn is_barred(&self) -> bool {
        self.bars.load(Ordering::SeqCst) != 0
    }
}
