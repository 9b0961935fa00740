//! Compares the disks of an instant (point-in-time view) with their indexes, and spools the blocks that differ.
//!
//! Performs blocking I/O.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::level::Since;
use landfall_proto::message::data::Extent;
use landfall_proto::message::reading::DiskReading;
use landfall_proto::message::write_map::ComparisonProgress;
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::Bug;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Code, Refusal, planted};
use landfall_replica::image::extent::Proof;
use landfall_replica::image::space::{Reservation, available, reserve};
use landfall_replica::image::{
    Baseline, Blocks, Budget, ChangeSetWriter, ExtentSink, FileStamp, HashIndex, LastScan, Proven, Source,
    cut_end_outside, extent, may_skip, scan, scan_part, search_range,
};
use landfall_replica::pack::Packer;
use landfall_vm::instant::Instant;
use landfall_vm::launching::is_disk_of_guest;
use landfall_vm::service::FreezeMethod;
use tokio::sync::OwnedMutexGuard;

use super::capture::{find_image, unix_nanos};
use super::tracking_check::CheckSlice;
use crate::decide::send::rounds::SpoolLimit;
use crate::send::source::disk::slices::{dirty_blocks, open_disk_view};
use crate::send::spool::backlog::{Backlog, DiskBacklog};
use crate::send::spool::folder::SenderFolder;

pub(super) struct ScanJob {
    pub(super) sender_folder: SenderFolder,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) instant: Instant,
    pub(super) backlog: Arc<Backlog>,
    /// How large a change set may be spooled. Larger changes are deferred to the backlog.
    pub(super) closing: SpoolLimit,
    pub(super) compression: landfall_store::settings::Compression,
    /// The range that this cycle reads for the weekly tracking check.
    pub(super) check_slice: Option<CheckSlice>,
    /// Whether a disk that is reported as unchanged keeps its root without being opened.
    pub(super) skips_unchanged: bool,
    /// Whether to detect replaced disks for [`ScanResults::replaced`].
    pub(super) detects_replaced: bool,
    /// The comparison after a cold start, including what was compared since the backlog's mark.
    pub(super) comparison: ComparisonProgress,
    /// The blocks in which that has found a volume to differ from its index.
    pub(super) differing: BTreeMap<DiskTarget, Blocks>,
    /// Whether the volumes that are still being compared must be resynced instead.
    pub(super) needs_confirmed_point: bool,
}

/// The result of a scan job.
pub(super) enum ScanOutcome {
    Spooled(Box<SpooledScan>),
    /// Nothing was spooled, so the changes go to the backlog.
    Deferred(Box<DeferredChanges>),
}

/// What a scan job has found out about changes that it has not spooled.
pub(super) struct DeferredChanges {
    /// Each disk's dirty blocks, if they are known.
    pub(super) written: Vec<Option<Blocks>>,
    /// For each disk, whether it may have changes that tracking has not recorded.
    pub(super) untracked: Vec<bool>,
    /// The disk on which change tracking has missed writes, and the blocks of those that were found.
    pub(super) missed: Option<(DiskTarget, Blocks)>,
}

pub(super) struct SpooledScan {
    // Field order matters: the writer must flush its buffer before the folder lock is released.
    pub(super) writer: ChangeSetWriter,
    pub(super) guard: OwnedMutexGuard<()>,
    pub(super) results: ScanResults,
}

/// The per-disk results of a scan.
#[derive(Default)]
pub(super) struct ScanResults {
    pub(super) readings: Vec<DiskReading>,
    pub(super) disks: Vec<(DiskSpec, Root)>,
    pub(super) scans: Vec<(DiskTarget, LastScan)>,
    /// The disk on which the tracking check has found writes that the VM service did not report, and their blocks.
    pub(super) missed: Option<(DiskTarget, Blocks)>,
    /// The disks that share almost no data with the same-named disks in the replica.
    pub(super) replaced: Vec<DiskTarget>,
    /// The disks that may have changes which tracking has not recorded, and whether those destroy almost all its data.
    pub(super) untracked: Vec<(DiskTarget, bool)>,
}

/// A disk that is ready to be scanned.
struct OpenDisk<'a> {
    backlog: &'a DiskBacklog,
    /// The open disk, or `None` if it is skipped as unchanged.
    source: Option<Source>,
    scan: Option<LastScan>,
    /// The dirty blocks reported by the VM service, or `None` if the disk is untracked.
    reported: Option<Blocks>,
    /// The blocks that may differ from the index, or `None` if the whole disk must be read.
    to_read: Option<Blocks>,
    /// Whether the disk may have changes that neither a dirty bitmap nor the running VM accounts for.
    is_untracked: bool,
}

/// Appends changed extents to the spool until the reserved disk space is used up.
struct SpoolWriter {
    writer: ChangeSetWriter,
    /// The reserved disk space. If `None`, the writer reserves as it grows, and counts any excess for its error
    /// message.
    reservation: Reservation,
    is_full: bool,
    packer: Packer,
}

impl SpoolWriter {
    /// Reserves space for an index in `folder`, if necessary out of the spool's reservation.
    ///
    /// That reservation is for the worst case, and can be nearly all free space. A spool that turns out too small falls
    /// back to parts, whereas an index without space would fail in every attempt.
    fn reserve_for_index(
        &mut self,
        folder: &Path,
        reserve_index: impl Fn() -> Result<Reservation, Refusal>,
    ) -> Result<Reservation, Refusal> {
        reserve_index().or_else(|_| {
            let own = &mut self.reservation;
            let wanted = own.bytes();
            own.resize(0, 0)?;
            let index = reserve_index()?;
            own.resize(wanted.min(available(folder)?), 0)?;
            Ok(index)
        })
    }

    /// Returns a sink that appends extents, and adds their blocks to `differing`.
    fn sink(&mut self, differing: &mut Blocks) -> impl ExtentSink {
        let take = |extent: Extent| {
            differing.insert(extent_range(&extent));
            self.append(extent)
        };
        Proven { proof: Proof::Blocks, take }
    }

    fn append(&mut self, extent: Extent) -> Result<(), Refusal> {
        let bytes = extent::data_length(&extent);
        self.is_full = self.reservation.bytes() < bytes;
        if self.is_full {
            return Err(Refusal::new(
                Class::Failed,
                Code::DiskFull.word(),
                "the disk space reserved for outgoing changes is used up",
            ));
        }
        self.writer.append_carried(&self.packer.pack(extent))?;
        self.reservation.written(bytes);
        Ok(())
    }
}

impl ScanJob {
    pub(super) fn run(self) -> Result<ScanOutcome, Refusal> {
        let guard = self.sender_folder.lock_blocking();
        let mut disks = self.backlog.disks.iter().map(|disk| self.open_disk(disk)).collect::<Result<Vec<_>, _>>()?;
        let mut missed = None;
        for disk in &disks {
            if let Some((differing, expected)) =
                self.differing.get(&disk.backlog.spec.target).zip(disk.to_read.as_ref())
            {
                missed = missed.or(self.unexplained(disk, differing, expected)?);
            }
        }
        let may_spool = missed.is_none() && (!self.needs_confirmed_point || self.comparison.offsets.is_empty());
        if may_spool && let Some(mut spool) = self.create_spool(&mut disks)? {
            let mut results = ScanResults::default();
            let scanned = (0u16..)
                .zip(&disks)
                .try_for_each(|(number, disk)| self.scan_disk(number, disk, &mut spool, &mut results));
            let SpoolWriter { writer, is_full, .. } = spool;
            // A bitmap that has missed one write may have missed others, so a point made from it could be corrupt.
            missed = results.missed.take();
            if scanned.is_ok() && missed.is_none() {
                return Ok(ScanOutcome::Spooled(Box::new(SpooledScan { writer, guard, results })));
            }
            drop(writer);
            // An incomplete spool only wastes disk space.
            let removed = self.sender_folder.discard_capture(&self.backlog.roots());
            if !is_full {
                scanned?;
            }
            removed?;
        }
        let ends_comparison = missed.is_some() || self.needs_confirmed_point;
        let is_trusted = |target: &DiskTarget| {
            missed.as_ref().is_none_or(|(other, _)| other != target)
                && !(ends_comparison
                    && (self.comparison.offsets.contains_key(target) || self.differing.contains_key(target)))
        };
        let untracked = disks.iter().map(|disk| disk.is_untracked || !is_trusted(&disk.backlog.spec.target)).collect();
        let written =
            disks.into_iter().map(|disk| disk.to_read.filter(|_| is_trusted(&disk.backlog.spec.target))).collect();
        Ok(ScanOutcome::Deferred(Box::new(DeferredChanges { written, untracked, missed })))
    }

    /// Returns the disk with those of its `differing` blocks that the `expected` writes do not explain, if there are any.
    fn unexplained(
        &self,
        disk: &OpenDisk<'_>,
        differing: &Blocks,
        expected: &Blocks,
    ) -> Result<Option<(DiskTarget, Blocks)>, Refusal> {
        if differing.bytes_outside(expected) == 0 {
            return Ok(None);
        }
        // An index may tell only that a node differs, so a reported write explains its whole node.
        let missed = differing.outside(expected, self.sender_folder.open_index(disk.backlog)?.node_bytes());
        Ok((!missed.is_empty()).then(|| (disk.backlog.spec.target.clone(), missed)))
    }

    /// Opens a disk and determines which of its blocks must be read.
    fn open_disk<'a>(&self, backlog: &'a DiskBacklog) -> Result<OpenDisk<'a>, Refusal> {
        let Instant { frozen, views, .. } = &self.instant;
        let spec = &backlog.spec;
        find_image(&frozen.images, spec)?;
        if self.skips_unchanged && views.iter().any(|view| view.target == spec.target && view.unchanged) {
            let nothing = || Some(Blocks::default());
            return Ok(OpenDisk {
                backlog,
                source: None,
                scan: None,
                reported: nothing(),
                to_read: nothing(),
                is_untracked: backlog.is_untracked.0,
            });
        }
        let source = open_disk_view(&frozen.images, views, spec)?;
        let stamp = source.stamp()?;
        let stopped = frozen.method == FreezeMethod::Off;
        let reported = dirty_blocks(&source, views, spec)?;
        // A view has no stamp, but the next scan of an untracked disk must know the run of this one.
        let scan = stamp.or(reported.is_none().then(FileStamp::default)).map(|stamp| LastScan {
            stamp,
            run: frozen.run,
            stopped,
            began_nanos: unix_nanos(self.clock.as_ref()),
        });
        let is_planted_bug =
            planted::is(Bug::RoundForgetsWrites) && self.backlog.base.is_some_and(|base| base.is_part());
        let is_untouched =
            is_planted_bug || backlog.scan.is_some_and(|last| may_skip(&last, stamp.as_ref(), frozen.run, stopped));
        let is_unexplained = reported.is_none() && !is_untouched && !self.continues_run(backlog, scan);
        let mut is_untracked = backlog.is_untracked.0 || is_unexplained;
        let mut to_read = if is_untouched { Some(Blocks::default()) } else { reported.clone() };
        if let Some(to_read) = &mut to_read {
            to_read.join(&backlog.left);
            if !is_untouched
                && backlog.unread_from.is_none()
                && let Some(end) = cut_end_outside(&source, &self.sender_folder.open_index(backlog)?, to_read)?
            {
                tracing::info!(disk = %spec.target, from = end.start, "resyncing the end of a disk because the disk may have shrunk");
                to_read.insert(end);
                is_untracked = true;
            }
        }
        Ok(OpenDisk { backlog, source: Some(source), scan, reported, to_read, is_untracked })
    }

    /// Returns true if the VM has kept running on the image of `disk` since the previous scan. If a disk cannot be
    /// tracked at all, that stands in for a dirty bitmap, or every cycle would count as a resync.
    fn continues_run(&self, disk: &DiskBacklog, scan: Option<LastScan>) -> bool {
        let frozen = &self.instant.frozen;
        let is_same_file = |last: &LastScan| {
            frozen.method == FreezeMethod::Cloned || scan.is_some_and(|scan| scan.stamp.inode == last.stamp.inode)
        };
        let was_running = disk.scan.is_some_and(|last| !last.stopped && last.run == frozen.run && is_same_file(&last));
        frozen.method != FreezeMethod::Off
            && (was_running || (disk.scan.is_none() && self.sender_folder.is_untracked(&disk.spec.target, frozen.run)))
    }

    /// Creates the spool file, and adds the tracking check's range to the blocks to read. Returns `None` if no change
    /// set is wanted or the changes are known not to fit.
    fn create_spool(&self, disks: &mut [OpenDisk<'_>]) -> Result<Option<SpoolWriter>, Refusal> {
        let dirty_bytes: u64 = disks.iter().filter_map(|disk| disk.to_read.as_ref()).map(Blocks::bytes).sum();
        let max_bytes = match self.closing {
            SpoolLimit::Never => return Ok(None),
            SpoolLimit::Within(max_bytes) if dirty_bytes > max_bytes => return Ok(None),
            SpoolLimit::Within(max_bytes) | SpoolLimit::Largest(max_bytes) => max_bytes,
        };
        for disk in disks.iter_mut() {
            let checked = self.check_slice_for(disk);
            disk.to_read.iter_mut().for_each(|to_read| to_read.extend(checked.map(|slice| slice.range.clone())));
        }
        let worst_case: u64 = disks.iter().map(OpenDisk::read_bytes).sum();
        // Another VM may have used up the disk space. If so, fall back to parts, which need less.
        let reservation = match reserve(&self.sender_folder.path, "a change set", max_bytes.min(worst_case)) {
            Err(_) if dirty_bytes > 0 => return Ok(None),
            reservation => reservation?,
        };
        let writer = ChangeSetWriter::create(&self.sender_folder.spool_path(), None)?;
        Ok(Some(SpoolWriter { writer, reservation, is_full: false, packer: Packer::new(self.compression) }))
    }

    fn check_slice_for(&self, disk: &OpenDisk<'_>) -> Option<&CheckSlice> {
        self.check_slice.as_ref().filter(|slice| slice.disk == disk.backlog.spec.target)
    }

    /// Appends the changes of `disk` to `spool`, and stores the updated index under its new root hash.
    fn scan_disk(
        &self,
        number: u16,
        disk: &OpenDisk<'_>,
        spool: &mut SpoolWriter,
        results: &mut ScanResults,
    ) -> Result<(), Refusal> {
        let DiskBacklog { ref spec, mut root, mut is_replaced, is_emptied: Since(mut is_emptied), .. } = *disk.backlog;
        let target = &spec.target;
        let (mut read_bytes, mut is_untracked) = (disk.read_bytes(), disk.is_untracked);
        let mut differing = Blocks::default();
        if let Some(source) = disk.source.as_ref().filter(|_| disk.read_bytes() > 0) {
            let folder = &self.sender_folder;
            let indexes = self.sender_folder.indexes()?;
            let index = self.sender_folder.open_index(disk.backlog)?;
            if let Some(to_read) = &disk.to_read {
                read_bytes = to_read.bytes_in(index.node_bytes()).min(spec.bytes);
                let _reservation = spool.reserve_for_index(&folder.path, || {
                    folder.reserve_index(target, read_bytes).or_else(|_| folder.reserve_full_index(target, source))
                })?;
                let mut sink = spool.sink(&mut differing);
                let mut update = indexes.begin_update(target, &index)?;
                scan_part(source, number, to_read, &mut update, &mut Budget::new(u64::MAX, u64::MAX), &mut sink)?;

                tracing::debug!(disk = %target, length = read_bytes, "read what was written");
                root = indexes.keep_update(target, update)?;
            } else if is_disk_of_guest(target.as_str()) || differs_from_index(source, &index)? {
                // Internal disks are small and rarely change, so comparing first saves a new index in most cycles.
                let _reservation =
                    spool.reserve_for_index(&folder.path, || folder.reserve_full_index(target, source))?;
                let mut sink = spool.sink(&mut differing);
                let index_writer = indexes.begin(target, spec.bytes)?;
                root =
                    scan(source, number, Baseline::Index(&index), index_writer, self.clock.as_ref(), &mut sink)?.root;
                drop(sink);
                indexes.keep(target, &root)?;
                // Another image can be attached under the name of an untracked disk while the VM runs.
                let is_other_image =
                    self.detects_replaced && self.backlog.base.is_some() && !index.keeps_data_outside(&differing)?;
                (is_replaced, is_untracked) = (is_replaced || is_other_image, is_untracked || is_other_image);
                is_emptied |= is_untracked && self.backlog.base.is_some() && index.loses_data_to(&differing)?;
            }
        }
        if let Some((slice, reported)) = self.check_slice_for(disk).zip(disk.reported.as_ref()) {
            let mut expected = reported.clone();
            expected.extend([0..slice.range.start, slice.range.end..spec.bytes]);
            results.missed = self.unexplained(disk, &differing, &expected)?;
        }
        results.replaced.extend(is_replaced.then(|| target.clone()));
        results.untracked.extend(is_untracked.then(|| (target.clone(), is_emptied)));
        let tracked = disk.reported.is_some();
        results.readings.push(DiskReading { target: target.clone(), tracked, read_bytes });
        results.scans.extend(disk.scan.map(|scan| (target.clone(), scan)));
        results.disks.push((spec.clone(), root));
        Ok(())
    }
}

impl OpenDisk<'_> {
    fn read_bytes(&self) -> u64 {
        self.to_read.as_ref().map_or(u64::MAX, Blocks::bytes).min(self.backlog.spec.bytes)
    }
}

/// Returns true if any block of `source` differs from `index`. Reads the whole disk, and writes nothing.
fn differs_from_index(source: &Source, index: &HashIndex) -> Result<bool, Refusal> {
    let mut differs = false;
    search_range(source, index, 0..index.disk_bytes(), &mut |_| differs = true, &mut |_| ())?;
    Ok(differs)
}

/// Returns the byte range that `extent` covers.
fn extent_range(extent: &Extent) -> Range<u64> {
    extent.offset..extent.offset + extent::length(extent)
}
