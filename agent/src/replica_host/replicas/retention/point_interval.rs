//! Applies `point_interval`: measures the time since the last retained point to decide which change sets are retained.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::model::Replica;
use landfall_proto::seam::Time;
use landfall_replica::folder::Manifest;
use parking_lot::Mutex;

use crate::decide::replica_host::points;
use crate::node::Node;

/// Tracks when the last retained recovery point of each replica was applied on this node.
#[derive(Clone, Debug, Default)]
pub struct Spacing(Arc<Mutex<BTreeMap<VmId, Seen>>>);

/// A replica's last retained point, and when this node applied or first saw it.
#[derive(Clone, Copy, Debug)]
struct Seen {
    sequence: u64,
    at: Time,
    /// The time that counts as elapsed before `at`, although this node did not observe it.
    credited: Duration,
}

impl Spacing {
    /// Returns true if the next change set is to be retained as a recovery point after newer change sets arrive.
    pub fn stays(&self, node: &Node, replica: &Replica, listed: &Manifest) -> bool {
        let interval =
            node.config.testing.point_interval.unwrap_or_else(|| node.state().resolved_settings().point_interval);
        let frequency = Duration::from_secs(u32::from(replica.frequency).into());
        let now = node.outside.clock.now();
        points::stays(self.since(replica.vm.id, listed, interval, now), interval, frequency)
    }

    fn since(&self, vm: VmId, listed: &Manifest, interval: Duration, now: Time) -> Option<Duration> {
        let last = listed.points.iter().rev().find(|point| point.stays)?;
        let newest = listed.newest()?;
        let mut seen = self.0.lock();
        let seen = seen.entry(vm).or_insert(Seen { sequence: 0, at: now, credited: Duration::ZERO });
        if seen.sequence != last.sequence {
            let credited = points::credited(newest.taken_at, last.taken_at, interval);
            *seen = Seen { sequence: last.sequence, at: now, credited };
        }
        Some(now.since(seen.at) + seen.credited)
    }

    /// Restarts the interval if the newest point in `manifest`, which was just committed, is retained.
    pub fn listed(&self, node: &Node, vm: VmId, listed: &Manifest) {
        if let Some(newest) = listed.newest().filter(|newest| newest.stays) {
            let seen = Seen { sequence: newest.sequence, at: node.outside.clock.now(), credited: Duration::ZERO };
            self.0.lock().insert(vm, seen);
        }
    }

    /// Drops the timer of a replica that was closed.
    pub fn forget(&self, vm: VmId) {
        self.0.lock().remove(&vm);
    }
}
