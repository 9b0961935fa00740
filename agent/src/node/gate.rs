//! Whether this node takes part in consensus: not before it is known that its log did not go back.

use landfall_proto::planted::{self, Bug};
use landfall_store::consensus::Consensus;
use tokio::sync::watch;

use crate::decide::cluster::rollback::Loss;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Takes,
    Asks,
    Lost(Loss),
}

/// Whether this node takes part in consensus. Clones share it.
#[derive(Clone, Debug)]
pub struct Gate(watch::Sender<Part>);

impl Gate {
    /// The gate starts shut if the node has a past to verify. It starts open if the node is `new` in its cluster, or
    /// had no followers that could remember its log.
    pub fn new(new: bool, consensus: &Consensus) -> Self {
        Self(watch::Sender::new(if new || consensus.began_alone() { Part::Takes } else { Part::Asks }))
    }

    /// Whether this node votes, acknowledges and may stand.
    pub fn is_open(&self) -> bool {
        let part = *self.0.borrow();
        part == Part::Takes || (part == Part::Asks && planted::is(Bug::GateOpenUnasked))
    }

    /// Whether the others are still to be asked.
    pub fn awaits_log_check(&self) -> bool {
        *self.0.borrow() == Part::Asks
    }

    /// What this node has lost, if anything.
    pub fn loss(&self) -> Option<Loss> {
        match *self.0.borrow() {
            Part::Lost(loss) => Some(loss),
            Part::Takes | Part::Asks => None,
        }
    }

    /// Lets this node take part.
    pub fn open(&self) {
        self.0.send_replace(Part::Takes);
    }

    /// Keeps it out for good; returns whether that is new.
    pub fn shut(&self, loss: Loss) -> bool {
        let part = Part::Lost(loss);
        self.0.send_replace(part) != part
    }
}
