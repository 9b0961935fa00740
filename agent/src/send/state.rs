//! What a sender knows from one try to the next, and what it finds of that after a restart.

use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::{Epoch, Root, UnixMillis};
use landfall_proto::message::broker::Location;
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::seam::Time;
use landfall_replica::folder::PinnedPoint;
use landfall_replica::image::inspect;
use landfall_vm::service::Frozen;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use super::source::disk::direct_reads::Offered;
use super::source::instant::capture::discard;
use super::source::instant::disk_identity::Announcement;
use super::source::instant::outdated_disks::Outdated;
use super::spool::backlog::{Backlog, Portion};
use super::spool::folder::SenderFolder;
use super::spool::record::Record;
use super::statistics::progress::Progress;
use super::transport::session::{Session, SessionError};
use crate::decide::send::application::History;
use crate::decide::send::patience::Patience;
use crate::decide::send::rounds::Rounds;
use crate::decide::send::sharing::Sharing;
use crate::send::transport::frames::Packaging;

#[derive(Default)]
pub(super) struct SenderState {
    pub at: Option<Location>,
    /// The assignment of the newest notice that was followed.
    pub heard: Option<Epoch>,
    pub record: Record,
    pub flight: Option<ChangeSet>,
    pub session: Option<Session>,
    /// Whether the holder could not confirm its role when it took the last change set.
    pub doubt: bool,
    /// The assignment whose node did not answer at the last try.
    pub silent: Option<Epoch>,
    /// When the other side's clock was last asked for.
    pub clock_asked: Option<Time>,
    /// Whether the other nodes were asked for their indexes.
    pub borrowed: bool,
    /// Whether the last try ended without a session.
    pub unadmitted: bool,
    /// The content of the last instant, if the VM service knew what was written before it.
    pub tracked: Option<Root>,
    /// Whether the guest is frozen for this cycle on request.
    pub is_freeze_asked: bool,
    pub outdated: Option<Outdated>,
    pub announcement: Option<Announcement>,
    pub application: History,
    pub patience: Patience,
    /// What the part in flight takes off the backlog.
    pub portion: Option<Portion>,
    pub rounds: Rounds,
    /// How extents are spooled for this holder.
    pub packaging: Packaging,
    /// Whether the spool has them compressed already.
    pub is_packed: bool,
    /// How many change sets the holder has refused for their root since the last point.
    pub wrong_roots: u32,
    /// The progress of the round under way.
    pub progress: Option<Progress>,
    /// Its place among the first copies of this host.
    pub first_copy: Option<OwnedSemaphorePermit>,
    /// The VM as it was when this sender set the mark of its backlog.
    pub marked: Option<Frozen>,
    pub offered: Option<Offered>,
    pub sharing: Arc<Mutex<Sharing>>,
    /// Whether it sends the VM's points, and leaves the VM itself to another sender.
    pub reads_points: bool,
    /// The point that its backlog leads to.
    pub point: Option<Arc<PinnedPoint>>,
}

impl SenderState {
    /// The number of the next point, if the holder's content is `top`.
    pub fn next_point(&self, top: Option<Tip>) -> u64 {
        let there = top.map_or(1, |top| top.point_number().saturating_add(u64::from(!top.is_part())));
        there.max(self.record.last().saturating_add(1))
    }

    /// Gives up what a try has held that ended in `error`.
    pub fn failed(&mut self, error: &SessionError) {
        self.session = None;
        self.first_copy = None;
        if matches!(error, SessionError::Here(_)) {
            self.end_reading();
        }
    }

    /// Forgets how the disks were read, so that the next try asks the VM anew.
    pub fn end_reading(&mut self) {
        self.marked = None;
        self.offered = None;
    }
}

/// The record and the sealed change set of the relationship that began at `relationship`. A torn change set describes
/// no instant, and one of an earlier relationship does not match the other side's content. Blocks.
pub(super) fn load(
    sender_folder: &SenderFolder,
    relationship: UnixMillis,
) -> Result<(Record, Option<ChangeSet>), Refusal> {
    let (folder, spool) = (&sender_folder.folder, sender_folder.spool());
    let _turn = sender_folder.enter();
    std::fs::create_dir_all(folder)
        .map_err(|error| landfall_replica::image::durable::fault("create", folder, &error))?;
    discard(&sender_folder.next_spool())?;
    let (record, is_new) = Record::load(folder, relationship);
    if is_new {
        sender_folder.remove_ahead();
        discard(&spool)?;
        Backlog::remove(sender_folder)?;
        record.save(folder)?;
        return Ok((record, None));
    }
    // A failover has to know of it before the holder is reached.
    Backlog::load(sender_folder, relationship);
    let sealed = spool.exists().then(|| inspect(&spool)).transpose();
    let sealed = sealed.unwrap_or_else(|refusal| {
        tracing::warn!(%refusal, "a queued change set is unreadable; the changes will be read again");
        None
    });
    Ok((record, sealed.filter(|found| found.complete).and_then(|found| found.change_set)))
}
