//! Monitors the free space and writability of the storage locations for replicas, and keeps the replicas private.
//!
//! A probe writes and syncs a small file in a separate task, so a hung disk appears in the report instead of blocking
//! it.

use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use landfall_proto::seam::{Clock, Time};
use parking_lot::Mutex;
use tokio::task::spawn_blocking;

use super::privacy::{Readers, protect_all};
use crate::config::StorageConfig;
use crate::instant::Note;
use crate::service::StorageReport;

/// The probe interval, short enough to notice an unwritable replica host within `node_down_after`.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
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
    exposure: Mutex<Option<Note>>,
}

#[derive(Debug, Default)]
struct ProbeState {
    free_bytes: u64,
    error: Option<String>,
    /// The start time of the probe in progress.
    started_at: Option<Time>,
    probed: bool,
}

impl Location {
    pub(crate) fn new(config: StorageConfig) -> Arc<Self> {
        Arc::new(Self {
            config,
            state: Mutex::default(),
            is_protecting: AtomicBool::new(false),
            exposure: Mutex::default(),
        })
    }

    /// Starts limiting the VMs' directories to `readers`, unless the previous pass is still running on a hung disk.
    pub(crate) fn protect(self: Arc<Self>, readers: Readers) {
        if self.is_protecting.swap(true, Ordering::SeqCst) {
            return;
        }
        drop(spawn_blocking(move || {
            let exposure = protect_all(&self.config.path, &readers);
            *self.exposure.lock() = exposure;
            self.is_protecting.store(false, Ordering::SeqCst);
        }));
    }

    /// Returns a note if the last pass could not protect a VM's directory.
    pub(crate) fn exposure(&self) -> Option<Note> {
        self.exposure.lock().clone()
    }

    /// Returns the result of the last probe, or an error report if the current probe is stuck.
    pub(crate) fn report(&self, clock: &dyn Clock) -> StorageReport {
        let state = self.state.lock();
        let stuck_for =
            state.started_at.map(|since| clock.now().since(since)).filter(|age| *age > SLOW_PROBE_THRESHOLD);
        let path = self.config.path.display();
        let fault = match stuck_for {
            Some(age) => {
                Some(format!("a write to {path} has been stuck for {} s; check the underlying disk", age.as_secs()))
            }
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

    /// Probes the location, unless the previous probe is still running.
    pub(crate) async fn probe(self: Arc<Self>, clock: Arc<dyn Clock>) {
        {
            let mut state = self.state.lock();
            if state.started_at.is_some() {
                return;
            }
            state.started_at = Some(clock.now());
        }
        let location = self.clone();
        let probe_task = spawn_blocking(move || {
            let result = probe(&location.config.path);
            let mut state = location.state.lock();
            state.started_at = None;
            state.probed = true;
            (state.free_bytes, state.error) = match result {
                Ok(free) => (free, None),
                Err(error) => (0, Some(format!("{}: {error}", location.config.path.display()))),
            };
        });
        _ = tokio::time::timeout(SLOW_PROBE_THRESHOLD, probe_task).await;
    }
}

/// Writes and syncs a file in `path`, then returns the free space in bytes.
fn probe(path: &Path) -> std::io::Result<u64> {
    if !File::open(path)?.metadata()?.is_dir() {
        return Err(std::io::Error::other("not a folder"));
    }
    let name = path.join(PROBE_FILE);
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(name)?;
    file.write_all(b"Landfall writes this file to check that the folder is writable.\n")?;
    file.sync_all()?;
    let stats = rustix::fs::statvfs(path)?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}
