//! Rule R2: the leader has every acknowledged entry, and the same log yields the same state on all nodes.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::id::Position;
use landfall_store::State;
use landfall_store::state::Cluster;

/// The number of states kept for comparison. Nodes that are further apart than this are not compared.
const KEPT: usize = 4096;

#[derive(Default)]
pub struct Agreed {
    states: BTreeMap<Position, Arc<State>>,
    told: Position,
}

impl Agreed {
    pub fn see(&mut self, now: &Arc<State>) -> Option<String> {
        let first = self.states.entry(now.applied).or_insert_with(|| now.clone());
        let differs = **first != **now;
        if self.states.len() > KEPT {
            self.states.pop_first();
        }
        differs.then(|| format!("two states are committed at {}", now.applied))
    }

    pub fn told(&mut self, position: Position) {
        self.told = self.told.max(position);
    }

    pub fn owned(&self, state: &State) -> Option<String> {
        (state.applied < self.told)
            .then(|| format!("it has applied {}, but {} was acknowledged", state.applied, self.told))
    }
}

#[test]
fn raft_checker_detects_diverged_states_and_a_leader_missing_an_acknowledged_entry() {
    let at = |index, incarnation| State {
        applied: Position::new(0, index),
        cluster: Cluster { incarnation, ..Cluster::default() },
        ..State::default()
    };
    let mut seen = Agreed::default();
    assert_eq!((seen.see(&Arc::new(at(3, 0))), seen.see(&Arc::new(at(3, 0)))), (None, None));
    assert!(seen.see(&Arc::new(at(3, 1))).is_some());
    seen.told(Position::new(0, 4));
    assert!(seen.owned(&at(3, 0)).is_some() && seen.owned(&at(4, 0)).is_none());
}
