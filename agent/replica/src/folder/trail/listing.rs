//! Which ticks of a trail can be made, and where it has gaps. Memory does not grow with their number.

use landfall_proto::id::UnixMillis;
use landfall_proto::message::data::Tip;
use landfall_proto::message::rewind::{Gap, ROWS_MAX, TickRow, TrailFigures, Window};

use super::tick::RECORD_BYTES;
use super::{Leg, Tick, Trail};

/// The most gaps that are shown.
const GAPS_MAX: usize = 100;

impl Leg {
    /// Each tick, with the newest of the `sound` points from which its logs lead to it; `None` behind a damaged one.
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
    /// The newest tick that had arrived by `time`, and that can be made of the `sound` points.
    pub fn before(&self, time: UnixMillis, sound: &[Tip]) -> Option<Tick> {
        let is_it = |(tick, start): &(Tick, Option<Tip>)| tick.at <= time && start.is_some();
        let mut legs = self.legs.iter().rev().filter(|leg| leg.first.at <= time);
        legs.find_map(|leg| leg.with_starts(sound).filter(is_it).last()).map(|(tick, _)| tick)
    }

    /// What it holds. More than `pause_ms` without a tick are a gap.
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

    /// Hands each tick that can be made to `each`, and returns the newest gaps between them.
    fn walk(&self, sound: &[Tip], pause_ms: u64, mut each: impl FnMut(&Tick)) -> Vec<Gap> {
        let (mut gaps, mut before, mut damaged_until) = (Vec::new(), None::<Tick>, None);
        for leg in &self.legs {
            for (tick, start) in leg.with_starts(sound) {
                // A leg that follows another without a gap begins with that one's last tick.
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
