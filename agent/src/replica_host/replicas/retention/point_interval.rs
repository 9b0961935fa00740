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
pub struct PointTimers(Arc<Mutex<BTreeMap<VmId, LastRetained>>>);

/// A replica's last retained point, and when this node applied or first saw it.
#[derive(Clone, Copy, Debug)]
struct LastRetained {
    sequence: u64,
    at: Time,
    /// The point's estimated age at `at`. Zero if this node applied the point itself.
    credited: Duration,
}

impl PointTimers {
    /// Returns true if the next change set is to be retained as a recovery point after newer change sets arrive.
    pub fn should_retain(&self, node: &Node, replica: &Replica, manifest: &Manifest) -> bool {
        let interval =
            node.config.testing.point_interval.unwrap_or_else(|| node.state().resolved_settings().point_interval);
        let frequency = Duration::from_secs(u32::from(replica.frequency).into());
        let now = node.outside.clock.now();
        points::should_retain(self.time_since_retained(replica.vm.id, manifest, interval, now), interval, frequency)
    }

    fn time_since_retained(&self, vm: VmId, manifest: &Manifest, interval: Duration, now: Time) -> Option<Duration> {
        let newest = manifest.newest()?;
        let mut timers = self.0.lock();
        match manifest.points.iter().rev().find(|point| point.stays) {
            // Without older recovery points, a retained point expires in the next cycle, but its interval goes on.
            _ if manifest.recovery_points == 0 && timers.contains_key(&vm) => {}
            Some(last) if timers.get(&vm).is_none_or(|timer| timer.sequence != last.sequence) => {
                let credited = points::estimated_age(newest.taken_at, last.taken_at, interval);
                timers.insert(vm, LastRetained { sequence: last.sequence, at: now, credited });
            }
            Some(_) => {}
            None => return None,
        }
        timers.get(&vm).map(|timer| now.since(timer.at) + timer.credited)
    }

    /// Restarts the interval if the newest point in `manifest`, which was just committed, is retained.
    pub fn record_commit(&self, node: &Node, vm: VmId, manifest: &Manifest) {
        if let Some(newest) = manifest.newest().filter(|newest| newest.stays) {
            let timer =
                LastRetained { sequence: newest.sequence, at: node.outside.clock.now(), credited: Duration::ZERO };
            self.0.lock().insert(vm, timer);
        }
    }

    /// Drops the timer of a replica that was closed.
    pub fn forget(&self, vm: VmId) {
        self.0.lock().remove(&vm);
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::{Root, UnixMillis};
    use landfall_proto::message::control::Consistency;
    use landfall_replica::folder::PointEntry;

    use super::*;

    #[test]
    fn retention_timer_survives_deletion_of_its_recovery_point_only_if_no_history_is_kept() {
        let vm = VmId(uuid::Uuid::from_u128(1));
        let timers = PointTimers::default();
        let age = |recovery_points, sequence, stays| {
            let newest = PointEntry {
                sequence,
                root: Root([0; 32]),
                taken_at: UnixMillis(0),
                consistency: Consistency::Crash,
                bytes: 0,
                stays,
                disks: Vec::new(),
            };
            let manifest = Manifest { recovery_points, points: vec![newest], ..Manifest::empty(vm) };
            let now = Time::default().after(Duration::from_secs(30 * sequence));
            timers.time_since_retained(vm, &manifest, Duration::from_secs(3600), now).map(|age| age.as_secs())
        };
        assert_eq!(age(0, 1, true), Some(0));
        assert_eq!(age(0, 2, false), Some(30));
        assert_eq!(age(12, 3, false), None);
    }
}
