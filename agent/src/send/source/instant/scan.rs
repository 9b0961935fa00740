//! Compares the disks of an instant (point-in-time view) with their indexes, and spools the blocks that differ.
//!
//! Performs blocking I/O.

use std::ops::Range;
use std::sync::Arc;

use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::message::data::Extent;
use landfall_proto::message::reading::DiskReading;
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::Bug;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Code, Refusal, planted};
use landfall_replica::image::room::{Reservation, reserve};
use landfall_replica::image::{
    Baseline, Blocks, Budget, ChangeSetWriter, LastScan, Proven, Source, cut_end_outside, extent, may_skip, scan,
    scan_part,
};
use landfall_replica::pack::Packer;
use landfall_vm::instant::Instant;
use landfall_vm::service::FreezeMethod;
use tokio::sync::OwnedMutexGuard;

use super::capture::{image_of, nanos};
use super::tracking_check::Slice;
use crate::decide::send::rounds::Closing;
use crate::send::source::disk::slices::{changed, open_at};
use crate::send::spool::backlog::{Backlog, DiskBacklog};
use crate::send::spool::folder::SenderFolder;
use crate::send::transport::frames::Packaging;

pub(super) struct Job {
    pub(super) sender_folder: SenderFolder,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) instant: Instant,
    pub(super) backlog: Arc<Backlog>,
    pub(super) closing: Closing,
    pub(super) packaging: Packaging,
    /// The range that this cycle reads for the weekly tracking check.
    pub(super) check: Option<Slice>,
    /// Whether a disk that is reported as unchanged keeps its root without being opened.
    pub(super) skips_unchanged: bool,
    /// Whether to detect replaced disks for [`Found::replaced`].
    pub(super) identifies: bool,
}

/// The result of a scan job.
pub(super) enum Outcome {
    Spooled(Box<Scanned>),
    /// Nothing was spooled, so the changes go to the backlog. Holds each disk's dirty blocks, if known.
    Deferred(Vec<Option<Blocks>>),
}

pub(super) struct Scanned {
    // Field order matters: the writer must flush its buffer before the folder lock is released.
    pub(super) writer: ChangeSetWriter,
    pub(super) turn: OwnedMutexGuard<()>,
    pub(super) found: Found,
}

/// The per-disk results of a scan.
#[derive(Default)]
pub(super) struct Found {
    pub(super) readings: Vec<DiskReading>,
    pub(super) disks: Vec<(DiskSpec, Root)>,
    pub(super) scans: Vec<(DiskTarget, LastScan)>,
    /// The bytes that differ although the VM service did not report them.
    pub(super) missed: Vec<(DiskTarget, u64)>,
    /// The disks that share almost no data with the same-named disks in the replica.
    pub(super) replaced: Vec<DiskTarget>,
}

/// A disk that is ready to be scanned.
struct Disk<'a> {
    backlog: &'a DiskBacklog,
    /// The open disk, or `None` if it is skipped as unchanged.
    source: Option<Source>,
    scan: Option<LastScan>,
    /// The dirty blocks reported by the VM service, or `None` if the disk is untracked.
    reported: Option<Blocks>,
    /// The blocks that may differ from the index, or `None` if the whole disk must be read.
    to_read: Option<Blocks>,
}

/// Appends changed extents to the spool until the reserved disk space is used up.
struct SpoolWriter {
    writer: ChangeSetWriter,
    /// The reserved disk space. If `None`, the writer reserves as it grows, and counts any excess for its error
    /// message.
    room: Option<Reservation>,
    is_full: bool,
    packer: Packer,
}

impl SpoolWriter {
    fn append(&mut self, extent: Extent) -> Result<(), Refusal> {
        let bytes = extent::data_length(&extent);
        self.is_full = self.room.as_ref().is_some_and(|room| room.bytes() < bytes);
        if self.is_full {
            return Err(Refusal::new(
                Class::Failed,
                Code::DiskFull.word(),
                "the disk space reserved for outgoing changes is used up",
            ));
        }
        self.writer.append_carried(&self.packer.pack(extent))?;
        self.room.iter_mut().for_each(|room| room.written(bytes));
        Ok(())
    }
}

impl Job {
    pub(super) fn run(self) -> Result<Outcome, Refusal> {
        let turn = self.sender_folder.enter();
        let mut disks = self.backlog.disks.iter().map(|disk| self.open(disk)).collect::<Result<Vec<_>, _>>()?;
        if let Some(mut spool) = self.spool_for(&mut disks)? {
            let mut found = Found::default();
            let scanned =
                (0u16..).zip(&disks).try_for_each(|(number, disk)| self.scan(number, disk, &mut spool, &mut found));
            let SpoolWriter { writer, is_full, .. } = spool;
            let Err(refusal) = scanned else { return Ok(Outcome::Spooled(Box::new(Scanned { writer, turn, found }))) };
            drop(writer);
            // An incomplete spool only wastes disk space.
            let removed = self.sender_folder.give_up(&self.backlog.roots());
            if is_full { removed? } else { return Err(refusal) }
        }
        Ok(Outcome::Deferred(disks.into_iter().map(|disk| disk.to_read).collect()))
    }

    /// Opens a disk and determines which of its blocks must be read.
    fn open<'a>(&self, backlog: &'a DiskBacklog) -> Result<Disk<'a>, Refusal> {
        let Instant { frozen, views, .. } = &self.instant;
        let spec = &backlog.spec;
        image_of(&frozen.images, spec)?;
        if self.skips_unchanged && views.iter().any(|view| view.target == spec.target && view.unchanged) {
            let nothing = || Some(Blocks::default());
            return Ok(Disk { backlog, source: None, scan: None, reported: nothing(), to_read: nothing() });
        }
        let source = open_at(&frozen.images, views, spec)?;
        let stamp = source.stamp()?;
        let stopped = frozen.method == FreezeMethod::Off;
        let scan =
            stamp.map(|stamp| LastScan { stamp, run: frozen.run, stopped, began_nanos: nanos(self.clock.as_ref()) });
        let forgets = planted::is(Bug::RoundForgetsWrites) && self.backlog.base.is_some_and(|base| base.is_part());
        let is_untouched =
            forgets || backlog.scan.is_some_and(|last| may_skip(&last, stamp.as_ref(), frozen.run, stopped));
        let reported = changed(&source, views, spec)?;
        let mut to_read = if is_untouched { Some(Blocks::default()) } else { reported.clone() };
        if let Some(to_read) = &mut to_read {
            to_read.join(&backlog.left);
            if !is_untouched
                && backlog.unread_from.is_none()
                && let Some(end) = cut_end_outside(&source, &self.sender_folder.index_of(backlog)?, to_read)?
            {
                tracing::info!(disk = %spec.target, from = end.start, "resyncing the end of a disk because the disk may have shrunk");
                to_read.insert(end);
            }
        }
        Ok(Disk { backlog, source: Some(source), scan, reported, to_read })
    }

    /// Creates the spool file, and adds the tracking check's range to the blocks to read. Returns `None` if no change
    /// set is wanted or the changes are known not to fit.
    fn spool_for(&self, disks: &mut [Disk<'_>]) -> Result<Option<SpoolWriter>, Refusal> {
        let known: u64 = disks.iter().filter_map(|disk| disk.to_read.as_ref()).map(Blocks::bytes).sum();
        let most = match self.closing {
            Closing::Never => return Ok(None),
            Closing::Within(most) if known > most => return Ok(None),
            Closing::Within(most) => Some(most),
            Closing::Largest(most) => Some(most),
            Closing::Only => None,
        };
        for disk in disks.iter_mut() {
            let checked = self.checked(disk);
            disk.to_read.iter_mut().for_each(|to_read| to_read.extend(checked.map(|slice| slice.range.clone())));
        }
        let possible: u64 = disks.iter().map(Disk::read_bytes).sum();
        // Another VM may have used up the disk space. If so, fall back to parts, which need less.
        let room = most.map(|most| reserve(&self.sender_folder.folder, "a change set", most.min(possible))).transpose();
        let room = match room {
            Err(_) if known > 0 => return Ok(None),
            room => room?,
        };
        let writer = ChangeSetWriter::create(&self.sender_folder.spool(), None)?;
        let writer = if room.is_some() { writer } else { writer.leaving(0) };
        Ok(Some(SpoolWriter { writer, room, is_full: false, packer: Packer::new(self.packaging.compression) }))
    }

    fn checked(&self, disk: &Disk<'_>) -> Option<&Slice> {
        self.check.as_ref().filter(|slice| slice.disk == disk.backlog.spec.target)
    }

    /// Appends the changes of `disk` to `spool`, and stores the updated index under its new root hash.
    fn scan(&self, number: u16, disk: &Disk<'_>, spool: &mut SpoolWriter, found: &mut Found) -> Result<(), Refusal> {
        let DiskBacklog { ref spec, mut root, mut is_replaced, .. } = *disk.backlog;
        let target = &spec.target;
        let mut read_bytes = disk.read_bytes();
        let mut differing = Blocks::default();
        if let Some(source) = disk.source.as_ref().filter(|_| disk.read_bytes() > 0) {
            let folder = &self.sender_folder;
            let indexes = self.sender_folder.indexes()?;
            let index = self.sender_folder.index_of(disk.backlog)?;
            let take = |extent: Extent| {
                differing.insert(extent_range(&extent));
                spool.append(extent)
            };
            let mut sink = Proven { proof: self.packaging.proof, take };
            if let Some(to_read) = &disk.to_read {
                read_bytes = to_read.bytes_in(index.node_bytes()).min(spec.bytes);
                let _room =
                    folder.reserve_index(target, read_bytes).or_else(|_| folder.reserve_index_of(target, source))?;
                let mut update = indexes.begin_update(target, &index)?;
                scan_part(source, number, to_read, &mut update, &mut Budget::new(u64::MAX, u64::MAX), &mut sink)?;

                tracing::debug!(disk = %target, length = read_bytes, "read what was written");
                root = indexes.keep_update(target, update)?;
            } else {
                let _room = folder.reserve_index_of(target, source)?;
                let new = indexes.begin(target, spec.bytes)?;
                root = scan(source, number, Baseline::Index(&index), new, self.clock.as_ref(), &mut sink)?.root;
                indexes.keep(target, &root)?;
                is_replaced |=
                    self.identifies && self.backlog.base.is_some() && !index.keeps_data_outside(&differing)?;
            }
        }
        if let Some((slice, reported)) = self.checked(disk).zip(disk.reported.as_ref()) {
            let mut expected = reported.clone();
            expected.extend([0..slice.range.start, slice.range.end..spec.bytes]);
            let missed = differing.bytes_outside(&expected);
            found.missed.extend((missed > 0).then(|| (target.clone(), missed)));
        }
        found.replaced.extend(is_replaced.then(|| target.clone()));
        let tracked = disk.reported.is_some();
        found.readings.push(DiskReading { target: target.clone(), tracked, read_bytes });
        found.scans.extend(disk.scan.map(|scan| (target.clone(), scan)));
        found.disks.push((spec.clone(), root));
        Ok(())
    }
}

impl Disk<'_> {
    fn read_bytes(&self) -> u64 {
        self.to_read.as_ref().map_or(u64::MAX, Blocks::bytes).min(self.backlog.spec.bytes)
    }
}

/// Returns the byte range that `extent` covers.
fn extent_range(extent: &Extent) -> Range<u64> {
    extent.offset..extent.offset + extent::length(extent)
}
