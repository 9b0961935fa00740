//! sled 0.34.7, made to keep what it says it keeps. The only module that names sled.
//!
//! sled's `flush` ends in `sync_file_range`, which asks the kernel to start writing and promises nothing: power cuts
//! lost acknowledged writes in almost every trial. So one thread applies the batches that wait, flushes, and then syncs
//! the log file through a handle of its own; only then are the callers answered. At creation the folders are synced
//! too. Once a write or sync has failed it is unknown what is on disk: every later call fails.
//!
//! Damage in its log sled takes for a torn end, and goes on with what is left. So every commit goes into a journal beside
//! it as well, and leaves a proof of the whole content in both (`proof`): an opened store has all that was acknowledged
//! (`opening`).
//!
//! A folder belongs to one node, whose name is stored in it, and one process at a time has it open. A store that will
//! not open, and that the journal cannot bring back, is left as it is: the error says how to set it aside.

mod journal;
mod opening;
mod proof;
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
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use self::journal::Journal;
use self::opening::Opened;
use self::proof::{Changes, Proof};
use crate::kv::{Batch, Change, Health, Kv, KvError, Pair};
use crate::limits;
pub use crate::unopened::OpenError;

/// The layout of the keys. A store of another one is refused.
pub(crate) const FORMAT: u32 = 2;
const FORMAT_KEY: &[u8] = b"!format";
const NODE_KEY: &[u8] = b"!node";
/// Held for as long as the store is open.
const LOCK_FILE: &str = "landfall.lock";
/// How long a flush may take until a second one wakes it: sled forgets to wake it when the write of a full buffer has
/// failed, and it would wait for ever. The failure is reported this much late at most.
const NUDGE_AFTER: Duration = Duration::from_millis(500);

/// Syncs the files of commits; a test puts in one that fails.
type Sync = Arc<dyn Fn(&File) -> io::Result<()> + Send + std::marker::Sync>;

struct Work {
    batch: Batch,
    done: oneshot::Sender<Result<(), KvError>>,
}

/// A key-value store on disk.
#[derive(Debug)]
pub struct DurableSled {
    db: Option<sled::Db>,
    work: Option<mpsc::Sender<Work>>,
    health: watch::Receiver<Health>,
    thread: Mutex<Option<thread::JoinHandle<()>>>,
    nudger: Mutex<Option<Nudger>>,
    /// Dropped last: the folder is free only when everything else is closed.
    _lock: File,
}

impl DurableSled {
    /// Opens the store of `node` in `folder`, or makes one where the folder is empty or missing. Blocks on the disk.
    pub fn open(folder: &Path, node: &NodeName) -> Result<Self, OpenError> {
        Self::open_after(folder, node, || ())
    }

    /// As [`DurableSled::open`], but does `make_room` first, once the folder belongs to this process alone: on a full disk
    /// no store opens.
    pub fn open_after(folder: &Path, node: &NodeName, make_room: impl FnOnce()) -> Result<Self, OpenError> {
        Self::open_with(folder, node, make_room, Arc::new(File::sync_data))
    }

    /// As [`DurableSled::open`], but trusts sled's flush alone: it exists so that a test can show what the sync prevents.
    #[doc(hidden)]
    pub fn open_without_sync(folder: &Path, node: &NodeName) -> Result<Self, OpenError> {
        Self::open_with(folder, node, || (), Arc::new(|_| Ok(())))
    }

    fn open_with(folder: &Path, node: &NodeName, make_room: impl FnOnce(), sync: Sync) -> Result<Self, OpenError> {
        let failed = |error: io::Error| OpenError::Unusable { folder: folder.to_owned(), why: error.to_string() };
        fs::create_dir_all(folder).map_err(failed)?;
        let lock = lock(folder)?;
        make_room();
        let fresh = is_fresh(folder)?;
        let Opened { db, log, proof, journal } = opening::open(folder, node, fresh)?;

        let (work, waiting) = mpsc::channel(limits::COMMITS_WAITING);
        let (health_in, health) = watch::channel(Health::Good);
        let flushes = Arc::new(AtomicU64::new(0));
        let nudger = Nudger::start(db.clone(), flushes.clone()).map_err(failed)?;
        let folder = folder.to_owned();
        let writer = Writer { db: db.clone(), log, proof, journal, folder, sync, flushes, health: health_in };
        let thread = thread::Builder::new().name("store".into()).spawn(move || writer.run(waiting)).map_err(failed)?;
        let (thread, nudger) = (Mutex::new(Some(thread)), Mutex::new(Some(nudger)));
        Ok(Self { db: Some(db), work: Some(work), health, thread, nudger, _lock: lock })
    }

    /// Whether there is a store in `folder`, whole or damaged. Changes nothing.
    pub fn is_in(folder: &Path) -> bool {
        [sled_files::LOG, journal::FILE].iter().any(|file| folder.join(file).exists())
    }

    fn db(&self) -> Result<&sled::Db, KvError> {
        self.db.as_ref().ok_or(KvError::Closed)
    }
}

impl Drop for DurableSled {
    /// Finishes what was accepted and closes the files, so that the folder can be opened again immediately.
    fn drop(&mut self) {
        self.work = None;
        self.db = None;
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.join().is_err()
        {
            tracing::error!("the state database's writer thread panicked");
        }
        // Last: it wakes the other one where that hangs.
        let nudger = self.nudger.lock().take();
        if let Some(nudger) = nudger {
            nudger.stop();
        }
    }
}

/// Wakes flushes that hang: a second one sees the failure and wakes the first.
#[derive(Debug)]
struct Nudger {
    stop: threads::Sender<()>,
    thread: thread::JoinHandle<()>,
}

impl Nudger {
    /// `flushes` is odd while one is under way.
    fn start(db: sled::Db, flushes: Arc<AtomicU64>) -> io::Result<Self> {
        let (stop, stopped) = threads::channel::<()>();
        let thread = thread::Builder::new().name("store-nudger".into()).spawn(move || {
            let mut seen = 0;
            while stopped.recv_timeout(NUDGE_AFTER) == Err(RecvTimeoutError::Timeout) {
                let now = flushes.load(Ordering::SeqCst);
                if now == seen && now % 2 == 1 {
                    // What it returns, the one that hangs returns too.
                    drop(db.flush());
                }
                seen = now;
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

fn lock(folder: &Path) -> Result<File, OpenError> {
    let file = File::options().create(true).truncate(false).write(true).open(folder.join(LOCK_FILE));
    let file = file.map_err(|error| OpenError::Unusable { folder: folder.to_owned(), why: error.to_string() })?;
    rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive)
        .map_err(|_| OpenError::InUse { folder: folder.to_owned() })?;
    Ok(file)
}

/// Whether the folder has no store yet; one with other files in it is refused.
fn is_fresh(folder: &Path) -> Result<bool, OpenError> {
    if DurableSled::is_in(folder) {
        return Ok(false);
    }
    let others = fs::read_dir(folder).map(|entries| entries.flatten().any(|entry| entry.file_name() != LOCK_FILE));
    if matches!(others, Ok(false)) { Ok(true) } else { Err(OpenError::NotAStore { folder: folder.to_owned() }) }
}

/// What a thread of its own writes into the journal, while sled writes its log: two parallel syncs take as long as one.
struct Scribe {
    records: threads::Sender<(File, Vec<u8>)>,
    written: threads::Receiver<io::Result<()>>,
}

impl Scribe {
    fn start<'scope>(scope: &'scope thread::Scope<'scope, '_>, sync: Sync) -> Self {
        let (records, to_write) = threads::channel::<(File, Vec<u8>)>();
        let (outcome, written) = threads::channel();
        scope.spawn(move || {
            for (mut file, record) in to_write {
                let done = file.write_all(&record).and_then(|()| make_durable(&sync, &file));
                if outcome.send(done).is_err() {
                    return;
                }
            }
        });
        Self { records, written }
    }

    fn begin(&self, file: File, record: Vec<u8>) -> io::Result<()> {
        self.records.send((file, record)).map_err(|_| io::Error::other("the journal thread has stopped"))
    }

    fn finish(&self) -> io::Result<()> {
        self.written.recv().unwrap_or_else(|_| Err(io::Error::other("the journal thread has stopped")))
    }
}

fn make_durable(sync: &Sync, file: &File) -> io::Result<()> {
    if planted::is(Bug::StoreSyncSkipped) { Ok(()) } else { sync(file) }
}

/// The one thread that commits.
struct Writer {
    db: sled::Db,
    log: File,
    /// Of the last commit.
    proof: Proof,
    journal: Journal,
    folder: PathBuf,
    sync: Sync,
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
    fn run(mut self, mut waiting: mpsc::Receiver<Work>) {
        let sync = Arc::clone(&self.sync);
        thread::scope(|scope| {
            let scribe = Scribe::start(scope, sync);
            let mut failure: Option<KvError> = None;
            let mut answers = Vec::new();
            while let Some(first) = waiting.blocking_recv() {
                let (mut next, mut changes) = (Some(first), Changes::new());
                while let Some(work) = next {
                    changes.extend(work.batch.into_changes().into_iter().map(|change| match change {
                        Change::Put(key, value) => (key, Some(value)),
                        Change::Delete(key) => (key, None),
                    }));
                    answers.push(work.done);
                    next = if answers.len() < limits::COMMITS_TOGETHER { waiting.try_recv().ok() } else { None };
                }
                if failure.is_none() {
                    failure = self.commit(&changes, &scribe).err().map(|why| self.poison(&why));
                }
                for answer in answers.drain(..) {
                    // A caller that gave up gets no answer; the write is durable all the same.
                    let _ = answer.send(failure.clone().map_or(Ok(()), Err));
                }
                if failure.is_none() && self.journal.is_long() {
                    self.replace_journal();
                }
            }
        });
    }

    /// Makes all that the callers wait for durable in sled and in the journal, in one step.
    fn commit(&mut self, changes: &Changes, scribe: &Scribe) -> Result<(), String> {
        let unwritten = |error: &dyn std::fmt::Display| format!("write failed: {error}");
        let mut proof = Proof { number: self.proof.number + 1, ..self.proof };
        opening::follow(&mut proof.digest, &self.db, changes).map_err(|error| unwritten(&error))?;
        let record = self.journal.next(&proof, changes).map_err(|error| unwritten(&error))?;
        self.journal.file().and_then(|file| scribe.begin(file, record)).map_err(|error| unwritten(&error))?;
        opening::commit(&self.db, changes, &proof).map_err(|error| unwritten(&error))?;
        self.flush().map_err(|why| format!("sync failed: {why}"))?;
        scribe.finish().map_err(|error| format!("sync of the journal failed: {error}"))?;
        self.proof = proof;
        Ok(())
    }

    fn flush(&self) -> Result<(), String> {
        self.flushes.fetch_add(1, Ordering::SeqCst);
        let flushed = self.db.flush();
        self.flushes.fetch_add(1, Ordering::SeqCst);
        flushed.map_err(|error| error.to_string())?;
        make_durable(&self.sync, &self.log).map_err(|error| error.to_string())
    }

    fn replace_journal(&mut self) {
        match opening::begin_journal(&self.folder, &self.db, &self.proof) {
            Ok(journal) => self.journal = journal,
            Err(error) => {
                tracing::warn!(%error, "cannot compact the state database's journal; Landfall will retry later");
                self.journal.put_off();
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
        work.send(Work { batch, done }).await.map_err(|_| KvError::Closed)?;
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
