//! Keeping a node from standing for election.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use landfall_store::consensus::Consensus;

/// Whether something keeps this node from standing for election on its own initiative.
#[derive(Clone)]
pub struct ElectionBars {
    bars: Arc<AtomicUsize>,
}

/// Keeps this node from standing for election until it is dropped.
pub struct Bar(Arc<AtomicUsize>);

impl Drop for Bar {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl ElectionBars {
    /// A node that stands when [`stand_when_due`](crate::cluster::owner::stand_when_due) has it do so.
    pub fn new(consensus: &Consensus) -> Self {
        consensus.set_elections(false);
        Self { bars: Arc::default() }
    }

    /// Keeps this node from standing until the result is dropped.
    pub fn bar(&self) -> Bar {
        self.bars.fetch_add(1, Ordering::SeqCst);
        Bar(Arc::clone(&self.bars))
    }

    pub(crate) fn is_barred(&self) -> bool {
        self.bars.load(Ordering::SeqCst) != 0
    }
}
