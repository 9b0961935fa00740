//! Supplies a replica's store with the settings and *holds* (reasons to retain a point) that are not stored in its
//! folder.

use std::sync::OnceLock;
use std::time::Duration;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::level::Level;
use landfall_proto::model::{Hold, HoldReason};
use landfall_replica::folder::layout::Pulse;
use landfall_replica::folder::pins::Wants;
use landfall_store::consensus::Consensus;
use tokio::time::Instant;

use super::Retention;
use super::failover_pins::TemporaryPins;
use super::merge_queue::MergeQueue;
use super::unusual_change::ChangeMeters;
use crate::decide::replica_host::{holds, reserve};
use crate::node::retention_clock::RetentionClock;

/// The bytes merged between syncs: half a second on a hard disk, far less than the timeout for a second copy.
const SLICE_BYTES: u64 = 32 << 20;

/// How long after startup a node that is behind the Raft log retains every point. Longer than an election.
/// After this time it prunes anyway, or the points would pile up.
const STARTUP_GRACE: Duration = Duration::from_secs(30);

/// The retention policy of one replica, derived from the committed state and the temporary pins.
#[derive(Debug)]
pub(crate) struct StorePolicy {
    consensus: Consensus,
    clock: RetentionClock,
    vm: VmId,
    day_ms: u64,
    node_started_at: Instant,
    pulse: Pulse,
    pins: TemporaryPins,
    change_meters: ChangeMeters,
    merge_queue: MergeQueue,
    /// The newest point when the store was opened. Points up to it are retained until the Raft log has caught up.
    pub(crate) newest_at_open: OnceLock<u64>,
}

impl StorePolicy {
    pub(crate) fn new(retention: &Retention, vm: VmId, pulse: Pulse) -> Self {
        let node = &retention.node;
        Self {
            consensus: node.consensus.clone(),
            clock: node.retention_clock.clone(),
            vm,
            day_ms: node.config.testing.day_ms(),
            node_started_at: node.started_at,
            pulse,
            pins: retention.pins.clone(),
            change_meters: retention.changes.meters.clone(),
            merge_queue: retention.merge_queue.clone(),
            newest_at_open: OnceLock::new(),
        }
    }
}

impl Wants for StorePolicy {
    fn holds(&self, sequence: u64) -> Vec<Hold> {
        // Read before the state, because the pin ends when the state has the hold.
        let uncommitted = self.change_meters.pin(self.vm, sequence);
        let state = self.consensus.state();
        let now = self.clock.now();
        let mut holds = holds::committed_holds(&state, self.vm, sequence, now, self.day_ms);
        holds.extend(uncommitted);
        holds.extend(self.pins.holds(self.vm, sequence, Instant::now(), now));
        if !self.consensus.has_caught_up() {
            let may_be_kept = self.newest_at_open.get().is_none_or(|newest| sequence <= *newest);
            holds.extend((self.node_started_at.elapsed() < STARTUP_GRACE).then_some(HoldReason::Chosen.undated()));
            holds.extend(may_be_kept.then_some(HoldReason::Kept.undated()));
        } else if !state.vm(self.vm).replica().is_some() {
            // Opening a former replica to read it must not prune any of its points.
            holds.push(HoldReason::Former.undated());
        }
        holds
    }

    fn rewind(&self) -> Option<Duration> {
        let rewind = || self.consensus.state().vm(self.vm).journal_retention(self.clock.now()).unwrap_or_default();
        self.consensus.has_caught_up().then(rewind)
    }

    fn retention_time(&self) -> UnixMillis {
        self.clock.now()
    }

    fn level(&self) -> Level {
        self.consensus.state().cluster.level
    }

    fn pulse(&self) -> Pulse {
        self.pulse.clone()
    }

    fn slice_bytes(&self) -> Option<u64> {
        Some(SLICE_BYTES)
    }

    fn merge_later(&self) {
        self.merge_queue.add(self.vm);
    }

    fn failover_reserve(&self, total: u64) -> u64 {
        reserve::reserve_bytes(&self.consensus.state().resolved_settings(), total)
    }
}
