//! Sends a backlog that is too large for one spool.
//!
//! As in live migration, each round sends what the guest wrote during the previous round, until the rest fits into one
//! change set. A round is split into batches called *parts*. Each part is spooled at disk speed and sent after the VM
//! is released, so a slow link never keeps a QEMU job open.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_api::shapes::words::Activity;
use landfall_proto::Refusal;
use landfall_proto::message::control::Consistency;
use landfall_proto::message::data::{ChangeSet, Extent, Tip};
use landfall_proto::message::part;
use landfall_proto::seam::{Clock, Time};
use landfall_replica::image::room::available;
use landfall_replica::image::tree::content_root_of;
use landfall_replica::image::{Budget, ChangeSetWriter, Proven, durable, extent, scan_part};
use landfall_replica::pack::Packer;
use landfall_vm::service::Image;

use super::disk::direct_reads::Pass;
use super::disk::selection::DiskSource;
use super::{SourceKind, SourceReader};
use crate::decide::send::rounds::{CYCLE_MOST, Closing, reads_ahead};
use crate::node::blocking::blocking;
use crate::replica_host::replicas::inventory::files::allocated;
use crate::send::spool::backlog::{Backlog, DiskBacklog, Portion};
use crate::send::spool::folder::{SenderFolder, discard};
use crate::send::spool::{Spool, disk_space};
use crate::send::statistics::progress::Progress;
use crate::send::transport::frames::Packaging;
use crate::send::transport::session::{Session, SessionError};

impl SourceReader {
    /// Spools the next part (batch), or the change set that completes a recovery point.
    pub(crate) async fn take_flight(&mut self, spool: &mut Spool, session: &mut Session) -> Result<(), SessionError> {
        self.packaging = session.packaging(&self.node.state(), &self.destination);
        // Even an older replica host accepts an initial replication in batches.
        let has_rounds = session.takes_parts(&self.node.state(), &self.destination) || !session.lists_points();
        if !has_rounds {
            let now = self.node.outside.clock.now();
            let checked = self.sender_folder.run_locked(move |folder| folder.room.check(&folder.folder, now)).await;
            checked.map_err(|refusal| disk_space::with_upgrade(refusal, &self.primary.to))?;
        }
        self.refuse_known_older_disks()?;
        if !session.lists_points() && self.first_copy.is_none() {
            // Queue initial replications, so that new ones do not take bandwidth from those that are nearly done.
            self.reporter.activity(Activity::Queued);
            self.first_copy = self.queues.copies.enter().await;
        }
        if self.kind == SourceKind::Points {
            return Box::pin(self.take_flight_of_point(spool, session)).await;
        }
        let mut backlog = self.prepare(spool, session).await?;
        // Check the dirty bitmap first: without it, everything read from here on would have to be read again.
        let is_resumed = self.marked.is_none() && backlog.unread_bytes() > 0;
        if backlog.needs_mark || (is_resumed && self.node.vms.abilities().await?.reads_by_instants) {
            backlog = self.renew_mark(spool, backlog).await?;
        }
        while spool.flight.is_none() {
            backlog = Box::pin(self.survey(spool, session, backlog)).await?;
            if has_rounds && backlog.in_round && backlog.left_bytes() > 0 {
                self.reporter.activity(if session.lists_points() { Activity::Capturing } else { Activity::Copying });
                backlog = Box::pin(self.take_part(spool, backlog)).await?;
                continue;
            }
            self.reporter.activity(Activity::Capturing);
            spool.progress = None;
            self.rounds.end(self.node.outside.clock.now());
            backlog.in_round = false;
            backlog.sent_bytes = 0;
            let available = spool.available().await?;
            let closing = if has_rounds { self.rounds.closing(available) } else { Closing::Only };
            backlog = Box::pin(self.take_instant(spool, backlog, closing, available)).await?;
        }
        Ok(())
    }

    /// Spools the next part (batch) and makes it the change set in flight, unless none of its blocks differ.
    pub(super) async fn take_part(&mut self, spool: &mut Spool, backlog: Backlog) -> Result<Backlog, Refusal> {
        if spool.progress.is_none() {
            spool.progress = Some(self.round_progress(&backlog).await?);
        }
        self.offered().await?;
        let began = self.node.outside.clock.now();
        let (backlog, part) = self.read_part(spool, backlog, self.sender_folder.spool()).await?;
        self.put_in_flight(spool, part, began);
        Ok(backlog)
    }

    async fn read_part(
        &self,
        spool: &Spool,
        mut backlog: Backlog,
        path: PathBuf,
    ) -> Result<(Backlog, Option<Part>), Refusal> {
        let pass = Pass::begin(self, &self.offered.clone().unwrap_or_default(), false);
        let mut sources = Vec::new();
        for disk in &backlog.disks {
            sources.push(self.disk_source(&pass, &disk.spec).await?);
        }
        let clock = Arc::clone(&self.node.outside.clock);
        let number = part::next_number(spool.next_point(backlog.base), backlog.base);
        let packaging = self.packaging;
        self.sender_folder
            .run_locked(move |folder| {
                let reader = PartReader { folder, path: &path, packaging, sources, clock, number };
                let part = reader.spool(&mut backlog).inspect_err(|_| drop(discard(&path)))?;
                Ok((backlog, part))
            })
            .await
    }

    /// Returns true if the next part may be read while another is sent through `session`.
    pub(crate) fn may_read_ahead(&self, session: &Session) -> bool {
        session.is_prepared && session.takes_parts(&self.node.state(), &self.destination)
    }

    /// Spools the part that follows the one in flight, if there is disk space for both.
    ///
    /// The saved backlog then assumes that the part in flight will arrive. If it does not, aligning the indexes returns
    /// its blocks to the backlog.
    pub(crate) async fn read_ahead(&self, spool: &Spool) -> Result<Option<Part>, Refusal> {
        let Some((flight, portion)) =
            spool.flight.clone().filter(|flight| flight.tip.is_part()).zip(spool.portion.clone())
        else {
            return Ok(None);
        };
        self.refuse_unsendable()?;
        let relationship = self.primary.created_at;
        let ahead = self.sender_folder.run_locked(move |folder| {
            let Some(mut backlog) = Backlog::load(folder, relationship) else { return Ok(None) };
            backlog.advance(&flight, &portion);
            backlog.base = Some(flight.tip);
            if backlog.left_bytes() == 0 || !reads_ahead(available(&folder.folder)?) {
                return Ok(None);
            }
            backlog.save(folder).map(|()| Some(backlog))
        });
        let Some(backlog) = ahead.await? else { return Ok(None) };
        Ok(self.read_part(spool, backlog, self.sender_folder.next_spool()).await?.1)
    }

    /// Replaces the acknowledged part with `next`, the part that was read ahead.
    pub(crate) async fn take_next(&mut self, spool: &mut Spool, next: Part) -> Result<(), Refusal> {
        spool.flight = None;
        self.sender_folder.run_locked(|folder| durable::rename(&folder.next_spool(), &folder.spool())).await?;
        self.put_in_flight(spool, Some(next), self.node.outside.clock.now());
        self.show_rounds(spool).await
    }

    async fn show_rounds(&self, spool: &Spool) -> Result<(), Refusal> {
        let fault = self.rounds.fault(self.primary.vm.id, spool.available().await?);
        self.reporter.figures.send_modify(|figures| figures.fault = fault);
        Ok(())
    }

    /// Creates the progress tracker for the current round. The total is capped at the allocated size of the images.
    async fn round_progress(&self, backlog: &Backlog) -> Result<Progress, Refusal> {
        let Ok(mut images) = self.report().map(|report| report.images) else {
            // A VM that has migrated away has no report, but its recovery points are still sent.
            return Ok(
                Progress::of(&self.reporter, backlog.sent_bytes + backlog.left_bytes()).starting_at(backlog.sent_bytes)
            );
        };
        images.retain(|image| backlog.disks.iter().any(|disk| disk.spec.target == image.target));
        let held = |image: &Image| allocated(image).map_or(image.bytes, |bytes| bytes.min(image.bytes));
        let held: BTreeMap<_, _> =
            blocking(move || Ok(images.iter().map(|image| (image.target.clone(), held(image))).collect())).await?;
        let left = |disk: &DiskBacklog| disk.left.bytes().min(held.get(&disk.spec.target).copied().unwrap_or_default());
        let total_bytes = backlog.sent_bytes + backlog.disks.iter().map(left).sum::<u64>();
        Ok(Progress::of(&self.reporter, total_bytes.min(held.values().sum())).starting_at(backlog.sent_bytes))
    }

    /// Records that the replica host has stored the part in flight, and reports whether the rounds are converging.
    pub(crate) async fn part_landed(&self, spool: &mut Spool, top: Option<Tip>) -> Result<(), Refusal> {
        if spool.flight.is_none() {
            return Ok(());
        }
        spool.part_landed(top).await?;
        self.show_rounds(spool).await
    }

    /// Makes `part` the change set in flight, and counts it towards the round. `part` is `None` if no block differed.
    fn put_in_flight(&mut self, spool: &mut Spool, part: Option<Part>, began: Time) {
        self.rounds.count(part.as_ref().map_or(0, |part| part.portion.bytes), began);
        (spool.flight, spool.portion) = part.map(|part| (part.change_set, part.portion)).unzip();
        spool.is_packed = true;
    }
}

/// One spooled batch of a backlog.
pub(crate) struct Part {
    change_set: ChangeSet,
    portion: Portion,
}

/// Reads one part (batch) into a spool file. Performs blocking I/O.
struct PartReader<'a> {
    folder: &'a SenderFolder,
    path: &'a Path,
    packaging: Packaging,
    sources: Vec<DiskSource>,
    clock: Arc<dyn Clock>,
    number: u64,
}

impl PartReader<'_> {
    fn spool(&self, backlog: &mut Backlog) -> Result<Option<Part>, Refusal> {
        let mut room = disk_space::reserve_part(&self.folder.folder, backlog.vm_bytes())?;
        let mut packer = Packer::new(self.packaging.compression);
        let mut budget = Budget::new(room.bytes(), CYCLE_MOST);
        let indexes = self.folder.indexes()?;
        let mut writer = ChangeSetWriter::create(self.path, None)?;
        let mut portion = Portion { ends: vec![0; backlog.disks.len()], ..Portion::default() };
        let mut disks: Vec<_> = backlog.disks.iter().map(|disk| (disk.spec.clone(), disk.root)).collect();
        for (place, source) in self.sources.iter().enumerate() {
            if backlog.disks[place].left.is_empty() || budget.is_spent() {
                continue;
            }
            let content = source.origin.open()?;
            let disk = &mut backlog.disks[place];
            let index = self.folder.index_of(disk)?;
            if disk.is_all_left() {
                self.folder.check_growth_of(&disk.spec.target, &index, &content, room.bytes())?;
                disk.scan = source.last_scan(&content, self.clock.as_ref())?;
            }

            let mut update = indexes.begin_update(&disk.spec.target, &index)?;
            let take = |extent: Extent| {
                let bytes = extent::data_length(&extent);
                portion.bytes += bytes;
                writer.append_carried(&packer.pack(extent)).map(|()| room.written(bytes))
            };
            let mut spool = Proven { proof: self.packaging.proof, take };
            let end = scan_part(&content, place as u16, &disk.left, &mut update, &mut budget, &mut spool)?;
            content.close();
            portion.ends[place] = end;
            disks[place].1 = indexes.keep_update(&disk.spec.target, update)?;
        }
        portion.scans = backlog.disks.iter().map(|disk| disk.scan).collect();
        let part = ChangeSet {
            base: backlog.base,
            tip: Tip { sequence: self.number, root: content_root_of(&disks) },
            disks,
            taken_at: self.clock.wall(),
            consistency: Consistency::Crash,
            stays: false,
            resume_at: 0,
        };
        if writer.counts().extents > 0 {
            return writer.seal(Some(&part)).map(|()| Some(Part { change_set: part, portion }));
        }
        discard(self.path)?;
        backlog.advance(&part, &portion);
        backlog.save(self.folder).map(|()| None)
    }
}
