//! Taking one instant of a VM: freeze, scan every disk against what the holder has, spool the differences, thaw.

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::message::reading::DiskReading;
use landfall_proto::model::DiskSpec;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use landfall_vm::aside::{BrokeOff, aside};
use tokio::sync::OwnedMutexGuard;

use crate::decide::send::disk_size;
use crate::node::Node;
use crate::node::blocking::blocking;
pub use crate::send::folder::SenderFolder;
use crate::send::record::Record;
use crate::send::room::{ROOM_KEPT, check_index};
use crate::send::slices::open_at;
use crate::send::written::refuse_torn;
use crate::send::written::{Written, without};
use landfall_replica::image::tree::content_root_of;
use landfall_replica::image::{
    Baseline, ChangeSetWriter, FileStamp, HashIndex, IndexFolder, LastScan, Source, cut_end, may_skip, scan,
    scan_ranges,
};
use landfall_vm::instant::{Instant, Mark, View};
use landfall_vm::service::{FreezeMethod, Frozen, Image};
use landfall_vm::standstill::Standstill;

/// What a capture compares with.
#[derive(Clone, Debug)]
pub enum Base {
    /// The content of the holder's newest point; each disk's index is named by its root.
    Point(Tip, Vec<(DiskTarget, Root)>),
    /// Content that was sent or compared while the VM ran, as the fuzzy indexes describe it. The tip is the holder's
    /// point that it builds on, if any. Only disks whose index covers their whole scan have a scan here.
    Fuzzy(Option<Tip>, Vec<(DiskTarget, LastScan)>),
}

impl Base {
    /// The holder's newest point, if it has one.
    pub fn tip(&self) -> Option<Tip> {
        match self {
            Self::Point(tip, _) => Some(*tip),
            Self::Fuzzy(tip, _) => *tip,
        }
    }
}

/// What was captured.
#[derive(Clone, Debug)]
pub struct Captured {
    /// The change set; its extents are in the spool.
    pub change_set: ChangeSet,
    /// How the instant was held.
    pub method: FreezeMethod,
    /// For how long the VM stood still.
    pub stood_still_micros: u64,
    /// Bytes that differ although change tracking did not report them, by disk.
    pub missed: Vec<(DiskTarget, u64)>,
    /// How each disk was read.
    pub readings: Vec<DiskReading>,
    /// What to remember of the scans.
    pub scans: Vec<(DiskTarget, LastScan)>,
}

/// What is to be captured.
pub struct Subject<'a> {
    /// The VM.
    pub vm: VmId,
    /// Its disks.
    pub disks: &'a [DiskSpec],
    /// What to compare with.
    pub base: Base,
    /// The number of the point that it makes.
    pub sequence: u64,
    /// What is remembered of earlier scans.
    pub record: &'a Record,
    /// The known changes.
    pub written: Written,
}

/// Captures the instant that was `begun`: its change set is in the spool when this returns.
pub async fn capture(
    node: &Node,
    sender_folder: &SenderFolder,
    subject: Subject<'_>,
    begun: (Standstill, Instant),
) -> Result<Captured, Refusal> {
    let clock = &node.outside.clock;
    let Subject { vm, disks, base, sequence, record, written } = subject;
    let (standstill, Instant { frozen, views, .. }) = begun;
    let taken_at = clock.wall();
    let stopped = frozen.method == FreezeMethod::Off;
    let job = Job {
        sender_folder: sender_folder.clone(),
        clock: Arc::clone(clock),
        disks: disks.to_vec(),
        images: frozen.images.clone(),
        views,
        written,
        base: base.clone(),
        record: record.clone(),
        run: frozen.run,
        stopped,
    };
    let scanned = aside(move || job.run()).await.map_err(|BrokeOff| {
        Refusal::new(Class::Failed, "scan", "the scan of the disks ended unexpectedly; the agent's log shows where")
    });
    let is_whole = refuse_torn(node, vm, frozen.method, Duration::ZERO).await;
    let scanned = match is_whole.and(scanned).and_then(|scanned| scanned) {
        Ok(scanned) => scanned,
        Err(refusal) => {
            drop(standstill.end().await);
            return Err(refusal);
        }
    };
    // Last of all, so that a VM that leaves this node next takes the mark along.
    let mark = Mark(content_root_of(&scanned.found.disks));
    let thawed = standstill.end_as(mark, base.tip().map(|tip| Mark(tip.root))).await?;
    sender_folder.record_instant(sequence, stopped.then_some(frozen.run));
    if let Some(needed) = scanned.writer.lacks() {
        sender_folder.room.lacks(needed, clock.now());
    }
    let instant = Taken { sequence, taken_at, stood_still_micros: thawed.stood_still_micros };
    finish(sender_folder.clone(), scanned, base, instant, &frozen).await
}

/// An instant's data besides its disks.
struct Taken {
    sequence: u64,
    taken_at: UnixMillis,
    stood_still_micros: u64,
}

async fn finish(
    sender_folder: SenderFolder,
    scanned: Scanned,
    base: Base,
    instant: Taken,
    frozen: &Frozen,
) -> Result<Captured, Refusal> {
    let Scanned { mut writer, turn, found: Found { disks, scans, missed, readings } } = scanned;
    let Taken { sequence, taken_at, stood_still_micros } = instant;
    let change_set = ChangeSet {
        base: base.tip(),
        tip: Tip { sequence, root: content_root_of(&disks) },
        disks,
        taken_at,
        consistency: frozen.consistency,
        stays: false,
        resume_at: 0,
    };
    let sealed = change_set.clone();
    blocking(move || {
        let _turn = turn;
        let Err(refusal) = writer.seal(Some(&sealed)) else { return Ok(()) };
        drop(writer);
        let found = || sealed.disks.iter().map(|(disk, root)| (disk.target.clone(), *root)).collect();
        // What the next capture compares with, or is guessed by.
        let kept = if let Base::Point(_, disks) = base { disks } else { found() };
        if let Err(refusal) = sender_folder.give_up(&kept) {
            tracing::warn!(%refusal, "a change set that was given up still takes room");
        }
        Err(refusal)
    })
    .await?;
    Ok(Captured { change_set, method: frozen.method, stood_still_micros, missed, readings, scans })
}

struct Job {
    sender_folder: SenderFolder,
    clock: Arc<dyn Clock>,
    disks: Vec<DiskSpec>,
    images: Vec<Image>,
    views: Vec<View>,
    written: Written,
    base: Base,
    record: Record,
    run: u64,
    stopped: bool,
}

struct Scanned {
    // Dropped in this order, so that the writer flushes its buffer before the next sender's turn.
    writer: ChangeSetWriter,
    turn: OwnedMutexGuard<()>,
    found: Found,
}

/// What was found of the disks.
#[derive(Default)]
struct Found {
    readings: Vec<DiskReading>,
    disks: Vec<(DiskSpec, Root)>,
    scans: Vec<(DiskTarget, LastScan)>,
    missed: Vec<(DiskTarget, u64)>,
}

impl Job {
    fn run(self) -> Result<Scanned, Refusal> {
        let turn = self.sender_folder.enter();
        let spool = self.sender_folder.spool();
        let mut writer = ChangeSetWriter::create(&spool, None)?.leaving(ROOM_KEPT);
        match self.scan_disks(&mut writer) {
            Ok(found) => Ok(Scanned { writer, turn, found }),
            Err(refusal) => {
                drop(writer);
                // An incomplete spool is useless and takes room.
                discard(&spool).unwrap_or_else(|refusal| tracing::warn!(%refusal, "a spool is left over"));
                Err(refusal)
            }
        }
    }

    fn scan_disks(&self, writer: &mut ChangeSetWriter) -> Result<Found, Refusal> {
        let indexes = self.sender_folder.indexes()?;
        let mut found = Found::default();
        for (number, spec) in (0u16..).zip(&self.disks) {
            if let Some(root) = self.unchanged_root(spec)? {
                found.readings.push(DiskReading { target: spec.target.clone(), tracked: true, read_bytes: 0 });
                found.disks.push((spec.clone(), root));
                continue;
            }
            let source = open_at(&self.images, &self.views, spec)?;
            let stamp = source.stamp()?;
            let began_nanos = nanos(self.clock.as_ref());
            let changed = super::slices::changed(&source, &self.views, spec)?;
            let tracked = changed.is_some();
            let (root, read_bytes, missed) =
                self.scan_disk(&indexes, writer, (number, spec), (&source, changed), stamp.as_ref())?;
            found.missed.extend((missed > 0).then(|| (spec.target.clone(), missed)));
            found.readings.push(DiskReading { target: spec.target.clone(), tracked, read_bytes });
            if let Some(stamp) = stamp {
                let scan = LastScan { stamp, run: self.run, stopped: self.stopped, began_nanos };
                found.scans.push((spec.target.clone(), scan));
            }
            found.disks.push((spec.clone(), root));
        }
        Ok(found)
    }

    /// The root of a disk, the bytes read, and the bytes that tracking has missed. Its changes go into `writer`, and its
    /// index is kept under that root.
    fn scan_disk(
        &self,
        indexes: &IndexFolder,
        writer: &mut ChangeSetWriter,
        (number, spec): (u16, &DiskSpec),
        (source, changed): (&Source, Option<Vec<Range<u64>>>),
        stamp: Option<&FileStamp>,
    ) -> Result<(Root, u64, u64), Refusal> {
        let known = self.known_root(&spec.target);
        let last = match &self.base {
            Base::Point(..) => known.and_then(|_| self.record.scan(&spec.target)),
            Base::Fuzzy(_, scans) => scans.iter().find(|(target, _)| *target == spec.target).map(|(_, scan)| scan),
        };
        let unchanged = last.is_some_and(|last| may_skip(last, stamp, self.run, self.stopped));
        if let Some(root) = known.filter(|_| unchanged) {
            return Ok((root, 0, 0));
        }
        let baseline = match known {
            Some(root) if changed.is_some() => indexes.find_to_update(&spec.target, &root)?,
            Some(root) => indexes.find(&spec.target, &root)?,
            None => HashIndex::open(&indexes.fuzzy_path(&spec.target))?,
        };
        let baseline = baseline.ok_or_else(|| lost_index(&spec.target))?;
        if let Some(ranges) = changed.filter(|_| baseline.disk_bytes() == spec.bytes) {
            return self.follow(indexes, writer, (number, spec), source, &baseline, &ranges);
        }
        let found = match baseline.root().filter(|_| unchanged) {
            Some(root) => root,
            None => {
                super::room::check_index_of(&self.sender_folder.folder, &spec.target, source)?;
                let new = indexes.begin(&spec.target, spec.bytes)?;
                let mut spool = |extent| writer.append(&extent);
                scan(source, number, Baseline::Index(&baseline), new, self.clock.as_ref(), &mut spool)?.root
            }
        };
        if known != Some(found) {
            indexes.keep(&spec.target, &found)?;
        }
        Ok((found, spec.bytes, 0))
    }

    /// As [`Job::scan_disk`], but reads only what was `reported`, and what a shrink has cleared.
    fn follow(
        &self,
        indexes: &IndexFolder,
        writer: &mut ChangeSetWriter,
        (number, spec): (u16, &DiskSpec),
        source: &Source,
        baseline: &HashIndex,
        reported: &[Range<u64>],
    ) -> Result<(Root, u64, u64), Refusal> {
        let mut ranges = self.written.of(spec, reported.to_vec());
        if let Some(end) = cut_end(source, baseline, &ranges)? {
            tracing::info!(disk = %spec.target, from = end.start, "the end of a disk is compared, as after a shrink");
            ranges = self.written.of(spec, [ranges, vec![end]].concat());
        }
        let length = ranges.iter().map(|range| range.end - range.start).sum();
        check_index(&self.sender_folder.folder, &spec.target, length)?;
        let mut update = indexes.begin_update(&spec.target, baseline)?;
        let (checked, mut differing) = (self.written.checked(&spec.target).unwrap_or_default(), Vec::new());
        let mut spool = |extent| {
            let range = super::extent_range(&extent);
            let range = range.start.max(checked.start)..range.end.min(checked.end);
            differing.extend((!range.is_empty()).then_some(range));
            writer.append(&extent)
        };
        let delta = scan_ranges(source, number, &ranges, &mut update, &mut spool)?;
        tracing::debug!(disk = %spec.target, length, ?delta, "read what was written");
        let missed = without(&differing, reported).iter().map(|range| range.end - range.start).sum();
        Ok((indexes.keep_update(&spec.target, update)?, length, missed))
    }

    /// The root of a disk that is not to be opened, because nothing was written to it.
    fn unchanged_root(&self, disk: &DiskSpec) -> Result<Option<Root>, Refusal> {
        image_of(&self.images, disk)?;
        let is_unchanged = self.views.iter().any(|view| view.target == disk.target && view.unchanged);
        Ok(self.known_root(&disk.target).filter(|_| is_unchanged && self.written.skips_unchanged))
    }

    fn known_root(&self, target: &DiskTarget) -> Option<Root> {
        match &self.base {
            Base::Point(_, disks) => disks.iter().find(|(name, _)| name == target).map(|(_, root)| *root),
            Base::Fuzzy(..) => None,
        }
    }
}

/// The image of a disk among those that were frozen.
pub fn image_of<'a>(images: &'a [Image], disk: &DiskSpec) -> Result<&'a Image, Refusal> {
    let image = images.iter().find(|image| image.target == disk.target).ok_or_else(|| {
        Refusal::new(Class::Failed, "disk_missing", format!("the VM no longer has a disk '{}'", disk.target))
            .field("disk")
    })?;
    disk_size::check(&disk.target, disk.bytes, image.bytes)?;
    Ok(image)
}

/// The wall clock in nanoseconds since 1970, as the times of files are.
pub(super) fn nanos(clock: &dyn Clock) -> i128 {
    i128::from(clock.wall().0) * 1_000_000
}

pub(super) fn lost_index(target: &DiskTarget) -> Refusal {
    Refusal::new(Class::Failed, "index_lost", format!("the index of disk '{target}' is missing"))
        .remedy("no action is needed: it is rebuilt automatically, by a comparison of both sides")
}

/// Removes a spool that is no longer needed. Blocks.
pub fn discard(path: &Path) -> Result<(), Refusal> {
    landfall_replica::image::durable::remove(path)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;
    use std::time::{Duration, SystemTime};

    use super::*;
    use landfall_kit::content::{StepClock, random_bytes};
    use landfall_vm::service::ImageFormat;

    const BYTES: u64 = 200_000;

    /// A disk that nobody has written for long, and a fuzzy index that describes `indexed`.
    fn job(folder: &Path, indexed: &[u8], stopped: bool) -> (Job, File) {
        let path = folder.join("disk.raw");
        std::fs::write(&path, random_bytes(BYTES as usize, 1)).unwrap();
        let file = File::options().write(true).open(&path).unwrap();
        // The clock of tests stands at 1970.
        file.set_modified(SystemTime::UNIX_EPOCH - Duration::from_secs(10)).unwrap();
        let sender_folder = SenderFolder::new(folder.to_owned());
        let (indexes, target): (_, DiskTarget) = (sender_folder.indexes().unwrap(), "vda".parse().unwrap());
        let image = Image { target: target.clone(), path, format: ImageFormat::Raw, bytes: BYTES };
        let of = folder.join("indexed.raw");
        std::fs::write(&of, indexed).unwrap();
        let writer = indexes.begin(&target, BYTES).unwrap();
        let source = Source::open(&Image { path: of, ..image.clone() }).unwrap();
        scan(&source, 0, Baseline::None, writer, &StepClock::default(), &mut |_| Ok(())).unwrap();
        let stamp = Source::open(&image).unwrap().stamp().unwrap().unwrap();
        let last = LastScan { stamp, run: 3, stopped: true, began_nanos: 0 };
        let job = Job {
            sender_folder,
            clock: Arc::new(StepClock::default()),
            disks: vec![DiskSpec { target: target.clone(), bytes: BYTES }],
            images: vec![image],
            views: Vec::new(),
            written: Written::default(),
            base: Base::Fuzzy(None, vec![(target, last)]),
            record: Record::default(),
            run: 3,
            stopped,
        };
        (job, file)
    }

    fn root(content: &[u8]) -> Root {
        Root(*blake3::hash(content).as_bytes())
    }

    #[test]
    fn a_stopped_vms_disk_is_not_read_again_after_it_was_compared_and_its_index_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        // The index differs from the disk, so the result shows whether the disk was read.
        let indexed = random_bytes(BYTES as usize, 2);
        let (job, _) = job(folder.path(), &indexed, true);
        let (indexes, target) = (job.sender_folder.indexes().unwrap(), job.disks[0].target.clone());
        let scanned = job.run().unwrap();
        assert_eq!((scanned.found.disks[0].1, scanned.writer.counts().extents), (root(&indexed), 0));
        assert!(indexes.find(&target, &root(&indexed)).unwrap().is_some());
    }

    #[test]
    fn a_disk_that_may_have_been_written_since_it_was_compared_is_read_again() {
        let content = random_bytes(BYTES as usize, 1);
        for (stopped, write) in [(false, false), (true, true)] {
            let folder = tempfile::tempdir().unwrap();
            let (job, file) = job(folder.path(), &content, stopped);
            let mut now = content.clone();
            if write {
                now[70_000] ^= 1;
                file.write_all_at(&now[70_000..70_001], 70_000).unwrap();
            }
            let scanned = job.run().unwrap();
            assert_eq!((scanned.found.disks[0].1, scanned.writer.counts().extents), (root(&now), u64::from(write)));
        }
        // That it ran in between says enough.
        let folder = tempfile::tempdir().unwrap();
        let (job, _file) = job(folder.path(), &random_bytes(BYTES as usize, 2), true);
        let scanned = Job { run: 4, ..job }.run().unwrap();
        assert_eq!(scanned.found.disks[0].1, root(&content));
    }
}
