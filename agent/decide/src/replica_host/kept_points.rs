//! Chooses the daily and weekly recovery points to retain for `keep_days`. Uses this site's retention time, because a
//! primary can lie about its clock.

use landfall_proto::id::UnixMillis;
use landfall_proto::message::point::{Point, PointState};
use landfall_store::state::VmRecord;

/// Daily points are retained for this many days. Older points are thinned to this spacing.
const DAYS_PER_WEEK: u64 = 7;

/// Maximum number of points pruned per newly kept point, so that a long outage costs only two a day.
const DROPPED_MAX: usize = 2;

/// The retention change to commit for a replica's newest point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetentionChange {
    /// Whether to retain the point as a daily point.
    pub keep: bool,
    /// The sequence numbers of the points that are no longer retained.
    pub drop: Vec<u64>,
}

/// The retention policy for daily and weekly points.
#[derive(Clone, Copy, Debug)]
pub struct RetentionPolicy {
    /// The setting `keep_days`.
    pub days: u64,
    /// The length of a day.
    pub day_ms: u64,
}

impl RetentionPolicy {
    /// Returns the change to commit for `newest`, the newest point of `vm`, if one is due.
    pub fn next_change(self, vm: VmRecord<'_>, newest: &Point, now: UnixMillis) -> Option<RetentionChange> {
        let mut kept: Vec<(u64, UnixMillis)> = vm.kept_points().map(|(sequence, point)| (sequence, point.at)).collect();
        // Sort by time, because sequence numbers restart lower if the VM returns into another directory.
        kept.sort_by_key(|(_, at)| *at);
        if self.days == 0 {
            let drop: Vec<u64> = kept.iter().map(|(sequence, _)| *sequence).collect();
            return (!drop.is_empty()).then_some(RetentionChange { keep: false, drop });
        }
        let is_due = |last: Option<&(u64, UnixMillis)>, pause: u64| {
            last.is_none_or(|(sequence, at)| newest.sequence != *sequence && now.0.abs_diff(at.0) >= pause)
        };
        let is_not_kept_yet = vm.kept_point(newest.sequence).is_none();
        // The nearest date counts, because a wrong clock may have left one in the future.
        let nearest = kept.iter().min_by_key(|(_, at)| now.0.abs_diff(at.0));
        if newest.state == PointState::Listed && is_not_kept_yet && is_due(nearest, self.day_ms) {
            return Some(RetentionChange {
                keep: true,
                drop: self.expired_points(&kept, now).take(DROPPED_MAX).collect(),
            });
        }
        if vm.dates().is_some() {
            return None;
        }
        // Points from before 0.3.0 have no dates, only samples. Sample a retained point within minutes, because
        // `--before` only selects points that are known to be older than its time.
        let pause = self.day_ms / if newest.stays { 96 } else { 24 };
        is_due(vm.arrivals().last(), pause).then_some(RetentionChange { keep: false, drop: Vec::new() })
    }

    /// Returns the kept points of `vm` that this policy does not retain.
    pub fn unretained(self, vm: VmRecord<'_>, now: UnixMillis) -> Vec<u64> {
        let mut kept: Vec<(u64, UnixMillis)> = vm.kept_points().map(|(sequence, point)| (sequence, point.at)).collect();
        kept.sort_by_key(|(_, at)| *at);
        match self.days {
            0 => kept.iter().map(|(sequence, _)| *sequence).collect(),
            _ => self.expired_points(&kept, now).collect(),
        }
    }

    /// Returns the points of `kept` (sorted oldest first) that are too old or too close to an older point.
    fn expired_points(self, kept: &[(u64, UnixMillis)], now: UnixMillis) -> impl Iterator<Item = u64> {
        let mut previous_kept_at: Option<u64> = None;
        kept.iter().filter_map(move |(sequence, at)| {
            let age = now.0.saturating_sub(at.0);
            let is_close =
                previous_kept_at.is_some_and(|previous| at.0.saturating_sub(previous) < DAYS_PER_WEEK * self.day_ms);
            let is_expired = age / self.day_ms > self.days || (age / self.day_ms > DAYS_PER_WEEK && is_close);
            previous_kept_at = if is_expired { previous_kept_at } else { Some(at.0) };
            is_expired.then_some(*sequence)
        })
    }
}

#[cfg(test)]
#[path = "kept_points_tests.rs"]
mod tests;
