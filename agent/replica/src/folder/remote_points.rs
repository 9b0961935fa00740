//! Records the recovery points that exist only on other nodes, until retention would have expired them.

use landfall_proto::message::control::{Point, PointState};

use super::store::ReplicaStore;

impl ReplicaStore {
    pub(super) fn record_remote_points(&mut self, remote: &[Point]) {
        let newest = self.manifest.newest().map_or(0, |point| point.sequence);
        for point in remote.iter().filter(|point| point.sequence > newest) {
            if !self.manifest.elsewhere.iter().any(|recorded| recorded.sequence == point.sequence) {
                let point = Point { copies: point.copies.clone(), state: PointState::Unreachable, ..*point };
                self.manifest.elsewhere.push(point);
            }
        }
        self.manifest.elsewhere.sort_by_key(|point| point.sequence);
        self.trim_remote_points();
    }

    /// Drops points of other nodes once retention would have expired them here, counting newer points on any node.
    pub(super) fn trim_remote_points(&mut self) {
        let keep = usize::from(self.manifest.recovery_points) + 1;
        let local = self.manifest.points.iter().map(|point| point.sequence);
        let sequences: Vec<u64> = local.chain(self.manifest.elsewhere.iter().map(|point| point.sequence)).collect();
        let newer_than = |sequence: u64| sequences.iter().filter(|other| **other > sequence).count();
        self.manifest.elsewhere.retain(|point| newer_than(point.sequence) < keep);
    }
}
