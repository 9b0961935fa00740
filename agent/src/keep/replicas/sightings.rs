//! When this node first saw each point. The holder commits these times, so that they outlive it.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::control::{Point, PointState};
use parking_lot::Mutex;

use super::Replicas;
use crate::decide::keep::dating::Sighting;

/// The listed points of each open replica, oldest first.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sightings(Arc<Mutex<BTreeMap<VmId, Vec<Sighting>>>>);

impl Sightings {
    /// The replica lists `points` at `now`.
    pub(super) fn see(&self, vm: VmId, points: &[Point], now: UnixMillis) {
        let mut all = self.0.lock();
        let before = all.remove(&vm);
        let seen = |point: &Point| {
            let new = Sighting::of(point, now, before.is_none());
            before.iter().flatten().find(|known| known.point == new.point).copied().unwrap_or(new)
        };
        all.insert(vm, points.iter().filter(|point| point.state != PointState::Unreachable).map(seen).collect());
    }

    pub(crate) fn of(&self, vm: VmId) -> Vec<Sighting> {
        self.0.lock().get(&vm).cloned().unwrap_or_default()
    }

    pub(super) fn forget(&self, vm: VmId) {
        self.0.lock().remove(&vm);
    }
}

impl Replicas {
    /// The number of the newest point that this node had seen by `time`.
    pub(crate) fn seen_by(&self, vm: VmId, time: UnixMillis) -> Result<u64, Refusal> {
        let newest = self.sightings.of(vm).into_iter().rfind(|seen| seen.at <= time);
        newest.map(|seen| seen.point.sequence).ok_or_else(|| Refusal::not_found("point", "of that time"))
    }
}
