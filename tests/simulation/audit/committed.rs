//! Checks each node's committed state against rules R2, R3, R6 and R13 whenever it changes.
//!
//! A node publishes its state once per batch of applied entries, so several entries may lie between two observations.

mod agreed;
mod answered;
mod assigned;

use std::sync::Arc;

use landfall_proto::id::Position;
use landfall_store::State;

use self::agreed::Agreed;
use self::answered::Answered;
use self::assigned::Assigned;

/// The observations of all nodes.
#[derive(Default)]
pub struct Committed {
    agreed: Agreed,
    answered: Answered,
    assigned: Assigned,
}

impl Committed {
    /// Returns the violations in a node's transition from `before` to `now`, within one run of its agent.
    pub fn see(&mut self, before: &State, now: &Arc<State>) -> Vec<String> {
        let mut faults: Vec<String> = self.agreed.see(now).into_iter().collect();
        faults.extend(self.answered.see(before, now));
        faults.extend(self.assigned.see(before, now));
        faults
    }

    /// Records that `position` was acknowledged to a client.
    pub fn told(&mut self, position: Position) {
        self.agreed.told(position);
    }

    /// Returns the violation, if any, of a leader that has applied only `state`.
    pub fn owned(&self, state: &State) -> Option<String> {
        self.agreed.owned(state)
    }
}
