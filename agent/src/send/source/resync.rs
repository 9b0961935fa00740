//! Finds changed blocks without a dirty bitmap, by scanning the disks and comparing hashes with the replica host.
//!
//! Progress is saved after each step, so a lost connection or a restart repeats at most one step.

use std::sync::{Arc, Weak};
use std::time::Duration;

use landfall_api::shapes::words::Activity;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::align::{Alignment, Holder};
use landfall_replica::image::extent::Proof;
use landfall_replica::image::{Blocks, Budget, Hash, Proven, Question, Readable, scan_part, search_range};
use landfall_vm::aside::wait;
use tokio::sync::mpsc;

use super::SourceReader;
use super::disk::direct_reads::Pass;
use crate::codes;
use crate::decide::send::rounds::CYCLE_MOST;
use crate::send::spool::backlog::{Backlog, DiskBacklog};
use crate::send::spool::folder::SenderFolder;
use crate::send::spool::{Spool, disk_space};
use crate::send::statistics::progress::Progress;
use crate::send::transport::session::{Session, SessionError};

/// The number of bytes scanned between two checks of whether a save is due.
const SEARCH_STEP: u64 = 1 << 30;
/// How often a scan saves its progress.
const SAVE_EVERY: Duration = Duration::from_secs(10);
/// Bytes that can be hashed per byte of disk space. Hashes take 1/128 of the data, in both the update log and the
/// index.
const HASHED_FOR_A_BYTE: u64 = 64;

fn ended() -> Refusal {
    Refusal::new(Class::Failed, codes::SESSION_ENDED, "the connection to the replica host was closed")
}

impl SourceReader {
    /// Resyncs `backlog`, so that each index matches the replica and `left` holds every block that differs.
    pub(super) async fn survey(
        &mut self,
        spool: &mut Spool,
        session: &mut Session,
        mut backlog: Backlog,
    ) -> Result<Backlog, SessionError> {
        if backlog.unread_bytes() > 0 {
            backlog = self.read_unread(spool, backlog).await?;
        }
        while let Some(place) = backlog.disks.iter().position(|disk| !disk.is_aligned) {
            self.reporter.activity(Activity::Comparing);
            backlog = self.align(spool, session, backlog, place).await?;
        }
        Ok(backlog)
    }

    async fn read_unread(&mut self, spool: &mut Spool, mut backlog: Backlog) -> Result<Backlog, Refusal> {
        tracing::info!(vm = %self.primary.vm.name, "scanning the VM's disks for changes");
        self.reporter.activity(Activity::Comparing);
        spool.progress = None;
        let progress = Arc::new(Progress::of(&self.reporter, backlog.unread_bytes()));
        let offered = self.offered().await?;
        let pass = Pass::begin(self, &offered, backlog.base.is_some());
        while let Some(place) = backlog.disks.iter().position(|disk| disk.unread_from.is_some()) {
            let mut source = self.disk_source(&pass, &backlog.disks[place].spec).await?;
            if backlog.disks[place].is_aligned {
                // The VM gets no new recovery points until this scan ends, so do not throttle it.
                source.origin = source.origin.at_full_speed();
            }
            let clock = Arc::clone(&self.node.outside.clock);
            let progress = Arc::downgrade(&progress);
            let read = self.sender_folder.run_locked(move |folder| {
                let content = source.origin.open()?;
                if backlog.disks[place].unread_from == Some(0) {
                    backlog.disks[place].scan = source.last_scan(&content, clock.as_ref())?;
                }
                Reader { folder, content: &content, clock: clock.as_ref(), progress }.read(&mut backlog, place)?;
                content.close();
                Ok(backlog)
            });
            backlog = read.await?;
        }
        Ok(backlog)
    }

    /// Aligns the index of the disk at `position` on a blocking thread, relaying its hash queries through `session`.
    async fn align(
        &self,
        spool: &Spool,
        session: &mut Session,
        mut backlog: Backlog,
        place: usize,
    ) -> Result<Backlog, SessionError> {
        let target = backlog.disks[place].spec.target.clone();
        let (ask, mut asked) = mpsc::channel(1);
        let (answer, answers) = mpsc::channel(1);
        let mut holder = Remote { ask, answers, grows_by_zeroes: session.lacks_only_zeroes() };
        let distrusts_prints = spool.wrong_roots > 1;
        let aligning = self.sender_folder.run_locked(move |folder| {
            let mut alignment = Alignment::new(&mut holder);
            alignment.distrusts_prints = distrusts_prints;
            align(folder, &mut backlog, place, alignment).map(|()| backlog)
        });
        let asking = async move {
            while let Some(questions) = asked.recv().await {
                drop(answer.send(session.compare(&target, &questions).await?).await);
            }
            tracing::info!(vm = %self.primary.vm.name, disk = %target, "compared");
            Ok::<_, SessionError>(())
        };
        let (aligned, asked) = tokio::join!(aligning, asking);
        asked?;
        Ok(aligned?)
    }
}

/// Scans the unread remainder of one disk. Performs blocking I/O.
struct Reader<'a> {
    folder: &'a SenderFolder,
    content: &'a dyn Readable,
    clock: &'a dyn Clock,
    /// The sender's progress. The scan is canceled when the sender drops it.
    progress: Weak<Progress>,
}

impl Reader<'_> {
    fn read(&self, backlog: &mut Backlog, place: usize) -> Result<(), Refusal> {
        while let Some(from) = backlog.disks[place].unread_from {
            let disk = &mut backlog.disks[place];
            let done = if disk.is_aligned { self.search(disk, from)? } else { self.hash(disk, from)? };
            disk.unread_from = Some(done).filter(|done| *done < disk.spec.bytes);
            if disk.unread_from.is_none() && disk.is_aligned && backlog.base.is_some() {
                disk.is_replaced |= !self.folder.index_of(disk)?.keeps_data_outside(&disk.left)?;
            }
            backlog.save(self.folder)?;
        }
        Ok(())
    }

    fn show(&self, bytes: u64) -> Result<(), Refusal> {
        self.progress.upgrade().map(|progress| progress.sent(bytes)).ok_or_else(ended)
    }

    /// Adds blocks that differ from the index to the backlog, until the next save is due. Returns the offset reached.
    fn search(&self, disk: &mut DiskBacklog, mut at: u64) -> Result<u64, Refusal> {
        let index = self.folder.index_of(disk)?;
        let until = self.clock.now().after(SAVE_EVERY);
        while at < disk.spec.bytes && self.clock.now() < until {
            self.show(0)?;
            let step = at..disk.spec.bytes.min(at + SEARCH_STEP);
            at = step.end;
            let mut differs = |block| {
                disk.differs = true;
                disk.left.insert(block);
            };
            search_range(self.content, &index, step, &mut differs, &mut |bytes| drop(self.show(bytes)))?;
        }
        Ok(at)
    }

    /// Hashes the next range of the disk into its index. Returns the offset reached.
    fn hash(&self, disk: &mut DiskBacklog, from: u64) -> Result<u64, Refusal> {
        let room = disk_space::reserve_part(&self.folder.folder, disk.spec.bytes)?;
        let most = CYCLE_MOST.min(room.bytes() * HASHED_FOR_A_BYTE);
        let indexes = self.folder.indexes()?;
        let index = self.folder.index_of(disk)?;
        let mut update = indexes.begin_update(&disk.spec.target, &index)?;
        let rest: Blocks = std::iter::once(from..disk.spec.bytes).collect();
        let done = scan_part(
            self.content,
            0,
            &rest,
            &mut update,
            &mut Budget::new(most, most),
            &mut Proven { proof: Proof::Blocks, take: |_| self.show(0) },
        )?;
        disk.root = indexes.keep_update(&disk.spec.target, update)?;
        self.show(done - from).map(|()| done)
    }
}

/// Lets a blocking thread query the replica host's hashes through channels.
struct Remote {
    ask: mpsc::Sender<Vec<Question>>,
    answers: mpsc::Receiver<Vec<Vec<Hash>>>,
    grows_by_zeroes: bool,
}

impl Holder for Remote {
    fn hashes(&mut self, questions: &[Question]) -> Result<Vec<Vec<Hash>>, Refusal> {
        wait(self.ask.send(questions.to_vec())).map_err(|_| ended())?;
        wait(self.answers.recv()).ok_or_else(ended)
    }

    fn grows_by_zeroes(&self) -> bool {
        self.grows_by_zeroes
    }
}

fn align(
    folder: &SenderFolder,
    backlog: &mut Backlog,
    place: usize,
    mut alignment: Alignment<'_>,
) -> Result<(), Refusal> {
    let indexes = folder.indexes()?;

    while !backlog.disks[place].is_aligned {
        let disk = &mut backlog.disks[place];
        let room = disk_space::reserve_part(&folder.folder, disk.spec.bytes)?;
        let index = folder.index_of(disk)?;
        let mut update = indexes.begin_update(&disk.spec.target, &index)?;
        disk.is_aligned = alignment.step(&mut update, room.bytes())?;
        disk.differs |= !alignment.differing.is_empty();
        disk.left.join(&std::mem::take(&mut alignment.differing));
        if disk.is_aligned && backlog.base.is_some() {
            // The old index is still valid for this check, because the step changed only blocks in `left`.
            disk.is_replaced |= !index.keeps_data_outside(&disk.left)?;
        }
        disk.root = indexes.keep_update(&disk.spec.target, update)?;
        backlog.save(folder)?;
    }
    Ok(())
}
