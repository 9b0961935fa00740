//! Lists the usable rewind points and the gaps of a rewind journal, without loading all rewind points into memory.

use landfall_proto::id::UnixMillis;
use landfall_proto::message::data::Tip;
use landfall_proto::message::rewind::{Gap, JournalFigures, ROWS_MAX, RewindRow, Window};

use super::rewind_point::RECORD_BYTES;
use super::{Journal, RewindPoint, Segment};

/// Maximum number of gaps reported.
const GAPS_MAX: usize = 100;

/// Returns true if the arrival time `at` is over a day after the sender's `taken_at`, which indicates a wrong clock.
/// Such a timestamp must not make all later ones appear out of order.
pub fn is_far_ahead(at: UnixMillis, taken_at: UnixMillis) -> bool {
    at.0.saturating_sub(taken_at.0) > 24 * 3_600_000
}

struct RewindStatus {
    rewind_point: RewindPoint,
    /// Whether no earlier rewind point has a later timestamp.
    is_in_order: bool,
    is_replayable: bool,
}

impl Segment {
    /// Pairs each rewind point with the newest `intact` point from which it can be replayed, or `None` if damage
    /// prevents that.
    pub(in crate::folder) fn points_with_starts<'a>(
        &self,
        intact: &'a [Tip],
    ) -> impl Iterator<Item = (RewindPoint, Option<Tip>)> + use<'a> {
        let (damaged, mut start) = (self.damaged(), None);
        self.rewind_points().filter_map(move |rewind_point| {
            start = match rewind_point {
                Some(rewind_point) if intact.contains(&rewind_point.tip) => Some(rewind_point.tip),
                Some(rewind_point) if !damaged.contains(&rewind_point.tip.sequence) => start,
                _ => None,
            };
            Some((rewind_point?, start))
        })
    }
}

impl Journal {
    /// Returns the rewind points in sequence order, each with its status.
    fn statuses<'a>(&'a self, intact: &'a [Tip]) -> impl Iterator<Item = RewindStatus> + 'a {
        let mut latest = UnixMillis(0);
        self.segments.iter().flat_map(|segment| segment.points_with_starts(intact)).map(move |(point, start)| {
            let is_in_order = point.at >= latest;
            if !is_far_ahead(point.at, point.taken_at) {
                latest = latest.max(point.at);
            }
            RewindStatus { rewind_point: point, is_in_order, is_replayable: start.is_some() }
        })
    }

    /// Returns the newest rewind point received by `time` that can be replayed from an `intact` point and whose
    /// sequence number passes `filter`. Skips rewind points received while the clock was set back, since their time is
    /// unknown.
    pub fn before(&self, time: UnixMillis, intact: &[Tip], filter: impl Fn(u64) -> bool) -> Option<RewindPoint> {
        let usable = self
            .statuses(intact)
            .filter(|status| status.is_in_order && status.is_replayable)
            .map(|status| status.rewind_point);
        usable.filter(|point| point.at <= time && filter(point.tip.sequence)).last()
    }

    /// Returns true if `time` is ambiguous because the clock was set back. `pause_ms` is the longest normal interval
    /// between two rewind points.
    pub fn has_shown_twice(&self, time: UnixMillis, pause_ms: u64) -> bool {
        let is_just_before = |point: RewindPoint| (time.0.saturating_sub(pause_ms)..=time.0).contains(&point.at.0);
        let last_near = self.statuses(&[]).filter(|status| is_just_before(status.rewind_point)).last();
        last_near.is_some_and(|status| !status.is_in_order)
    }

    /// Returns the journal's statistics. More than `pause_ms` without a rewind point counts as a gap.
    pub fn figures(&self, window: Window, intact: &[Tip], pause_ms: u64) -> JournalFigures {
        let stored_bytes = self
            .segments
            .iter()
            .map(|segment| segment.last.cumulative_bytes.saturating_add(segment.records * RECORD_BYTES as u64))
            .fold(0, u64::saturating_add);
        let mut stats = JournalFigures { stored_bytes, ..JournalFigures::default() };
        let is_in_window = |point: &RewindPoint| window.rows > 0 && (window.from..=window.to).contains(&point.at);
        let mut in_window = 0_u64;
        stats.gaps = self.for_each_replayable(intact, pause_ms, |point| {
            stats.span = Some((stats.span.map_or(point.at, |(first, _)| first), point.at));
            stats.rewind_points += 1;
            in_window += u64::from(is_in_window(point));
        });
        if in_window > 0 {
            let points_per_row = in_window.div_ceil(window.rows.min(ROWS_MAX).into());
            self.for_each_replayable(intact, pause_ms, |point| {
                if is_in_window(point) {
                    let last_row = stats.rows.pop_if(|row| row.rewind_points < points_per_row);
                    let (rewind_points, bytes) = last_row
                        .map_or((1, point.bytes), |row| (row.rewind_points + 1, row.bytes.saturating_add(point.bytes)));
                    stats.rows.push(RewindRow { sequence: point.tip.sequence, at: point.at, rewind_points, bytes });
                }
            });
        }
        stats
    }

    /// Calls `visit` for each rewind point that can be replayed, and returns the most recent gaps between them.
    fn for_each_replayable(&self, intact: &[Tip], pause_ms: u64, mut visit: impl FnMut(&RewindPoint)) -> Vec<Gap> {
        let (mut gaps, mut previous, mut damaged_until) = (Vec::new(), None::<RewindPoint>, None);
        for segment in &self.segments {
            for (point, start) in segment.points_with_starts(intact) {
                // A segment that directly follows another starts with the previous segment's last rewind point.
                if previous.is_some_and(|previous| previous.tip == point.tip) {
                    continue;
                }
                if start.is_none() {
                    damaged_until = Some(point.at);
                    continue;
                }
                let is_damage = damaged_until.take().is_some();
                let has_gap = |previous: &RewindPoint| {
                    point == segment.first || point.at.0.saturating_sub(previous.at.0) > pause_ms
                };
                if let Some(previous) = previous.replace(point).filter(|previous| is_damage || has_gap(previous)) {
                    gaps.drain(..gaps.len().saturating_sub(GAPS_MAX - 1));
                    gaps.push(Gap { from: previous.at, to: point.at, is_damage });
                }
                visit(&point);
            }
        }
        gaps.extend(previous.zip(damaged_until).map(|(previous, to)| Gap { from: previous.at, to, is_damage: true }));
        gaps
    }
}
