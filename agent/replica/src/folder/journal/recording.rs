//! Adds each applied change set to the rewind journal, and deletes expired segments.
//!
//! Only newer rewind points age the older ones, so the journal of a dead primary does not expire. A jump of the clock
//! between two rewind points ages nothing.

use std::time::UNIX_EPOCH;

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::model::HoldReason;

use super::{Journal, RewindPoint, Segment, record_truncation, segment};
use crate::folder::core::Core;
use crate::folder::layout::APPLYING;
use crate::folder::manifest::PointEntry;
use crate::folder::open_check::list_folder;

/// Maximum number of segments into which the `rewind` window is divided. Each adds one file to the chains.
const SEGMENTS_PER_WINDOW: u64 = 8;
/// Maximum number of segments, including those started by gaps.
const SEGMENTS_MAX: usize = 12;
/// If the clock goes back by at most this much, the previous timestamp is reused. A larger step starts a new segment,
/// so that timestamps within each segment are ordered.
const CLOCK_SLACK_MS: u64 = 60_000;
/// For expiry, a long pause between rewind points counts as only `rewind` divided by this number, so that an outage
/// does not expire the whole journal.
const PAUSE_DIVISOR: u64 = 4;
/// Minimum length of a long pause, which starts a new segment.
const LONG_PAUSE_MS: u64 = 3_600_000;
/// Minimum length of a pause that starts a new segment if it ends after the retention time. That time follows smaller
/// steps.
const JUMP_MIN_MS: u64 = 15 * 60_000;

/// Returns how many of the oldest `segments` have expired, because the later ones already cover `rewind_ms`. `now` is
/// the retention time.
fn count_expired(segments: &[Segment], rewind_ms: u64, now: UnixMillis) -> usize {
    let mut age: u64 = 0;
    for (older, pair) in segments.windows(2).enumerate().rev() {
        let pause = pair[1].first.at.0.saturating_sub(pair[0].last.at.0);
        let mut later_times = segments[older + 2..].iter().map(|segment| segment.first.at).chain([now]);
        let ends_in_future = later_times.any(|later| is_after(pair[1].first.at, later));
        let starts_in_past = segments[..older].iter().any(|earlier| is_after(earlier.last.at, pair[0].last.at));
        let counted = match is_long_pause(pause, rewind_ms) {
            _ if ends_in_future || starts_in_past => 0,
            true => rewind_ms / PAUSE_DIVISOR,
            false => pause,
        };
        age = age.saturating_add(counted).saturating_add(pair[1].last.at.0.saturating_sub(pair[1].first.at.0));
        if age >= rewind_ms {
            return older + 1;
        }
    }
    0
}

fn is_after(time: UnixMillis, other: UnixMillis) -> bool {
    time.0 > other.0.saturating_add(CLOCK_SLACK_MS)
}

fn is_long_pause(pause_ms: u64, rewind_ms: u64) -> bool {
    pause_ms > LONG_PAUSE_MS.max(rewind_ms / PAUSE_DIVISOR)
}

/// Records a store's change sets in its rewind journal.
#[derive(Debug, Default)]
pub(in crate::folder) struct Recorder {
    /// When the current change set started to arrive.
    pub(in crate::folder) arrival: Option<(Tip, UnixMillis)>,
}

impl Recorder {
    pub(in crate::folder) fn date_of(&self, tip: Tip) -> Option<UnixMillis> {
        self.arrival.filter(|(dated, _)| *dated == tip).map(|(_, at)| at)
    }

    /// Adds a rewind point for the newly listed `set`, which changed `bytes` of the point `before`. Idempotent. A
    /// failure only leaves a gap in the journal, and the change set is still applied.
    pub(in crate::folder) fn record_rewind_point(&self, core: &Core, set: &ChangeSet, before: Option<Tip>, bytes: u64) {
        if core.shared.rewind().is_none_or(|rewind| rewind.is_zero()) && !core.shared.has_journal() {
            return;
        }
        // After a crash, fall back to the log's modification time.
        let log_mtime = || {
            let time = std::fs::metadata(core.layout().path(APPLYING)).ok()?.modified().ok()?;
            time.duration_since(UNIX_EPOCH).ok()?.as_millis().try_into().ok().map(UnixMillis)
        };
        let Some(at) = self.date_of(set.tip).or_else(log_mtime) else { return };
        let ChangeSet { tip, taken_at, consistency, stays, .. } = *set;
        let point = RewindPoint { tip, at, taken_at, consistency, bytes, log_bytes: 0, cumulative_bytes: 0 };
        if let Err(refusal) = append_to_journal(core, point, before, stays) {
            tracing::warn!(vm = %core.manifest.vm, %refusal, "failed to record a rewind point, which leaves a gap in the rewind journal; replication continues");
            record_truncation(core.folder(), at);
        }
        if let Err(refusal) = reconcile_journal(core) {
            tracing::warn!(vm = %core.manifest.vm, %refusal, "failed to list the segments of the rewind journal");
        }
    }
}

/// Returns true if the log of `set` alone turns the newest point into the new point. This is false if, for example,
/// the data of an added disk was sent separately.
pub(in crate::folder) fn is_log_sufficient(core: &Core, set: &ChangeSet) -> bool {
    let has_disks = |newest: &PointEntry| {
        set.disks.iter().all(|(disk, _)| newest.disk(&disk.target).is_some_and(|old| old.bytes <= disk.bytes))
    };
    !core.manifest.doubted && core.last_part().is_none() && core.manifest.newest().is_some_and(has_disks)
}

fn append_to_journal(core: &Core, mut point: RewindPoint, before: Option<Tip>, stays: bool) -> Result<(), Refusal> {
    let rewind_ms = core.shared.rewind().map_or(u64::MAX, |rewind| rewind.as_millis() as u64);
    if rewind_ms == 0 {
        return Journal::of(core.folder())?.remove();
    }
    let mut segments = Journal::of(core.folder())?.segments;
    // Segments from before a failover may be the only clean history, so newer rewind points do not age them.
    segments.retain(|segment| !core.shared.is_held_for(segment.base, |reason| reason == HoldReason::BeforeFailover));
    let now = core.shared.retention_time();
    let can_extend = |segment: &&mut Segment| {
        let (has_gone_back, pause) =
            (is_after(segment.last.at, point.at), point.at.0.saturating_sub(segment.last.at.0));
        let has_jumped = is_long_pause(pause, rewind_ms) || (pause > JUMP_MIN_MS && is_after(point.at, now));
        (Some(segment.last.tip) == before && !has_gone_back && !has_jumped) || segment.last.tip == point.tip
    };
    let mut starts_segment = true;
    if let Some(segment) = segments.last_mut().filter(can_extend) {
        point.at = point.at.max(segment.last.at);
        if segment.last.tip != point.tip {
            segment.append(point, &core.layout().path(APPLYING))?;
        }
        // Prefer to start a segment at a point that retention keeps anyway, and wait up to twice as long for one.
        starts_segment = point.at.0 - segment.first.at.0 >= rewind_ms / SEGMENTS_PER_WINDOW * if stays { 1 } else { 2 };
    }
    if starts_segment && segments.last().is_none_or(|segment| segment.base != point.tip.sequence) {
        segments.push(Segment::create(core.folder(), point)?);
    }
    segments.drain(..count_expired(&segments, rewind_ms, now)).try_for_each(|segment| segment.remove())?;
    // Prune the shortest segment, so that a primary with repeated gaps loses only the segments between those gaps.
    let ended = segments.iter().rev().skip(1).filter(|_| segments.len() > SEGMENTS_MAX);
    let shortest = ended.min_by_key(|segment| segment.last.at.0.saturating_sub(segment.first.at.0));
    shortest.map_or(Ok(()), |segment| segment.give_way(point.at))
}

/// Retains the base point of each segment, and deletes segments whose base is no longer listed.
///
/// A read error releases no base point: once that has expired, its whole segment is lost.
pub(in crate::folder) fn reconcile_journal(core: &Core) -> Result<(), Refusal> {
    let Journal { segments, leftovers, unreadable, .. } =
        Journal::from_names(core.folder(), list_folder(core.layout())?);
    let (bases, lost): (Vec<u64>, _) = segments
        .iter()
        .map(|segment| segment.base)
        .chain(unreadable)
        .partition(|base| core.manifest.point(*base).is_some());
    core.shared.set_journal_bases(bases);
    lost.iter().chain(&leftovers).for_each(|base| segment::remove_leftovers(core.folder(), *base));
    Ok(())
}
