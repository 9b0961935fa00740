//! `ReplicaStore`, an open replica folder: the components that hold its state, and its simplest queries.

use std::path::Path;

use landfall_proto::Refusal;
use landfall_proto::id::{Epoch, Fingerprint, SenderEpoch};
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::data::{Staged, Tip};

use super::branches::Branches;
use super::core::Core;
use super::damage::Verifier;
use super::damage::proofs::Damage;
use super::intake::Intake;
use super::journal::Journal;
use super::journal::recording::Recorder;
use super::layout::Layout;
use super::manifest::{Manifest, PointEntry};
use super::merging::MergeQueue;
pub use super::open_check::{check_acknowledged, make_folder};
use super::reading::export::PinnedPoint;

/// The epochs that identify a replication session. Data from lower epochs is rejected (R3). Sender epochs are compared
/// only within one cluster. The replica site's Raft state decides which cluster may send at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Epochs {
    /// The epoch at which the replica host was assigned.
    pub assignment: Epoch,
    /// The fingerprint of the primary cluster's CA.
    pub cluster: Fingerprint,
    /// The sender's epoch within the primary cluster.
    pub sender: SenderEpoch,
}

/// The state of a replica, as reported to a sender in the `Welcome` message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaState {
    /// The newest point, or the latest part (batch) on top of it. `None` if there is neither, or a resync is needed.
    pub newest: Option<Tip>,
    /// The change set that is partly or fully staged.
    pub staged: Option<Staged>,
    /// Whether the change set is fully and durably staged, and so may have been acknowledged.
    pub staged_whole: bool,
    /// Whether there is content to resync against, although none that a change set can use as its base.
    pub comparable: bool,
}

/// An open replica folder, used by one caller at a time. Methods perform blocking I/O.
#[derive(Debug)]
pub struct ReplicaStore {
    pub(super) intake: Intake,
    pub(super) branches: Branches,
    pub(super) verifier: Verifier,
    pub(super) merge_queue: MergeQueue,
    pub(super) recorder: Recorder,
    /// Dropped last, because it holds the folder's lock.
    pub(super) core: Core,
}

impl ReplicaStore {
    /// Returns the error that prevents new change sets, if any. A successful [`ReplicaStore::commit`] clears it.
    pub fn fault(&self) -> Option<&Refusal> {
        self.intake.fault.as_ref()
    }

    /// Sets how many disks of a change set are written in parallel. The default is one.
    pub fn set_disks_at_once(&mut self, count: usize) {
        self.intake.disks_at_once = count;
    }

    pub(super) fn layout(&self) -> &Layout {
        &self.core.shared.layout
    }

    /// Returns the manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.core.manifest
    }

    /// Returns the path of the replica's folder.
    pub fn folder(&self) -> &Path {
        self.layout().folder()
    }

    /// Returns the listed points and those known to be on unreachable nodes, oldest first.
    pub fn points(&self) -> Vec<Point> {
        let mut points = self.core.manifest.elsewhere.clone();
        points.extend(self.core.manifest.points.iter().map(|point| {
            let proof = self.verifier.proofs.of(point);
            let state =
                if self.verifier.is_damaged(&self.core, point) { PointState::Damaged } else { PointState::Listed };
            Point { state, verified_at: proof.and_then(|proof| proof.verified_at), ..point.point() }
        }));
        points.sort_by_key(|point| point.sequence);
        points
    }

    /// Pins the point `sequence`, or the newest if `None`, so that it remains listed while it is read.
    pub fn pin(&self, sequence: Option<u64>) -> Result<PinnedPoint, Refusal> {
        self.intake.ensure_not_rewriting()?;
        self.core.pin(sequence)
    }

    /// Returns the content after the latest part of an unfinished transfer. Its `bytes` is the total of all parts.
    pub fn last_part(&self) -> Option<&PointEntry> {
        self.core.last_part()
    }

    /// Returns the known damaged ranges of `point`.
    pub fn damage_of(&self, point: &PointEntry) -> Vec<Damage> {
        self.verifier.damage_of(&self.core, point)
    }

    /// Loads the replica's rewind journal.
    pub fn journal(&self) -> Result<Journal, Refusal> {
        Journal::of(self.folder())
    }
}
