//! This host's clock for retention, which cannot jump. Whatever expires guest data reads it instead of the wall clock.
//!
//! The leader commits its retention time with each disk probe, which costs no further write. The other hosts take it
//! from there, and so does every host after a restart.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::feature;
use landfall_proto::id::UnixMillis;
use landfall_proto::seam::Clock;
use landfall_store::consensus::Consensus;
use landfall_store::limits::CLOCK_STEP_MAX;
use landfall_vm::instant::Note;
use parking_lot::Mutex;

use crate::decide::cluster::retention_clock::{Reading, RetentionTime};
use crate::node::Node;
use crate::node::workers::Wake;

/// How often the clock is read even if nothing needs it, so that a brief jump is noticed.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A shared handle to this host's retention time.
#[derive(Clone, Debug)]
pub struct RetentionClock {
    consensus: Consensus,
    clock: Arc<dyn Clock>,
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug)]
struct Inner {
    time: RetentionTime,
    /// The committed time at the last reading.
    committed: Option<UnixMillis>,
    /// The time that this host last proposed as the leader. It is outdated by the time it is committed.
    proposed: Option<UnixMillis>,
}

fn read(clock: &dyn Clock) -> Reading {
    Reading { now: clock.now(), wall: clock.wall() }
}

impl RetentionClock {
    /// Starts from the time of the last log entry, which is all that a site with an older host has recorded.
    pub fn new(consensus: Consensus, clock: Arc<dyn Clock>) -> Self {
        let time = RetentionTime::new(consensus.last_time(), read(&*clock));
        Self { consensus, clock, inner: Arc::new(Mutex::new(Inner { time, committed: None, proposed: None })) }
    }

    /// Returns the time with which to compare an expiry time.
    pub fn now(&self) -> UnixMillis {
        let mut inner = self.inner.lock();
        let committed = self.consensus.state().cluster.retention_time;
        let is_news = std::mem::replace(&mut inner.committed, committed) != committed && committed != inner.proposed;
        inner.time.advance(read(&*self.clock), committed.filter(|_| is_news))
    }

    /// Returns the time at which something expires that is to be retained for `millis`.
    pub fn after(&self, millis: u64) -> UnixMillis {
        // Until the site has a retention time, its older hosts and its state machine expire by their wall clocks.
        let wall = self.consensus.state().cluster.retention_time.is_none().then(|| self.clock.wall());
        UnixMillis(self.now().max(wall.unwrap_or_default()).0.saturating_add(millis))
    }

    /// Returns the time for the leader to commit, once every host supports that.
    pub fn propose(&self) -> Option<UnixMillis> {
        let time = (self.consensus.state().cluster.level >= feature::RETENTION_TIME).then(|| self.now());
        self.inner.lock().proposed = time;
        time
    }

    /// Returns true if the committed time is missing or too old to date a hold, as after a long loss of quorum.
    pub fn is_commit_due(&self) -> bool {
        let state = self.consensus.state();
        let is_recent = |time: UnixMillis| Duration::from_millis(time.0.abs_diff(self.now().0)) < CLOCK_STEP_MAX / 2;
        state.cluster.level >= feature::RETENTION_TIME && !state.cluster.retention_time.is_some_and(is_recent)
    }

    /// Returns the finding about this host's wall clock, if it has jumped recently.
    pub fn note(&self) -> Option<Note> {
        self.now();
        self.inner.lock().time.note()
    }

    /// Returns the finding as a warning for a plan, whose data loss is measured by the wall clock.
    pub fn plan_warning(&self) -> Option<String> {
        self.note().map(|note| format!("On this host, {}. Check it with `timedatectl status`.", note.message))
    }
}

/// Starts the worker that reads the clock regularly.
pub fn start_worker(node: &Node) {
    node.start_worker("retention-clock", Wake::every(CHECK_INTERVAL), node, |node, ()| {
        Box::pin(async move { _ = node.retention_clock.now() })
    });
}
