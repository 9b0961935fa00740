//! `ReplicaStore`, an open replica folder: its state, the admission of senders, and crash recovery.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::Arc;

use landfall_proto::id::{DiskTarget, Epoch, Fingerprint, SenderEpoch, UnixMillis, VmId};
use landfall_proto::message::control::{Point, PointState};
use landfall_proto::message::data::{ChangeSet, Staged, Tip};
use landfall_proto::model::DiskSpec;
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::Class;
use landfall_proto::{Code, Refusal};

use super::branches::branch::{self, Branches};
use super::branches::run::{self, Runs};
use super::chains::base::Base;
use super::damage::proofs::Proofs;
use super::damage::sweep::Sweep;
use super::identity::FolderIdentity;
use super::layout::{APPLYING, Layout, MANIFEST};
use super::manifest::{self, Manifest, POINTS_MAX, PointEntry, RECOVERY_POINTS_MAX, SenderSeen};
use super::merging::scheduler::MergeQueue;
use super::open_check::load_manifest;
use super::pins::{FolderLock, Nothing, Pin, Shared, Wants};
use super::reading::export::PinnedPoint;
use super::receiving::parts::Parts;
use super::receiving::stage::Staging;
use crate::codes;
use crate::image::change_set::ChangeSetReader;
use crate::image::digest::Digest;
use crate::image::durable::{self, fault};
use crate::image::index::HashIndex;
use crate::image::tree;

pub(super) use super::open_check::list_folder;
pub use super::open_check::{check_acknowledged, make_folder};

/// The epochs that identify a replication session. Data from lower epochs is rejected (R3). Sender epochs are compared
/// only within one cluster. The replica site's Raft state decides which cluster may send at all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Epochs {
    /// The epoch at which the holder (replica host) was assigned.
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

/// The open image and index of a disk during initial replication.
#[derive(Debug)]
pub(super) struct Filling {
    pub(super) base: Base,
    pub(super) index: HashIndex,
}

/// An open replica folder, used by one caller at a time. Methods perform blocking I/O.
#[derive(Debug)]
pub struct ReplicaStore {
    pub(super) shared: Arc<Shared>,
    pub(super) manifest: Manifest,
    pub(super) parts: Option<Parts>,
    /// The disks of the most recently admitted session.
    pub(super) session_disks: Vec<DiskSpec>,
    pub(super) staging: Option<Staging>,
    /// The change set being committed. No other is accepted until the commit completes.
    pub(super) applying: Option<ChangeSet>,
    /// The digest of the fully staged change set, if this process staged it.
    pub(super) digest: Option<Digest>,
    /// When the current change set started to arrive.
    pub(super) arrival: Option<(Tip, UnixMillis)>,
    /// Whether an in-place rewrite has started, so the listed point's bases may be partly overwritten.
    pub(super) rewriting: bool,
    pub(super) filling: BTreeMap<DiskTarget, Filling>,
    /// Maps the current name of each renamed disk to its name at the newest point.
    pub(super) renamed_disks: BTreeMap<DiskTarget, DiskTarget>,
    /// The disks whose index file has been verified against their content since the store was opened, and needs no log.
    pub(super) trusted_indexes: BTreeSet<DiskTarget>,
    /// Failovers and tests that have images here.
    pub(super) runs: Runs,
    /// The saved versions of the VM's disks in this folder.
    pub(super) branches: Branches,
    pub(super) disks_at_once: usize,
    /// Whether the content was changed outside a session, which invalidates the admitted session.
    pub(super) is_session_stale: bool,
    pub(super) proofs: Proofs,
    pub(super) sweep: Sweep,
    pub(super) merge_queue: MergeQueue,
    /// The point files that a VM is using as its disk images.
    pub(super) overwritten: BTreeSet<String>,
    /// Why the newest point failed verification, if this store detected the mismatch.
    pub(super) doubt: Option<String>,
    pub(super) identity: FolderIdentity,
    fault: Option<Refusal>,
    _lock: FolderLock,
}

impl ReplicaStore {
    /// Opens or creates the replica of `vm` in `folder`, and completes any interrupted commit and retention. Staged
    /// data remains staged. If the commit fails, as on a full disk, the store still opens: see [`ReplicaStore::fault`].
    pub fn open(folder: &Path, vm: VmId) -> Result<Self, Refusal> {
        Self::open_wanted(folder, vm, Arc::new(Nothing))
    }

    /// Like [`ReplicaStore::open`], but keeps the points that `wants` holds.
    pub fn open_wanted(folder: &Path, vm: VmId, wants: Arc<dyn Wants>) -> Result<Self, Refusal> {
        make_folder(folder)?;
        // The folder must be durable before any data is acknowledged, even if the caller created it.
        durable::sync_folder(durable::folder_of(folder))?;
        let layout = Layout::new(folder);
        let identity = FolderIdentity::read(folder)?;
        let lock = FolderLock::acquire(&layout)?;
        let manifest = load_manifest(&layout, vm)?;
        let (proofs, sweep) = (Proofs::load(&layout), Sweep::load(&layout));
        let mut store = Self {
            shared: Shared::new(layout, wants),
            manifest,
            parts: None,
            session_disks: Vec::new(),
            staging: None,
            applying: None,
            digest: None,
            arrival: None,
            rewriting: false,
            filling: BTreeMap::new(),
            renamed_disks: BTreeMap::new(),
            trusted_indexes: BTreeSet::new(),
            runs: Runs::new(),
            branches: Branches::new(),
            disks_at_once: 1,
            is_session_stale: false,
            proofs,
            sweep,
            merge_queue: MergeQueue::default(),
            overwritten: super::overwritten::read_marked(folder)?,
            doubt: None,
            identity,
            fault: None,
            _lock: lock,
        };
        store.recover()?;
        Ok(store)
    }

    /// Like [`ReplicaStore::open_wanted`], for a replica that has acknowledged data. See [`check_acknowledged`].
    pub fn open_acknowledged(folder: &Path, vm: VmId, wants: Arc<dyn Wants>) -> Result<Self, Refusal> {
        check_acknowledged(folder)?;
        Self::open_wanted(folder, vm, wants)
    }

    fn recover(&mut self) -> Result<(), Refusal> {
        let layout = self.shared.layout.clone();
        for name in list_folder(&layout)? {
            if name.ends_with(durable::TEMPORARY) {
                durable::remove(&layout.path(&name))?;
            }
        }
        // Load runs before retention: a run may need a point that has otherwise expired.
        self.runs = run::load_runs(&self.shared)?;
        self.branches = branch::load_branches(&self.shared)?;
        self.reconcile_journal()?;
        Staging::resume_commit(&layout, &self.manifest)?;
        self.recover_rewrite()?;
        self.load_parts();
        // Check for external changes before applying anything on top of the files.
        if let Err(refusal) = self.accept_interrupted_work().and_then(|()| self.detect_external_changes()) {
            self.fault = Some(refusal);
        }
        let applying = layout.path(APPLYING);
        if applying.exists() {
            // The log was complete and synced before it was renamed, so a read error means damage, not a crash.
            match ChangeSetReader::open(&applying).map(|reader| reader.change_set().cloned()) {
                Ok(Some(set)) => self.applying = Some(set),
                Ok(None) => self.fault = Some(manifest::bad(&applying, "does not identify its recovery point")),
                Err(refusal) => self.fault = Some(refusal),
            }
        }
        if self.applying.is_some()
            && let Err(refusal) = self.complete_commit()
            && self.applying.is_some()
        {
            self.fault = Some(refusal);
        }
        match Staging::recover(&layout, &self.manifest) {
            Ok(staging) => self.staging = staging,
            Err(refusal) => self.fault = self.fault.take().or(Some(refusal)),
        }
        if self.fault.is_none()
            && let Err(refusal) =
                self.drop_unusable_parts(&[]).and_then(|()| self.record_stamps()).and_then(|()| self.apply_retention())
        {
            self.fault = Some(refusal);
        }
        Ok(())
    }

    /// Returns the error that prevents new change sets, if any. A successful [`ReplicaStore::commit`] clears it.
    pub fn fault(&self) -> Option<&Refusal> {
        self.fault.as_ref()
    }

    pub(super) fn set_fault(&mut self, fault: Option<Refusal>) {
        self.fault = fault;
    }

    /// Sets how many disks of a change set are written in parallel. The default is one.
    pub fn set_disks_at_once(&mut self, count: usize) {
        self.disks_at_once = count;
    }

    pub(super) fn layout(&self) -> &Layout {
        &self.shared.layout
    }

    pub(super) fn save_manifest(&self) -> Result<(), Refusal> {
        self.identity.ensure_unchanged()?;
        self.manifest.save(&self.layout().path(MANIFEST))
    }

    /// Applies `change` to the list of points and saves the manifest. Rolls back if saving fails.
    pub(super) fn change_points(&mut self, change: impl FnOnce(&mut Vec<PointEntry>)) -> Result<(), Refusal> {
        let before = self.manifest.points.clone();
        change(&mut self.manifest.points);
        self.save_manifest().inspect_err(|_| self.manifest.points = before)
    }

    /// Returns the manifest.
    pub fn manifest(&self) -> &Manifest {
        &self.manifest
    }

    /// Returns the path of the replica's folder.
    pub fn folder(&self) -> &Path {
        self.layout().folder()
    }

    /// Returns the listed points and those known to be on unreachable nodes, oldest first.
    pub fn points(&self) -> Vec<Point> {
        let mut points = self.manifest.elsewhere.clone();
        points.extend(self.manifest.points.iter().map(|point| self.describe_point(point)));
        points.sort_by_key(|point| point.sequence);
        points
    }

    /// Converts a manifest entry to its protocol form, including its verification state.
    fn describe_point(&self, point: &PointEntry) -> Point {
        let proof = self.proofs.of(point);
        let state = if self.is_damaged(point) { PointState::Damaged } else { PointState::Listed };
        Point { state, verified_at: proof.and_then(|proof| proof.verified_at), ..point.point() }
    }

    /// Returns the replica's newest point and staging state.
    pub fn state(&self) -> ReplicaState {
        let newest = self.top_entry().filter(|_| !self.is_top_doubted()).map(PointEntry::tip);
        let staged = self.staging.as_ref().map(Staging::staged);
        let applied = self.applying.as_ref().map(|applying| Staged { tip: applying.tip, extents: 0 });
        ReplicaState {
            comparable: newest.is_none() && (self.manifest.doubted || self.has_filling()),
            staged_whole: self.applying.is_some() || self.staging.as_ref().is_some_and(Staging::is_complete),
            newest,
            staged: staged.or(applied),
        }
    }

    fn has_filling(&self) -> bool {
        self.manifest.filling.iter().any(|disk| self.layout().filling(&disk.target).exists())
    }

    /// Admits a replication session unless its epochs are outdated. Durably records the epochs, the `disks` if the
    /// replica has no point yet, and the `remote` points (those on other nodes) that are newer than any here.
    pub fn admit(&mut self, epochs: &Epochs, disks: &[DiskSpec], remote: &[Point]) -> Result<ReplicaState, Refusal> {
        tree::check_disks(disks)?;
        self.check_epochs(epochs)?;
        self.drop_unusable_parts(disks)?;
        self.session_disks = disks.to_vec();
        let before = self.manifest.clone();
        self.manifest.epoch = epochs.assignment;
        self.manifest.see(epochs.cluster, epochs.sender);
        let is_staged = self.applying.is_some() || self.staging.as_ref().is_some_and(Staging::is_complete);
        if self.top_entry().is_none() && !is_staged && self.manifest.filling != disks {
            self.drop_staged()?;
            self.set_filling_disks(disks)?;
        }
        self.track_disk_renames(disks)?;
        self.is_session_stale = false;
        self.record_remote_points(remote);
        if self.manifest != before
            && let Err(refusal) = self.save_manifest()
        {
            self.manifest = before;
            return Err(refusal);
        }
        Ok(self.state())
    }

    /// Fails if the assignment or sender epoch is older than the highest seen, or if the folder was replaced.
    pub(super) fn check_epochs(&self, epochs: &Epochs) -> Result<(), Refusal> {
        self.identity.ensure_unchanged()?;
        let stale_error = |code, field, what: &str, received: String, highest: String| {
            let message = format!("the request is out of date because the {what} {received} is older than {highest}");
            Refusal::new(Class::Refused, code, message).field(field)
        };
        if epochs.assignment < self.manifest.epoch && !planted::is(Bug::OldAssignmentTaken) {
            let (received, highest) = (epochs.assignment.to_string(), self.manifest.epoch.to_string());
            return Err(stale_error(Code::StaleEpoch.word(), "epoch", "assignment epoch", received, highest)
                .remedy("run `landfall vm locate` at the replica site to see which host now receives the replica"));
        }
        let highest = self.manifest.seen_of(&epochs.cluster);
        if epochs.sender < highest && !planted::is(Bug::OldSenderTaken) {
            let (received, highest) = (epochs.sender.to_string(), highest.to_string());
            return Err(stale_error(codes::STALE_SENDER, "sender_epoch", "sender epoch", received, highest)
                .remedy("run `landfall vm show` at the primary site to see which host now replicates the VM"));
        }
        Ok(())
    }

    /// Fails unless `epochs` belong to the currently admitted session.
    pub fn check_session(&self, epochs: &Epochs) -> Result<(), Refusal> {
        self.check_epochs(epochs)?;
        let sender = SenderSeen { cluster: epochs.cluster, epoch: epochs.sender };
        if !self.is_session_stale
            && epochs.assignment == self.manifest.epoch
            && self.manifest.senders.last() == Some(&sender)
        {
            return Ok(());
        }
        Err(Refusal::new(
            Class::Refused,
            codes::NOT_ADMITTED,
            "this replication connection was replaced or never accepted, so the sending host must reconnect",
        ))
    }

    /// Sets how many older points are kept in addition to the newest, and unlists any excess.
    pub fn set_recovery_points(&mut self, count: u8) -> Result<(), Refusal> {
        if count > RECOVERY_POINTS_MAX {
            return Err(Refusal::invalid(
                "recovery_points",
                &count.to_string(),
                "specify 0 to 24 older recovery points",
            ));
        }
        if self.manifest.recovery_points != count {
            let before = std::mem::replace(&mut self.manifest.recovery_points, count);
            if let Err(refusal) = self.save_manifest() {
                self.manifest.recovery_points = before;
                return Err(refusal);
            }
        }
        if self.applying.is_some() {
            return Ok(());
        }
        self.detect_external_changes()?;
        self.apply_retention()
    }

    /// Pins the point `sequence`, or the newest if `None`, so that it remains listed while it is read.
    pub fn pin(&self, sequence: Option<u64>) -> Result<PinnedPoint, Refusal> {
        self.ensure_not_rewriting()?;
        let entry = match sequence {
            Some(sequence) => self.manifest.point(sequence),
            None => self.manifest.newest(),
        };
        let Some(entry) = entry else {
            let name = sequence.map_or_else(|| "newest".to_owned(), |sequence| sequence.to_string());
            return Err(Refusal::not_found("point", &name)
                .remedy("run `landfall point list` to see the available recovery points"));
        };
        let pin = Pin::new(&self.shared, vec![entry.sequence], false);
        Ok(PinnedPoint::new(pin, self.manifest.vm, entry.clone()))
    }

    /// Deletes the replica and all its points. Fails while any point is in use.
    pub fn destroy(self) -> Result<(), Refusal> {
        self.ensure_not_overwritten()?;
        if self.shared.has_pins() || self.branches.values().any(Option::is_some) {
            return Err(Refusal::new(
                Class::Refused,
                codes::POINT_IN_USE,
                "the replica cannot be removed while one of its recovery points is in use",
            )
            .remedy("stop the export, copy or test that is using the recovery point, or wait for it to finish"));
        }
        let folder = self.layout().folder().to_owned();
        // Remove the manifest first, so that no partly deleted point remains listed.
        durable::remove(&self.layout().path(MANIFEST))?;
        durable::sync_folder(&folder)?;
        fs::remove_dir_all(&folder).map_err(|error| fault("remove", &folder, &error))?;
        durable::sync_folder(durable::folder_of(&folder))
    }

    /// Fails if a reader has frozen the replica. This also stops a change set that started before the freeze.
    pub(super) fn ensure_not_frozen(&self) -> Result<(), Refusal> {
        if self.shared.is_frozen() {
            return Err(Refusal::new(Class::Unreachable, codes::FROZEN, "the replica is being moved to another host")
                .remedy("wait for the move to finish, then try again"));
        }
        Ok(())
    }

    /// Fails if the replica cannot accept new data: it is frozen, has an unapplied log or cannot hold another point.
    pub(super) fn ensure_writable(&mut self) -> Result<(), Refusal> {
        let applying = self.layout().path(APPLYING);
        if self.applying.is_none() && applying.exists() {
            // The unapplied log may have been acknowledged, so nothing may replace it.
            return Err(self
                .fault
                .clone()
                .unwrap_or_else(|| manifest::bad(&applying, "was not applied and is blocking new changes")));
        }
        self.ensure_not_frozen()?;
        if self.manifest.points.len() >= POINTS_MAX {
            return Err(Refusal::new(
                Class::Failed,
                codes::TOO_MANY_POINTS,
                format!("the replica has reached the limit of {POINTS_MAX} recovery points, and none can be pruned"),
            )
            .remedy("stop the exports, copies and test failovers that are using old recovery points"));
        }
        // A broken chain cannot take an overlay. Report that before any data is sent.
        self.check_chain_depth().inspect_err(|refusal| self.suspect_points_on_damage(refusal))
    }
}
