//! Turns a mount that hangs, such as a hard NFS mount without its server, into an I/O error.
//!
//! A system call on such a mount cannot be cancelled. A separate thread therefore probes the path first, and is
//! abandoned if it hangs. Later callers share that probe, which limits the stuck threads to one per path.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use landfall_proto::Refusal;
use parking_lot::{Condvar, Mutex};

use super::durable::fault;
use super::indirect::stored_in;

/// A probe reads only metadata, so even overloaded storage answers much sooner.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for an overdue probe, whose mount may just have recovered.
const GRACE_PERIOD: Duration = Duration::from_millis(20);

/// The start time of each unfinished probe.
static PROBES: Mutex<BTreeMap<PathBuf, Instant>> = Mutex::new(BTreeMap::new());
static PROBE_FINISHED: Condvar = Condvar::new();

/// Probes `path` unless a probe is already running, and returns the probe's start time.
fn start_probe(path: &Path) -> io::Result<Instant> {
    let mut probes = PROBES.lock();
    if let Some(started) = probes.get(path) {
        return Ok(*started);
    }
    let probed = path.to_owned();
    std::thread::Builder::new().spawn(move || {
        // NFS answers `stat` from its cache, but sends each `statfs` to the server.
        _ = rustix::fs::statvfs(&probed);
        PROBES.lock().remove(&probed);
        PROBE_FINISHED.notify_all();
    })?;
    Ok(*probes.entry(path.to_owned()).or_insert_with(Instant::now))
}

/// Starts probing `paths`, so that checking all of them waits for one deadline instead of one each.
pub fn start_probes<'a>(paths: impl IntoIterator<Item = &'a Path>) {
    paths.into_iter().for_each(|path| drop(start_probe(stored_in(path))));
}

/// Fails if the file system of `path` hangs. The path need not exist. Blocks for at most ten seconds.
pub fn check_responds(path: &Path) -> Result<(), Refusal> {
    let path = stored_in(path);
    // Failure to spawn a thread says nothing about the storage.
    let Ok(started) = start_probe(path) else { return Ok(()) };
    let deadline = (started + PROBE_TIMEOUT).max(Instant::now() + GRACE_PERIOD);
    let mut probes = PROBES.lock();
    PROBE_FINISHED.wait_while_until(&mut probes, |probes| probes.get(path) == Some(&started), deadline);
    if probes.get(path) == Some(&started) {
        return Err(fault("read", path, &io::Error::other("its file system does not respond")));
    }
    Ok(())
}
