//! Continuously checks rule R1: at most one agent acts as leader, and terms never go back. [`committed`] checks the
//! nodes' committed state.

mod committed;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use landfall_agent::node::Node;
use landfall_agent::node::lease::Owner;
use landfall_proto::id::{Position, Term};
use tokio::time::{Instant, sleep};

use self::committed::Committed;

/// The polling interval, which is the resolution of the simulated clock.
const STEP: Duration = Duration::from_millis(1);

/// The maximum number of violations to keep. One is enough to fail the test.
const FAULTS_MAX: usize = 20;

/// Records which node leads when. Clones share their observations.
#[derive(Clone, Default)]
pub struct Audit(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    nodes: Vec<(String, Node)>,
    committed: Committed,
    newest: Option<Term>,
    faults: Vec<String>,
    looks: u64,
    /// (time since the start, node, term) for each change of leader or term.
    turns: Vec<(Duration, String, Term)>,
}

impl Seen {
    fn keep(&mut self, faults: impl Iterator<Item = String>) {
        let remaining = FAULTS_MAX.saturating_sub(self.faults.len());
        self.faults.extend(faults.take(remaining));
    }
}

impl Audit {
    /// Starts watching the node `name`, in place of any earlier run of its agent.
    pub fn watch(&self, name: &str, node: Node) {
        let mut seen = self.lock();
        seen.nodes.retain(|(known, _)| known != name);
        seen.nodes.push((name.to_owned(), node));
    }

    /// Stops watching the node `name`, whose process has exited.
    pub fn forget(&self, name: &str) {
        self.lock().nodes.retain(|(known, _)| known != name);
    }

    /// Checks all nodes at every step of the clock. Never returns.
    pub async fn run(self) {
        let start = Instant::now();
        loop {
            self.look(start.elapsed());
            sleep(STEP).await;
        }
    }

    /// Checks all nodes whenever the tenure of `owner` changes, because only then can a second leader appear.
    pub async fn follow(self, start: Instant, owner: Owner) {
        let mut tenure = owner.watch();
        while tenure.changed().await.is_ok() {
            self.look(start.elapsed());
        }
    }

    /// Checks the committed state of `node` after each change, until its agent stops.
    pub async fn read(self, start: Instant, name: String, node: Node) {
        let mut states = node.consensus.watch_state();
        drop(node);
        let mut before = states.borrow_and_update().clone();
        while states.changed().await.is_ok() {
            let now = states.borrow_and_update().clone();
            let mut seen = self.lock();
            let faults = seen.committed.see(&before, &now);
            seen.keep(faults.into_iter().map(|fault| format!("{:?}: at {name}: {fault}", start.elapsed())));
            before = now;
        }
    }

    /// Records that `position` was acknowledged to a client. Every later leader must have applied it.
    pub fn told(&self, position: Position) {
        self.lock().committed.told(position);
    }

    fn look(&self, at: Duration) {
        let mut seen = self.lock();
        seen.looks += 1;
        let (mut acting, mut faults) = (Vec::new(), Vec::new());
        for (name, node) in &seen.nodes {
            let Some(term) = node.owner.active_term() else { continue };
            let lacks = seen.committed.owned(&node.state());
            faults.extend(lacks.map(|lacks| format!("{at:?}: {name} is the leader, but {lacks}")));
            acting.push((name.clone(), term));
        }
        if acting.len() > 1 {
            faults.push(format!("{at:?}: {acting:?} act at once"));
        }
        for (name, term) in acting {
            if seen.newest.is_some_and(|newest| term < newest) {
                faults.push(format!("{at:?}: {name} acts in {term:?} after {:?}", seen.newest));
            }
            seen.newest = seen.newest.max(Some(term));
            if seen.turns.last().is_none_or(|(_, last, in_term)| *last != name || *in_term != term) {
                seen.turns.push((at, name, term));
            }
        }
        seen.keep(faults.into_iter());
    }

    /// The current leader.
    pub fn acting(&self) -> Option<String> {
        self.lock().nodes.iter().find(|(_, node)| node.owner.active_term().is_some()).map(|(name, _)| name.clone())
    }

    /// The rule violations so far.
    pub fn faults(&self) -> Vec<String> {
        self.lock().faults.clone()
    }

    /// The start time, name and term of each leader.
    pub fn turns(&self) -> Vec<(Duration, String, Term)> {
        self.lock().turns.clone()
    }

    /// The number of checks so far.
    pub fn looks(&self) -> u64 {
        self.lock().looks
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Seen> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
