//! The spool stage: everything that a sender stores on disk.
//!
//! That is the change set in flight, the `backlog` of blocks that did not fit into it, the indexes of the holder's content, and
//! the `record` of acknowledged points. The source stage fills the spool, and the transport stage sends it.

pub(super) mod backlog;
pub(crate) mod disk_space;
pub(super) mod folder;
pub mod record;

use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::message::control::{InFlight, Point, PointState};
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::model::Primary;
use landfall_replica::image::inspect;
use landfall_replica::image::room::available;

use self::backlog::{Backlog, Portion};
use self::folder::{SenderFolder, discard};
use self::record::{PointContent, Record};
use crate::node::blocking::blocking;
use crate::send::context::SenderContext;
use crate::send::statistics::Reporter;
use crate::send::statistics::progress::Progress;

/// One sender's change set in flight, and its record of the points that the replica host has acknowledged.
pub(crate) struct Spool {
    primary: Arc<Primary>,
    reporter: Reporter,
    pub sender_folder: SenderFolder,
    pub record: Record,
    /// The change set that is sealed in the spool file and not yet acknowledged.
    pub flight: Option<ChangeSet>,
    /// The share of the backlog that the part in flight covers.
    pub portion: Option<Portion>,
    /// Whether the extents in the spool file are already compressed.
    pub is_packed: bool,
    /// How many change sets have had a wrong root hash since the last point.
    pub wrong_roots: u32,
    /// The progress of the backlog's current round.
    pub progress: Option<Progress>,
}

impl Spool {
    /// Creates an empty spool without reading `sender_folder`.
    pub(super) fn new(context: &SenderContext, sender_folder: SenderFolder, reporter: Reporter) -> Self {
        Self {
            primary: Arc::clone(&context.primary),
            reporter,
            sender_folder,
            record: Record::default(),
            flight: None,
            portion: None,
            is_packed: false,
            wrong_roots: 0,
            progress: None,
        }
    }

    /// Loads the record and the change set that an earlier sender has left.
    pub(super) async fn load(&mut self) {
        let relationship = self.primary.created_at;
        let sender_folder = self.sender_folder.clone();
        let loaded = blocking(move || read_saved_state(&sender_folder, relationship)).await;
        (self.record, self.flight) = loaded.unwrap_or_else(|refusal| {
            tracing::warn!(vm = %self.primary.vm.name, %refusal, "cannot read the VM's saved replication state");
            (Record { relationship, ..Record::default() }, None)
        });
    }

    /// Returns the sequence number of the next recovery point, given the replica's newest content.
    pub(super) fn next_point(&self, top: Option<Tip>) -> u64 {
        let there = top.map_or(1, |top| top.point_number().saturating_add(u64::from(!top.is_part())));
        there.max(self.record.last().saturating_add(1))
    }

    pub(super) async fn available(&self) -> Result<u64, Refusal> {
        self.sender_folder.run_locked(|folder| available(&folder.folder)).await
    }

    pub(super) async fn saved_backlog(&self) -> Result<Option<Backlog>, Refusal> {
        let relationship = self.primary.created_at;
        self.sender_folder.run_locked(move |folder| Ok(Backlog::load(folder, relationship))).await
    }

    pub(super) async fn drop_backlog(&mut self) -> Result<(), Refusal> {
        self.progress = None;
        self.sender_folder.run_locked(Backlog::remove).await
    }

    pub(super) async fn drop_flight(&mut self) -> Result<(), Refusal> {
        self.flight = None;
        // The scan records belong to the dropped change set.
        self.record.scans.clear();
        self.sender_folder
            .run_locked(|folder| discard(&folder.next_spool()).and_then(|()| discard(&folder.spool())))
            .await
    }

    /// If an operator has requested a resync, discards the sender's knowledge of the replica's content.
    pub(super) async fn forget_if_asked(&mut self) {
        if !self.primary.resync.is_some_and(|asked| self.reporter.tally.is_to_resync(asked)) {
            return;
        }
        self.record.acknowledged = None;
        if self.saved_backlog().await.ok().flatten().is_some_and(|saved| saved.resync == self.primary.resync) {
            // The requested resync is already in progress.
            return;
        }
        drop(self.drop_backlog().await);
        // If the spool file cannot be removed, the next capture overwrites it.
        drop(self.drop_flight().await);
    }

    /// Durably records the points that the replica host lists. If that host dies, only the sender knows of them.
    pub(super) async fn learn(&mut self, listed: &[Point]) -> Result<(), Refusal> {
        if !self.record.learn(listed) {
            return Ok(());
        }
        let record = self.record.clone();
        self.sender_folder.run_locked(move |folder| record.save(&folder.folder)).await?;
        self.show_points();
        Ok(())
    }

    /// Returns true if any point or part has been delivered. Placing the replica elsewhere would then lose data, and a
    /// link outage must not discard days of initial replication.
    pub(super) async fn has_landed_any(&self) -> Result<bool, Refusal> {
        Ok(!self.record.points.is_empty() || self.saved_backlog().await?.is_some_and(|saved| saved.base.is_some()))
    }

    /// Records that the replica host has stored the part in flight, and that its content is now `replica_tip`.
    pub(super) async fn part_landed(&mut self, top: Option<Tip>) -> Result<(), Refusal> {
        let Some(part) = self.flight.take() else { return Ok(()) };
        let portion = self.portion.take().unwrap_or_default();
        let relationship = self.primary.created_at;
        self.sender_folder
            .run_locked(move |folder| {
                let is_its = |saved: &Backlog| {
                    saved.disks.iter().map(|disk| &disk.spec).eq(part.disks.iter().map(|(spec, _)| spec))
                };
                // Delete the spools first to free space for the index. After a crash here, the index is realigned.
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
            .await
    }

    /// Records that the replica host has durably stored the change set in flight. Unless the host has `confirmed` its
    /// role, the point is marked unconfirmed and does not count as acknowledged.
    pub(super) async fn acknowledged(&mut self, mut point: Point, confirmed: bool) -> Result<(), Refusal> {
        let Some(flight) = self.flight.take() else { return Ok(()) };
        if !confirmed {
            point.state = PointState::Unconfirmed;
        }
        self.wrong_roots = 0;
        let disks: Vec<_> = flight.disks.iter().map(|(disk, root)| (disk.target.clone(), *root)).collect();
        self.record.acknowledge(point, flight.base, PointContent { tip: flight.tip, disks: disks.clone() });
        let (sender_folder, record) = (self.sender_folder.clone(), self.record.clone());
        blocking(move || {
            let _turn = sender_folder.enter();
            record.save(&sender_folder.folder)?;
            Backlog::remove(&sender_folder)?;
            discard(&sender_folder.spool())?;
            sender_folder.indexes()?.retain(&disks)
        })
        .await?;
        self.show_points();
        self.reporter.figures.send_modify(|figures| figures.in_flight = None);
        Ok(())
    }

    /// Publishes the newest confirmed point, and any unconfirmed point after it.
    pub(super) fn show_points(&self) {
        let (newest, unconfirmed) = self.record.newest();
        self.reporter.figures.send_modify(|figures| {
            figures.acknowledged = newest.cloned();
            figures.unconfirmed = unconfirmed.cloned();
        });
    }

    /// Publishes the change set that is about to be sent, unless it is only a part (batch).
    pub(super) async fn record_flight(&self) {
        let Some(flight) = self.flight.as_ref().filter(|flight| !flight.tip.is_part()) else {
            return self.reporter.figures.send_modify(|figures| figures.in_flight = None);
        };
        let spool = self.sender_folder.spool();
        let length = blocking(move || Ok(std::fs::metadata(&spool).map_or(0, |found| found.len())));
        let bytes = length.await.unwrap_or_default();
        let shown = InFlight { sequence: flight.tip.sequence, taken_at: flight.taken_at, bytes };
        self.reporter.figures.send_modify(|figures| figures.in_flight = Some(shown));
    }
}

/// Reads the record and the sealed change set of the replication enabled at `relationship`. Performs blocking I/O.
///
/// An incomplete change set is ignored. One from an earlier relationship is deleted, as it does not match the replica.
fn read_saved_state(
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
    // Loading the backlog sets `is_behind`, which a failover needs even before the replica host is reached.
    Backlog::load(sender_folder, relationship);
    let sealed = spool.exists().then(|| inspect(&spool)).transpose();
    let sealed = sealed.unwrap_or_else(|refusal| {
        tracing::warn!(%refusal, "a queued change set is unreadable; the changes will be read again");
        None
    });
    Ok((record, sealed.filter(|found| found.complete).and_then(|found| found.change_set)))
}
