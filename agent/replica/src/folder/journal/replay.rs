//! Builds a recovery point from a rewind point.
//!
//! The journal's logs are replayed into an overlay on the preceding point, and the result is verified against the
//! rewind point's root hash. The overlay is not part of the later points' chain, so that chain does not get deeper. The
//! store remains usable during the replay.

use std::collections::BTreeMap;
use std::ops::Range;

use landfall_proto::display::format_size;
use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::message::data::Tip;
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Code, Refusal};

use super::{Journal, RewindPoint, Segment};
use crate::folder::chains::chain::{Overlay, PointDisk};
use crate::folder::core::Core;
use crate::folder::manifest::{DiskEntry, PointEntry};
use crate::folder::pins::ReplayGuard;
use crate::folder::reading::export::PinnedPoint;
use crate::folder::reading::read_back::{leaf_byte_range, open_valid_leaves};
use crate::image::index::UNKNOWN;
use crate::image::index::leaves::{LeafWriter, PAGE_LEAVES, SECTION_LEAVES};
use crate::image::space::Allowance;
use crate::image::tree::{self, Hash, LEAF_BYTES};
use crate::image::{Ranges, Readable, durable, extent};

/// Distinguishes the file names of a replayed point, because a later point may still use files with the same number.
pub(in crate::folder) const REPLAY_INFIX: &str = ".tick.";

fn file_name(target: &DiskTarget, sequence: u64, kind: &str) -> String {
    format!("{target}-{sequence:020}{REPLAY_INFIX}{kind}")
}

impl PointEntry {
    /// Returns true if the point was built by replaying the rewind journal.
    pub(in crate::folder) fn is_replayed(&self) -> bool {
        self.disks.first().is_some_and(|disk| disk.file == file_name(&disk.target, self.sequence, "qcow2"))
    }
}

/// A prepared replay of one rewind point.
#[derive(Debug)]
pub struct Replay {
    segment: Segment,
    rewind_point: RewindPoint,
    start: PinnedPoint,
    _replaying: ReplayGuard,
}

/// The verified files of a replayed point, which is not listed yet.
#[derive(Debug)]
pub struct Replayed {
    replay: Replay,
    disks: Vec<DiskEntry>,
}

impl Replayed {
    pub(in crate::folder) fn list(self, core: &mut Core) -> Result<(), Refusal> {
        let point = self.replay.rewind_point.point();
        let (sequence, root, taken_at, consistency) = (point.sequence, point.root, point.taken_at, point.consistency);
        // The changed bytes are already counted in the next point.
        let entry = PointEntry { sequence, root, taken_at, consistency, bytes: 0, stays: false, disks: self.disks };
        let at = core.manifest.points.partition_point(|point| point.sequence < sequence);
        if core.manifest.points.get(at).is_none_or(|next| next.sequence == sequence) {
            return Err(Refusal::not_found("point", &sequence.to_string()));
        }
        core.change_points(|points| points.insert(at, entry))
    }
}

fn replay_error(point: &RewindPoint, why: &str) -> Refusal {
    Refusal::new(
        Class::Failed,
        Code::Damaged.word(),
        format!("rewind point {} cannot be rebuilt: {why}", point.tip.sequence),
    )
    .field("point")
    .remedy(
        "run `landfall point list VM` and choose a time outside the gap. If another host has a second copy of \
         the replica, run `landfall vm move VM --to HOST` and try again",
    )
}

impl Replay {
    /// Finds the rewind point `sequence`, and pins the point among `intact` from which its replay starts.
    pub(in crate::folder) fn prepare(
        core: &Core,
        intact: &[Tip],
        sequence: u64,
        pin: impl FnOnce(u64) -> Result<PinnedPoint, Refusal>,
    ) -> Result<Self, Refusal> {
        let newest = core.manifest.newest().map_or(0, |point| point.sequence);
        let segments = Journal::of(core.folder())?.segments.into_iter().rev();
        let found = segments
            .filter(|segment| (segment.base..=segment.last.tip.sequence.min(newest)).contains(&sequence))
            .find_map(|segment| {
                Some((
                    segment
                        .points_with_starts(intact)
                        .find(|(rewind_point, _)| rewind_point.tip.sequence == sequence)?,
                    segment,
                ))
            });
        let ((rewind_point, start), segment) = found.ok_or_else(|| {
            Refusal::not_found("point", &sequence.to_string())
                .remedy("run `landfall point list VM` to see the available recovery points")
        })?;
        let start = start.ok_or_else(|| {
            replay_error(&rewind_point, "the rewind journal or the preceding recovery point is damaged")
        })?;
        Ok(Self { segment, rewind_point, start: pin(start.sequence)?, _replaying: ReplayGuard::new(&core.shared)? })
    }

    /// Returns the rewind points whose logs lead from the start point to the target.
    fn points_to_replay(&self) -> impl Iterator<Item = RewindPoint> {
        let numbers = self.start.tip().sequence + 1..=self.rewind_point.tip.sequence;
        self.segment
            .rewind_points()
            .flatten()
            .filter(move |point| point.log_bytes > 0 && numbers.contains(&point.tip.sequence))
    }

    /// Marks the log of `point` as damaged and returns the error for the replay.
    fn report_damaged_log(&self, point: &RewindPoint, why: &Refusal) -> Refusal {
        if let Err(refusal) = self.segment.record_damage(point.tip.sequence) {
            tracing::warn!(%refusal, "failed to mark a rewind journal file as damaged");
        }
        replay_error(&self.rewind_point, &why.message)
    }

    fn target_disks(&self) -> Result<Vec<(DiskSpec, Root)>, Refusal> {
        let Some(last) = self.points_to_replay().last() else { return Ok(self.start.entry().specs()) };
        let log = self.segment.open_log(&last).map_err(|why| self.report_damaged_log(&last, &why))?;
        Ok(log.change_set().map(|set| set.disks.clone()).unwrap_or_default())
    }

    /// Replays the logs into new overlays and verifies the result. Performs blocking I/O.
    pub fn run(self) -> Result<Replayed, Refusal> {
        let disks = self.write_disks().map_err(|why| self.explain_lack_of_space(why))?;
        Ok(Replayed { replay: self, disks })
    }

    /// Replaces the figures of the one write that did not fit with those of the whole replay.
    fn explain_lack_of_space(&self, why: Refusal) -> Refusal {
        if Code::of(&why) != Some(Code::DiskFull) {
            return why;
        }
        let logged_bytes: u64 = self.points_to_replay().map(|point| point.bytes).sum();
        let disk_bytes: u64 = self.start.entry().disks.iter().map(|disk| disk.bytes).sum();
        let message = format!(
            "{} has too little free space to prepare rewind point {}, which needs about {}",
            quoted(&self.start.layout().folder().to_string_lossy()),
            self.rewind_point.tip.sequence,
            format_size(logged_bytes.min(disk_bytes).next_multiple_of(1 << 20))
        );
        Refusal { message, ..why }.remedy(
            "free space on that file system or enlarge it, then repeat the command; or choose a recovery point from \
             `landfall point list VM`, which needs no preparation",
        )
    }

    fn write_disks(&self) -> Result<Vec<DiskEntry>, Refusal> {
        let (layout, specs) = (self.start.layout(), self.target_disks()?);
        let (mut overlays, mut disks) = (BTreeMap::new(), Vec::new());
        for (DiskSpec { target, bytes }, root) in specs {
            let below = self.start.entry().disk(&target).ok_or_else(|| {
                replay_error(&self.rewind_point, "a disk was added after the preceding recovery point")
            })?;
            let [file, leaves] =
                ["qcow2", "leaves"].map(|kind| file_name(&target, self.rewind_point.tip.sequence, kind));
            let _open_guard = self.start.shared().lock_for_open();
            overlays.insert(target.clone(), (Overlay::create(layout, &file, &below.file, bytes)?, Ranges::new(bytes)));
            disks.push((DiskEntry { target, bytes, root, file, leaves }, below));
        }
        self.points_to_replay().try_for_each(|point| self.apply_log(&point, &mut overlays))?;
        for (disk, below) in &mut disks {
            let Some((overlay, written)) = overlays.remove(&disk.target) else { continue };
            overlay.finish()?;
            let written = written.finish();
            match written.is_empty() && disk.bytes == below.bytes {
                true => (disk.root, disk.leaves) = (below.root, below.leaves.clone()),
                false => disk.root = self.write_leaves(disk, below, &written)?,
            }
        }
        let disks: Vec<DiskEntry> = disks.into_iter().map(|(disk, _)| disk).collect();
        let root = tree::content_root(disks.iter().map(|disk| (&disk.target, disk.bytes, &disk.root)));
        if root != self.rewind_point.tip.root && !planted::is(Bug::ReplayNotVerified) {
            let start = self.start.tip().sequence;
            return Err(replay_error(
                &self.rewind_point,
                &format!("replaying the rewind journal on recovery point {start} gave the wrong checksum"),
            )
            .remedy(format!(
                "run `landfall point verify VM --point {start} --wait` to repair that recovery point, then try again"
            )));
        }
        durable::sync_folder(layout.folder())?;
        Ok(disks)
    }

    fn apply_log(
        &self,
        point: &RewindPoint,
        overlays: &mut BTreeMap<DiskTarget, (Overlay, Ranges)>,
    ) -> Result<(), Refusal> {
        let log_error = |why: Refusal| self.report_damaged_log(point, &why);
        let mut log = self.segment.open_log(point).map_err(log_error)?;
        let disks = log.change_set().map(|set| set.disks.clone()).unwrap_or_default();
        let sizes: Vec<u64> = disks.iter().map(|(disk, _)| disk.bytes).collect();
        let mut allowance = Allowance::new(self.start.layout().folder(), "a rewind point")?;
        while let Some(extent) = log.next_extent().map_err(log_error)? {
            extent::check_place(&extent, &sizes).map_err(log_error)?;
            if let Some((overlay, written)) = overlays.get_mut(&disks[usize::from(extent.disk)].0.target) {
                allowance.take(extent::data_length(&extent).next_multiple_of(overlay.cluster_bytes))?;
                overlay.apply(&extent)?;
                written.push(extent.offset..extent.offset + extent::length(&extent));
            }
        }
        Ok(())
    }

    /// Writes a disk's leaf hashes and returns its root. Hashes the `written` leaves and copies the rest from `below`.
    fn write_leaves(&self, disk: &DiskEntry, below: &DiskEntry, written: &[Range<u64>]) -> Result<Root, Refusal> {
        let (layout, content) = (self.start.layout(), self.start.open_disk(disk)?);
        let count = tree::node_count(disk.bytes, LEAF_BYTES);
        let old_leaves = open_valid_leaves(layout, below);
        // If the disk has grown, its old last leaf may have been short, or hashed as the root.
        let reusable = if disk.bytes == below.bytes { count } else { (below.bytes - 1) / LEAF_BYTES };
        let path = layout.path(&disk.leaves);
        let mut writer = LeafWriter::create(&path, disk.bytes, &path.with_extension("none"))?;
        let (mut written, mut buffer) = (written.iter().peekable(), vec![0; LEAF_BYTES as usize]);
        let mut first = 0;
        while first < count {
            let section = first..first + SECTION_LEAVES;
            while written.next_if(|extent| extent.end <= first * LEAF_BYTES).is_some() {}
            let is_unwritten = written.peek().is_none_or(|extent| section.end * LEAF_BYTES <= extent.start);
            if let Some(index) = old_leaves.as_ref().filter(|_| is_unwritten && first.is_multiple_of(SECTION_LEAVES))
                && index.has_only_zeroes(section)?
                && writer.write_zero_section()?
            {
                first += SECTION_LEAVES;
                continue;
            }
            let end = count.min(first + PAGE_LEAVES);
            let old_hashes = old_leaves
                .as_ref()
                .filter(|_| first < reusable)
                .map(|index| index.read_stored(first, end.min(reusable) - first));
            let mut old_hashes = old_hashes.transpose()?.unwrap_or_default().into_iter();
            let hash = |leaf: u64| {
                let range = leaf_byte_range(disk, leaf);
                while written.next_if(|extent| extent.end <= range.start).is_some() {}
                match old_hashes.next().filter(|_| written.peek().is_none_or(|extent| range.end <= extent.start)) {
                    Some(hash) => Ok(hash),
                    None => hash_leaf(&content, range, &mut buffer),
                }
            };
            writer.write(&mut (first..end).map(hash).collect::<Result<Vec<_>, _>>()?)?;
            first = end;
        }
        writer.finish()
    }
}

fn hash_leaf(content: &PointDisk, leaf: Range<u64>, buffer: &mut [u8]) -> Result<Hash, Refusal> {
    let length = leaf.end - leaf.start;
    let run = content.span_at(leaf.start, length)?;
    if run.hole && run.length == length {
        return Ok(UNKNOWN);
    }
    let data = &mut buffer[..length as usize];
    content.read_at(leaf.start, data).map(|()| tree::data_hash(content.bytes(), leaf.start, data))
}

/// Returns the sequence numbers of the replayed points that are outside the main chain.
pub(in crate::folder) fn replayed_points(core: &Core) -> impl Iterator<Item = u64> {
    let older = core.manifest.points.split_last().map_or(&[][..], |(_, older)| older);
    older.iter().filter(|point| point.is_replayed()).map(|point| point.sequence)
}
