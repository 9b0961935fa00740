//! Keeps this node out of consensus until it has verified that its log was not rolled back.

use landfall_proto::planted::{self, Bug};
use landfall_store::consensus::Consensus;
use tokio::sync::watch;

use crate::decide::cluster::rollback::LogLoss;
use crate::latest::Latest;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum GateState {
    /// The node takes part in consensus.
    Takes,
    /// The node is still asking the other members whether its log was rolled back.
    Asks,
    /// The log was rolled back, so the node is excluded permanently.
    Lost(LogLoss),
}

/// Controls whether this node participates in consensus. Clones share the same state.
#[derive(Clone, Debug)]
pub struct ConsensusGate(watch::Sender<GateState>);

impl ConsensusGate {
    /// Creates a gate that is closed until the log is verified. The gate starts open if the node is `new` in its
    /// cluster, or had no followers that could remember its log.
    pub fn new(new: bool, consensus: &Consensus) -> Self {
        Self(watch::Sender::new(if new || consensus.began_alone() { GateState::Takes } else { GateState::Asks }))
    }

    /// Returns true if this node may vote, acknowledge entries and run for leader.
    pub fn is_open(&self) -> bool {
        let state = self.0.latest();
        state == GateState::Takes || (state == GateState::Asks && planted::is(Bug::GateOpenUnasked))
    }

    /// Returns true if the log has yet to be checked against the other members.
    pub fn awaits_log_check(&self) -> bool {
        self.0.latest() == GateState::Asks
    }

    /// Returns the data loss that closed the gate, if any.
    pub fn loss(&self) -> Option<LogLoss> {
        match self.0.latest() {
            GateState::Lost(loss) => Some(loss),
            GateState::Takes | GateState::Asks => None,
        }
    }

    /// Lets this node participate in consensus.
    pub fn open(&self) {
        self.0.send_replace(GateState::Takes);
    }

    /// Excludes this node from consensus permanently. Returns true if the gate's state changed.
    pub fn close(&self, loss: LogLoss) -> bool {
        let state = GateState::Lost(loss);
        self.0.send_replace(state) != state
    }
}
