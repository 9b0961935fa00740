//! The spool stage: everything that a sender stores on disk.
//!
//! That is the change set in flight, the `backlog` of blocks that did not fit into it, the indexes of the
//! replica's content, and the `record` of acknowledged points. The source stage fills the spool, and the transport
//! stage sends it.

pub(super) mod backlog;
pub(crate) mod comparison;
mod continuity;
pub(crate) mod disk_space;
pub(super) mod folder;
pub mod record;

use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::UnixMillis;
use landfall_proto::message::control::{InFlight, Point, PointState};
use landfall_proto::message::data::{ChangeSet, Tip};
use landfall_proto::model::Primary;
use landfall_replica::image::space::available;
use landfall_replica::image::{durable, inspect};

use self::backlog::{Backlog, PartCoverage};
use self::folder::SenderFolder;
use self::record::{PointContent, SenderRecord};
use crate::decide::failover::own_disks::restored_point;
use crate::decide::send::behind::Continuity;
use crate::node::Node;
use crate::node::workers::blocking::blocking;
use crate::send::context::SenderContext;
use crate::send::statistics::Reporter;
use crate::send::statistics::progress::Progress;

/// One sender's change set in flight, and its record of the points that the replica host has acknowledged.
pub(crate) struct Spool {
    node: Node,
    primary: Arc<Primary>,
    reporter: Reporter,
    pub sender_folder: SenderFolder,
    pub record: SenderRecord,
    /// Shows whether a point that the record lacks can have come from another host.
    pub continuity: Continuity,
    /// The change set that is sealed in the spool file and not yet acknowledged.
    pub in_flight: Option<ChangeSet>,
    /// The share of the backlog that the part in flight covers.
    pub coverage: Option<PartCoverage>,
    /// Whether the extents in the spool file are already compressed.
    pub is_compressed: bool,
    /// How many change sets have had a wrong root hash since the last point.
    pub root_mismatches: u32,
    /// The progress of the backlog's current round.
    pub progress: Option<Progress>,
}

impl Spool {
    /// Creates an empty spool without reading `sender_folder`.
    pub(super) fn new(context: &SenderContext, sender_folder: SenderFolder, reporter: Reporter) -> Self {
        Self {
            node: context.node.clone(),
            primary: Arc::clone(&context.primary),
            reporter,
            sender_folder,
            record: SenderRecord::default(),
            continuity: Continuity::default(),
            in_flight: None,
            coverage: None,
            is_compressed: false,
            root_mismatches: 0,
            progress: None,
        }
    }

    /// Loads the record and the change set that an earlier sender has left.
    pub(super) async fn load(&mut self) {
        let relationship = self.primary.created_at;
        let sender_folder = self.sender_folder.clone();
        let read = move || Ok((read_saved_state(&sender_folder, relationship)?, sender_folder.read_continuity()));
        let loaded = blocking(read).await;
        ((self.record, self.in_flight), self.continuity) = loaded.unwrap_or_else(|refusal| {
            tracing::warn!(vm = %self.primary.vm.name, %refusal, "cannot read the VM's saved replication state");
            ((SenderRecord { relationship, ..SenderRecord::default() }, None), Continuity::default())
        });
    }

    /// Returns the sequence number of the next recovery point, given the replica's newest content.
    pub(super) fn next_sequence(&self, replica_tip: Option<Tip>) -> u64 {
        let replica_next = replica_tip
            .map_or(1, |replica_tip| replica_tip.point_number().saturating_add(u64::from(!replica_tip.is_part())));
        replica_next.max(self.record.last_sequence().saturating_add(1))
    }

    pub(super) async fn available_bytes(&self) -> Result<u64, Refusal> {
        self.sender_folder.run_locked(|folder| available(&folder.path)).await
    }

    pub(super) async fn saved_backlog(&self) -> Result<Option<Backlog>, Refusal> {
        let relationship = self.primary.created_at;
        self.sender_folder.run_locked(move |folder| Ok(Backlog::load(folder, relationship))).await
    }

    pub(super) async fn drop_backlog(&mut self) -> Result<(), Refusal> {
        self.progress = None;
        self.sender_folder.run_locked(Backlog::remove).await
    }

    pub(super) async fn drop_in_flight(&mut self) -> Result<(), Refusal> {
        if let Some(dropped) = self.in_flight.take().filter(|dropped| !dropped.tip.is_part()) {
            // Ignore a full disk, which removing the spool relieves. Without this, the sender may ask needlessly.
            _ = self.save_continuity(Continuity { dropped: Some(dropped.tip.root), ..self.continuity }).await;
        }
        // The scan records belong to the dropped change set.
        self.record.scans.clear();
        self.sender_folder
            .run_locked(|folder| {
                durable::remove(&folder.next_spool_path()).and_then(|()| durable::remove(&folder.spool_path()))
            })
            .await
    }

    /// If an operator has requested a resync, discards the sender's knowledge of the replica's content.
    pub(super) async fn apply_resync_request(&mut self) {
        if !self.primary.resync.is_some_and(|position| self.reporter.counters.is_resync_pending(position)) {
            return;
        }
        self.record.acknowledged = None;
        if self.saved_backlog().await.ok().flatten().is_some_and(|saved| saved.resync == self.primary.resync) {
            // The requested resync is already in progress.
            return;
        }
        drop(self.drop_backlog().await);
        // If the spool file cannot be removed, the next capture overwrites it.
        drop(self.drop_in_flight().await);
    }

    /// Durably records the points that the replica host lists. If that host dies, only the sender knows of them.
    pub(super) async fn record_listed_points(&mut self, listed: &[Point]) -> Result<(), Refusal> {
        if !self.record.merge_listed(listed) {
            return Ok(());
        }
        let record = self.record.clone();
        self.sender_folder.run_locked(move |folder| record.save(&folder.path)).await?;
        self.publish_points();
        Ok(())
    }

    /// Returns true if any point or part has been delivered. Placing the replica elsewhere would then lose data, and a
    /// link outage must not discard days of initial replication.
    pub(super) async fn has_delivered_data(&self) -> Result<bool, Refusal> {
        Ok(!self.record.points.is_empty() || self.saved_backlog().await?.is_some_and(|saved| saved.base.is_some()))
    }

    /// Records that the replica host has stored the part in flight, and that its content is now `replica_tip`.
    pub(super) async fn record_part_acknowledged(&mut self, replica_tip: Option<Tip>) -> Result<(), Refusal> {
        let Some(part) = self.in_flight.take() else { return Ok(()) };
        let coverage = self.coverage.take().unwrap_or_default();
        let relationship = self.primary.created_at;
        self.sender_folder
            .run_locked(move |folder| {
                let has_same_disks = |saved: &Backlog| {
                    saved.disks.iter().map(|disk| &disk.spec).eq(part.disks.iter().map(|(spec, _)| spec))
                };
                // Delete the spools first to free space for the index. After a crash here, the index is realigned.
                durable::remove(&folder.spool_path())?;
                durable::remove(&folder.next_spool_path())?;
                let Some(mut backlog) = Backlog::load(folder, relationship).filter(has_same_disks) else {
                    return Ok(());
                };
                if backlog.base == Some(part.tip) {
                    return Ok(());
                }
                backlog.advance(&part, &coverage);
                backlog.base = replica_tip;

                backlog.save(folder)
            })
            .await
    }

    /// Records that the replica host has durably stored the change set in flight. Unless the host has `confirmed` its
    /// role, the point is marked unconfirmed and does not count as acknowledged.
    pub(super) async fn record_point_acknowledged(&mut self, mut point: Point, confirmed: bool) -> Result<(), Refusal> {
        let Some(change_set) = self.in_flight.take() else { return Ok(()) };
        if !confirmed {
            point.state = PointState::Unconfirmed;
        }
        self.root_mismatches = 0;
        let disks: Vec<_> = change_set.disks.iter().map(|(disk, root)| (disk.target.clone(), *root)).collect();
        self.record.acknowledge(point, change_set.base, PointContent { tip: change_set.tip, disks: disks.clone() });
        let record = self.record.clone();
        let saving = self.sender_folder.run_locked(move |folder| {
            record.save(&folder.path)?;
            Backlog::remove(folder)?;
            durable::remove(&folder.spool_path())?;
            folder.indexes()?.retain(&disks)
        });
        saving.await?;
        self.publish_points();
        self.reporter.status.send_modify(|status| status.in_flight = None);
        Ok(())
    }

    /// Publishes the newest confirmed point, and any unconfirmed point after it.
    pub(super) fn publish_points(&self) {
        let (newest, unconfirmed) = self.record.newest_points();
        let content = self.record.acknowledged.as_ref().filter(|_| self.record.points.is_empty());
        let restored = content.and_then(|content| restored_point(&self.node.state(), &self.primary, content.tip));
        self.reporter.set_points(newest.or(restored.as_ref()), unconfirmed);
    }

    /// Publishes the change set that is about to be sent, unless it is only a part (batch).
    pub(super) async fn publish_in_flight(&self) {
        let Some(change_set) = self.in_flight.as_ref().filter(|change_set| !change_set.tip.is_part()) else {
            return self.reporter.status.send_modify(|status| status.in_flight = None);
        };
        let spool = self.sender_folder.spool_path();
        let length = blocking(move || Ok(std::fs::metadata(&spool).map_or(0, |metadata| metadata.len())));
        let bytes = length.await.unwrap_or_default();
        let summary = InFlight { sequence: change_set.tip.sequence, taken_at: change_set.taken_at, bytes };
        self.reporter.status.send_modify(|status| status.in_flight = Some(summary));
    }
}

/// Reads the record and the sealed change set of the replication enabled at `relationship`. Performs blocking I/O.
///
/// An incomplete change set is ignored. One from an earlier relationship is deleted, as it does not match the replica.
fn read_saved_state(
    sender_folder: &SenderFolder,
    relationship: UnixMillis,
) -> Result<(SenderRecord, Option<ChangeSet>), Refusal> {
    let (folder, spool) = (&sender_folder.path, sender_folder.spool_path());
    let _guard = sender_folder.lock_blocking();
    std::fs::create_dir_all(folder).map_err(|error| durable::fault("create", folder, &error))?;
    durable::remove(&sender_folder.next_spool_path())?;
    sender_folder.load_comparison()?;
    let (record, is_new) = SenderRecord::load(folder, relationship);
    if is_new {
        sender_folder.remove_precopy_folder();
        durable::remove(&spool)?;
        Backlog::remove(sender_folder)?;
        sender_folder.forget_continuity()?;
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
    Ok((record, sealed.filter(|spooled| spooled.complete).and_then(|spooled| spooled.change_set)))
}
