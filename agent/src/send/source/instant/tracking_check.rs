//! The weekly check of change tracking.
//!
//! If a dirty bitmap misses a write, recovery points are wrong even though their root hashes verify. To detect this
//! without delaying replication, each cycle reads one slice of the disks in addition to the dirty blocks. A cycle
//! that finds a missed write makes no point, and resyncs that disk as if its bitmap were lost.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, UnixMillis, VmId};
use landfall_proto::model::DiskSpec;
use landfall_proto::seam::Time;
use landfall_replica::image::durable;
use parking_lot::Mutex;

/// The time between the starts of two checks.
const CHECK_INTERVAL_MS: u64 = 7 * 24 * 3600 * 1000;
/// The file that stores when the last check started (Unix milliseconds) and, during a check, its disk and offset.
const FILE: &str = "tracking-checked";
/// The read rate of all checks on a host together, about 2 TiB in three days.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// The minimum that the VMs share in each cycle, so that a short interval does not multiply the cycles of a check.
const SHARED_BYTES_MIN: u64 = 64 << 20;
/// The minimum and maximum size of a slice, which is a multiple of the minimum. Reading one delays a migration by at
/// most about ten seconds.
const SLICE_BYTES: Range<u64> = 1 << 20..2 << 30;

/// Divides a host's read rate among the VMs that are being checked. Clones share the same state.
#[derive(Clone, Debug, Default)]
pub struct CheckBudget {
    /// When the share of each VM expires, so that a finished, paused or migrated VM need not return it.
    shares: Arc<Mutex<BTreeMap<VmId, Time>>>,
}

impl CheckBudget {
    /// Renews the share of `vm`, and returns the bytes that it may check in a cycle of `interval`.
    pub(super) fn take(&self, vm: VmId, interval: Duration, now: Time) -> u64 {
        let mut shares = self.shares.lock();
        shares.retain(|_, expires_at| *expires_at > now);
        shares.insert(vm, now.after(interval * 2));
        let bytes = (interval.as_secs() * BYTES_PER_SECOND).max(SHARED_BYTES_MIN) / shares.len() as u64;
        (bytes - bytes % SLICE_BYTES.start).clamp(SLICE_BYTES.start, SLICE_BYTES.end)
    }
}

/// The progress of the tracking check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CheckCursor {
    started_at: UnixMillis,
    /// The disk and offset to check next, or `None` between checks.
    position: Option<(DiskTarget, u64)>,
}

/// The disk range that one cycle checks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckSlice {
    /// The disk to read.
    pub disk: DiskTarget,
    /// The byte range to read.
    pub range: Range<u64>,
    /// The cursor to save once this slice has been checked.
    pub(super) next_cursor: CheckCursor,
}

impl CheckCursor {
    /// Loads the cursor from `folder`. If there is none, schedules the first check a week from `now`. Performs blocking
    /// I/O.
    pub(crate) fn load(folder: &Path, now: UnixMillis) -> Result<Self, Refusal> {
        let text = std::fs::read_to_string(folder.join(FILE)).unwrap_or_default();
        let mut words = text.split_whitespace();
        let Some(began) = words.next().and_then(|word| word.parse().ok()) else {
            let first = Self { started_at: now, position: None };
            return first.save(folder).map(|()| first);
        };
        let position =
            words.next().and_then(|disk| disk.parse().ok()).zip(words.next().and_then(|offset| offset.parse().ok()));
        Ok(Self { started_at: UnixMillis(began), position })
    }

    /// Saves the cursor durably in `folder`. Performs blocking I/O.
    pub(crate) fn save(&self, folder: &Path) -> Result<(), Refusal> {
        let position = self.position.as_ref().map(|(disk, offset)| format!(" {disk} {offset}")).unwrap_or_default();
        durable::replace(&folder.join(FILE), format!("{}{position}", self.started_at.0).as_bytes())
    }

    pub(super) fn is_in_progress(&self) -> bool {
        self.position.is_some()
    }

    /// Returns true if a check is in progress or should start.
    pub(super) fn is_due(&self, now: UnixMillis) -> bool {
        self.is_in_progress() || now.0.saturating_sub(self.started_at.0) >= CHECK_INTERVAL_MS
    }

    /// Returns the next slice of up to `length` bytes, if a check is due. `disks` are the tracked disks, sorted by
    /// target.
    pub(crate) fn next_slice(&self, disks: &[&DiskSpec], length: u64, now: UnixMillis) -> Option<CheckSlice> {
        let first = &disks.first()?.target;
        let (started_at, target, offset) = match &self.position {
            Some((target, offset)) => (self.started_at, target, *offset),
            None if self.is_due(now) => (now, first, 0),
            None => return None,
        };
        let mut remaining = disks.iter().filter(|disk| disk.target >= *target);
        let Some(disk) = remaining.next() else {
            // The cursor's disk was removed and no other follows it, so finish the check.
            return Some(CheckSlice {
                disk: first.clone(),
                range: 0..0,
                next_cursor: Self { started_at, position: None },
            });
        };
        let start = if disk.target == *target { offset.min(disk.bytes) } else { 0 };
        let end = (start + length).min(disk.bytes);
        let position = match end < disk.bytes {
            true => Some((disk.target.clone(), end)),
            false => remaining.next().map(|next| (next.target.clone(), 0)),
        };
        Some(CheckSlice { disk: disk.target.clone(), range: start..end, next_cursor: Self { started_at, position } })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn change_tracking_verification_splits_one_read_rate_limit_among_the_vms_of_a_host() {
        let budget = CheckBudget::default();
        let take = |number: u128, seconds: u64| {
            let now = Time(Duration::from_secs(seconds));
            budget.take(VmId(uuid::Uuid::from_u128(number)), Duration::from_secs(30), now)
        };
        let cycle = |vms: u128, seconds: u64| (0..vms).map(|number| take(number, seconds)).collect::<Vec<_>>();
        assert_eq!(cycle(1, 0), [240 * MIB]);
        cycle(10, 30);
        assert_eq!(cycle(10, 60), [24 * MIB; 10]);
        assert_eq!(cycle(1, 120), [240 * MIB], "the other checks have ended");
        assert_eq!(cycle(300, 150).last(), Some(&MIB), "every check makes progress");
    }

    #[test]
    fn change_tracking_verification_covers_every_disk_weekly_and_resumes_after_restart() {
        let disk = |target: &str, bytes| DiskSpec { target: target.parse().unwrap(), bytes };
        let (vda, vdb, folder) = (disk("vda", 500 * MIB), disk("vdb", 70_000), tempfile::tempdir().unwrap());
        let cycle = |disks: &[&DiskSpec], now| {
            let cursor = CheckCursor::load(folder.path(), UnixMillis(now)).unwrap();
            let slice = cursor.next_slice(disks, 240 * MIB, UnixMillis(now))?;
            slice.next_cursor.save(folder.path()).unwrap();
            Some((slice.disk.to_string(), slice.range))
        };
        let all = |now| std::iter::from_fn(|| cycle(&[&vda, &vdb], now)).collect::<Vec<_>>();
        assert_eq!((all(5), all(CHECK_INTERVAL_MS + 4)), (vec![], vec![]));
        let whole = [("vda", 0..240 * MIB), ("vda", 240 * MIB..480 * MIB), ("vda", 480 * MIB..500 * MIB)];
        let whole: Vec<_> = whole.into_iter().chain([("vdb", 0..70_000)]).map(|(at, of)| (at.to_owned(), of)).collect();
        assert_eq!((all(CHECK_INTERVAL_MS + 5), all(2 * CHECK_INTERVAL_MS + 4)), (whole.clone(), vec![]));

        // The disk of the cursor is removed.
        assert_eq!(cycle(&[&vda, &vdb], 3 * CHECK_INTERVAL_MS).as_ref(), whole.first());
        assert_eq!(cycle(&[&vdb], 3 * CHECK_INTERVAL_MS).as_ref(), whole.last());
        assert_eq!(all(3 * CHECK_INTERVAL_MS), []);
    }
}
