//! Finds changed blocks without a dirty bitmap, by scanning the disks and comparing hashes with the replica host.
//!
//! Progress is saved after each step, so a lost connection or a restart repeats at most one step.

use std::sync::{Arc, Weak};
use std::time::Duration;

use landfall_api::shapes::values::Activity;
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::extent::Proof;
use landfall_replica::image::index::align::{Alignment, ReplicaHost};
use landfall_replica::image::{Blocks, Budget, Hash, Proven, Question, Readable, scan_part, search_range};
use landfall_vm::aside::wait;
use tokio::sync::mpsc;

use super::SourceReader;
use super::disk::direct_reads::DirectReadPass;
use super::disk::reading_order::Urgency;
use crate::codes;
use crate::decide::send::rounds::CYCLE_BYTES_MAX;
use crate::send::spool::backlog::{Backlog, DiskBacklog};
use crate::send::spool::folder::SenderFolder;
use crate::send::spool::{Spool, disk_space};
use crate::send::statistics::progress::Progress;
use crate::send::transport::session::{Session, SessionError};

/// The number of bytes scanned between two checks of whether a save is due.
const SCAN_STEP_BYTES: u64 = 1 << 30;
/// How often a scan saves its progress.
const SAVE_INTERVAL: Duration = Duration::from_secs(10);
/// Bytes that can be hashed per byte of disk space. Hashes take 1/128 of the data, in both the update log and the
/// index.
const DATA_PER_RESERVED_BYTE: u64 = 64;

fn session_ended_error() -> Refusal {
    Refusal::new(Class::Failed, codes::SESSION_ENDED, "the connection to the replica host was closed")
        .remedy("Landfall retries automatically; if this persists, check the link to the replica host")
}

impl SourceReader {
    /// Resyncs `backlog`, so that each index matches the replica and each disk's `left` holds every block that differs.
    pub(super) async fn resync_backlog(
        &mut self,
        spool: &mut Spool,
        session: &mut Session,
        mut backlog: Backlog,
    ) -> Result<Backlog, SessionError> {
        if backlog.unread_bytes() > 0 {
            backlog = self.scan_unread_disks(spool, backlog).await?;
        }
        self.align_disks(spool, session, backlog).await
    }

    /// Updates each index of `backlog` that may not match the replica.
    pub(super) async fn align_disks(
        &self,
        spool: &Spool,
        session: &mut Session,
        mut backlog: Backlog,
    ) -> Result<Backlog, SessionError> {
        while let Some(position) = backlog.disks.iter().position(|disk| !disk.is_aligned) {
            self.reporter.set_activity(Activity::Comparing);
            backlog = self.align_index(spool, session, backlog, position).await?;
        }
        Ok(backlog)
    }

    async fn scan_unread_disks(&mut self, spool: &mut Spool, mut backlog: Backlog) -> Result<Backlog, Refusal> {
        tracing::info!(vm = %self.primary.vm.name, "scanning the VM's disks for changes");
        self.reporter.set_activity(Activity::Comparing);
        spool.progress = None;
        let progress = Arc::new(Progress::new(&self.reporter, backlog.unread_bytes()));
        let direct_disks = self.find_direct_disks().await?;
        let pass = DirectReadPass::begin(self, &direct_disks, backlog.base.map(|_| Urgency::Resync));
        while let Some(position) = backlog.disks.iter().position(|disk| disk.unread_from.is_some()) {
            let mut source = self.disk_source(&pass, &backlog.disks[position].spec).await?;
            if backlog.disks[position].is_aligned {
                // The VM gets no new recovery points until this scan ends, so do not throttle it.
                source.method = source.method.at_full_speed();
            }
            let clock = Arc::clone(&self.node.outside.clock);
            let progress = Arc::downgrade(&progress);
            let read = self.sender_folder.run_locked(move |folder| {
                let content = source.method.open()?;
                if backlog.disks[position].unread_from == Some(0) {
                    backlog.disks[position].scan = source.last_scan(&content, clock.as_ref())?;
                }
                DiskScanner { folder, content: &content, clock: clock.as_ref(), progress }
                    .scan_remainder(&mut backlog, position)?;
                content.close();
                Ok(backlog)
            });
            backlog = read.await?;
        }
        Ok(backlog)
    }

    /// Updates the index of the disk at `position` to match the replica. Runs on a blocking thread, and relays its hash
    /// queries through `session`.
    async fn align_index(
        &self,
        spool: &Spool,
        session: &mut Session,
        mut backlog: Backlog,
        position: usize,
    ) -> Result<Backlog, SessionError> {
        let target = backlog.disks[position].spec.target.clone();
        let (queries, mut incoming) = mpsc::channel(1);
        let (answer, answers) = mpsc::channel(1);
        let mut remote_hashes = RemoteHashes { queries, answers };
        let distrusts_prints = spool.root_mismatches > 1;
        let aligning = self.sender_folder.run_locked(move |folder| {
            let mut alignment = Alignment::new(&mut remote_hashes);
            alignment.distrusts_prints = distrusts_prints;
            align_index(folder, &mut backlog, position, alignment).map(|()| backlog)
        });
        let relay = async move {
            while let Some(questions) = incoming.recv().await {
                drop(answer.send(session.fetch_hashes(&target, &questions).await?).await);
            }
            tracing::info!(vm = %self.primary.vm.name, disk = %target, "compared");
            Ok::<_, SessionError>(())
        };
        let (aligned, incoming) = tokio::join!(aligning, relay);
        incoming?;
        Ok(aligned?)
    }
}

/// Scans the unread remainder of one disk. Performs blocking I/O.
struct DiskScanner<'a> {
    folder: &'a SenderFolder,
    content: &'a dyn Readable,
    clock: &'a dyn Clock,
    /// The sender's progress. The scan is canceled when the sender drops it.
    progress: Weak<Progress>,
}

impl DiskScanner<'_> {
    fn scan_remainder(&self, backlog: &mut Backlog, position: usize) -> Result<(), Refusal> {
        while let Some(from) = backlog.disks[position].unread_from {
            let disk = &mut backlog.disks[position];
            let end_offset =
                if disk.is_aligned { self.find_changed_blocks(disk, from)? } else { self.hash_next_range(disk, from)? };
            disk.unread_from = Some(end_offset).filter(|end_offset| *end_offset < disk.spec.bytes);
            if disk.unread_from.is_none() && disk.is_aligned && backlog.base.is_some() {
                let index = self.folder.open_index(disk)?;
                disk.is_replaced |= !index.keeps_data_outside(&disk.left)?;
                disk.check_for_loss(&index)?;
            }
            backlog.save(self.folder)?;
        }
        Ok(())
    }

    fn report_progress(&self, bytes: u64) -> Result<(), Refusal> {
        self.progress.upgrade().map(|progress| progress.advance(bytes)).ok_or_else(session_ended_error)
    }

    /// Adds blocks that differ from the index to the backlog, until the next save is due. Returns the offset reached.
    fn find_changed_blocks(&self, disk: &mut DiskBacklog, mut offset: u64) -> Result<u64, Refusal> {
        let index = self.folder.open_index(disk)?;
        let until = self.clock.now().after(SAVE_INTERVAL);
        while offset < disk.spec.bytes && self.clock.now() < until {
            self.report_progress(0)?;
            let step = offset..disk.spec.bytes.min(offset + SCAN_STEP_BYTES);
            offset = step.end;
            let mut on_difference = |block| {
                disk.differs = true;
                disk.left.insert(block);
            };
            search_range(self.content, &index, step, &mut on_difference, &mut |bytes| {
                drop(self.report_progress(bytes))
            })?;
        }
        Ok(offset)
    }

    /// Hashes the next range of the disk into its index. Returns the offset reached.
    fn hash_next_range(&self, disk: &mut DiskBacklog, from: u64) -> Result<u64, Refusal> {
        let reservation = disk_space::reserve_part(&self.folder.path, disk.spec.bytes, 0)?;
        let max_bytes = CYCLE_BYTES_MAX.min(reservation.bytes() * DATA_PER_RESERVED_BYTE);
        let indexes = self.folder.indexes()?;
        let index = self.folder.open_index(disk)?;
        let mut update = indexes.begin_update(&disk.spec.target, &index)?;
        let unread_blocks: Blocks = std::iter::once(from..disk.spec.bytes).collect();
        let end_offset = scan_part(
            self.content,
            0,
            &unread_blocks,
            &mut update,
            &mut Budget::new(max_bytes, max_bytes),
            &mut Proven { proof: Proof::Blocks, take: |_| self.report_progress(0) },
        )?;
        disk.root = indexes.keep_update(&disk.spec.target, update)?;
        self.report_progress(end_offset - from).map(|()| end_offset)
    }
}

/// Lets a blocking thread query the replica host's hashes through channels.
struct RemoteHashes {
    queries: mpsc::Sender<Vec<Question>>,
    answers: mpsc::Receiver<Vec<Vec<Hash>>>,
}

impl ReplicaHost for RemoteHashes {
    fn hashes(&mut self, questions: &[Question]) -> Result<Vec<Vec<Hash>>, Refusal> {
        wait(self.queries.send(questions.to_vec())).map_err(|_| session_ended_error())?;
        wait(self.answers.recv()).ok_or_else(session_ended_error)
    }
}

fn align_index(
    folder: &SenderFolder,
    backlog: &mut Backlog,
    position: usize,
    mut alignment: Alignment<'_>,
) -> Result<(), Refusal> {
    let indexes = folder.indexes()?;

    while !backlog.disks[position].is_aligned {
        let disk = &mut backlog.disks[position];
        let reservation = disk_space::reserve_part(&folder.path, disk.spec.bytes, 0)?;
        let index = folder.open_index(disk)?;
        let mut update = indexes.begin_update(&disk.spec.target, &index)?;
        disk.is_aligned = alignment.step(&mut update, reservation.bytes())?;
        disk.differs |= !alignment.differing.is_empty();
        disk.left.join(&std::mem::take(&mut alignment.differing));
        if disk.is_aligned && backlog.base.is_some() {
            // The old index is still valid for this check, because the step changed only blocks in `left`.
            disk.is_replaced |= !index.keeps_data_outside(&disk.left)?;
        }
        disk.root = indexes.keep_update(&disk.spec.target, update)?;
        if disk.is_aligned && backlog.base.is_some() {
            disk.check_for_loss(&folder.open_index(disk)?)?;
        }
        backlog.save(folder)?;
    }
    Ok(())
}
