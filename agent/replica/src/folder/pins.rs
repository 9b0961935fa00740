//! Who holds a replica: the process that has it open, the readers' pins on points, and the lock between opening a chain
//! and renaming in it.

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use landfall_proto::feature;
use landfall_proto::level::Level;
use landfall_proto::model::{Hold, HoldReason};
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};
use rustix::fs::{FlockOperation, flock};

use super::layout::{LOCK, Layout, Pulse};
use crate::codes;
use crate::image::durable::fault;

/// The lock of the one process that has a replica open; the kernel ends it with the process.
#[derive(Debug)]
pub(super) struct FolderLock(File);

impl FolderLock {
    pub(super) fn take(layout: &Layout) -> Result<Self, Refusal> {
        let path = layout.path(LOCK);
        let file = File::options().create(true).truncate(false).write(true).open(&path);
        let file = file.map_err(|error| fault("open", &path, &error))?;
        match flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => Ok(Self(file)),
            Err(rustix::io::Errno::WOULDBLOCK) => {
                let shown = quoted(&layout.folder().to_string_lossy());
                Err(Refusal::new(
                    Class::Failed,
                    Code::ReplicaInUse.word(),
                    format!("the replica in {shown} is locked by another process"),
                )
                .field("path")
                .remedy("stop the other agent on this host"))
            }
            Err(error) => Err(fault("lock", &path, &error.into())),
        }
    }
}

impl Drop for FolderLock {
    fn drop(&mut self) {
        // Said explicitly: a child that is just being forked has a copy of the file until it executes its program, and
        // closing ours would leave the lock to it. Nothing can be done where it fails; the kernel ends it later.
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

/// What somebody may come to read, who has not begun to: a failover is committed before its point is pinned, and a
/// crash in between must not let the point go.
pub trait Wants: std::fmt::Debug + Send + Sync {
    /// Why the point `sequence` has to stay listed, as far as its folder does not show that.
    fn holds(&self, _sequence: u64) -> Vec<Hold> {
        Vec::new()
    }

    /// For how long the logs of change sets are kept. `None` if that is not known: a trail then goes on, and none begins.
    fn rewind(&self) -> Option<Duration> {
        None
    }

    /// The level that every program speaks which may come to read the files.
    fn level(&self) -> Level {
        Level::OWN
    }

    /// Where the progress of long work is wanted.
    fn pulse(&self) -> Pulse {
        Pulse::default()
    }

    /// How many bytes are merged at a time. With `None`, each commit does all that is due.
    fn slice_bytes(&self) -> Option<u64> {
        None
    }

    /// Asks for calls of [`ReplicaStore::merge_some`](super::ReplicaStore::merge_some), until nothing is left.
    fn merge_later(&self) {}

    /// The room that is left to failed-over VMs on a file system of `total` bytes.
    fn failover_reserve(&self, _total: u64) -> u64 {
        0
    }
}

/// Nobody wants anything.
#[derive(Clone, Copy, Debug)]
pub struct Nothing;

impl Wants for Nothing {}

/// What a store and its readers share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) layout: Layout,
    wants: Arc<dyn Wants>,
    held: Mutex<Held>,
    names: RwLock<()>,
}

#[derive(Debug, Default)]
struct Held {
    /// How many readers each point has.
    pins: BTreeMap<u64, u32>,
    /// How many branches are based on each point.
    bases: BTreeMap<u64, u32>,
    /// The points that the legs of the trail begin with.
    trail_bases: Vec<u64>,
    /// Whether a tick is being made.
    is_replaying: bool,
    /// How many readers copy the files themselves.
    copies: u32,
    /// How many readers want nothing new to come.
    freezes: u32,
    /// How often that was ended over their heads: an earlier wish counts no more.
    thaws: u64,
    /// How often a file was replaced although it may be listed for a copy.
    replacements: u64,
}

impl Shared {
    pub(super) fn new(mut layout: Layout, wants: Arc<dyn Wants>) -> Arc<Self> {
        layout.pulse = wants.pulse();
        Arc::new(Self { layout, wants, held: Mutex::default(), names: RwLock::default() })
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        // The counts are changed in single steps: a panic elsewhere leaves them true.
        self.held.lock()
    }

    /// Keeps the names of chains as they are while one is opened.
    pub(super) fn opening(&self) -> RwLockReadGuard<'_, ()> {
        self.names.read()
    }

    /// Waits until no chain is being opened, and keeps others from it while names change.
    pub(super) fn renaming(&self) -> RwLockWriteGuard<'_, ()> {
        self.names.write()
    }

    /// Why a point stays listed, beside retention.
    pub(super) fn holds(&self, sequence: u64) -> Vec<Hold> {
        let mut holds = self.wants.holds(sequence);
        holds.retain(|hold| !(hold.reason.is_use() && planted::is(Bug::WantedPointGoes)));
        let begins_leg = self.held().trail_bases.contains(&sequence);
        holds.extend(self.is_open(sequence).then_some(HoldReason::Read.undated()));
        holds.extend(self.is_base(sequence).then_some(HoldReason::Branch.undated()));
        holds.extend(begins_leg.then_some(HoldReason::Trail.undated()));
        holds
    }

    /// Whether a point stays listed.
    pub(super) fn is_pinned(&self, sequence: u64) -> bool {
        !self.holds(sequence).is_empty()
    }

    /// Whether the files of a point stay as they are: somebody reads it, or will.
    pub(super) fn is_read(&self, sequence: u64) -> bool {
        self.holds(sequence).iter().any(|hold| hold.reason.is_use())
    }

    /// Whether somebody reads a point now.
    pub(super) fn is_open(&self, sequence: u64) -> bool {
        self.held().pins.contains_key(&sequence) && !planted::is(Bug::PinIgnored)
    }

    /// Whether a point stays beside those that retention keeps.
    pub(super) fn is_retained(&self, sequence: u64) -> bool {
        self.holds(sequence).iter().any(|hold| !hold.reason.is_use())
    }

    /// Whether a point stays for this `reason`.
    pub(super) fn is_held_for(&self, sequence: u64, reason: impl Fn(HoldReason) -> bool) -> bool {
        self.wants.holds(sequence).iter().any(|hold| reason(hold.reason))
    }

    pub(super) fn rewind(&self) -> Option<Duration> {
        self.wants.rewind()
    }

    pub(super) fn slice_bytes(&self) -> Option<u64> {
        self.wants.slice_bytes()
    }

    pub(super) fn merge_later(&self) {
        self.wants.merge_later();
    }

    pub(super) fn failover_reserve(&self, total: u64) -> u64 {
        self.wants.failover_reserve(total)
    }

    pub(super) fn is_copied(&self) -> bool {
        self.held().copies > 0
    }

    pub(super) fn has_trail(&self) -> bool {
        !self.held().trail_bases.is_empty()
    }

    pub(super) fn set_trail_bases(&self, bases: Vec<u64>) {
        self.held().trail_bases = bases;
    }

    pub(super) fn is_replaying(&self) -> bool {
        self.held().is_replaying
    }

    /// Whether a branch is based on a point.
    pub(super) fn is_base(&self, sequence: u64) -> bool {
        self.held().bases.contains_key(&sequence)
    }

    /// Whether sparse leaf hashes and overwritten bases are understood by every program that may come to read them.
    pub(super) fn has_new_forms(&self) -> bool {
        self.wants.level() >= feature::THIN_REPLICAS
    }

    /// Whether every program that may come to read the files merges a chain rightly in which a point skips older ones.
    pub(super) fn may_skip_points(&self) -> bool {
        self.wants.level() >= feature::SKIPPED_POINTS
    }

    /// Whether every copy takes parts.
    pub(super) fn has_parts(&self) -> bool {
        self.wants.level() >= feature::PARTS
    }

    /// Ends the copies under way: a file that they have listed is about to be replaced.
    pub(super) fn outdate_listings(&self) {
        self.held().replacements += 1;
    }

    pub(super) fn replacements(&self) -> u64 {
        self.held().replacements
    }

    pub(super) fn has_pins(&self) -> bool {
        !self.held().pins.is_empty()
    }

    pub(super) fn is_frozen(&self) -> bool {
        self.held().freezes > 0
    }

    /// Lets new points come again, whoever wanted none.
    pub(super) fn thaw(&self) {
        let mut held = self.held();
        (held.freezes, held.thaws) = (0, held.thaws + 1);
    }
}

/// Keeps points from being de-listed, and with `freeze` new ones from coming, until it is dropped.
#[derive(Debug)]
pub(super) struct Pin {
    shared: Arc<Shared>,
    sequences: Vec<u64>,
    /// Nothing new comes, as long as so many thaws there have been.
    freeze: Option<u64>,
    is_copy: bool,
}

impl Pin {
    pub(super) fn new(shared: &Arc<Shared>, sequences: Vec<u64>, freeze: bool) -> Self {
        let mut held = shared.held();
        for sequence in &sequences {
            *held.pins.entry(*sequence).or_default() += 1;
        }
        held.freezes += u32::from(freeze);
        let freeze = freeze.then_some(held.thaws);
        drop(held);
        Self { shared: Arc::clone(shared), sequences, freeze, is_copy: false }
    }

    /// The same for a reader of the files themselves: not even a hidden byte of a base changes.
    pub(super) fn for_copy(shared: &Arc<Shared>, sequences: Vec<u64>, freeze: bool) -> Self {
        let mut pin = Self::new(shared, sequences, freeze);
        shared.held().copies += 1;
        pin.is_copy = true;
        pin
    }

    pub(super) fn shared(&self) -> &Shared {
        &self.shared
    }

    pub(super) fn keeps(&self, sequence: u64) -> bool {
        self.sequences.contains(&sequence)
    }

    /// Whether nothing new has come since this was made, and nothing comes.
    pub(super) fn still_freezes(&self) -> bool {
        self.freeze == Some(self.shared.held().thaws)
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut held = self.shared.held();
        for sequence in &self.sequences {
            if let Some(count) = held.pins.get_mut(sequence) {
                *count -= 1;
                if *count == 0 {
                    held.pins.remove(sequence);
                }
            }
        }
        held.copies -= u32::from(self.is_copy);
        if self.freeze == Some(held.thaws) {
            held.freezes = held.freezes.saturating_sub(1);
        }
    }
}

/// Retains the point that a branch is based on, until it is dropped.
#[derive(Debug)]
pub(super) struct Retained(Arc<Shared>, u64);

impl Retained {
    pub(super) fn new(shared: &Arc<Shared>, sequence: u64) -> Self {
        *shared.held().bases.entry(sequence).or_default() += 1;
        Self(Arc::clone(shared), sequence)
    }
}

impl Drop for Retained {
    fn drop(&mut self) {
        let mut held = self.0.held();
        held.bases.entry(self.1).and_modify(|count| *count -= 1);
        held.bases.retain(|_, count| *count > 0);
    }
}

/// Keeps the files of a tick that is being made from being taken for leftovers, until it is dropped.
#[derive(Debug)]
pub(super) struct Replaying(Arc<Shared>);

impl Replaying {
    pub(super) fn new(shared: &Arc<Shared>) -> Result<Self, Refusal> {
        if std::mem::replace(&mut shared.held().is_replaying, true) {
            return Err(Refusal::new(
                Class::Refused,
                codes::POINT_IN_USE,
                "another rewind point of the replica is being prepared",
            )
            .remedy("wait a moment, then run the command again"));
        }
        Ok(Self(Arc::clone(shared)))
    }
}

impl Drop for Replaying {
    fn drop(&mut self) {
        self.0.held().is_replaying = false;
    }
}
