//! A sender's persistent record of acknowledged recovery points and of each disk's last scan.
//!
//! Losing the record causes a resync, never a full copy.

use std::path::{Path, PathBuf};

use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::data::{POINTS_TOLD, Tip};
use landfall_proto::{Refusal, codec};
use landfall_replica::image::{LastScan, durable};
use serde::{Deserialize, Serialize};

use crate::codes;

/// The magic bytes of a checksummed record. Files from the first release start with a small encoding level instead.
const MAGIC: &[u8] = b"LFSR2\n";
/// The length of the BLAKE3 checksum, which covers the rest of the file.
const CHECKSUM_BYTES: usize = 32;

/// The record of one VM's sender.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SenderRecord {
    /// When replication was enabled. Identifies the relationship to which the points belong.
    pub relationship: UnixMillis,
    /// Points that were acknowledged to this sender, oldest first.
    pub points: Vec<Point>,
    /// Points from earlier senders, as listed by the replica host, oldest first.
    pub told: Vec<Point>,
    /// The newest acknowledged content, with the root of each disk: the indexes are named after these roots.
    pub acknowledged: Option<PointContent>,
    /// The last scan of each disk, used to skip unchanged disks.
    pub scans: Vec<(DiskTarget, LastScan)>,
}

/// The root hashes that identify a recovery point's content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointContent {
    /// The point's sequence number and overall root hash.
    pub tip: Tip,
    /// The root hash of each disk.
    pub disks: Vec<(DiskTarget, Root)>,
}

impl SenderRecord {
    /// Loads the record in `folder`, and returns whether `relationship` is new. An unreadable record is treated as
    /// empty.
    ///
    /// A record from an earlier relationship keeps only its description of the disks, so that nothing waits for or
    /// requests that relationship's points.
    pub fn load(folder: &Path, relationship: UnixMillis) -> (Self, bool) {
        let mut record = Self::read(folder).unwrap_or_default();
        let is_new = record.relationship != relationship;
        if is_new {
            record.points.clear();
            record.told.clear();
            record.relationship = relationship;
        }
        (record, is_new)
    }

    /// Reads the record in `folder` unchanged, or returns `None` if it is unreadable. Performs blocking I/O.
    pub(crate) fn read(folder: &Path) -> Option<Self> {
        Self::decode(&std::fs::read(record_path(folder)).ok()?)
    }

    /// Decodes a record file, or returns `None` if it is damaged. Files from the first release have no checksum.
    fn decode(bytes: &[u8]) -> Option<Self> {
        let Some(rest) = bytes.strip_prefix(MAGIC) else { return codec::decode(bytes).ok() };
        let (checksum, body) = rest.split_first_chunk::<CHECKSUM_BYTES>()?;
        if blake3::hash(body) != *checksum {
            tracing::warn!("a VM's saved replication state is damaged; the VM will be resynced");
            return None;
        }
        codec::decode(body).ok()
    }

    /// Saves the record durably. Performs blocking I/O.
    pub fn save(&self, folder: &Path) -> Result<(), Refusal> {
        let body = codec::encode(self).map_err(|error| {
            Refusal::new(
                landfall_proto::Class::Failed,
                codes::RECORD,
                format!("cannot save the VM's replication state: {error}"),
            )
            .remedy("see `journalctl -u landfall` on the VM's host for details")
        })?;
        durable::replace(&record_path(folder), &[MAGIC, blake3::hash(&body).as_bytes(), &body].concat())
    }

    /// Records an acknowledged point that was built on `base`. A confirmed point also covers the unconfirmed points
    /// before it.
    pub fn acknowledge(&mut self, point: Point, base: Option<Tip>, content: PointContent) {
        self.points.retain(|earlier| earlier.sequence < point.sequence);
        let previous = self.points.last().map(|last| Tip { sequence: last.sequence, root: last.root });
        if point.state != PointState::Unconfirmed && base.is_some() && base == previous {
            for earlier in self.points.iter_mut().filter(|earlier| earlier.state == PointState::Unconfirmed) {
                earlier.state = point.state;
            }
        }
        if point.state != PointState::Unconfirmed {
            // Points that are not retained are merged into the new point, and can no longer be listed or requested.
            self.points.retain(|earlier| earlier.stays);
            self.told.retain(|earlier| earlier.stays || earlier.sequence > point.sequence);
        }
        self.points.push(point);
        retain_newest(&mut self.points);
        self.acknowledged = Some(content);
    }

    /// Merges the points that the replica host lists into the record. Returns true if anything changed.
    ///
    /// A known point is never replaced by different content with the same number. For matching content, the host's list
    /// of copies wins, unless the host reports the point as unreachable, which is only its local view.
    pub fn merge_listed(&mut self, listed: &[Point]) -> bool {
        let before = (self.points.clone(), self.told.clone());
        for point in listed {
            match self.points.iter_mut().chain(&mut self.told).find(|existing| existing.sequence == point.sequence) {
                Some(existing) if existing.root == point.root && point.state == PointState::Listed => {
                    existing.copies.clone_from(&point.copies);
                    existing.stays = point.stays;
                }
                Some(_) => {}
                None => self.told.push(point.clone()),
            }
        }
        self.told.sort_by_key(|point| point.sequence);
        retain_newest(&mut self.told);
        before != (self.points.clone(), self.told.clone())
    }

    /// Returns the most recent points known from any sender, oldest first.
    pub fn known_points(&self) -> Vec<Point> {
        let mut points: Vec<Point> = self.points.iter().chain(&self.told).cloned().collect();
        points.sort_by_key(|point| point.sequence);
        retain_newest(&mut points);
        points
    }

    /// Returns when point `sequence` was captured. If unknown, returns an earlier time, so as not to understate data
    /// loss.
    pub(crate) fn taken_at(&self, sequence: u64) -> UnixMillis {
        let nearest = self.known_points().into_iter().rfind(|point| point.sequence <= sequence);
        nearest.map_or(self.relationship, |point| point.taken_at)
    }

    /// Returns the newest confirmed point, and the newest unconfirmed point after it.
    pub fn newest_points(&self) -> (Option<&Point>, Option<&Point>) {
        let is_confirmed = |point: &&Point| point.state != PointState::Unconfirmed;
        (self.points.iter().rfind(is_confirmed), self.points.last().filter(|point| !is_confirmed(point)))
    }

    /// Returns the highest known sequence number, or 0.
    pub fn last_sequence(&self) -> u64 {
        self.points.iter().chain(&self.told).map(|point| point.sequence).max().unwrap_or(0)
    }

    /// Returns the last recorded scan of `disk`.
    pub fn last_scan(&self, disk: &DiskTarget) -> Option<&LastScan> {
        self.scans.iter().find(|(target, _)| target == disk).map(|(_, scan)| scan)
    }
}

/// Truncates `points` to the most that a replica can retain. No node lists older points.
fn retain_newest(points: &mut Vec<Point>) {
    points.drain(..points.len().saturating_sub(POINTS_TOLD));
}

fn record_path(folder: &Path) -> PathBuf {
    folder.join("record")
}

#[cfg(test)]
mod tests {
    use landfall_proto::message::control::Consistency;

    use super::*;

    fn point(sequence: u64, root: u8, at: &str) -> Point {
        Point {
            sequence,
            taken_at: UnixMillis(5),
            consistency: Consistency::Crash,
            bytes: 4096,
            root: Root([root; 32]),
            copies: vec![at.parse().unwrap()],
            state: PointState::Listed,
            stays: true,
            verified_at: None,
            is_uncompared: Default::default(),
        }
    }

    fn acknowledge(record: &mut SenderRecord, point: Point) {
        let tip = Tip { sequence: point.sequence, root: point.root };
        record.acknowledge(point, None, PointContent { tip, disks: vec![("vda".parse().unwrap(), Root([2; 32]))] });
    }

    #[test]
    fn estimated_timestamp_of_unknown_recovery_point_is_never_later_than_the_real_one() {
        let taken = |sequence| Point { taken_at: UnixMillis(sequence * 100), ..point(sequence, 1, "r1") };
        let mut record = SenderRecord { relationship: UnixMillis(50), ..SenderRecord::default() };
        record.merge_listed(&[taken(2)]);
        [4, 7].into_iter().for_each(|sequence| acknowledge(&mut record, taken(sequence)));
        assert_eq!([1, 2, 4, 6, 7, 8].map(|sequence| record.taken_at(sequence).0), [50, 200, 400, 400, 700, 700]);
    }

    #[test]
    fn unconfirmed_recovery_point_becomes_confirmed_once_a_confirmed_one_builds_on_it() {
        let tip = |sequence| Tip { sequence, root: Root([sequence as u8; 32]) };
        let known = |sequence| PointContent { tip: tip(sequence), disks: Vec::new() };
        let unsure = |sequence| Point { state: PointState::Unconfirmed, ..point(sequence, sequence as u8, "r1") };
        let shown = |record: &SenderRecord| {
            let (newest, unconfirmed) = record.newest_points();
            (newest.map(|point| point.sequence), unconfirmed.map(|point| point.sequence))
        };
        let mut record = SenderRecord::default();
        record.acknowledge(point(1, 1, "r1"), None, known(1));
        record.acknowledge(unsure(2), Some(tip(1)), known(2));
        record.acknowledge(unsure(3), Some(tip(2)), known(3));
        assert_eq!(shown(&record), (Some(1), Some(3)));
        let mut covered = record.clone();
        covered.acknowledge(point(4, 4, "r1"), Some(tip(3)), known(4));
        assert_eq!(shown(&covered), (Some(4), None));
        assert!(covered.points.iter().all(|point| point.state == PointState::Listed));
        // Another node received it meanwhile: what the first one took counts for nothing there.
        record.acknowledge(point(4, 4, "r2"), Some(tip(1)), known(4));
        assert_eq!(shown(&record), (Some(4), None));
        assert_eq!(record.points[1].state, PointState::Unconfirmed);
    }

    #[test]
    fn sender_forgets_temporary_recovery_point_once_a_newer_one_is_confirmed() {
        let passing = |sequence| Point { stays: false, ..point(sequence, sequence as u8, "r1") };
        let unsure = |sequence| Point { state: PointState::Unconfirmed, ..passing(sequence) };
        let known =
            |record: &SenderRecord| record.known_points().iter().map(|point| point.sequence).collect::<Vec<_>>();
        let mut record = SenderRecord::default();
        record.merge_listed(&[point(1, 1, "r1"), passing(2)]);
        acknowledge(&mut record, passing(3));
        assert_eq!(known(&record), [1, 3]);
        acknowledge(&mut record, unsure(4));
        assert_eq!((known(&record), record.newest_points().0.map(|point| point.sequence)), (vec![1, 3, 4], Some(3)));
        acknowledge(&mut record, point(5, 5, "r1"));
        acknowledge(&mut record, passing(6));
        assert_eq!(known(&record), [1, 5, 6]);
    }

    #[test]
    fn newly_enabled_replication_keeps_known_disk_hashes_but_forgets_old_recovery_points() {
        let folder = tempfile::tempdir().unwrap();
        let (mut record, is_new) = SenderRecord::load(folder.path(), UnixMillis(1));
        assert!(is_new);
        acknowledge(&mut record, point(7, 1, "r1"));
        assert!(record.merge_listed(&[point(6, 6, "r1")]));
        record.save(folder.path()).unwrap();
        assert_eq!(SenderRecord::load(folder.path(), UnixMillis(1)), (record.clone(), false));
        let (other, is_new) = SenderRecord::load(folder.path(), UnixMillis(2));
        assert!(is_new);
        assert_eq!((other.known_points(), &other.acknowledged), (Vec::new(), &record.acknowledged));
    }

    #[test]
    fn corrupt_sender_state_file_is_ignored_and_format_of_first_release_is_readable() {
        let folder = tempfile::tempdir().unwrap();
        let mut record = SenderRecord { relationship: UnixMillis(1), ..SenderRecord::default() };
        acknowledge(&mut record, point(7, 1, "r1"));
        record.save(folder.path()).unwrap();
        let whole = std::fs::read(record_path(folder.path())).unwrap();
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            std::fs::write(record_path(folder.path()), damaged).unwrap();
            let none = SenderRecord { relationship: UnixMillis(1), ..SenderRecord::default() };
            assert_eq!(SenderRecord::load(folder.path(), UnixMillis(1)), (none, true), "byte {at}");
        }
        std::fs::write(record_path(folder.path()), codec::encode(&record).unwrap()).unwrap();
        assert_eq!(SenderRecord::load(folder.path(), UnixMillis(1)), (record, false));
    }

    #[test]
    fn sender_merges_recovery_points_listed_by_replica_host_with_those_it_sent() {
        let mut record = SenderRecord::default();
        acknowledge(&mut record, point(4, 4, "r1"));
        assert!(record.merge_listed(&[point(2, 2, "r2"), point(3, 3, "r2"), point(4, 4, "r2"), point(5, 5, "r2")]));
        assert!(record.known_points().iter().map(|point| (point.sequence, point.root.0[0])).eq([
            (2, 2),
            (3, 3),
            (4, 4),
            (5, 5)
        ]));
        assert!(
            record.known_points().iter().all(|point| point.copies == ["r2".parse().unwrap()]),
            "where they are now"
        );
        assert_eq!(
            (record.points.len(), record.last_sequence()),
            (1, 5),
            "what was acknowledged here is one point still"
        );
        assert!(!record.merge_listed(&record.known_points()), "no news");

        // Another content under a number that is known, and a view that says nothing about the place.
        let lost = Point { state: PointState::Unreachable, ..point(3, 3, "r9") };
        assert!(!record.merge_listed(&[point(4, 99, "r3"), point(2, 98, "r3"), lost]));
        acknowledge(&mut record, point(6, 6, "r2"));
        assert_eq!(record.last_sequence(), 6);
    }

    #[test]
    fn sender_remembers_only_as_many_recovery_points_as_a_replica_can_keep() {
        let mut record = SenderRecord::default();
        let listed: Vec<Point> = (1..=60).map(|sequence| point(sequence, 1, "r1")).collect();
        record.merge_listed(&listed);
        (61..=70).for_each(|sequence| acknowledge(&mut record, point(sequence, 1, "r1")));
        let known: Vec<u64> = record.known_points().iter().map(|point| point.sequence).collect();
        assert_eq!(known, (46..=70).collect::<Vec<_>>());
        record.merge_listed(&[point(u64::MAX, 1, "r1")]);
        assert_eq!(record.last_sequence(), u64::MAX, "a number that no sender gives is no fault here");
    }
}
