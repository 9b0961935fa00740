//! Retention of recovery points: which points are kept or pinned, and which replicas have points to merge.

pub(super) mod arrival_times;
mod failover_pins;
pub(super) mod holds;
pub(super) mod merge_queue;
pub mod point_interval;
pub(crate) mod unusual_change;

use landfall_proto::id::VmId;
use landfall_proto::message::control::Consistency;
use landfall_proto::message::data::ChangeSet;
use landfall_proto::model::Replica;
use landfall_replica::folder::ReplicaStore;

use self::arrival_times::ArrivalTimes;
use self::failover_pins::TemporaryPins;
use self::merge_queue::MergeQueue;
use self::point_interval::PointTimers;
use self::unusual_change::ChangeDetector;
use crate::node::Node;

/// What this node knows about the points to keep, beyond the committed state.
pub(crate) struct Retention {
    node: Node,
    point_timers: PointTimers,
    pub(crate) arrival_times: ArrivalTimes,
    pub(crate) changes: ChangeDetector,
    pub(crate) pins: TemporaryPins,
    pub(super) merge_queue: MergeQueue,
}

impl Retention {
    pub(super) fn new(node: Node) -> Self {
        let arrival_times = ArrivalTimes::default();
        let (point_timers, meters, pins, merge_queue) = Default::default();
        let changes = ChangeDetector { node: node.clone(), arrival_times: arrival_times.clone(), meters };
        Self { node, point_timers, arrival_times, changes, pins, merge_queue }
    }

    /// Returns true if `set` becomes a retained recovery point: it is application-consistent, or `point_interval` has
    /// elapsed. A resumed change set keeps the original decision.
    pub fn should_retain(&self, replica: &Replica, store: &ReplicaStore, set: &ChangeSet) -> bool {
        let earlier_decision = store.begun(set.tip).map(|set| set.stays);
        earlier_decision.unwrap_or_else(|| {
            set.consistency == Consistency::Application
                || self.point_timers.should_retain(&self.node, replica, store.manifest())
        })
    }

    /// Updates the `point_interval` timer after a change set was committed to `store`.
    pub fn record_commit(&self, vm: VmId, store: &ReplicaStore) {
        if store.last_part().is_none() {
            self.point_timers.record_commit(&self.node, vm, store.manifest());
        }
    }

    pub(super) fn forget(&self, vm: VmId) {
        self.arrival_times.forget(vm);
        self.point_timers.forget(vm);
    }
}
