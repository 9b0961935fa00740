//! Monitors the free space and writability of the storage locations for replicas, and keeps the replicas private.
//!
//! A probe runs in a separate task, so a hung disk appears in the report instead of blocking it. It opens a small file
//! for writing and reads the free space, which reveals a missing or read-only location without writing to it. Only
//! writing and syncing that file reveals a failed disk. That wears out flash memory, so it is rare on an idle location.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::seam::{Clock, Time};
use landfall_replica::folder::layout::{APPLYING, PROOFS, STAGED};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::privacy::{Readers, is_vm_folder, protect_all};
use crate::config::StorageConfig;
use crate::instant::Note;
use crate::service::{StorageReport, VmRole};

/// The probe interval, short enough to notice an unwritable replica host within `node_down_after`.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a probe writes to an idle location. Each write costs about 8 KiB, which makes 23 MiB a day.
const IDLE_WRITE_INTERVAL: Duration = Duration::from_secs(30);
/// For how long after the last activity every probe writes. It bridges the pauses between frequent cycles.
const ACTIVE_PERIOD: Duration = Duration::from_secs(30);
/// How often the permissions of the VMs' directories are checked. A disk with open ones can be mounted at any time.
pub(crate) const PROTECT_INTERVAL: Duration = Duration::from_secs(5);
/// The duration after which a probe is reported as stuck. The slowest sync measured on a busy machine took 0.3 s.
const SLOW_PROBE_THRESHOLD: Duration = Duration::from_secs(3);
/// The name of the file that a probe writes.
const PROBE_FILE: &str = ".landfall-probe";

/// A storage location and the result of its last probe.
#[derive(Debug)]
pub(crate) struct Location {
    config: StorageConfig,
    state: Mutex<ProbeState>,
    is_protecting: AtomicBool,
    access_warning: Mutex<Option<Note>>,
}

#[derive(Debug, Default)]
struct ProbeState {
    free_bytes: u64,
    error: Option<String>,
    /// The start time of the probe in progress.
    started_at: Option<Time>,
    probed: bool,
    schedule: WriteSchedule,
}

/// The facts that decide whether a probe writes.
#[derive(Clone, Copy, Debug, Default)]
struct WriteSchedule {
    /// The time of the last successful write, unless there has been a fault or a cycle since.
    written_at: Option<Time>,
    /// When a probe last found new changes, a running VM or a fault.
    active_at: Option<Time>,
    /// The [`fingerprint`] of the replicas' folders. Every cycle alters it, even one without changes.
    folders: i64,
    /// The [`fingerprint`] of the files that show arriving changes.
    changes: i64,
}

impl WriteSchedule {
    fn is_write_due(&self, now: Time) -> bool {
        self.written_at.is_none_or(|at| now.since(at) >= IDLE_WRITE_INTERVAL)
            || self.active_at.is_some_and(|at| now.since(at) < ACTIVE_PERIOD)
    }
}

impl Location {
    pub(crate) fn new(config: StorageConfig) -> Arc<Self> {
        Arc::new(Self {
            config,
            state: Mutex::default(),
            is_protecting: AtomicBool::new(false),
            access_warning: Mutex::default(),
        })
    }

    /// Starts limiting the VMs' directories to `readers`, unless the previous pass is still running on a hung disk.
    pub(crate) fn protect(self: Arc<Self>, readers: Readers) {
        if self.is_protecting.swap(true, Ordering::SeqCst) {
            return;
        }
        drop(spawn_blocking(move || {
            let access_warning = protect_all(&self.config.path, &readers);
            *self.access_warning.lock() = access_warning;
            self.is_protecting.store(false, Ordering::SeqCst);
        }));
    }

    /// Returns a note if the last pass could not protect a VM's directory.
    pub(crate) fn access_warning(&self) -> Option<Note> {
        self.access_warning.lock().clone()
    }

    /// Returns the result of the last probe, or an error report if the current probe is stuck.
    pub(crate) fn report(&self, clock: &dyn Clock) -> StorageReport {
        let state = self.state.lock();
        let stuck_for =
            state.started_at.map(|since| clock.now().since(since)).filter(|age| *age > SLOW_PROBE_THRESHOLD);
        let path = self.config.path.display();
        let fault = match stuck_for {
            Some(age) => Some(format!(
                "a write to {path} has been stuck for {}; check the underlying disk",
                format_duration(age.as_secs())
            )),
            None if !state.probed => Some(format!("{path}: not checked yet")),
            None => state.error.clone(),
        };
        StorageReport {
            name: self.config.name.clone(),
            path: self.config.path.clone(),
            free_bytes: state.free_bytes,
            fault,
        }
    }

    /// Returns true if a running VM with this `role` and these `images` may be using the location. The images of a
    /// failover or test can be reached through links, so such a VM counts for every location.
    pub(crate) fn is_used_by<'a>(&self, role: VmRole, mut images: impl Iterator<Item = &'a Path>) -> bool {
        role != VmRole::Primary || images.any(|image| image.starts_with(&self.config.path))
    }

    /// Probes the location, unless the previous probe is still running.
    pub(crate) async fn probe(self: Arc<Self>, clock: Arc<dyn Clock>, has_running_vm: bool) {
        let now = clock.now();
        let mut schedule = {
            let mut state = self.state.lock();
            if state.started_at.is_some() {
                return;
            }
            state.started_at = Some(now);
            state.schedule
        };
        if has_running_vm {
            schedule.active_at = Some(now);
        }
        let location = self.clone();
        let probe_task = spawn_blocking(move || {
            let result = probe(&location.config.path, &mut schedule, now);
            let ended_at = clock.now();
            if result.is_err() || ended_at.since(now) > SLOW_PROBE_THRESHOLD {
                // Only a successful write may clear a fault.
                (schedule.written_at, schedule.active_at) = (None, Some(ended_at));
            }
            let mut state = location.state.lock();
            state.started_at = None;
            state.probed = true;
            state.schedule = schedule;
            (state.free_bytes, state.error) = match result {
                Ok(free) => (free, None),
                Err(error) => (0, Some(format!("{}: {error}", location.config.path.display()))),
            };
        });
        _ = tokio::time::timeout(SLOW_PROBE_THRESHOLD, probe_task).await;
    }
}

/// Opens a file in `path` for writing, writes and syncs it if that is due, and returns the free space in bytes.
fn probe(path: &Path, schedule: &mut WriteSchedule, now: Time) -> std::io::Result<u64> {
    if !File::open(path)?.metadata()?.is_dir() {
        return Err(std::io::Error::other("not a folder"));
    }
    let name = path.join(PROBE_FILE);
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(name)?;
    let entries = fs::read_dir(path)?.flatten();
    let replicas = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_vm_folder));
    let replicas: Vec<PathBuf> = replicas.map(|entry| entry.path()).collect();
    let folders = fingerprint(replicas.iter().cloned());
    if std::mem::replace(&mut schedule.folders, folders) != folders {
        schedule.written_at = None;
    }
    // A long or stuck change set has a log, and one with data leaves new stamps in the proofs.
    let files = replicas.iter().flat_map(|folder| [STAGED, APPLYING, PROOFS].map(|name| folder.join(name)));
    let changes = fingerprint(files);
    if std::mem::replace(&mut schedule.changes, changes) != changes {
        schedule.active_at = Some(now);
    }
    // An empty file is new, for example on a disk that has just been mounted.
    if schedule.is_write_due(now) || file.metadata()?.len() == 0 {
        file.write_all(b"Landfall writes this file to check that the folder is writable.\n")?;
        file.sync_all()?;
        schedule.written_at = Some(now);
    }
    let stats = rustix::fs::statvfs(path)?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Returns a number that changes when one of `paths` is created, modified or removed, or zero if none exists.
///
/// Free space would be no sign of activity, because other programs may share the file system.
fn fingerprint(paths: impl Iterator<Item = PathBuf>) -> i64 {
    let files = paths.filter_map(|path| fs::metadata(path).ok());
    files.flat_map(|file| [file.mtime(), file.mtime_nsec()]).fold(0, i64::wrapping_add)
}

#[cfg(test)]
#[path = "location_tests.rs"]
mod tests;
