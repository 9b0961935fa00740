//! Stores this host's record of when its VMs ran. It is a local file, so that it also works without a quorum.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::atomic_file::{self, AfterPowerCut};
use landfall_vm::aside::aside;
use tokio::sync::{Mutex, MutexGuard, OnceCell};

use crate::decide::vms::run_log::RunLog;

/// The file's name in `data_dir`. Older versions ignore it.
const FILE_NAME: &str = "vm-runs.json";

/// A shared handle to the run log, which is read from its file on first use.
#[derive(Clone, Debug)]
pub struct StoredRunLog {
    path: PathBuf,
    log: Arc<OnceCell<Mutex<RunLog>>>,
}

impl StoredRunLog {
    /// Creates the handle for the log in `data_dir`.
    pub fn new(data_dir: &Path) -> Self {
        Self { path: data_dir.join(FILE_NAME), log: Arc::default() }
    }

    /// Locks the log. If the file is unreadable, the log starts empty, and reports the time before as unobserved.
    pub async fn lock(&self) -> MutexGuard<'_, RunLog> {
        let load = async || {
            let path = self.path.clone();
            Mutex::new(aside(move || read(&path)).await.unwrap_or_default())
        };
        self.log.get_or_init(load).await.lock().await
    }

    /// Writes the log to its file. After a power cut, the file has this state or a later one.
    pub async fn save(&self) -> std::io::Result<()> {
        let bytes = serde_json::to_vec(&*self.lock().await)?;
        let path = self.path.clone();
        let write = move || {
            atomic_file::replace([&path, &path.with_extension("new")], &bytes, 0o600, AfterPowerCut::New, |_| Ok(()))
        };
        aside(write).await.unwrap_or_else(|_| Err(ErrorKind::Interrupted.into()))
    }
}

fn read(path: &Path) -> RunLog {
    let log = std::fs::read(path).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    log.unwrap_or_else(|error| {
        if error.kind() != ErrorKind::NotFound {
            tracing::warn!(path = %path.display(), %error, "cannot read the record of when this host's VMs ran");
        }
        RunLog::default()
    })
}
