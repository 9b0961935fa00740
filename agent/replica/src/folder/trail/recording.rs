//! Keeps the log of each change set that is applied, and lets legs go when their time is over.
//!
//! All of it is decided by the dates of the ticks. So copies agree, and the trail of a dead primary stays.

use std::time::UNIX_EPOCH;

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::model::HoldReason;

use super::{Leg, Tick, Trail, leg, record_cut};
use crate::folder::layout::APPLYING;
use crate::folder::manifest::PointEntry;
use crate::folder::store::ReplicaStore;

/// Into how many legs the time of `rewind` is cut at most. Each base makes the chains one file deeper.
const LEGS: u64 = 8;
/// The most legs, with those that gaps begin.
const LEGS_MAX: usize = 12;
/// A clock that goes back by less stands still instead. By more, it begins a leg, so that the dates of each are in order.
const CLOCK_SLACK_MS: u64 = 60_000;
/// A pause ages the trail by at most this part of `rewind`: it may be a clock that has jumped ahead.
const PAUSE_PART: u64 = 4;
/// A longer pause begins a leg, if it is also longer than this.
const LONG_PAUSE_MS: u64 = 3_600_000;

/// How many of the oldest `legs` are older than `rewind_ms`, by the time that the later ones cover.
fn expired(legs: &[Leg], rewind_ms: u64) -> usize {
    let mut age: u64 = 0;
    for (older, pair) in legs.windows(2).enumerate().rev() {
        let pause = pair[1].first.at.0.saturating_sub(pair[0].last.at.0);
        let counted = if is_long(pause, rewind_ms) { rewind_ms / PAUSE_PART } else { pause };
        age = age.saturating_add(counted).saturating_add(pair[1].last.at.0.saturating_sub(pair[1].first.at.0));
        if age >= rewind_ms {
            return older + 1;
        }
    }
    0
}

fn is_long(pause_ms: u64, rewind_ms: u64) -> bool {
    pause_ms > LONG_PAUSE_MS.max(rewind_ms / PAUSE_PART)
}

impl ReplicaStore {
    /// The change set that makes `tip` began to arrive `at`.
    pub fn date(&mut self, tip: Tip, at: UnixMillis) {
        self.dated = Some((tip, at));
    }

    /// That date, as long as this process knows it.
    pub fn date_of(&self, tip: Tip) -> Option<UnixMillis> {
        self.dated.filter(|(dated, _)| *dated == tip).map(|(_, at)| at)
    }

    /// Its trail.
    pub fn trail(&self) -> Trail {
        Trail::of(self.folder())
    }

    /// Whether the log of `set` alone makes its point of the newest one. The content of an added disk comes beside it.
    pub(in crate::folder) fn is_all_in_log(&self, set: &ChangeSet) -> bool {
        let has_disks = |newest: &PointEntry| set.disks.iter().all(|(disk, _)| newest.disk(&disk.target).is_some());
        !self.manifest.doubted && self.last_part().is_none() && self.manifest.newest().is_some_and(has_disks)
    }

    /// Adds the point of `set`, which has just been listed and changed `bytes` of the point `before`. A failure only leaves
    /// a gap: the point matters more. Repeating it is harmless.
    pub(in crate::folder) fn record_tick(&mut self, set: &ChangeSet, before: Option<Tip>, bytes: u64) {
        if self.shared.rewind().is_none_or(|rewind| rewind.is_zero()) && !self.shared.has_trail() {
            return;
        }
        // After a crash the log tells when it was complete.
        let written = || {
            let time = std::fs::metadata(self.layout().path(APPLYING)).ok()?.modified().ok()?;
            time.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok().map(UnixMillis)
        };
        let Some(at) = self.date_of(set.tip).or_else(written) else { return };
        let ChangeSet { tip, taken_at, consistency, stays, .. } = *set;
        let tick = Tick { tip, at, taken_at, consistency, bytes, log_bytes: 0, stored: 0 };
        if let Err(refusal) = self.extend_trail(tick, before, stays) {
            tracing::warn!(vm = %self.manifest.vm, %refusal, "failed to record a rewind point, which leaves a gap in the rewind journal; replication continues");
            record_cut(self.folder(), at);
        }
        self.reconcile_trail();
    }

    fn extend_trail(&self, mut tick: Tick, before: Option<Tip>, stays: bool) -> Result<(), Refusal> {
        let rewind_ms = self.shared.rewind().map_or(u64::MAX, |rewind| rewind.as_millis() as u64);
        if rewind_ms == 0 {
            return self.trail().remove();
        }
        let mut legs = self.trail().legs;
        // They may be the clean history, so the ticks of the failed-over VM do not age them.
        legs.retain(|leg| !self.shared.is_held_for(leg.base, |reason| reason == HoldReason::BeforeFailover));
        let goes_on = |leg: &&mut Leg| {
            let has_gone_back = leg.last.at.0 > tick.at.0.saturating_add(CLOCK_SLACK_MS);
            let has_jumped = is_long(tick.at.0.saturating_sub(leg.last.at.0), rewind_ms);
            (Some(leg.last.tip) == before && !has_gone_back && !has_jumped) || leg.last.tip == tick.tip
        };
        let mut is_base = true;
        if let Some(leg) = legs.last_mut().filter(goes_on) {
            tick.at = tick.at.max(leg.last.at);
            if leg.last.tip != tick.tip {
                leg.append(tick, &self.layout().path(APPLYING))?;
            }
            // A point that stays anyhow is worth waiting for.
            is_base = tick.at.0 - leg.first.at.0 >= rewind_ms / LEGS * if stays { 1 } else { 2 };
        }
        if is_base && legs.last().is_none_or(|leg| leg.base != tick.tip.sequence) {
            legs.push(Leg::begin(self.folder(), tick)?);
        }
        legs.drain(..expired(&legs, rewind_ms)).try_for_each(|leg| leg.remove())?;
        // The shortest: a primary that makes gap after gap then loses only the legs between them.
        let ended = legs.iter().rev().skip(1).filter(|_| legs.len() > LEGS_MAX);
        let shortest = ended.min_by_key(|leg| leg.last.at.0.saturating_sub(leg.first.at.0));
        shortest.map_or(Ok(()), |leg| leg.give_way(tick.at))
    }

    /// Retains the bases of the legs, and removes legs that have none any more.
    pub(in crate::folder) fn reconcile_trail(&self) {
        let Trail { legs, remains, .. } = self.trail();
        let (bases, lost): (Vec<u64>, _) =
            legs.iter().map(|leg| leg.base).partition(|base| self.manifest.point(*base).is_some());
        self.shared.set_trail_bases(bases);
        lost.iter().chain(&remains).for_each(|base| leg::clear_remains(self.folder(), *base));
    }
}
