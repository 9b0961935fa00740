//! Sends a backlog that is too large for one spool.
//!
//! As in live migration, each round sends what the guest wrote during the previous round, until the rest fits into one
//! change set. A round is split into batches called *parts*. Each part is spooled at disk speed and sent after the VM
//! is released, so a slow link never keeps a QEMU job open.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_api::shapes::values::Activity;
use landfall_proto::Refusal;
use landfall_proto::level::Since;
use landfall_proto::message::control::Consistency;
use landfall_proto::message::data::{ChangeSet, Extent, Tip};
use landfall_proto::message::part;
use landfall_proto::seam::{Clock, Time};
use landfall_replica::image::extent::Proof;
use landfall_replica::image::space::available;
use landfall_replica::image::tree::content_root_of;
use landfall_replica::image::{Budget, Proven, durable, extent, scan_part};
use landfall_replica::pack::Packer;
use landfall_store::settings::Compression;
use landfall_vm::service::Image;

use super::disk::direct_reads::DirectReadPass;
use super::disk::selection::DiskSource;
use super::{SourceKind, SourceReader};
use crate::decide::send::rounds::{CYCLE_BYTES_MAX, can_read_ahead};
use crate::node::workers::blocking::blocking;
use crate::replica_host::replicas::inventory::image_sizes::estimate_data_bytes;
use crate::send::spool::backlog::{Backlog, DiskBacklog, PartCoverage};
use crate::send::spool::folder::SenderFolder;
use crate::send::spool::{Spool, comparison, disk_space};
use crate::send::statistics::progress::Progress;
use crate::send::transport::session::{Session, SessionError};

impl SourceReader {
    /// Spools the next part (batch), or the change set that completes a recovery point.
    pub(crate) async fn spool_next_change_set(
        &mut self,
        spool: &mut Spool,
        session: &mut Session,
    ) -> Result<(), SessionError> {
        self.ensure_not_known_outdated()?;
        if !session.has_points() && self.initial_slot.is_none() {
            // Queue initial replications, so that new ones do not take bandwidth from those that are nearly done.
            self.reporter.set_activity(Activity::Queued);
            self.initial_slot = self.queues.initial_slots.acquire().await;
        }
        if self.kind == SourceKind::Points {
            return Box::pin(self.spool_from_point(spool, session)).await;
        }
        let mut backlog = self.prepare_backlog(spool, session).await?;
        Box::pin(self.accept_smaller_replacements(&backlog)).await?;
        // Check the dirty bitmap first: without it, everything read from here on would have to be read again.
        let is_resumed = self.state_at_mark.is_none() && backlog.unread_bytes() > 0;
        if backlog.needs_mark || (is_resumed && self.node.vms.abilities().await?.reads_by_instants) {
            backlog = self.renew_mark(spool, backlog).await?;
        }
        while spool.in_flight.is_none() {
            // The replica site must learn of damaged points at once, and a resync can take hours until its first part.
            let is_damage_untold =
                self.sender_folder.comparison().has_failed && backlog.base.is_some_and(|base| !base.is_part());
            if is_damage_untold
                && backlog.unread_bytes() > 0
                && backlog.pending_bytes() > 0
                && backlog.disks.iter().all(|disk| disk.is_aligned)
            {
                backlog = Box::pin(self.spool_next_part(spool, backlog)).await?;
                continue;
            }
            backlog = Box::pin(self.resync_backlog(spool, session, backlog)).await?;
            if backlog.in_round && backlog.pending_bytes() > 0 {
                self.reporter.set_activity(if session.has_points() { Activity::Capturing } else { Activity::Copying });
                backlog = Box::pin(self.spool_next_part(spool, backlog)).await?;
                continue;
            }
            self.reporter.set_activity(Activity::Capturing);
            spool.progress = None;
            self.rounds.end_round(self.node.outside.clock.now());
            backlog.in_round = false;
            backlog.sent_bytes = 0;
            let available = spool.available_bytes().await?;
            let spool_limit = self.rounds.next_spool_limit(available);
            backlog = Box::pin(self.capture_changes(spool, backlog, spool_limit, available)).await?;
        }
        Ok(())
    }

    /// Spools the next part (batch) and makes it the change set in flight, unless none of its blocks differ.
    pub(super) async fn spool_next_part(&mut self, spool: &mut Spool, backlog: Backlog) -> Result<Backlog, Refusal> {
        if spool.progress.is_none() {
            spool.progress = Some(self.round_progress(&backlog).await?);
        }
        self.find_direct_disks().await?;
        let began = self.node.outside.clock.now();
        let (backlog, part) = self.read_part(spool, backlog, self.sender_folder.spool_path()).await?;
        self.put_in_flight(spool, part, began);
        Ok(backlog)
    }

    async fn read_part(
        &self,
        spool: &Spool,
        mut backlog: Backlog,
        path: PathBuf,
    ) -> Result<(Backlog, Option<Part>), Refusal> {
        let pass = DirectReadPass::begin(self, &self.direct_disks.clone().unwrap_or_default(), None);
        let mut sources = Vec::new();
        for disk in &backlog.disks {
            sources.push(self.disk_source(&pass, &disk.spec).await?);
        }
        let clock = Arc::clone(&self.node.outside.clock);
        let number = part::next_number(spool.next_sequence(backlog.base), backlog.base);
        let compression = self.destination.compression(&self.node.state());
        let new_bytes = self.new_bytes(spool, &backlog);
        self.sender_folder
            .run_locked(move |folder| {
                let reader = PartReader { folder, path: &path, compression, sources, clock, number, new_bytes };
                let part = reader.write_spool(&mut backlog).inspect_err(|_| drop(durable::remove(&path)))?;
                Ok((backlog, part))
            })
            .await
    }

    /// Returns the data that the first round of an initial replication has yet to send, which allows larger parts.
    /// Returns 0 for the first part, because the link is idle while that is read.
    fn new_bytes(&self, spool: &Spool, backlog: &Backlog) -> u64 {
        let is_filling = spool.record.last_sequence() == 0 && self.rounds.is_first_round() && backlog.sent_bytes > 0;
        let total_bytes = spool.progress.as_ref().filter(|_| is_filling).map_or(0, Progress::total_bytes);
        total_bytes.saturating_sub(backlog.sent_bytes).min(backlog.pending_bytes())
    }

    /// Returns true if the next part may be read while another is sent through `session`.
    pub(crate) fn may_read_ahead(&self, session: &Session) -> bool {
        session.is_prepared && !self.is_pin_outdated()
    }

    /// Spools the part that follows the one in flight, if there is disk space for both.
    ///
    /// The saved backlog then assumes that the part in flight will arrive. If it does not, aligning the indexes returns
    /// its blocks to the backlog.
    pub(crate) async fn read_ahead(&self, spool: &Spool) -> Result<Option<Part>, Refusal> {
        let Some((sent_part, coverage)) =
            spool.in_flight.clone().filter(|sent_part| sent_part.tip.is_part()).zip(spool.coverage.clone())
        else {
            return Ok(None);
        };
        self.ensure_sendable()?;
        let relationship = self.primary.created_at;
        let next_backlog = self.sender_folder.run_locked(move |folder| {
            let Some(mut backlog) = Backlog::load(folder, relationship) else { return Ok(None) };
            backlog.advance(&sent_part, &coverage);
            backlog.base = Some(sent_part.tip);
            if backlog.pending_bytes() == 0 || !can_read_ahead(available(&folder.path)?) {
                return Ok(None);
            }
            backlog.save(folder).map(|()| Some(backlog))
        });
        let Some(backlog) = next_backlog.await? else { return Ok(None) };
        Ok(self.read_part(spool, backlog, self.sender_folder.next_spool_path()).await?.1)
    }

    /// Replaces the acknowledged part with `next`, the part that was read ahead.
    pub(crate) async fn promote_read_ahead(&mut self, spool: &mut Spool, next: Part) -> Result<(), Refusal> {
        spool.in_flight = None;
        self.sender_folder
            .run_locked(|folder| {
                // On ext4, a rename that replaces a file first writes the new file to disk.
                durable::remove(&folder.spool_path())?;
                durable::rename(&folder.next_spool_path(), &folder.spool_path())
            })
            .await?;
        self.put_in_flight(spool, Some(next), self.node.outside.clock.now());
        self.report_convergence(spool).await
    }

    async fn report_convergence(&self, spool: &Spool) -> Result<(), Refusal> {
        let fault = self.rounds.convergence_error(self.primary.vm.id, spool.available_bytes().await?);
        self.reporter.status.send_modify(|status| status.fault = fault);
        Ok(())
    }

    /// Creates the progress tracker for the current round. The total is capped at the allocated size of the images.
    async fn round_progress(&self, backlog: &Backlog) -> Result<Progress, Refusal> {
        let Ok(mut images) = self.vm_report().map(|report| report.images) else {
            // A VM that has migrated away has no report, but its recovery points are still sent.
            return Ok(Progress::new(&self.reporter, backlog.sent_bytes + backlog.pending_bytes())
                .starting_at(backlog.sent_bytes));
        };
        images.retain(|image| backlog.disks.iter().any(|disk| disk.spec.target == image.target));
        let allocated = |image: &Image| estimate_data_bytes(image).map_or(image.bytes, |bytes| bytes.min(image.bytes));
        let allocated: BTreeMap<_, _> =
            blocking(move || Ok(images.iter().map(|image| (image.target.clone(), allocated(image))).collect())).await?;
        let pending_bytes =
            |disk: &DiskBacklog| disk.left.bytes().min(allocated.get(&disk.spec.target).copied().unwrap_or_default());
        let total_bytes = backlog.sent_bytes + backlog.disks.iter().map(pending_bytes).sum::<u64>();
        Ok(Progress::new(&self.reporter, total_bytes.min(allocated.values().sum())).starting_at(backlog.sent_bytes))
    }

    /// Records that the replica host has stored the part in flight, and reports whether the rounds are converging.
    pub(crate) async fn record_part_acknowledged(
        &self,
        spool: &mut Spool,
        replica_tip: Option<Tip>,
    ) -> Result<(), Refusal> {
        if spool.in_flight.is_none() {
            return Ok(());
        }
        spool.record_part_acknowledged(replica_tip).await?;
        self.report_convergence(spool).await
    }

    /// Makes `part` the change set in flight, and counts it towards the round. `part` is `None` if no block differed.
    fn put_in_flight(&mut self, spool: &mut Spool, part: Option<Part>, began: Time) {
        self.rounds.record_part(part.as_ref().map_or(0, |part| part.coverage.bytes), began);
        (spool.in_flight, spool.coverage) = part.map(|part| (part.change_set, part.coverage)).unzip();
        spool.is_compressed = true;
    }
}

/// One spooled batch of a backlog.
pub(crate) struct Part {
    change_set: ChangeSet,
    coverage: PartCoverage,
}

/// Reads one part (batch) into a spool file. Performs blocking I/O.
struct PartReader<'a> {
    folder: &'a SenderFolder,
    path: &'a Path,
    compression: Compression,
    sources: Vec<DiskSource>,
    clock: Arc<dyn Clock>,
    number: u64,
    /// See [`SourceReader::new_bytes`].
    new_bytes: u64,
}

impl PartReader<'_> {
    fn write_spool(&self, backlog: &mut Backlog) -> Result<Option<Part>, Refusal> {
        let mut reservation = disk_space::reserve_part(&self.folder.path, backlog.vm_bytes(), self.new_bytes)?;
        let mut packer = Packer::new(self.compression);
        let mut budget = Budget::new(reservation.bytes(), CYCLE_BYTES_MAX);
        let indexes = self.folder.indexes()?;
        // A part needs no sync. It ends no dirty bitmap, and if it is lost, its blocks either are still in the
        // backlog or return to it when the indexes are aligned.
        let mut writer = landfall_replica::image::ChangeSetWriter::create(self.path, None)?.unsynced();
        let mut coverage = PartCoverage { ends: vec![0; backlog.disks.len()], ..PartCoverage::default() };
        let mut disks: Vec<_> = backlog.disks.iter().map(|disk| (disk.spec.clone(), disk.root)).collect();
        for (position, source) in self.sources.iter().enumerate() {
            if backlog.disks[position].left.is_empty() || budget.is_spent() {
                continue;
            }
            let content = source.method.open()?;
            let disk = &mut backlog.disks[position];
            let index = self.folder.open_index(disk)?;
            if disk.is_fully_pending() {
                self.folder.check_index_growth(&disk.spec.target, &index, &content, reservation.bytes())?;
                disk.scan = source.last_scan(&content, self.clock.as_ref())?;
            }

            let mut update = indexes.begin_update(&disk.spec.target, &index)?;
            let on_extent = |extent: Extent| {
                let bytes = extent::data_length(&extent);
                coverage.bytes += bytes;
                writer.append_carried(&packer.pack(extent)).map(|()| reservation.written(bytes))
            };
            let mut spool = Proven { proof: Proof::Blocks, take: on_extent };
            let end = scan_part(&content, position as u16, &disk.left, &mut update, &mut budget, &mut spool)?;
            content.close();
            coverage.ends[position] = end;
            disks[position].1 = indexes.keep_update(&disk.spec.target, update)?;
        }
        coverage.scans = backlog.disks.iter().map(|disk| disk.scan).collect();
        let part = ChangeSet {
            base: backlog.base,
            tip: Tip { sequence: self.number, root: content_root_of(&disks) },
            disks,
            taken_at: self.clock.wall(),
            consistency: Consistency::Crash,
            stays: false,
            resume_at: 0,
            descent: backlog.descent(),
            comparison: Since(comparison::state_of(&self.folder.comparison())),
        };
        if writer.counts().extents > 0 {
            return writer.seal(Some(&part)).map(|()| Some(Part { change_set: part, coverage }));
        }
        durable::remove(self.path)?;
        backlog.advance(&part, &coverage);
        backlog.save(self.folder).map(|()| None)
    }
}
