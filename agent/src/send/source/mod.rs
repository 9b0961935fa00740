//! The source stage: finds the blocks that the replica host lacks, and reads them into the spool.
//!
//! `rounds` drives the stage. It gets a backlog from `baseline`, uses `resync` to find the changes that no dirty bitmap
//! reports, and reads a large backlog in parts (batches) through `disk`. Finally, `instant` reads the rest from a
//! point-in-time view of the VM. Between cycles, `comparison` checks the volumes of a VM that was off.

pub(super) mod baseline;
mod comparison;
pub(super) mod disk;
mod forwarded_points;
mod index_fetch;
pub(crate) mod instant;
pub(super) mod live_disks;
pub(crate) mod marks;
mod points;
mod resync;
pub(super) mod rounds;
mod smaller_disks;
pub(crate) mod unsupported_disks;

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::model::Primary;
use landfall_proto::seam::Time;
use landfall_vm::service::Frozen;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use self::disk::direct_reads::DirectDisks;
use self::disk::reading_order::ResyncQueue;
use self::instant::disk_identity::DiskAnnouncement;
use self::instant::outdated_disks::OutdatedDisks;
use self::instant::tracking_check::CheckBudget;
use crate::decide::send::application::FreezeHistory;
use crate::decide::send::job_pauses::DutyCycle;
use crate::decide::send::rounds::RoundHistory;
use crate::decide::send::view_timeout::ViewTimeout;
use crate::node::Node;
use crate::replica_host::replicas::Replicas;
use crate::send::context::SenderContext;
use crate::send::destination::Destination;
use crate::send::spool::folder::SenderFolder;
use crate::send::statistics::Reporter;
use crate::send::transport::session::SessionError;
use crate::send::transport::transfer_slots::TransferSlots;

/// The data that a sender reads.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SourceKind {
    /// The VM's disks.
    Vm,
    /// The VM's recovery points on this host.
    Points,
}

/// The queues in which the senders of this host wait before they read whole disks.
#[derive(Clone)]
pub(crate) struct ReadQueues {
    /// The slots for initial replications.
    pub initial_slots: TransferSlots,
    /// The queue of resyncs.
    pub resync_queue: ResyncQueue,
    /// The read rate for the weekly checks of change tracking.
    pub check_budget: CheckBudget,
}

/// Reads one VM's changes, and remembers from one attempt to the next how its disks can be read.
pub(crate) struct SourceReader {
    node: Node,
    primary: Arc<Primary>,
    destination: Destination,
    /// The time between two cycles.
    interval: Duration,
    kind: SourceKind,
    /// This host's replicas, which hold the points and indexes of a failed-over VM.
    replicas: Replicas,
    queues: ReadQueues,
    sender_folder: SenderFolder,
    reporter: Reporter,
    /// Whether a requested point needs the guest to be frozen in this cycle.
    pub is_freeze_requested: bool,
    /// Whether the single opportunity to fetch indexes from another host or the local replica has passed.
    tried_index_fetch: bool,
    /// The root hash of the last captured point, if change tracking was active for it.
    tracked_root: Option<Root>,
    /// Set if this host's disks were found to be older than the replica.
    outdated: Option<OutdatedDisks>,
    /// The latest disk identities for the destination.
    announcement: Option<DiskAnnouncement>,
    /// The recent attempts at application-consistent points.
    freeze_history: FreezeHistory,
    /// Decides how long a point-in-time view may be held.
    hold_timeout: ViewTimeout,
    /// Decides when a backlog is small enough for one last change set.
    rounds: RoundHistory,
    /// This VM's slot among the host's initial replications.
    initial_slot: Option<OwnedSemaphorePermit>,
    /// The state of the VM when this sender started the backlog's dirty bitmap.
    state_at_mark: Option<Frozen>,
    /// The disks that can be read directly.
    direct_disks: Option<DirectDisks>,
    /// Decides the pauses between slices.
    slice_history: Arc<Mutex<DutyCycle>>,
    /// Since when a resync has been put off for write maps that may yet become usable.
    awaits_maps_since: Option<Time>,
    /// Why the write map of a volume could not be used in the last view.
    unusable_maps: Vec<(DiskTarget, String)>,
    /// What was compared since the last point-in-time view.
    compared: Option<comparison::Compared>,
    /// The point that is being read, for [`SourceKind::Points`].
    point: Option<points::SourcePoint>,
}

impl SourceReader {
    pub(super) fn new(
        context: &SenderContext,
        kind: SourceKind,
        replicas: Replicas,
        queues: ReadQueues,
        sender_folder: SenderFolder,
        reporter: Reporter,
    ) -> Self {
        Self {
            node: context.node.clone(),
            primary: Arc::clone(&context.primary),
            destination: context.destination.clone(),
            interval: context.interval,
            kind,
            replicas,
            queues,
            sender_folder,
            reporter,
            is_freeze_requested: false,
            tried_index_fetch: false,
            tracked_root: None,
            outdated: None,
            announcement: None,
            freeze_history: FreezeHistory::default(),
            hold_timeout: ViewTimeout::default(),
            rounds: RoundHistory::default(),
            initial_slot: None,
            state_at_mark: None,
            direct_disks: None,
            slice_history: Arc::default(),
            awaits_maps_since: None,
            unusable_maps: Vec::new(),
            compared: None,
            point: None,
        }
    }

    /// Lets another VM start its initial replication.
    pub(super) fn release_initial_slot(&mut self) {
        self.initial_slot = None;
    }

    /// Releases the resources of an attempt that failed with `error`.
    pub(super) fn reset_after_failure(&mut self, error: &SessionError) {
        self.initial_slot = None;
        // The destination may be down for days, and a pin delays merges.
        self.point = None;
        if matches!(error, SessionError::Here(_)) {
            self.clear_read_state();
        }
    }

    /// Clears the cached details of how to read the disks, so that the next attempt queries the VM service again.
    fn clear_read_state(&mut self) {
        self.state_at_mark = None;
        self.direct_disks = None;
    }
}
