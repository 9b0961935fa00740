//! Tracks when this node first saw each recovery point. The replica host commits these times so that they survive its
//! loss.

use std::collections::BTreeMap;
use std::sync::Arc;

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::control::{Point, PointState};
use landfall_store::State;
use parking_lot::Mutex;

use crate::decide::replica_host::arrival_times::{SeenPoint, latest_arrival, point_name};

/// The clock skew between hosts, or backward correction, that is tolerated before this node's clock counts as behind.
const CLOCK_SKEW_MS: u64 = 60_000;

/// The arrival times of the recovery points of each open replica.
#[derive(Clone, Debug, Default)]
pub(crate) struct ArrivalTimes(Arc<Mutex<BTreeMap<VmId, Arrivals>>>);

#[derive(Debug, Default)]
struct Arrivals {
    /// The listed points, oldest first. Omits those that arrived while the clock was behind and have no committed time.
    listed: Vec<SeenPoint>,
    /// The most recent arrival, whose point may no longer be listed.
    last: Option<SeenPoint>,
}

impl ArrivalTimes {
    /// Updates the arrival times of `vm` from its current `points`. New points get the time `now`.
    pub(crate) fn update(&self, state: &State, vm: VmId, points: &[Point], now: UnixMillis) {
        let mut by_vm = self.0.lock();
        let was_open = by_vm.contains_key(&vm);
        let before = by_vm.remove(&vm).unwrap_or_default();
        let is_behind =
            now.0.saturating_add(CLOCK_SKEW_MS) < latest_arrival(state, vm, points, before.last.as_slice()).0;
        let is_dated =
            |point: &Point| state.vm(vm).dates().into_iter().flatten().any(|(dated, _)| *dated == point_name(point));
        let arrival_of = |point: &Point| {
            let recorded_arrival = before.listed.iter().find(|arrival| arrival.point == point_name(point)).copied();
            // Track a point with a committed arrival time even while the clock is behind, or that time would be lost.
            let new_arrival = || SeenPoint::new(point, if is_behind { UnixMillis(u64::MAX) } else { now }, !was_open);
            recorded_arrival.or_else(|| (!is_behind || is_dated(point)).then(new_arrival))
        };
        let listed: Vec<SeenPoint> =
            points.iter().filter(|point| point.state != PointState::Unreachable).filter_map(arrival_of).collect();
        let last = if is_behind { before.last } else { listed.last().copied() };
        by_vm.insert(vm, Arrivals { listed, last });
    }

    pub(crate) fn get(&self, vm: VmId) -> Vec<SeenPoint> {
        self.0.lock().get(&vm).map(|arrivals| arrivals.listed.clone()).unwrap_or_default()
    }

    pub(crate) fn forget(&self, vm: VmId) {
        self.0.lock().remove(&vm);
    }
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::Root;
    use landfall_proto::message::control::Consistency;

    use super::*;

    const HOUR: u64 = 3_600_000;

    /// The dates that the newest point gets, if one comes each hour and the replica host's clock shows these `hours`.
    fn dates(hours: &[u64]) -> Vec<Option<u64>> {
        let (sightings, vm) = (ArrivalTimes::default(), VmId(uuid::Uuid::nil()));
        let see = |(sequence, hour): (u64, &u64)| {
            let point = Point {
                sequence,
                taken_at: UnixMillis(sequence * HOUR),
                consistency: Consistency::Crash,
                bytes: 0,
                root: Root([0; 32]),
                copies: Vec::new(),
                state: PointState::Listed,
                stays: true,
                verified_at: None,
                is_uncompared: Default::default(),
            };
            sightings.update(&State::default(), vm, &[point], UnixMillis(hour * HOUR));
            sightings.get(vm).last().map(|seen| seen.seen_at.0 / HOUR)
        };
        (10..).zip(hours).map(see).collect()
    }

    #[test]
    fn recovery_point_gets_no_arrival_time_if_clock_went_back_but_does_after_a_forward_jump() {
        assert_eq!(dates(&[10, 3, 4, 13]), [Some(10), None, None, Some(13)]);
        assert_eq!(dates(&[10, 9000, 12]), [Some(10), Some(9000), Some(12)]);
    }
}
