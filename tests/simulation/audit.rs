//! Rule R1, watched all the time: at most one agent acts as the owner, and no older term after a newer one. What the nodes
//! have committed is read besides: [`committed`].

mod committed;

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use landfall_agent::node::Node;
use landfall_agent::node::lease::Owner;
use landfall_proto::id::{Position, Term};
use tokio::time::{Instant, sleep};

use self::committed::Committed;

/// How often everybody is asked: the step of the simulation's clock.
const STEP: Duration = Duration::from_millis(1);

/// The most broken rules that are kept: one is enough to fail.
const FAULTS_MAX: usize = 20;

/// Who acts when. Clones share what they saw.
#[derive(Clone, Default)]
pub struct Audit(Arc<Mutex<Seen>>);

#[derive(Default)]
struct Seen {
    nodes: Vec<(String, Node)>,
    committed: Committed,
    newest: Option<Term>,
    faults: Vec<String>,
    looks: u64,
    /// (since the start, node, term) each time that another one acted than before.
    turns: Vec<(Duration, String, Term)>,
}

impl Seen {
    fn keep(&mut self, faults: impl Iterator<Item = String>) {
        let room = FAULTS_MAX.saturating_sub(self.faults.len());
        self.faults.extend(faults.take(room));
    }
}

impl Audit {
    /// Watches the node called `name` from now on; an earlier life of it is watched no more.
    pub fn watch(&self, name: &str, node: Node) {
        let mut seen = self.lock();
        seen.nodes.retain(|(known, _)| known != name);
        seen.nodes.push((name.to_owned(), node));
    }

    /// Watches the node called `name` no more: its process is gone.
    pub fn forget(&self, name: &str) {
        self.lock().nodes.retain(|(known, _)| known != name);
    }

    /// Looks at every step of the clock, for ever.
    pub async fn run(self) {
        let start = Instant::now();
        loop {
            self.look(start.elapsed());
            sleep(STEP).await;
        }
    }

    /// Looks whenever a tenure of `owner` changes: two could act only from such a moment on.
    pub async fn follow(self, start: Instant, owner: Owner) {
        let mut tenure = owner.watch();
        while tenure.changed().await.is_ok() {
            self.look(start.elapsed());
        }
    }

    /// Reads everything that `node`, called `name`, has committed, whenever that changes, until its agent stops.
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

    /// Somebody was told of what is committed at `position`: whoever owns the CAP has it from now on.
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
            faults.extend(lacks.map(|lacks| format!("{at:?}: {name} owns the CAP, but {lacks}")));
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

    /// The node that acts now.
    pub fn acting(&self) -> Option<String> {
        self.lock().nodes.iter().find(|(_, node)| node.owner.active_term().is_some()).map(|(name, _)| name.clone())
    }

    /// What broke a rule.
    pub fn faults(&self) -> Vec<String> {
        self.lock().faults.clone()
    }

    /// Each owner in turn: since when, who, in which term.
    pub fn turns(&self) -> Vec<(Duration, String, Term)> {
        self.lock().turns.clone()
    }

    /// How often everybody was asked.
    pub fn looks(&self) -> u64 {
        self.lock().looks
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Seen> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
