//! Where the senders of one VM keep its indexes and its spool.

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

/// Where the senders of one VM keep its indexes and its spool.
#[derive(Clone, Debug)]
pub struct SenderFolder {
    /// The folder.
    pub folder: PathBuf,
    /// Whether it has the room that they need.
    pub room: Room,
    turn: Arc<Mutex<()>>,
    /// A run of the VM, and the disks that cannot be tracked in it.
    untracked: Arc<parking_lot::Mutex<(u64, BTreeSet<DiskTarget>)>>,
    /// If the VM was off at the last instant: its run, and the first point that was taken while it was off.
    off: Arc<parking_lot::Mutex<Option<(u64, u64)>>>,
    /// Whether long work comes before the next point: parts, a whole reading, or a conversion.
    pub(crate) is_behind: Arc<AtomicBool>,
    /// The form of new indexes.
    pub(crate) form: Arc<parking_lot::Mutex<IndexForm>>,
    /// The turn of the folder in it from which points are sent ahead.
    turn_ahead: Arc<Mutex<()>>,
    /// The content of the last of those points, once no more are to be sent.
    pub(crate) sent_ahead: Arc<parking_lot::Mutex<Option<Root>>>,
    /// What those points have cost, until the next sender of the VM has counted it.
    pub(crate) traffic_ahead: Arc<parking_lot::Mutex<Option<Traffic>>>,
}

impl SenderFolder {
    /// The sender's files in `folder`. Only one value exists for each folder; its clones take turns.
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

    /// The folder of the sender that sends the VM's points ahead of a reversal.
    pub(crate) fn ahead(&self) -> Self {
        Self { turn: Arc::clone(&self.turn_ahead), ..Self::new(self.folder.join("ahead")) }
    }

    /// Removes what that sender has left. Blocks.
    pub(crate) fn remove_ahead(&self) {
        let ahead = self.ahead();
        let _turn = ahead.enter();
        if let Err(refusal) = ahead.remove() {
            tracing::warn!(%refusal, "failed to remove the temporary files of a transfer");
        }
    }

    /// Removes the folder with all its files. Blocks.
    pub(crate) fn remove(&self) -> Result<(), Refusal> {
        match std::fs::remove_dir_all(&self.folder) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(fault("remove", &self.folder, &error)),
            _ => Ok(()),
        }
    }

    /// Takes the indexes of the newest point out of `store`, and returns that point. Blocks.
    pub(crate) fn take_indexes(&self, store: &mut ReplicaStore) -> Result<Option<PointEntry>, Refusal> {
        let reserved = Cell::new(None);
        let check_room = |disk: &_, bytes| {
            // The index before it is written by now.
            reserved.set(None);
            self.reserve_index(disk, bytes).map(|room| reserved.set(Some(room)))
        };
        store.lend_indexes(&self.indexes()?, &check_room)
    }

    /// Waits for exclusive access to the files. The disk work of an ended sender continues for a while, and two writers
    /// would corrupt a file. Blocks.
    pub fn enter(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.turn).try_lock_owned().unwrap_or_else(|_| wait(Arc::clone(&self.turn).lock_owned()))
    }

    /// The indexes.
    pub fn indexes(&self) -> Result<IndexFolder, Refusal> {
        Ok(IndexFolder::open(&self.folder.join("index"))?.with_form(self.form()))
    }

    pub(super) fn form(&self) -> IndexForm {
        *self.form.lock()
    }

    /// The index of `disk`, if there is one. One of blocks is converted, as soon as there is room for that.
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

    /// The index of `disk`, in a form that can be updated. No update may be open, because its log would be removed.
    pub(crate) fn index_of(&self, disk: &DiskBacklog) -> Result<HashIndex, Refusal> {
        self.indexes()?.find_to_update(&disk.spec.target, &disk.root)?.ok_or_else(|| lost_index(&disk.spec.target))
    }

    /// Removes the files of an abandoned capture, except the indexes of `disks`.
    pub(crate) fn give_up(&self, disks: &[(DiskTarget, Root)]) -> Result<(), Refusal> {
        discard(&self.spool())?;
        discard(&self.next_spool())?;
        self.indexes()?.retain(disks)
    }

    /// Forgets all that an earlier sender has left. The next one goes on from `content`, whose indexes are here; without
    /// that it compares. Blocks.
    pub(crate) fn begin_at(&self, relationship: UnixMillis, content: Option<PointContent>) -> Result<(), Refusal> {
        let _turn = self.enter();
        Backlog::remove(self)?;
        self.give_up(content.as_ref().map_or(&[], |content| &content.disks))?;
        Record { relationship, acknowledged: content, ..Record::default() }.save(&self.folder)
    }

    /// The spool of the change set in flight.
    pub fn spool(&self) -> PathBuf {
        self.folder.join(SPOOL)
    }

    /// The spool of the part that is read while another is sent.
    pub(crate) fn next_spool(&self) -> PathBuf {
        self.folder.join(NEXT_SPOOL)
    }

    /// Whether the VM service could not report the writes to `disk` since a mark that it had just set. Then it never
    /// can in that `run` of the VM, and the disk is read whole each time.
    pub(crate) fn is_untracked(&self, disk: &DiskTarget, run: u64) -> bool {
        let (of_run, disks) = &*self.untracked.lock();
        *of_run == run && disks.contains(disk)
    }

    /// Records that the point `sequence` was taken while the VM was off in the run `off`, or while it ran.
    pub(crate) fn record_instant(&self, sequence: u64, off: Option<u64>) {
        let mut known = self.off.lock();
        *known = off.map(|run| known.filter(|(before, _)| *before == run).unwrap_or((run, sequence)));
    }

    /// The first point of the unbroken series that was taken while the VM was off in `run`.
    pub(crate) fn off_since(&self, run: u64) -> Option<u64> {
        self.off.lock().filter(|(off, _)| *off == run).map(|(_, first)| first)
    }

    /// Records the disks whose changes are `unknown`, and whether the mark was just set.
    pub(crate) fn note_unknown(&self, unknown: BTreeSet<DiskTarget>, run: u64, just_set: bool) {
        let mut untracked = self.untracked.lock();
        match just_set {
            true => *untracked = (run, unknown),
            false => untracked.1.retain(|disk| unknown.contains(disk)),
        }
    }

    /// Does `work` on the sender's files, once no other thread does.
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

/// Removes a spool that is no longer needed. Blocks.
pub(crate) fn discard(path: &Path) -> Result<(), Refusal> {
    landfall_replica::image::durable::remove(path)
}
