//! Locks and pins of a replica: the per-process folder lock, the pins that keep recovery points listed while they are
//! in use, and the lock that prevents renames while a chain is being opened.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::feature;
use landfall_proto::id::UnixMillis;
use landfall_proto::level::Level;
use landfall_proto::model::{Hold, HoldReason};
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use rustix::fs::{FlockOperation, flock};

use super::layout::{LOCK, Layout, Pulse};
use super::manifest::{FORMER_POINTS_MAX, POINTS_MAX};
use crate::codes;
use crate::image::durable::fault;

/// The exclusive lock of the process that has a replica open. The kernel releases it when the process exits.
#[derive(Debug)]
pub(super) struct FolderLock(File);

impl FolderLock {
    pub(super) fn acquire(layout: &Layout) -> Result<Self, Refusal> {
        let path = layout.path(LOCK);
        let file = File::options().create(true).truncate(false).write(true).open(&path);
        let file = file.map_err(|error| fault("open", &path, &error))?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => {
                let folder = quoted(&layout.folder().to_string_lossy());
                let message = format!("the replica in {folder} is locked by another process");
                Err(Refusal::new(Class::Failed, Code::ReplicaInUse.word(), message)
                    .field("path")
                    .remedy("stop the other agent on this host; if it runs on another host, give each host its own storage directory"))
            }
            Err(error) => Err(fault("lock", &path, &error.into())),
        }
    }
}

impl Drop for FolderLock {
    fn drop(&mut self) {
        // Unlock explicitly: a freshly forked child shares the descriptor until it calls exec, so closing ours would
        // not release the lock. If unlocking fails, the kernel releases the lock later.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// The policy and callbacks that a store gets from its caller, chiefly which points must remain listed.
///
/// Pins alone are not enough: the site commits to a failover before its point is pinned, and a crash in between must
/// not let the point expire.
pub trait Wants: std::fmt::Debug + Send + Sync {
    /// Returns the reasons to keep the point `sequence` that are not recorded in the replica's folder.
    fn holds(&self, _sequence: u64) -> Vec<Hold> {
        Vec::new()
    }

    /// Returns how long the rewind journal keeps change sets. With `None` (unknown), an existing journal continues but
    /// no new journal starts.
    fn rewind(&self) -> Option<Duration> {
        None
    }

    /// Returns the time by which data expires. Unlike the wall clock, which dates rewind points, it never jumps.
    fn retention_time(&self) -> UnixMillis {
        UnixMillis(u64::MAX)
    }

    /// Returns the feature level supported by every program that may read the files.
    fn level(&self) -> Level {
        Level::OWN
    }

    /// Returns true to build the long chains that versions before 0.4.0 have left, in which no point skips a file.
    #[cfg(test)]
    fn builds_long_chains(&self) -> bool {
        false
    }

    /// Returns the counter to which long operations report progress.
    fn pulse(&self) -> Pulse {
        Pulse::default()
    }

    /// Returns the bytes to merge per time slice. With `None`, all due merges run after each change set.
    fn slice_bytes(&self) -> Option<u64> {
        None
    }

    /// Asks the caller to run [`ReplicaStore::merge_some`](super::ReplicaStore::merge_some) until no work remains.
    fn merge_later(&self) {}

    /// Returns the disk space to leave free for failed-over VMs on a file system of `total` bytes.
    fn failover_reserve(&self, _total: u64) -> u64 {
        0
    }
}

/// The default store policy, which holds no points.
#[derive(Clone, Copy, Debug)]
pub struct Nothing;

impl Wants for Nothing {}

/// The state shared between a store and its readers.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) layout: Layout,
    pub(super) policy: Arc<dyn Wants>,
    state: Mutex<PinState>,
    rename_lock: RwLock<()>,
    /// Held while a reader rebuilds leaf hashes.
    pub(super) rebuild_lock: Mutex<()>,
}

#[derive(Debug, Default)]
struct PinState {
    /// How many readers each point has.
    pins: BTreeMap<u64, u32>,
    /// How many branches are based on each point.
    bases: BTreeMap<u64, u32>,
    /// The base point of each segment of the rewind journal.
    journal_bases: Vec<u64>,
    /// Whether a rewind point is being replayed.
    is_replaying: bool,
    /// The number of replica copies that are reading the raw files.
    copies: u32,
    /// The number of readers that have frozen the replica against new points.
    freezes: u32,
    /// How often `thaw` was called. Each call cancels all earlier freezes.
    thaws: u64,
    /// The number of times that a file was replaced while a copy may have listed it.
    replacements: u64,
}

impl Shared {
    pub(super) fn new(mut layout: Layout, wants: Arc<dyn Wants>) -> Arc<Self> {
        layout.pulse = wants.pulse();
        Arc::new(Self {
            layout,
            policy: wants,
            state: Mutex::default(),
            rename_lock: RwLock::default(),
            rebuild_lock: Mutex::default(),
        })
    }

    fn lock_state(&self) -> MutexGuard<'_, PinState> {
        // Each count is updated in a single step, so the counts remain valid after a panic elsewhere.
        self.state.lock()
    }

    /// Prevents renames of chain files while the caller opens a chain.
    pub(super) fn lock_for_open(&self) -> RwLockReadGuard<'_, ()> {
        self.rename_lock.read()
    }

    /// Waits until no chain is being opened, and blocks new opens while the caller renames files.
    pub(super) fn lock_for_rename(&self) -> RwLockWriteGuard<'_, ()> {
        self.rename_lock.write()
    }

    /// Returns the reasons, other than retention, why a point must remain listed.
    pub(super) fn holds(&self, sequence: u64) -> Vec<Hold> {
        let mut holds = self.policy.holds(sequence);
        holds.retain(|hold| !(hold.reason.is_use() && planted::is(Bug::WantedPointGoes)));
        let begins_segment = self.lock_state().journal_bases.contains(&sequence);
        holds.extend(self.is_open(sequence).then_some(HoldReason::Read.undated()));
        holds.extend(self.is_branch_base(sequence).then_some(HoldReason::Branch.undated()));
        holds.extend(begins_segment.then_some(HoldReason::Journal.undated()));
        holds
    }

    /// Returns true if any hold keeps the point listed.
    pub(super) fn is_pinned(&self, sequence: u64) -> bool {
        !self.holds(sequence).is_empty()
    }

    /// Returns true if the point is being read or is about to be, so its files must not be replaced.
    pub(super) fn is_in_use(&self, sequence: u64) -> bool {
        self.holds(sequence).iter().any(|hold| hold.reason.is_use())
    }

    /// Returns true if a reader currently pins the point.
    pub(super) fn is_open(&self, sequence: u64) -> bool {
        self.lock_state().pins.contains_key(&sequence) && !planted::is(Bug::PinIgnored)
    }

    /// Returns true if the point has a long-term hold, which keeps it in addition to the retention count.
    pub(super) fn is_retained(&self, sequence: u64) -> bool {
        self.holds(sequence).iter().any(|hold| !hold.reason.is_use())
    }

    /// Returns true if the store's policy holds the point for a reason that matches `reason`.
    pub(super) fn is_held_for(&self, sequence: u64, reason: impl Fn(HoldReason) -> bool) -> bool {
        self.policy.holds(sequence).iter().any(|hold| reason(hold.reason))
    }

    pub(super) fn rewind(&self) -> Option<Duration> {
        self.policy.rewind()
    }

    pub(super) fn retention_time(&self) -> UnixMillis {
        self.policy.retention_time()
    }

    pub(super) fn slice_bytes(&self) -> Option<u64> {
        self.policy.slice_bytes()
    }

    pub(super) fn merge_later(&self) {
        self.policy.merge_later();
    }

    pub(super) fn failover_reserve(&self, total: u64) -> u64 {
        self.policy.failover_reserve(total)
    }

    pub(super) fn is_being_copied(&self) -> bool {
        self.lock_state().copies > 0
    }

    pub(super) fn has_journal(&self) -> bool {
        !self.lock_state().journal_bases.is_empty()
    }

    pub(super) fn set_journal_bases(&self, bases: Vec<u64>) {
        self.lock_state().journal_bases = bases;
    }

    pub(super) fn is_replaying(&self) -> bool {
        self.lock_state().is_replaying
    }

    /// Returns true if a branch is based on the point.
    pub(super) fn is_branch_base(&self, sequence: u64) -> bool {
        self.lock_state().bases.contains_key(&sequence)
    }

    /// Returns how many listed points every possible reader accepts.
    pub(super) fn points_max(&self) -> usize {
        if self.policy.level() >= feature::SAFE_DEFAULTS { POINTS_MAX } else { FORMER_POINTS_MAX }
    }

    /// Returns true if every copy of the replica can replace a disk with a smaller one.
    pub(super) fn supports_smaller_disks(&self) -> bool {
        self.policy.level() >= feature::DESCENT
    }

    /// Makes all copies in progress fail, because a file that they have listed is about to be replaced.
    pub(super) fn abort_running_copies(&self) {
        self.lock_state().replacements += 1;
    }

    pub(super) fn replacements(&self) -> u64 {
        self.lock_state().replacements
    }

    pub(super) fn has_pins(&self) -> bool {
        !self.lock_state().pins.is_empty()
    }

    /// Returns true if any point has more than one reader. A copy pins every point, so it is then not the only one.
    pub(super) fn has_several_readers(&self) -> bool {
        self.lock_state().pins.values().any(|count| *count > 1)
    }

    pub(super) fn policy(&self) -> Arc<dyn Wants> {
        Arc::clone(&self.policy)
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.lock_state().freezes > 0
    }

    /// Cancels all freezes, so that the replica accepts new points again.
    pub(super) fn thaw(&self) {
        let mut state = self.lock_state();
        (state.freezes, state.thaws) = (0, state.thaws + 1);
    }
}

/// A guard that keeps points listed and, with `freeze`, blocks new points.
#[derive(Debug)]
pub(super) struct Pin {
    shared: Arc<Shared>,
    sequences: Vec<u64>,
    /// For a freezing pin, the thaw count at its creation. The freeze lasts until that count changes.
    freeze: Option<u64>,
    is_copy: bool,
}

impl Pin {
    pub(super) fn new(shared: &Arc<Shared>, sequences: Vec<u64>, freeze: bool) -> Self {
        let mut state = shared.lock_state();
        for sequence in &sequences {
            *state.pins.entry(*sequence).or_default() += 1;
        }
        state.freezes += u32::from(freeze);
        let freeze = freeze.then_some(state.thaws);
        drop(state);
        Self { shared: Arc::clone(shared), sequences, freeze, is_copy: false }
    }

    /// Creates a pin for a replica copy. It also suspends merges, so that no byte of a base image changes.
    pub(super) fn for_copy(shared: &Arc<Shared>, sequences: Vec<u64>, freeze: bool) -> Self {
        let mut pin = Self::new(shared, sequences, freeze);
        shared.lock_state().copies += 1;
        pin.is_copy = true;
        pin
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.shared
    }

    pub(super) fn contains(&self, sequence: u64) -> bool {
        self.sequences.contains(&sequence)
    }

    /// Returns true if this pin froze the replica and no thaw has happened since.
    pub(super) fn is_freeze_active(&self) -> bool {
        self.freeze == Some(self.shared.lock_state().thaws)
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut state = self.shared.lock_state();
        for sequence in &self.sequences {
            state.pins.entry(*sequence).and_modify(|count| *count -= 1);
        }
        state.pins.retain(|_, count| *count > 0);
        state.copies -= u32::from(self.is_copy);
        if self.freeze == Some(state.thaws) {
            state.freezes = state.freezes.saturating_sub(1);
        }
    }
}

/// A guard that keeps the base point of a branch listed.
#[derive(Debug)]
pub(super) struct BranchPin(Arc<Shared>, u64);

impl BranchPin {
    pub(super) fn new(shared: &Arc<Shared>, sequence: u64) -> Self {
        *shared.lock_state().bases.entry(sequence).or_default() += 1;
        Self(Arc::clone(shared), sequence)
    }
}

impl Drop for BranchPin {
    fn drop(&mut self) {
        let mut state = self.0.lock_state();
        state.bases.entry(self.1).and_modify(|count| *count -= 1);
        state.bases.retain(|_, count| *count > 0);
    }
}

/// A guard that protects the files of a rewind point from cleanup while it is being replayed.
#[derive(Debug)]
pub(super) struct ReplayGuard(Arc<Shared>);

impl ReplayGuard {
    pub(super) fn new(shared: &Arc<Shared>) -> Result<Self, Refusal> {
        if std::mem::replace(&mut shared.lock_state().is_replaying, true) {
            let message = "another rewind point of the replica is being prepared";
            return Err(Refusal::new(Class::Refused, codes::POINT_IN_USE, message)
                .remedy("wait a moment, then run the command again"));
        }
        Ok(Self(Arc::clone(shared)))
    }
}

impl Drop for ReplayGuard {
    fn drop(&mut self) {
        self.0.lock_state().is_replaying = false;
    }
}
