//! Lists the usable rewind points (ticks) and the gaps of a rewind journal, without loading all ticks into memory.

use landfall_proto::id::UnixMillis;
use landfall_proto::message::data::Tip;
use landfall_proto::message::rewind::{Gap, ROWS_MAX, TickRow, TrailFigures, Window};

use super::tick::RECORD_BYTES;
use super::{Leg, Tick, Trail};

/// Maximum number of gaps reported.
const GAPS_MAX: usize = 100;

/// Returns true if the arrival time `at` is over a day after the sender's `taken_at`, which indicates a wrong clock.
/// Such a timestamp must not make all later ones appear out of order.
pub fn is_far_ahead(at: UnixMillis, taken_at: UnixMillis) -> bool {
    at.0.saturating_sub(taken_at.0) > 24 * 3_600_000
}

struct TickStatus {
    tick: Tick,
    /// Whether no earlier tick has a later timestamp.
    is_in_order: bool,
    is_replayable: bool,
}

impl Leg {
    /// Pairs each tick with the newest `intact` point from which it can be replayed, or `None` if damage prevents that.
    pub(in crate::folder) fn ticks_with_starts<'a>(
        &self,
        intact: &'a [Tip],
    ) -> impl Iterator<Item = (Tick, Option<Tip>)> + use<'a> {
        let (damaged, mut start) = (self.damaged(), None);
        self.ticks().filter_map(move |tick| {
            start = match tick {
                Some(tick) if intact.contains(&tick.tip) => Some(tick.tip),
                Some(tick) if !damaged.contains(&tick.tip.sequence) => start,
                _ => None,
            };
            Some((tick?, start))
        })
    }
}

impl Trail {
    /// Returns the ticks in sequence order, each with its status.
    fn tick_statuses<'a>(&'a self, intact: &'a [Tip]) -> impl Iterator<Item = TickStatus> + 'a {
        let mut latest = UnixMillis(0);
        self.legs.iter().flat_map(|leg| leg.ticks_with_starts(intact)).map(move |(tick, start)| {
            let is_in_order = tick.at >= latest;
            if !is_far_ahead(tick.at, tick.taken_at) {
                latest = latest.max(tick.at);
            }
            TickStatus { tick, is_in_order, is_replayable: start.is_some() }
        })
    }

    /// Returns the newest tick received by `time` that can be replayed from an `intact` point and whose sequence number
    /// passes `filter`. Skips ticks received while the clock was set back, since their time is unknown.
    pub fn before(&self, time: UnixMillis, intact: &[Tip], filter: impl Fn(u64) -> bool) -> Option<Tick> {
        let usable = self
            .tick_statuses(intact)
            .filter(|status| status.is_in_order && status.is_replayable)
            .map(|status| status.tick);
        usable.filter(|tick| tick.at <= time && filter(tick.tip.sequence)).last()
    }

    /// Returns true if `time` is ambiguous because the clock was set back. `pause_ms` is the longest normal interval
    /// between two rewind points.
    pub fn has_shown_twice(&self, time: UnixMillis, pause_ms: u64) -> bool {
        let is_just_before = |tick: Tick| (time.0.saturating_sub(pause_ms)..=time.0).contains(&tick.at.0);
        let last_near = self.tick_statuses(&[]).filter(|status| is_just_before(status.tick)).last();
        last_near.is_some_and(|status| !status.is_in_order)
    }

    /// Returns the journal's statistics. More than `pause_ms` without a tick counts as a gap.
    pub fn figures(&self, window: Window, intact: &[Tip], pause_ms: u64) -> TrailFigures {
        let stored_bytes = self
            .legs
            .iter()
            .map(|leg| leg.last.cumulative_bytes.saturating_add(leg.records * RECORD_BYTES as u64))
            .fold(0, u64::saturating_add);
        let mut stats = TrailFigures { stored_bytes, ..TrailFigures::default() };
        let is_in_window = |tick: &Tick| window.rows > 0 && (window.from..=window.to).contains(&tick.at);
        let mut in_window = 0_u64;
        stats.gaps = self.for_each_replayable(intact, pause_ms, |tick| {
            stats.span = Some((stats.span.map_or(tick.at, |(first, _)| first), tick.at));
            stats.ticks += 1;
            in_window += u64::from(is_in_window(tick));
        });
        if in_window > 0 {
            let ticks_per_row = in_window.div_ceil(window.rows.min(ROWS_MAX).into());
            self.for_each_replayable(intact, pause_ms, |tick| {
                if is_in_window(tick) {
                    let last_row = stats.rows.pop_if(|row| row.ticks < ticks_per_row);
                    let (ticks, bytes) =
                        last_row.map_or((1, tick.bytes), |row| (row.ticks + 1, row.bytes.saturating_add(tick.bytes)));
                    stats.rows.push(TickRow { sequence: tick.tip.sequence, at: tick.at, ticks, bytes });
                }
            });
        }
        stats
    }

    /// Calls `visit` for each tick that can be replayed, and returns the most recent gaps between them.
    fn for_each_replayable(&self, intact: &[Tip], pause_ms: u64, mut visit: impl FnMut(&Tick)) -> Vec<Gap> {
        let (mut gaps, mut previous, mut damaged_until) = (Vec::new(), None::<Tick>, None);
        for leg in &self.legs {
            for (tick, start) in leg.ticks_with_starts(intact) {
                // A segment that directly follows another starts with the previous segment's last tick.
                if previous.is_some_and(|previous| previous.tip == tick.tip) {
                    continue;
                }
                if start.is_none() {
                    damaged_until = Some(tick.at);
                    continue;
                }
                let is_damage = damaged_until.take().is_some();
                let has_gap = |previous: &Tick| tick == leg.first || tick.at.0.saturating_sub(previous.at.0) > pause_ms;
                if let Some(previous) = previous.replace(tick).filter(|previous| is_damage || has_gap(previous)) {
                    gaps.drain(..gaps.len().saturating_sub(GAPS_MAX - 1));
                    gaps.push(Gap { from: previous.at, to: tick.at, is_damage });
                }
                visit(&tick);
            }
        }
        gaps.extend(previous.zip(damaged_until).map(|(previous, to)| Gap { from: previous.at, to, is_damage: true }));
        gaps
    }
}
