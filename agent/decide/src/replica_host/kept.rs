//! Which points are kept. That goes by this site's clock: a primary can lie about its own.

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::message::point::{Point, PointState};
use landfall_store::state::SiteState;

/// For so many days there is one point a day, and from then on one in so many days.
const WEEK: u64 = 7;

/// The most points that go for one new one. So even a clock that jumps by years takes only two a day.
const DROPPED_MAX: usize = 2;

/// What to commit about the newest point of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Arrival {
    /// Whether it is kept.
    pub keep: bool,
    /// The kept points that go.
    pub drop: Vec<u64>,
}

/// How long points are kept.
#[derive(Clone, Copy, Debug)]
pub struct Keeping {
    /// The setting `keep_days`.
    pub days: u64,
    /// The length of a day.
    pub day_ms: u64,
}

impl Keeping {
    /// What is due for the replica of `vm`, whose newest point is `newest`.
    pub fn arrival(self, site: &SiteState, vm: VmId, newest: &Point, now: UnixMillis) -> Option<Arrival> {
        let mut kept: Vec<(u64, UnixMillis)> = site.kept_of(vm).map(|(sequence, point)| (sequence, point.at)).collect();
        // Numbers begin lower again if the VM comes back into another folder.
        kept.sort_by_key(|(_, at)| *at);
        if self.days == 0 {
            let drop: Vec<u64> = kept.iter().map(|(sequence, _)| *sequence).collect();
            return (!drop.is_empty()).then_some(Arrival { keep: false, drop });
        }
        let is_due = |last: Option<&(u64, UnixMillis)>, pause: u64| {
            last.is_none_or(|(sequence, at)| newest.sequence != *sequence && now.0.abs_diff(at.0) >= pause)
        };
        let is_free = site.kept(vm, newest.sequence).is_none();
        if newest.state == PointState::Listed && is_free && is_due(kept.last(), self.day_ms) {
            return Some(Arrival { keep: true, drop: self.surplus(&kept, now).take(DROPPED_MAX).collect() });
        }
        if site.dates_of(vm).is_some() {
            return None;
        }
        // Below level 5 a point that stays is dated within minutes, because `--before` takes only what is known to be older.
        let pause = self.day_ms / if newest.stays { 96 } else { 24 };
        is_due(site.arrivals_of(vm).last(), pause).then_some(Arrival { keep: false, drop: Vec::new() })
    }

    /// Those of `kept`, oldest first, that are too old or too close to an older one.
    fn surplus(self, kept: &[(u64, UnixMillis)], now: UnixMillis) -> impl Iterator<Item = u64> {
        let mut older: Option<u64> = None;
        kept.iter().filter_map(move |(sequence, at)| {
            let age = now.0.saturating_sub(at.0);
            let is_close = older.is_some_and(|older| at.0.saturating_sub(older) < WEEK * self.day_ms);
            let goes = age / self.day_ms > self.days || (age / self.day_ms > WEEK && is_close);
            older = if goes { older } else { Some(at.0) };
            goes.then_some(*sequence)
        })
    }
}

#[cfg(test)]
#[path = "kept_tests.rs"]
mod tests;
