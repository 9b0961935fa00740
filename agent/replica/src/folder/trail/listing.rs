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

struct Dated {
    tick: Tick,
    /// Whether no earlier tick has a later timestamp.
    is_in_order: bool,
    can_be_made: bool,
}

impl Leg {
    /// Pairs each tick with the newest `intact` point from which it can be replayed, or `None` if damage prevents that.
    pub(super) fn with_starts<'a>(&self, sound: &'a [Tip]) -> impl Iterator<Item = (Tick, Option<Tip>)> + use<'a> {
        let (damaged, mut start) = (self.damaged(), None);
        self.ticks().filter_map(move |tick| {
            start = match tick {
                Some(tick) if sound.contains(&tick.tip) => Some(tick.tip),
                Some(tick) if !damaged.contains(&tick.tip.sequence) => start,
                _ => None,
            };
            Some((tick?, start))
        })
    }
}

impl Trail {
    /// Returns the ticks in sequence order, each with its status.
    fn dated<'a>(&'a self, sound: &'a [Tip]) -> impl Iterator<Item = Dated> + 'a {
        let mut latest = UnixMillis(0);
        self.legs.iter().flat_map(|leg| leg.with_starts(sound)).map(move |(tick, start)| {
            let is_in_order = tick.at >= latest;
            if !is_far_ahead(tick.at, tick.taken_at) {
                latest = latest.max(tick.at);
            }
            Dated { tick, is_in_order, can_be_made: start.is_some() }
        })
    }

    /// Returns the newest tick received by `time` that can be replayed from an `intact` point and whose sequence number
    /// passes `filter`. Skips ticks received while the clock was set back, since their time is unknown.
    pub fn before(&self, time: UnixMillis, sound: &[Tip], counts: impl Fn(u64) -> bool) -> Option<Tick> {
        let usable = self.dated(sound).filter(|one| one.is_in_order && one.can_be_made).map(|one| one.tick);
        usable.filter(|tick| tick.at <= time && counts(tick.tip.sequence)).last()
    }

    /// Returns true if `time` is ambiguous because the clock was set back. Ticks are at most `pause_ms` apart.
    pub fn has_shown_twice(&self, time: UnixMillis, pause_ms: u64) -> bool {
        let is_just_before = |tick: Tick| (time.0.saturating_sub(pause_ms)..=time.0).contains(&tick.at.0);
        let last_near = self.dated(&[]).filter(|one| is_just_before(one.tick)).last();
        last_near.is_some_and(|one| !one.is_in_order)
    }

    /// Returns the journal's statistics. More than `pause_ms` without a tick counts as a gap.
    pub fn figures(&self, window: Window, sound: &[Tip], pause_ms: u64) -> TrailFigures {
        let stored_bytes = self
            .legs
            .iter()
            .map(|leg| leg.last.stored.saturating_add(leg.records * RECORD_BYTES as u64))
            .fold(0, u64::saturating_add);
        let mut figures = TrailFigures { stored_bytes, ..TrailFigures::default() };
        let is_shown = |tick: &Tick| window.rows > 0 && (window.from..=window.to).contains(&tick.at);
        let mut shown = 0_u64;
        figures.gaps = self.walk(sound, pause_ms, |tick| {
            figures.span = Some((figures.span.map_or(tick.at, |(first, _)| first), tick.at));
            figures.ticks += 1;
            shown += u64::from(is_shown(tick));
        });
        if shown > 0 {
            let ticks_a_row = shown.div_ceil(window.rows.min(ROWS_MAX).into());
            self.walk(sound, pause_ms, |tick| {
                if is_shown(tick) {
                    let open = figures.rows.pop_if(|row| row.ticks < ticks_a_row);
                    let (ticks, bytes) =
                        open.map_or((1, tick.bytes), |row| (row.ticks + 1, row.bytes.saturating_add(tick.bytes)));
                    figures.rows.push(TickRow { sequence: tick.tip.sequence, at: tick.at, ticks, bytes });
                }
            });
        }
        figures
    }

    /// Calls `visit` for each tick that can be replayed, and returns the most recent gaps between them.
    fn walk(&self, sound: &[Tip], pause_ms: u64, mut each: impl FnMut(&Tick)) -> Vec<Gap> {
        let (mut gaps, mut before, mut damaged_until) = (Vec::new(), None::<Tick>, None);
        for leg in &self.legs {
            for (tick, start) in leg.with_starts(sound) {
                // A segment that directly follows another starts with the previous segment's last tick.
                if before.is_some_and(|before| before.tip == tick.tip) {
                    continue;
                }
                if start.is_none() {
                    damaged_until = Some(tick.at);
                    continue;
                }
                let is_damage = damaged_until.take().is_some();
                let is_apart = |before: &Tick| tick == leg.first || tick.at.0.saturating_sub(before.at.0) > pause_ms;
                if let Some(before) = before.replace(tick).filter(|before| is_damage || is_apart(before)) {
                    gaps.drain(..gaps.len().saturating_sub(GAPS_MAX - 1));
                    gaps.push(Gap { from: before.at, to: tick.at, is_damage });
                }
                each(&tick);
            }
        }
        gaps.extend(before.zip(damaged_until).map(|(before, to)| Gap { from: before.at, to, is_damage: true }));
        gaps
    }
}
