//! The folder that stores a VM's indexes and spool, and the lock that protects it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use landfall_proto::id::{DiskTarget, Root, UnixMillis};
use landfall_proto::message::control::Traffic;
use landfall_proto::message::write_map::ComparisonProgress;
use landfall_proto::model::DiskSpec;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::{PointEntry, ReplicaStore};
use landfall_replica::image::durable::fault;
use landfall_replica::image::{HashIndex, IndexFolder, IndexForm, durable};
use landfall_vm::aside::wait;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::backlog::{Backlog, DiskBacklog};
use super::disk_space::{DATA_PER_INDEX_BYTE, NEXT_SPOOL_FILE, SPOOL_FILE};
use super::record::{PointContent, SenderRecord};
use crate::codes;
use crate::node::workers::blocking::blocking;

/// A handle to the folder with a VM's indexes and spool, shared by the VM's successive senders.
#[derive(Clone, Debug, Default)]
pub struct SenderFolder {
    /// The folder's path.
    pub path: PathBuf,
    lock: Arc<Mutex<()>>,
    /// The VM's run number, and the disks whose writes cannot be tracked during that run.
    untracked: Arc<parking_lot::Mutex<(u64, BTreeSet<DiskTarget>)>>,
    /// If the VM was off at the last capture: its run number, and the first point captured since it stopped.
    off_since: Arc<parking_lot::Mutex<Option<(u64, u64)>>>,
    /// Whether the next recovery point is delayed by long work: a backlog, a full scan or an index conversion.
    pub(crate) is_behind: Arc<AtomicBool>,
    /// The saved progress of the comparison after a cold start.
    pub(super) comparison: Arc<parking_lot::Mutex<ComparisonProgress>>,
    /// The smaller disks that have replaced replicated ones of the same name.
    pub(crate) smaller_replacements: Arc<parking_lot::Mutex<Vec<DiskSpec>>>,
    /// The lock of the pre-copy sender's subfolder.
    precopy_lock: Arc<Mutex<()>>,
    /// The root hash of the last pre-copied point, set when the pre-copy has finished.
    pub(crate) precopied_root: Arc<parking_lot::Mutex<Option<Root>>>,
    /// The pre-copy's traffic, held until the VM's next sender adds it to its counters.
    pub(crate) precopy_traffic: Arc<parking_lot::Mutex<Option<Traffic>>>,
}

impl SenderFolder {
    /// Creates the handle for `folder`. Create only one per folder and clone it, so that all users share its lock.
    pub fn new(folder: PathBuf) -> Self {
        Self { path: folder, ..Self::default() }
    }

    /// Returns the subfolder of the sender that pre-copies the VM's recovery points before a reversal.
    pub(crate) fn precopy_folder(&self) -> Self {
        Self { lock: Arc::clone(&self.precopy_lock), ..Self::new(self.path.join("ahead")) }
    }

    /// Deletes the pre-copy sender's subfolder. Performs blocking I/O.
    pub(crate) fn remove_precopy_folder(&self) {
        let precopy = self.precopy_folder();
        let _guard = precopy.lock_blocking();
        if let Err(refusal) = precopy.remove() {
            tracing::warn!(%refusal, "failed to remove the temporary files of a transfer");
        }
    }

    /// Deletes the folder and all its files. Performs blocking I/O.
    pub(crate) fn remove(&self) -> Result<(), Refusal> {
        match std::fs::remove_dir_all(&self.path) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(fault("remove", &self.path, &error)),
            _ => Ok(()),
        }
    }

    /// Copies the indexes of the newest recovery point from `store`, and returns that point. Performs blocking I/O.
    pub(crate) fn import_indexes(&self, store: &mut ReplicaStore) -> Result<Option<PointEntry>, Refusal> {
        let reserved = Cell::new(None);
        let reserve_space = |disk: &_, bytes| {
            // The previous index has been written, so release its reservation.
            reserved.set(None);
            self.reserve_index(disk, bytes).map(|reservation| reserved.set(Some(reservation)))
        };
        store.lend_indexes(&self.indexes()?, &reserve_space)
    }

    /// Blocks until the folder is locked exclusively. An aborted sender's I/O continues for a while, and two writers
    /// would corrupt the files.
    pub fn lock_blocking(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.lock).try_lock_owned().unwrap_or_else(|_| wait(Arc::clone(&self.lock).lock_owned()))
    }

    /// Opens the folder of hash indexes.
    pub fn indexes(&self) -> Result<IndexFolder, Refusal> {
        Ok(IndexFolder::open(&self.path.join("index"))?.with_form(IndexForm::Leaves))
    }

    /// Returns the index of `disk`, if any. A block index is converted to the leaf format if disk space allows.
    pub(crate) fn find_and_convert_index(&self, disk: &DiskBacklog) -> Result<Option<HashIndex>, Refusal> {
        let indexes = self.indexes()?;
        let target = &disk.spec.target;
        let Some(index) = indexes.find(target, &disk.root)? else { return Ok(None) };
        if index.form() == IndexForm::Blocks
            && let Ok(_reservation) = self.reserve_index(target, index.stored_bytes()? * DATA_PER_INDEX_BYTE)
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

    /// Opens the index of `disk` for reading.
    pub(crate) fn find_index(&self, disk: &DiskBacklog) -> Result<HashIndex, Refusal> {
        self.indexes()?.find(&disk.spec.target, &disk.root)?.ok_or_else(|| lost_index_error(&disk.spec.target))
    }

    /// Opens the index of `disk` for updating. No other update may be in progress, because its log would be deleted.
    pub(crate) fn open_index(&self, disk: &DiskBacklog) -> Result<HashIndex, Refusal> {
        self.indexes()?
            .find_to_update(&disk.spec.target, &disk.root)?
            .ok_or_else(|| lost_index_error(&disk.spec.target))
    }

    /// Deletes the spool files and all indexes except those of `disks`.
    pub(crate) fn discard_capture(&self, disks: &[(DiskTarget, Root)]) -> Result<(), Refusal> {
        durable::remove(&self.spool_path())?;
        durable::remove(&self.next_spool_path())?;
        self.indexes()?.retain(disks)
    }

    /// Discards the previous sender's state. The next sender continues from `content`, whose indexes must be in this
    /// folder, or resyncs if `content` is `None`. Performs blocking I/O.
    pub(crate) fn reset_to(&self, relationship: UnixMillis, content: Option<PointContent>) -> Result<(), Refusal> {
        let _guard = self.lock_blocking();
        Backlog::remove(self)?;
        self.forget_continuity()?;
        self.discard_capture(content.as_ref().map_or(&[], |content| &content.disks))?;
        SenderRecord { relationship, acknowledged: content, ..SenderRecord::default() }.save(&self.path)
    }

    /// Returns the path of the spool file for the change set in flight.
    pub fn spool_path(&self) -> PathBuf {
        self.path.join(SPOOL_FILE)
    }

    /// Returns the path of the spool file for the part that is read ahead.
    pub(crate) fn next_spool_path(&self) -> PathBuf {
        self.path.join(NEXT_SPOOL_FILE)
    }

    /// Returns true if change tracking failed for `disk` right after a dirty bitmap was started. Tracking then cannot
    /// work for the rest of this `run` of the VM, and every cycle reads the whole disk.
    pub(crate) fn is_untracked(&self, disk: &DiskTarget, run: u64) -> bool {
        let (recorded_run, disks) = &*self.untracked.lock();
        *recorded_run == run && disks.contains(disk)
    }

    /// Records the capture of point `sequence`. `off_run` is the VM's run number if the VM was off, otherwise `None`.
    pub(crate) fn record_instant(&self, sequence: u64, off_run: Option<u64>) {
        let mut off_since = self.off_since.lock();
        *off_since = off_run.map(|run| off_since.filter(|(before, _)| *before == run).unwrap_or((run, sequence)));
    }

    /// Returns the first of the consecutive points that were captured while the VM was off in `run`.
    pub(crate) fn off_since(&self, run: u64) -> Option<u64> {
        self.off_since.lock().filter(|(off_run, _)| *off_run == run).map(|(_, first)| first)
    }

    /// Updates the set of untracked disks. The `unknown_disks`, whose writes are unknown, are added only if the dirty
    /// bitmap was just started (`is_new_mark`).
    pub(crate) fn update_untracked(&self, unknown_disks: BTreeSet<DiskTarget>, run: u64, is_new_mark: bool) {
        let mut untracked = self.untracked.lock();
        match is_new_mark {
            true => *untracked = (run, unknown_disks),
            false => untracked.1.retain(|disk| unknown_disks.contains(disk)),
        }
    }

    /// Runs `work` on a blocking thread while holding the folder's lock.
    pub(crate) async fn run_locked<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let folder = self.clone();
        blocking(move || {
            let _guard = folder.lock_blocking();
            work(&folder)
        })
        .await
    }
}

pub(crate) fn lost_index_error(target: &DiskTarget) -> Refusal {
    Refusal::new(Class::Failed, codes::INDEX_LOST, format!("the checksum index of disk '{target}' is missing"))
        .remedy("Landfall rebuilds the index automatically with a resync")
}
