//! The folder that stores a VM's indexes and spool, and the lock that protects it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::message::control::Traffic;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::{PointEntry, ReplicaStore};
use landfall_replica::image::durable::fault;
use landfall_replica::image::{HashIndex, IndexFolder, IndexForm};
use landfall_vm::aside::wait;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::backlog::{Backlog, DiskBacklog};
use super::disk_space::{DATA_FOR_A_BYTE, NEXT_SPOOL, Room, SPOOL};
use super::record::{PointContent, Record};
use crate::codes;
use crate::node::blocking::blocking;

/// A handle to the folder with a VM's indexes and spool, shared by the VM's successive senders.
#[derive(Clone, Debug)]
pub struct SenderFolder {
    /// The folder's path.
    pub folder: PathBuf,
    /// The most recent shortage of disk space in the folder.
    pub room: Room,
    turn: Arc<Mutex<()>>,
    /// The VM's run number, and the disks whose writes cannot be tracked during that run.
    untracked: Arc<parking_lot::Mutex<(u64, BTreeSet<DiskTarget>)>>,
    /// If the VM was off at the last capture: its run number, and the first point captured since it stopped.
    off: Arc<parking_lot::Mutex<Option<(u64, u64)>>>,
    /// Whether the next recovery point is delayed by long work: a backlog, a full scan or an index conversion.
    pub(crate) is_behind: Arc<AtomicBool>,
    /// The format of new indexes.
    pub(crate) form: Arc<parking_lot::Mutex<IndexForm>>,
    /// The lock of the pre-copy sender's subfolder.
    turn_ahead: Arc<Mutex<()>>,
    /// The root hash of the last pre-copied point, set when the pre-copy has finished.
    pub(crate) sent_ahead: Arc<parking_lot::Mutex<Option<Root>>>,
    /// The pre-copy's traffic, held until the VM's next sender adds it to its counters.
    pub(crate) traffic_ahead: Arc<parking_lot::Mutex<Option<Traffic>>>,
}

impl SenderFolder {
    /// Creates the handle for `folder`. Create only one per folder and clone it, so that all users share its lock.
    pub fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            room: Room::default(),
            turn: Arc::default(),
            untracked: Arc::default(),
            off: Arc::default(),
            is_behind: Arc::default(),
            form: Arc::default(),
            turn_ahead: Arc::default(),
            sent_ahead: Arc::default(),
            traffic_ahead: Arc::default(),
        }
    }

    /// Returns the subfolder of the sender that pre-copies the VM's recovery points before a reversal.
    pub(crate) fn ahead(&self) -> Self {
        Self { turn: Arc::clone(&self.turn_ahead), ..Self::new(self.folder.join("ahead")) }
    }

    /// Deletes the pre-copy sender's subfolder. Performs blocking I/O.
    pub(crate) fn remove_ahead(&self) {
        let ahead = self.ahead();
        let _turn = ahead.enter();
        if let Err(refusal) = ahead.remove() {
            tracing::warn!(%refusal, "failed to remove the temporary files of a transfer");
        }
    }

    /// Deletes the folder and all its files. Performs blocking I/O.
    pub(crate) fn remove(&self) -> Result<(), Refusal> {
        match std::fs::remove_dir_all(&self.folder) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(fault("remove", &self.folder, &error)),
            _ => Ok(()),
        }
    }

    /// Copies the indexes of the newest recovery point from `store`, and returns that point. Performs blocking I/O.
    pub(crate) fn take_indexes(&self, store: &mut ReplicaStore) -> Result<Option<PointEntry>, Refusal> {
        let reserved = Cell::new(None);
        let check_room = |disk: &_, bytes| {
            // The previous index has been written, so release its reservation.
            reserved.set(None);
            self.reserve_index(disk, bytes).map(|room| reserved.set(Some(room)))
        };
        store.lend_indexes(&self.indexes()?, &check_room)
    }

    /// Blocks until the folder is locked exclusively. An aborted sender's I/O continues for a while, and two writers
    /// would corrupt the files.
    pub fn enter(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.turn).try_lock_owned().unwrap_or_else(|_| wait(Arc::clone(&self.turn).lock_owned()))
    }

    /// Opens the folder of hash indexes.
    pub fn indexes(&self) -> Result<IndexFolder, Refusal> {
        Ok(IndexFolder::open(&self.folder.join("index"))?.with_form(self.form()))
    }

    pub(super) fn form(&self) -> IndexForm {
        *self.form.lock()
    }

    /// Returns the index of `disk`, if any. A block index is converted to the leaf format if the site and disk space
    /// allow.
    pub(crate) fn find_converted(&self, disk: &DiskBacklog) -> Result<Option<HashIndex>, Refusal> {
        let indexes = self.indexes()?;
        let target = &disk.spec.target;
        let Some(index) = indexes.find(target, &disk.root)? else { return Ok(None) };
        if index.form() == IndexForm::Blocks
            && self.form() == IndexForm::Leaves
            && let Ok(_room) = self.reserve_index(target, index.stored_bytes()? * DATA_FOR_A_BYTE)
        {
            tracing::info!(index = %index.path().display(), "converting an index to the compact format");
            let was_behind = self.is_behind.swap(true, Ordering::Relaxed);
            if let Err(refusal) = indexes.convert(target, &index) {
                tracing::warn!(%refusal, "failed to convert an index to the compact format; keeping the old format");
            }
            self.is_behind.store(was_behind, Ordering::Relaxed);
            return indexes.find(target, &disk.root);
        }
        Ok(Some(index))
    }

    /// Opens the index of `disk` for updating. No other update may be in progress, because its log would be deleted.
    pub(crate) fn index_of(&self, disk: &DiskBacklog) -> Result<HashIndex, Refusal> {
        self.indexes()?.find_to_update(&disk.spec.target, &disk.root)?.ok_or_else(|| lost_index(&disk.spec.target))
    }

    /// Deletes the spool files and all indexes except those of `disks`.
    pub(crate) fn give_up(&self, disks: &[(DiskTarget, Root)]) -> Result<(), Refusal> {
        discard(&self.spool())?;
        discard(&self.next_spool())?;
        self.indexes()?.retain(disks)
    }

    /// Discards the previous sender's state. The next sender continues from `content`, whose indexes must be in this
    /// folder, or resyncs if `content` is `None`. Performs blocking I/O.
    pub(crate) fn begin_at(&self, relationship: UnixMillis, content: Option<PointContent>) -> Result<(), Refusal> {
        let _turn = self.enter();
        Backlog::remove(self)?;
        self.give_up(content.as_ref().map_or(&[], |content| &content.disks))?;
        Record { relationship, acknowledged: content, ..Record::default() }.save(&self.folder)
    }

    /// Returns the path of the spool file for the change set in flight.
    pub fn spool(&self) -> PathBuf {
        self.folder.join(SPOOL)
    }

    /// Returns the path of the spool file for the part that is read ahead.
    pub(crate) fn next_spool(&self) -> PathBuf {
        self.folder.join(NEXT_SPOOL)
    }

    /// Returns true if change tracking failed for `disk` right after a dirty bitmap was started. Tracking then cannot
    /// work for the rest of this `run` of the VM, and every cycle reads the whole disk.
    pub(crate) fn is_untracked(&self, disk: &DiskTarget, run: u64) -> bool {
        let (of_run, disks) = &*self.untracked.lock();
        *of_run == run && disks.contains(disk)
    }

    /// Records the capture of point `sequence`. `off` is the VM's run number if the VM was off, otherwise `None`.
    pub(crate) fn record_instant(&self, sequence: u64, off: Option<u64>) {
        let mut known = self.off.lock();
        *known = off.map(|run| known.filter(|(before, _)| *before == run).unwrap_or((run, sequence)));
    }

    /// Returns the first of the consecutive points that were captured while the VM was off in `run`.
    pub(crate) fn off_since(&self, run: u64) -> Option<u64> {
        self.off.lock().filter(|(off, _)| *off == run).map(|(_, first)| first)
    }

    /// Updates the set of untracked disks. Disks with `unknown` writes are added only if the mark was `just_set`.
    pub(crate) fn note_unknown(&self, unknown: BTreeSet<DiskTarget>, run: u64, just_set: bool) {
        let mut untracked = self.untracked.lock();
        match just_set {
            true => *untracked = (run, unknown),
            false => untracked.1.retain(|disk| unknown.contains(disk)),
        }
    }

    /// Runs `work` on a blocking thread while holding the folder's lock.
    pub(crate) async fn run_locked<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let folder = self.clone();
        blocking(move || {
            let _turn = folder.enter();
            work(&folder)
        })
        .await
    }
}

pub(crate) fn lost_index(target: &DiskTarget) -> Refusal {
    Refusal::new(Class::Failed, codes::INDEX_LOST, format!("the checksum index of disk '{target}' is missing"))
        .remedy("Landfall rebuilds the index automatically with a resync")
}

/// Deletes a spool file. Performs blocking I/O.
pub(crate) fn discard(path: &Path) -> Result<(), Refusal> {
    landfall_replica::image::durable::remove(path)
}
