//! Turns a mount or volume that hangs, such as a hard NFS mount without its server, into an I/O error.
//!
//! A system call on such a mount cannot be cancelled. A separate thread therefore probes the path first, and is
//! abandoned if it hangs. Later callers share that probe, which limits the stuck threads to one per path.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use landfall_proto::Refusal;
use parking_lot::{Condvar, Mutex};
use rustix::fs::OFlags;

use crate::image::durable::fault;
use crate::image::indirect::stored_in;
use crate::image::qemu::is_device;
use crate::image::source::direct::AlignedBuffer;
use crate::image::tree::BLOCK_BYTES;

/// A probe reads only metadata or one block, so even overloaded storage answers much sooner.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for an overdue probe, whose mount may just have recovered.
const GRACE_PERIOD: Duration = Duration::from_millis(20);

/// How long one thread may take to probe a list of paths, before each remaining path gets a thread of its own.
const LIST_TIMEOUT: Duration = Duration::from_millis(500);

/// How long all inspections of a list may be blocked, before more threads take on the rest of the list.
const STALL_TIMEOUT: Duration = Duration::from_millis(100);

/// What a probe accesses. A volume that hangs can still be identified, so its file system is probed separately.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Probe {
    FileSystem(PathBuf),
    Volume(PathBuf),
}

/// The start time of each unfinished probe.
static PROBES: Mutex<BTreeMap<Probe, Instant>> = Mutex::new(BTreeMap::new());
static PROBE_FINISHED: Condvar = Condvar::new();

impl Probe {
    fn of_file_system(path: &Path) -> Self {
        Self::FileSystem(stored_in(path).to_owned())
    }

    /// Starts the probe unless it is already running, and returns its start time.
    fn start(&self) -> io::Result<Instant> {
        let mut probes = PROBES.lock();
        if let Some(started) = probes.get(self) {
            return Ok(*started);
        }
        let probe = self.clone();
        thread::Builder::new().spawn(move || probe.run())?;
        Ok(*probes.entry(self.clone()).or_insert_with(Instant::now))
    }

    /// Runs the probe, which is recorded in [`PROBES`]. Blocks for as long as the storage hangs.
    fn run(&self) {
        match self {
            // NFS answers `stat` from its cache, but sends each `statfs` to the server.
            Self::FileSystem(path) => _ = rustix::fs::statvfs(path),
            Self::Volume(path) => {
                // Bypass the page cache, and do not wait for the medium of a drive.
                let flags = (OFlags::DIRECT | OFlags::NONBLOCK).bits() as i32;
                let volume = File::options().read(true).custom_flags(flags).open(path);
                let mut block = AlignedBuffer::default();
                _ = volume.and_then(|volume| volume.read_at(block.slice_mut(BLOCK_BYTES as usize), 0));
            }
        }
        PROBES.lock().remove(self);
        PROBE_FINISHED.notify_all();
    }

    /// Records that the caller is about to run the probe. Returns false if it is already running.
    fn begin(&self) -> bool {
        let mut probes = PROBES.lock();
        !probes.contains_key(self) && probes.insert(self.clone(), Instant::now()).is_none()
    }

    /// Returns true if the probe does not finish in time.
    fn hangs(&self) -> bool {
        // Failure to spawn a thread says nothing about the storage.
        let Ok(started) = self.start() else { return false };
        let deadline = (started + PROBE_TIMEOUT).max(Instant::now() + GRACE_PERIOD);
        let mut probes = PROBES.lock();
        PROBE_FINISHED.wait_while_until(&mut probes, |probes| probes.get(self) == Some(&started), deadline);
        probes.get(self) == Some(&started)
    }
}

/// Returns those of `paths` whose file system hangs. Blocks for at most about ten seconds.
///
/// Unlike [`check_responds`] for each path, this needs only one thread while nothing hangs. A site failback checks the
/// images of all VMs for each VM.
pub fn hung_paths<'a>(paths: impl IntoIterator<Item = &'a Path>) -> BTreeSet<&'a Path> {
    let paths: BTreeSet<&Path> = paths.into_iter().collect();
    if paths.is_empty() {
        return paths;
    }
    let list: Vec<Probe> = paths.iter().map(|path| Probe::of_file_system(path)).collect();
    let ((responded_tx, responded), (finished_tx, finished)) = (mpsc::channel(), mpsc::channel());
    _ = thread::Builder::new().spawn(move || {
        for probe in list.into_iter().filter(Probe::begin) {
            probe.run();
            if responded_tx.send(probe).is_err() {
                return;
            }
        }
        _ = finished_tx.send(());
    });
    _ = finished.recv_timeout(LIST_TIMEOUT);
    let responded: BTreeSet<Probe> = responded.try_iter().collect();
    let unknown: Vec<&Path> =
        paths.into_iter().filter(|path| !responded.contains(&Probe::of_file_system(path))).collect();
    start_probes(unknown.iter().copied());
    inspect_concurrently(&unknown, |path| check_responds(path).is_err().then_some(*path))
        .into_iter()
        .flatten()
        .collect()
}

/// Starts probing `paths`, so that checking all of them waits for one deadline instead of one each.
pub fn start_probes<'a>(paths: impl IntoIterator<Item = &'a Path>) {
    paths.into_iter().for_each(|path| drop(Probe::of_file_system(path).start()));
}

/// Returns the result of `inspect` for each of `items`, in order.
///
/// One thread is enough while nothing hangs. Whenever all threads are blocked, their number doubles, so that the calls
/// that reach a hung mount wait for one deadline instead of one each. Unlike [`start_probes`], this covers paths that
/// are found on the way, such as backing files.
pub fn inspect_concurrently<T: Sync, R: Send>(items: &[T], inspect: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let (queue, emptied) = (Mutex::new(items.iter().enumerate()), Condvar::new());
    let next = || queue.lock().next();
    let work = || {
        let results = Vec::from_iter(std::iter::from_fn(next).map(|(index, item)| (index, inspect(item))));
        emptied.notify_one();
        results
    };
    let mut results = thread::scope(|scope| {
        let mut workers = Vec::new();
        let mut queued = queue.lock();
        let mut queued_before = queued.len();
        while queued.len() > 0 {
            // A path that is known to hang still blocks its thread for the grace period.
            let blocked_rate = STALL_TIMEOUT.as_millis().div_ceil(GRACE_PERIOD.as_millis()) as usize;
            if queued_before - queued.len() <= workers.len() * blocked_rate {
                let added = workers.len().clamp(1, queued.len());
                workers.extend((0..added).flat_map(|_| thread::Builder::new().spawn_scoped(scope, work)));
            }
            if workers.is_empty() {
                break;
            }
            queued_before = queued.len();
            emptied.wait_for(&mut queued, STALL_TIMEOUT);
        }
        drop(queued);
        // Items are left only if no thread could be started.
        let mut results = work();
        results.extend(workers.into_iter().flat_map(|worker| worker.join().unwrap_or_else(|why| resume_unwind(why))));
        results
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Fails if the file system of `path` hangs. The path need not exist. Blocks for at most ten seconds.
pub fn check_responds(path: &Path) -> Result<(), Refusal> {
    if Probe::of_file_system(path).hangs() {
        return Err(fault("read", stored_in(path), &io::Error::other("its file system does not respond")));
    }
    Ok(())
}

/// Like [`check_responds`], but also fails if `path` is a volume that hangs. Use it before reading from `path`.
pub fn check_data_responds(path: &Path) -> Result<(), Refusal> {
    check_responds(path)?;
    let path = stored_in(path);
    if is_device(path) && Probe::Volume(path.to_owned()).hangs() {
        return Err(fault("read", path, &io::Error::other("the volume does not respond")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_path_whose_filesystem_check_timed_out_is_reported_as_a_hung_mount() {
        let folder = tempfile::tempdir().unwrap();
        let paths = ["before", "hung", "later"].map(|name| folder.path().join(name));
        let hung = || hung_paths(paths.iter().map(PathBuf::as_path));
        assert!(hung().is_empty());

        // This is what a thread that is stuck in the kernel leaves behind.
        PROBES.lock().insert(Probe::of_file_system(&paths[1]), Instant::now() - PROBE_TIMEOUT);
        assert_eq!(hung(), BTreeSet::from([paths[1].as_path()]));
        Probe::of_file_system(&paths[1]).run();
        assert!(hung().is_empty());
    }

    #[test]
    fn paths_that_are_known_to_hang_are_not_waited_for_one_after_the_other() {
        const HUNG: u32 = 500;
        let folder = tempfile::tempdir().unwrap();
        let paths = Vec::from_iter((0..HUNG).map(|number| folder.path().join(number.to_string())));
        PROBES.lock().extend(paths.iter().map(|path| (Probe::of_file_system(path), Instant::now() - PROBE_TIMEOUT)));
        let started = Instant::now();
        assert_eq!(hung_paths(paths.iter().map(PathBuf::as_path)).len(), paths.len());
        assert!(inspect_concurrently(&paths, |path| check_responds(path)).iter().all(Result::is_err));
        assert!(started.elapsed() < GRACE_PERIOD * HUNG, "{:?}", started.elapsed());
    }

    #[test]
    fn blocking_file_checks_run_concurrently_and_return_results_in_input_order() {
        const BLOCKED: usize = 100;
        let items = Vec::from_iter(0..10 * BLOCKED);
        let (waiting, arrived) = (Mutex::new(0), Condvar::new());
        // Every tenth item waits for all other such items, wherever they are in the list.
        let results = inspect_concurrently(&items, |item| {
            if item % 10 == 0 {
                let mut waiting = waiting.lock();
                *waiting += 1;
                arrived.notify_all();
                arrived.wait_while_for(&mut waiting, |waiting| *waiting < BLOCKED, PROBE_TIMEOUT);
                assert_eq!(*waiting, BLOCKED);
            }
            *item
        });
        assert_eq!(results, items);
    }
}
