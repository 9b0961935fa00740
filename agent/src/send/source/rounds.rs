//! Works a backlog off. Its blocks go in parts; then an instant either closes it, or names the blocks of the next round.
//!
//! A part is read into the spool at the disk's speed, and sent once the VM is released. So no job waits for the line.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use landfall_api::shapes::words::Activity;
use landfall_proto::id::VmId;
use landfall_proto::level::Level;
use landfall_proto::message::control::Consistency;
use landfall_proto::message::data::{ChangeSet, Extent, Tip};
use landfall_proto::message::part::{self};
use landfall_proto::seam::{Clock, Time};
use landfall_proto::{Class, Refusal, feature};
use landfall_replica::image::room::available;
use landfall_replica::image::tree::content_root_of;
use landfall_replica::image::{Budget, ChangeSetWriter, Proven, durable, extent, scan_part};
use landfall_replica::pack::Packer;

use super::disk::direct_reads::Pass;
use super::disk::selection::DiskSource;
use super::instant::capture::discard;
use crate::codes;
use crate::decide::send::rounds::{CYCLE_MOST, Closing, reads_ahead};
use crate::send::senders::Senders;
use crate::send::spool::backlog::{Backlog, Portion};
use crate::send::spool::disk_space;
use crate::send::spool::folder::SenderFolder;
use crate::send::statistics::progress::Progress;
use crate::send::transport::frames::Packaging;
use crate::send::transport::session::{Session, SessionError};
use crate::send::{Sender, SenderState};

impl Senders {
    /// Why `vm` must not be shut down for its last changes now: it would be off until its sender has caught up.
    pub(crate) fn backlog(&self, vm: VmId) -> Option<Refusal> {
        let waits = self
            .any_figures(vm)
            .and_then(|figures| figures.fault)
            .is_some_and(|fault| fault.code == codes::ZEROES_PENDING);
        (waits || self.sender_folder(vm).is_behind.load(Ordering::Relaxed)).then(|| {
            Refusal::new(
                Class::Failed,
                codes::NOT_SENT,
                "a large backlog of the VM's changes is still being sent, so the VM has not been shut down yet",
            )
            .field("vm")
            .remedy(format!(
                "wait for the next recovery point, or shut the VM down yourself; run `landfall vm show {vm}` to \
                 see the progress"
            ))
        })
    }
}

impl Sender {
    /// Spools the next part, or the change set of a point.
    pub(in crate::send) async fn take_flight(
        &self,
        line: &mut SenderState,
        session: &mut Session,
    ) -> Result<(), SessionError> {
        line.packaging = self.packaging(session);
        // An older holder takes the pieces of a first copy, too.
        let has_rounds = self.takes_parts(session) || !session.lists_points();
        if !has_rounds {
            let now = self.node.outside.clock.now();
            let checked = self.in_folder(move |folder| folder.room.check(&folder.folder, now)).await;
            checked.map_err(|refusal| disk_space::with_upgrade(refusal, &self.primary.to))?;
        }
        self.refuse_known_older_disks(line)?;
        if !session.lists_points() && line.first_copy.is_none() {
            // First copies queue, so that they take no bandwidth from those that are nearer to their first point.
            self.activity(Activity::Queued);
            line.first_copy = self.copies.enter().await;
        }
        if line.reads_points {
            return Box::pin(self.take_flight_of_point(line, session)).await;
        }
        let mut backlog = self.prepare(line, session).await?;
        // If the mark is lost, reading on would be in vain.
        let is_resumed = line.marked.is_none() && backlog.unread_bytes() > 0;
        if backlog.needs_mark || (is_resumed && self.node.vms.abilities().await?.reads_by_instants) {
            backlog = self.renew_mark(line, backlog).await?;
        }
        while line.flight.is_none() {
            backlog = Box::pin(self.survey(line, session, backlog)).await?;
            if has_rounds && backlog.in_round && backlog.left_bytes() > 0 {
                self.activity(if session.lists_points() { Activity::Capturing } else { Activity::Copying });
                backlog = Box::pin(self.take_part(line, backlog)).await?;
                continue;
            }
            self.activity(Activity::Capturing);
            line.progress = None;
            line.rounds.end(self.node.outside.clock.now());
            backlog.in_round = false;
            backlog.sent_bytes = 0;
            let available = self.available().await?;
            let closing = if has_rounds { line.rounds.closing(available) } else { Closing::Only };
            backlog = Box::pin(self.take_instant(line, backlog, closing, available)).await?;
        }
        Ok(())
    }

    pub(in crate::send) async fn available(&self) -> Result<u64, Refusal> {
        self.in_folder(|folder| available(&folder.folder)).await
    }

    /// What the holder of `session` speaks, and its copies too.
    pub(in crate::send) fn level_of(&self, session: &Session) -> Level {
        let state = self.node.state();
        let of_peer = state.peers.get(&self.primary.to).map(|peer| peer.list.level.0).unwrap_or_default();
        session.level().min(if self.is_own() { state.level } else { of_peer })
    }

    /// Whether they take parts.
    pub(in crate::send) fn takes_parts(&self, session: &Session) -> bool {
        self.level_of(session) >= feature::PARTS || session.newest.is_some_and(|top| top.is_part())
    }

    /// Reads the next part. It is in flight afterwards, unless none of its blocks differ.
    pub(in crate::send) async fn take_part(
        &self,
        line: &mut SenderState,
        backlog: Backlog,
    ) -> Result<Backlog, Refusal> {
        if line.progress.is_none() {
            line.progress = Some(Progress::of_round(self, &backlog).await?);
        }
        self.offered(line).await?;
        let began = self.node.outside.clock.now();
        let (backlog, part) = self.read_part(line, backlog, self.sender_folder.spool()).await?;
        line.put_in_flight(part, began);
        Ok(backlog)
    }

    async fn read_part(
        &self,
        line: &SenderState,
        mut backlog: Backlog,
        path: PathBuf,
    ) -> Result<(Backlog, Option<Part>), Refusal> {
        let pass = Pass::begin(self, &line.offered.clone().unwrap_or_default(), false);
        let mut sources = Vec::new();
        for disk in &backlog.disks {
            sources.push(self.disk_source(line, &pass, &disk.spec).await?);
        }
        let clock = Arc::clone(&self.node.outside.clock);
        let number = part::next_number(line.next_point(backlog.base), backlog.base);
        let packaging = line.packaging;
        self.in_folder(move |folder| {
            let reader = PartReader { folder, path: &path, packaging, sources, clock, number };
            let part = reader.spool(&mut backlog).inspect_err(|_| drop(discard(&path)))?;
            Ok((backlog, part))
        })
        .await
    }

    /// Reads the part after the one in flight, if there is room for both. The saved backlog then counts on the one in flight:
    /// if that never lands, the indexes are aligned, which puts its blocks back.
    pub(in crate::send) async fn read_ahead(&self, line: &SenderState) -> Result<Option<Part>, Refusal> {
        let Some((flight, portion)) =
            line.flight.clone().filter(|flight| flight.tip.is_part()).zip(line.portion.clone())
        else {
            return Ok(None);
        };
        self.refuse_unsendable()?;
        let relationship = self.primary.created_at;
        let ahead = self.in_folder(move |folder| {
            let Some(mut backlog) = Backlog::load(folder, relationship) else { return Ok(None) };
            backlog.advance(&flight, &portion);
            backlog.base = Some(flight.tip);
            if backlog.left_bytes() == 0 || !reads_ahead(available(&folder.folder)?) {
                return Ok(None);
            }
            backlog.save(folder).map(|()| Some(backlog))
        });
        let Some(backlog) = ahead.await? else { return Ok(None) };
        Ok(self.read_part(line, backlog, self.sender_folder.next_spool()).await?.1)
    }

    /// Puts the part that was read ahead in the place of the one that has landed.
    pub(in crate::send) async fn take_next(&self, line: &mut SenderState, next: Part) -> Result<(), Refusal> {
        line.flight = None;
        self.in_folder(|folder| durable::rename(&folder.next_spool(), &folder.spool())).await?;
        line.put_in_flight(Some(next), self.node.outside.clock.now());
        self.show_rounds(line).await
    }

    /// Records that the holder has the part in flight, and that its content is `top` now.
    pub(in crate::send) async fn part_landed(&self, line: &mut SenderState, top: Option<Tip>) -> Result<(), Refusal> {
        let Some(part) = line.flight.take() else { return Ok(()) };
        let portion = line.portion.take().unwrap_or_default();
        let relationship = self.primary.created_at;
        self.in_folder(move |folder| {
            let is_its =
                |saved: &Backlog| saved.disks.iter().map(|disk| &disk.spec).eq(part.disks.iter().map(|(spec, _)| spec));
            // First, so that the index can grow into its room. After a crash here, the index is aligned.
            discard(&folder.spool())?;
            discard(&folder.next_spool())?;
            let Some(mut backlog) = Backlog::load(folder, relationship).filter(is_its) else { return Ok(()) };
            if backlog.base == Some(part.tip) {
                return Ok(());
            }
            backlog.advance(&part, &portion);
            backlog.base = top;

            backlog.save(folder)
        })
        .await?;
        self.show_rounds(line).await
    }

    async fn show_rounds(&self, line: &SenderState) -> Result<(), Refusal> {
        let fault = line.rounds.fault(self.primary.vm.id, self.available().await?);
        self.figures.send_modify(|figures| figures.fault = fault);
        Ok(())
    }
}

/// A part in its spool.
pub(in crate::send) struct Part {
    change_set: ChangeSet,
    portion: Portion,
}

impl SenderState {
    /// Counts a `part` whose reading `began` then. There is none if no block has differed.
    fn put_in_flight(&mut self, part: Option<Part>, began: Time) {
        self.rounds.count(part.as_ref().map_or(0, |part| part.portion.bytes), began);
        (self.flight, self.portion) = part.map(|part| (part.change_set, part.portion)).unzip();
        self.is_packed = true;
    }
}

/// Reads one part. Everything blocks.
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
