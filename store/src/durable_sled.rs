//! A crash-safe key-value store built on sled 0.34.7. Only this module uses sled.
//!
//! sled's `flush` calls `sync_file_range`, which does not guarantee durability: power failures lost acknowledged writes
//! in almost every test. A writer thread therefore applies the queued batches, flushes, and syncs sled's log file
//! itself before it answers. Directories are synced on creation. After a failed write or sync the disk's content is
//! unknown, so all later commits fail.
//!
//! sled treats corruption in its log as a torn write and silently drops the rest. Every commit is therefore also
//! written to a journal, and both record a digest of the whole content (`commit_stamp`). Opening verifies that no
//! acknowledged commit is missing (`open_check`).
//!
//! The directory records the name of its node and is locked by one process. If the store cannot be opened or restored
//! from the journal, its files are left in place.

mod commit_stamp;
mod journal;
mod open_check;
mod sled_files;

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self as threads, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use async_trait::async_trait;
use landfall_proto::id::NodeName;
use landfall_proto::planted::{self, Bug};
use tokio::sync::{mpsc, oneshot, watch};

use self::commit_stamp::{Changes, CommitStamp};
use self::journal::Journal;
use self::open_check::OpenStore;
use crate::kv::{Batch, Change, Health, Kv, KvError, Pair};
use crate::limits;
pub use crate::open_errors::OpenError;

/// The version of the key layout. A store with a different version is rejected.
pub(crate) const FORMAT: u32 = 2;
const FORMAT_KEY: &[u8] = b"!format";
const NODE_KEY: &[u8] = b"!node";
/// The file that is locked while the store is open.
const LOCK_FILE: &str = "landfall.lock";
/// How long a flush may run before the watchdog issues another. If writing a full buffer fails, sled never wakes the
/// waiting flush. This interval bounds the delay in reporting the failure.
const WATCHDOG_INTERVAL: Duration = Duration::from_millis(500);

/// The function that syncs a file after a commit. Tests substitute one that fails.
type SyncFn = Arc<dyn Fn(&File) -> io::Result<()> + Send + Sync>;

struct CommitRequest {
    batch: Batch,
    done: oneshot::Sender<Result<(), KvError>>,
}

/// A key-value store on disk.
#[derive(Debug)]
pub struct DurableSled {
    db: Option<sled::Db>,
    work: Option<mpsc::Sender<CommitRequest>>,
    health: watch::Receiver<Health>,
    thread: Option<thread::JoinHandle<()>>,
    watchdog: Option<FlushWatchdog>,
    /// Declared last, so that the directory is unlocked only after all files are closed.
    _lock: File,
}

impl DurableSled {
    /// Opens the store of `node` in `folder`, or creates it if `folder` is empty or missing. Performs blocking I/O.
    pub fn open(folder: &Path, node: &NodeName) -> Result<Self, OpenError> {
        Self::open_after(folder, node, || ())
    }

    /// Like [`DurableSled::open`], but calls `free_space` once the directory is locked. The callback can free disk
    /// space, which opening requires.
    pub fn open_after(folder: &Path, node: &NodeName, free_space: impl FnOnce()) -> Result<Self, OpenError> {
        Self::open_with(folder, node, free_space, Arc::new(File::sync_data))
    }

    /// Like [`DurableSled::open`], but relies on sled's flush alone. Tests use this to show why the sync is needed.
    #[doc(hidden)]
    pub fn open_without_sync(folder: &Path, node: &NodeName) -> Result<Self, OpenError> {
        Self::open_with(folder, node, || (), Arc::new(|_| Ok(())))
    }

    fn open_with(folder: &Path, node: &NodeName, free_space: impl FnOnce(), sync: SyncFn) -> Result<Self, OpenError> {
        let unusable_error =
            |error: io::Error| OpenError::Unusable { folder: folder.to_owned(), why: error.to_string() };
        fs::create_dir_all(folder).map_err(unusable_error)?;
        // The state includes VM definitions, with their passwords. Some file systems have no modes.
        _ = fs::set_permissions(folder, std::os::unix::fs::PermissionsExt::from_mode(0o700));
        let lock = lock_folder(folder)?;
        free_space();
        let is_new = is_fresh(folder)?;
        let OpenStore { db, log, stamp, journal } = open_check::open(folder, node, is_new)?;

        let (work, requests) = mpsc::channel(limits::COMMITS_WAITING);
        let (health_in, health) = watch::channel(Health::Good);
        let flushes = Arc::new(AtomicU64::new(0));
        let watchdog = FlushWatchdog::start(db.clone(), flushes.clone()).map_err(unusable_error)?;
        let folder = folder.to_owned();
        let writer = Writer { db: db.clone(), log, stamp, journal, folder, sync, flushes, health: health_in };
        let thread =
            thread::Builder::new().name("store".into()).spawn(move || writer.run(requests)).map_err(unusable_error)?;
        Ok(Self { db: Some(db), work: Some(work), health, thread: Some(thread), watchdog: Some(watchdog), _lock: lock })
    }

    /// Returns true if `folder` contains a store, even a damaged one.
    pub fn is_in(folder: &Path) -> bool {
        [sled_files::LOG, journal::FILE].iter().any(|file| folder.join(file).exists())
    }

    fn db(&self) -> Result<&sled::Db, KvError> {
        self.db.as_ref().ok_or(KvError::Closed)
    }
}

impl Drop for DurableSled {
    /// Completes queued commits and closes all files, so that the store can be reopened immediately.
    fn drop(&mut self) {
        self.work = None;
        self.db = None;
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the state database's writer thread panicked");
        }
        // Stop the watchdog last, because the writer may need it to get out of a hung flush.
        if let Some(watchdog) = self.watchdog.take() {
            watchdog.stop();
        }
    }
}

/// Unblocks a hung flush by issuing a second flush, which sees the write error and wakes the first.
#[derive(Debug)]
struct FlushWatchdog {
    stop: threads::Sender<()>,
    thread: thread::JoinHandle<()>,
}

impl FlushWatchdog {
    /// Spawns the watchdog thread. `flushes` is odd while a flush is in progress.
    fn start(db: sled::Db, flushes: Arc<AtomicU64>) -> io::Result<Self> {
        let (stop, stopped) = threads::channel::<()>();
        let thread = thread::Builder::new().name("store-nudger".into()).spawn(move || {
            let mut previous_count = 0;
            while stopped.recv_timeout(WATCHDOG_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let flush_count = flushes.load(Ordering::SeqCst);
                if flush_count == previous_count && flush_count % 2 == 1 {
                    // The hung flush reports the same error.
                    drop(db.flush());
                }
                previous_count = flush_count;
            }
        })?;
        Ok(Self { stop, thread })
    }

    fn stop(self) {
        drop(self.stop);
        if self.thread.join().is_err() {
            tracing::error!("the state database's flush watchdog thread panicked");
        }
    }
}

/// Locks the store in `folder` without opening it, until the returned file is dropped. Fails only if another process has
/// the store open: a directory that is missing or unusable has no lock to take.
pub fn lock_store(folder: &Path) -> Result<Option<File>, landfall_proto::Refusal> {
    match lock_folder(folder) {
        Err(error @ OpenError::InUse { .. }) => Err(error.refusal()),
        locked => Ok(locked.ok()),
    }
}

fn lock_folder(folder: &Path) -> Result<File, OpenError> {
    let file = File::options().create(true).truncate(false).write(true).open(folder.join(LOCK_FILE));
    let file = file.map_err(|error| OpenError::Unusable { folder: folder.to_owned(), why: error.to_string() })?;
    rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive)
        .map_err(|_| OpenError::InUse { folder: folder.to_owned() })?;
    Ok(file)
}

/// Returns true if `folder` has no store yet. Fails if it contains unrelated files instead.
fn is_fresh(folder: &Path) -> Result<bool, OpenError> {
    if DurableSled::is_in(folder) {
        return Ok(false);
    }
    let has_files = fs::read_dir(folder).map(|entries| entries.flatten().any(|entry| entry.file_name() != LOCK_FILE));
    if matches!(has_files, Ok(false)) { Ok(true) } else { Err(OpenError::NotAStore { folder: folder.to_owned() }) }
}

/// A thread that writes the journal while sled writes its log, so that the two syncs overlap.
struct JournalWriter {
    records: threads::Sender<(File, Vec<u8>)>,
    written: threads::Receiver<io::Result<()>>,
}

impl JournalWriter {
    fn start<'scope>(scope: &'scope thread::Scope<'scope, '_>, sync: SyncFn) -> Self {
        let (records, to_write) = threads::channel::<(File, Vec<u8>)>();
        let (outcome, written) = threads::channel();
        scope.spawn(move || {
            for (mut file, record) in to_write {
                let result = file.write_all(&record).and_then(|()| make_durable(&sync, &file));
                if outcome.send(result).is_err() {
                    return;
                }
            }
        });
        Self { records, written }
    }

    fn begin_write(&self, file: File, record: Vec<u8>) -> io::Result<()> {
        self.records.send((file, record)).map_err(|_| io::Error::other("the journal thread has stopped"))
    }

    fn wait_written(&self) -> io::Result<()> {
        self.written.recv().unwrap_or_else(|_| Err(io::Error::other("the journal thread has stopped")))
    }
}

fn make_durable(sync: &SyncFn, file: &File) -> io::Result<()> {
    if planted::is(Bug::StoreSyncSkipped) { Ok(()) } else { sync(file) }
}

/// The state of the thread that performs all commits.
struct Writer {
    db: sled::Db,
    log: File,
    /// The stamp of the last commit.
    stamp: CommitStamp,
    journal: Journal,
    folder: PathBuf,
    sync: SyncFn,
    /// Odd while a flush is under way.
    flushes: Arc<AtomicU64>,
    health: watch::Sender<Health>,
}

impl Drop for Writer {
    fn drop(&mut self) {
        if thread::panicking() {
            self.health.send_replace(Health::Poisoned("the state database's writer thread panicked".to_owned()));
        }
    }
}

impl Writer {
    fn run(mut self, mut requests: mpsc::Receiver<CommitRequest>) {
        let sync = Arc::clone(&self.sync);
        thread::scope(|scope| {
            let journal_writer = JournalWriter::start(scope, sync);
            let mut failure: Option<KvError> = None;
            let mut answers = Vec::new();
            while let Some(first) = requests.blocking_recv() {
                let (mut next, mut changes) = (Some(first), Changes::new());
                while let Some(work) = next {
                    changes.extend(work.batch.into_changes().into_iter().map(|change| match change {
                        Change::Put(key, value) => (key, Some(value)),
                        Change::Delete(key) => (key, None),
                    }));
                    answers.push(work.done);
                    next = if answers.len() < limits::COMMITS_TOGETHER { requests.try_recv().ok() } else { None };
                }
                if failure.is_none() {
                    failure = self.commit(&changes, &journal_writer).err().map(|why| self.poison(&why));
                }
                for answer in answers.drain(..) {
                    // The caller may have stopped waiting, which does not affect the commit.
                    let _ = answer.send(failure.clone().map_or(Ok(()), Err));
                }
                if failure.is_none() && self.journal.needs_compaction() {
                    self.compact_journal();
                }
            }
        });
    }

    /// Writes `changes` atomically to sled and to the journal, and syncs both.
    fn commit(&mut self, changes: &Changes, journal_writer: &JournalWriter) -> Result<(), String> {
        let write_error = |error: &dyn std::fmt::Display| format!("write failed: {error}");
        let mut stamp = CommitStamp { number: self.stamp.number + 1, ..self.stamp };
        open_check::update_digest(&mut stamp.digest, &self.db, changes).map_err(|error| write_error(&error))?;
        let record = self.journal.encode_commit(&stamp, changes).map_err(|error| write_error(&error))?;
        self.journal
            .file()
            .and_then(|file| journal_writer.begin_write(file, record))
            .map_err(|error| write_error(&error))?;
        open_check::commit(&self.db, changes, &stamp).map_err(|error| write_error(&error))?;
        self.flush().map_err(|why| format!("sync failed: {why}"))?;
        journal_writer.wait_written().map_err(|error| format!("sync of the journal failed: {error}"))?;
        self.stamp = stamp;
        Ok(())
    }

    fn flush(&self) -> Result<(), String> {
        self.flushes.fetch_add(1, Ordering::SeqCst);
        let flushed = self.db.flush();
        self.flushes.fetch_add(1, Ordering::SeqCst);
        flushed.map_err(|error| error.to_string())?;
        make_durable(&self.sync, &self.log).map_err(|error| error.to_string())
    }

    fn compact_journal(&mut self) {
        match open_check::rewrite_journal(&self.folder, &self.db, &self.stamp) {
            Ok(journal) => self.journal = journal,
            Err(error) => {
                tracing::warn!(%error, "cannot compact the state database's journal; Landfall will retry later");
                self.journal.postpone_compaction();
            }
        }
    }

    fn poison(&self, why: &str) -> KvError {
        tracing::error!(%why, "the state database accepts no more writes; check the disk and free space of data_dir");
        self.health.send_replace(Health::Poisoned(why.to_owned()));
        KvError::Poisoned(why.to_owned())
    }
}

#[async_trait]
impl Kv for DurableSled {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, KvError> {
        let value = self.db()?.get(key).map_err(|error| KvError::Read(error.to_string()))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn scan(&self, from: &[u8], to: &[u8], bound: usize) -> Result<Vec<Pair>, KvError> {
        if from >= to {
            return Ok(Vec::new());
        }
        let pairs = self.db()?.range(from..to).take(bound);
        pairs
            .map(|pair| pair.map(|(key, value)| (key.to_vec(), value.to_vec())))
            .collect::<Result<_, _>>()
            .map_err(|error: sled::Error| KvError::Read(error.to_string()))
    }

    fn last(&self, from: &[u8], to: &[u8]) -> Result<Option<Pair>, KvError> {
        if from >= to {
            return Ok(None);
        }
        let pair = self.db()?.range(from..to).next_back().transpose();
        let pair = pair.map_err(|error| KvError::Read(error.to_string()))?;
        Ok(pair.map(|(key, value)| (key.to_vec(), value.to_vec())))
    }

    async fn commit(&self, batch: Batch) -> Result<(), KvError> {
        if let Health::Poisoned(why) = &*self.health.borrow() {
            return Err(KvError::Poisoned(why.clone()));
        }
        let (done, answer) = oneshot::channel();
        let work = self.work.as_ref().ok_or(KvError::Closed)?;
        work.send(CommitRequest { batch, done }).await.map_err(|_| KvError::Closed)?;
        answer.await.map_err(|_| KvError::Closed)?
    }

    fn health(&self) -> watch::Receiver<Health> {
        self.health.clone()
    }
}

#[cfg(test)]
mod damage_tests;
#[cfg(test)]
#[path = "durable_sled_tests.rs"]
mod tests;
