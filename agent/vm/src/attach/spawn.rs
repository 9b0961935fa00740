//! Starts the host's VM service as a detached process if none is running.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use landfall_proto::display::format_duration;
use landfall_proto::{Class, Refusal};
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep};

use super::remote::Remote;
use crate::codes;
use crate::service::VmService;
use crate::vm_path::folder_visibility::check_no_hidden_service;
use crate::vm_path::{SCAN_EVERY, service_socket};

/// How long a new VM service may take to respond. The service first adopts its running VMs.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval at which a starting service is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long to wait for an old service to exit after a mount has hidden its directory.
const HIDDEN_EXIT_TIMEOUT: Duration = Duration::from_secs(3 * SCAN_EVERY.as_secs());
/// The size above which the log is rotated when the service starts.
const LOG_BYTES_MAX: u64 = 8 << 20;
/// The number of bytes from the end of the log that are included in a startup error.
const LOG_TAIL_BYTES: u64 = 2048;

/// The command that starts a VM service.
#[derive(Clone, Debug)]
pub struct Spawn {
    /// The program, which must call [`run`](super::run).
    pub program: PathBuf,
    /// The program's arguments.
    pub arguments: Vec<OsString>,
    /// The service's directory, `vm_service.path`.
    pub path: PathBuf,
}

/// Whether a VM service had to be started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spawned {
    /// A service was already running.
    Answers,
    /// A service was started with this process ID.
    Started(u32),
}

impl Spawn {
    /// Returns the command that runs the current executable as `landfall vm-service --config FILE`, serving `path`.
    pub fn own(config: &Path, path: &Path) -> Self {
        let arguments = vec!["vm-service".into(), "--config".into(), config.into()];
        Self { program: "/proc/self/exe".into(), arguments, path: path.to_owned() }
    }

    /// Starts the VM service if necessary, and waits until it responds. If it exits, the error includes its output.
    pub async fn ensure(&self) -> Result<Spawned, Refusal> {
        let socket = service_socket(&self.path);
        if is_responding(&socket).await {
            return Ok(Spawned::Answers);
        }
        self.wait_for_hidden_exit().await?;
        let log = self.open_log(&socket).map_err(|error| self.start_error(&error.to_string()))?;
        let start = log.metadata().map_or(0, |metadata| metadata.len());
        let mut child = self.start(&log).map_err(|error| self.start_error(&error.to_string()))?;
        let pid = child.id().unwrap_or_default();
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while Instant::now() < deadline {
            if is_responding(&socket).await {
                return Ok(Spawned::Started(pid));
            }
            if let Ok(Some(status)) = child.try_wait() {
                return Err(self.start_error(&format!("it ended with {status}: {}", read_log_tail(&log, start))));
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(self.start_error(&format!(
            "process {pid} did not respond within {}",
            format_duration(STARTUP_TIMEOUT.as_secs())
        )))
    }

    /// Fails if a service is still running with its directory hidden by a mount. Waits briefly first, because such a
    /// service exits by itself if no VM depends on it.
    async fn wait_for_hidden_exit(&self) -> Result<(), Refusal> {
        let deadline = Instant::now() + HIDDEN_EXIT_TIMEOUT;
        while let Err(refusal) = check_no_hidden_service(&self.path) {
            if Instant::now() > deadline {
                return Err(refusal);
            }
            sleep(SCAN_EVERY).await;
        }
        Ok(())
    }

    fn start(&self, log: &File) -> io::Result<Child> {
        Command::new(&self.program)
            .args(&self.arguments)
            .current_dir("/")
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log.try_clone()?)
            .spawn()
    }

    fn open_log(&self, socket: &Path) -> io::Result<File> {
        let folder = socket.parent().unwrap_or(Path::new("/"));
        std::fs::create_dir_all(folder)?;
        let path = folder.join("vm-service.log");
        if path.metadata().is_ok_and(|metadata| metadata.len() > LOG_BYTES_MAX) {
            std::fs::rename(&path, path.with_extension("log.1"))?;
        }
        File::options().create(true).read(true).append(true).open(path)
    }

    fn start_error(&self, why: &str) -> Refusal {
        let message = format!("the VM service for {} failed to start: {why}", self.path.display());
        Refusal::new(Class::Failed, codes::VM_SERVICE_UNREACHABLE, message).remedy(
            "read .landfall/vm-service.log in that directory, or run `landfall vm-service --config FILE` to see \
             the error",
        )
    }
}

/// Returns true if a VM service responds on `socket`, even with an error.
async fn is_responding(socket: &Path) -> bool {
    match Remote::new(socket).probe().await {
        Ok(()) => true,
        Err(refusal) => refusal.code != codes::VM_SERVICE_UNREACHABLE,
    }
}

/// Returns the end of the log output after offset `start`, as a single line.
fn read_log_tail(log: &File, start: u64) -> String {
    let mut log = log;
    let length = log.metadata().map_or(0, |metadata| metadata.len());
    let mut bytes = Vec::new();
    let read_result = log
        .seek(SeekFrom::Start(start.max(length.saturating_sub(LOG_TAIL_BYTES))))
        .and_then(|_| log.take(LOG_TAIL_BYTES).read_to_end(&mut bytes));
    if read_result.is_err() {
        return String::new();
    }
    String::from_utf8_lossy(&bytes).trim().replace('\n', " | ")
}
