//! Tracks the exports and seeds (initial replication carried on a disk) that are running on this node.
//!
//! They may take days, so they have no deadline. They are aborted if the operator stops them or if they stall.

use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use landfall_api::events::Happening;
use landfall_proto::id::VmId;
use landfall_proto::message::site::ExportFigures;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::folder::layout::Pulse;
use landfall_replica::image::space::{self, Reservation};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::codes;
use crate::node::Node;

/// How long an export may make no progress. A seed waits up to an hour for a VM that is busy with a backup.
const STALL_TIMEOUT: Duration = Duration::from_secs(90 * 60);
/// How often progress is checked. A stopped export also gets at least this long to remove its files.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of concurrent exports per node. Each has its own threads and buffers.
const EXPORTS_MAX: usize = 64;
/// Disk space reserved ahead of the write position. The amount of data in a sparse disk is unknown until it is read.
const RESERVE_AHEAD_BYTES: u64 = 4 << 20;

/// A node's running exports and seeds. Each is listed until its thread exits. Clones share the same list.
#[derive(Clone, Debug, Default)]
pub struct Exports(Arc<Mutex<Vec<Weak<Export>>>>);

/// The state of one export or seed, shared between its thread and its observers.
#[derive(Debug)]
pub(crate) struct Export {
    vm: VmId,
    progress: Mutex<ExportFigures>,
    pulse: Pulse,
    reservation: Mutex<Option<Reservation>>,
    /// Set when the export must abort.
    abort_reason: OnceLock<Refusal>,
}

impl Export {
    /// Records the total disk size, `bytes`, and reserves space in `folder`. Performs blocking I/O.
    pub(crate) fn begin(&self, bytes: u64, folder: &Path) -> Result<(), Refusal> {
        self.progress.lock().total_bytes = bytes;
        // Ignore errors: if the directory is unusable, creating it fails later with the cause.
        *self.reservation.lock() = space::reserve(folder, "writing the disk images", 0).ok();
        self.report_progress(0)
    }

    /// Records that `bytes` are done. Fails if the export was aborted or space ran out. Performs blocking I/O.
    pub(crate) fn report_progress(&self, bytes: u64) -> Result<(), Refusal> {
        self.pulse.beat();
        let mut progress = self.progress.lock();
        progress.done_bytes = progress.done_bytes.max(bytes);
        drop(progress);
        self.check_not_aborted()?;
        let reserved =
            self.reservation.lock().as_mut().map_or(Ok(()), |reservation| reservation.resize(RESERVE_AHEAD_BYTES, 0));
        reserved.map_err(|refusal| {
            refusal.field("dir").remedy("free up disk space in the target directory, then repeat the command")
        })
    }

    /// Fails if the export was stopped or has stalled.
    pub(crate) fn check_not_aborted(&self) -> Result<(), Refusal> {
        self.abort_reason.get().cloned().map_or(Ok(()), Err)
    }

    fn stop(&self) {
        let message = format!("`{}` was stopped before it was complete", self.progress.lock().command);
        _ = self.abort_reason.set(
            Refusal::new(Class::Failed, codes::EXPORT_STOPPED, message).remedy("repeat the command to start over"),
        );
    }

    fn stalled_error(&self) -> Refusal {
        let ExportFigures { command, folder, .. } = &*self.progress.lock();
        let message = format!(
            "`{command}` has made no progress in {} for {} minutes",
            quoted(folder),
            STALL_TIMEOUT.as_secs() / 60
        );
        Refusal::new(Class::Failed, codes::EXPORT_STALLED, message)
            .remedy("run `journalctl -k` on the host to check for disk errors, then repeat the command")
    }

    /// Waits for `work`. Gives up after a stop or stall, even if the thread is stuck in disk I/O.
    async fn supervise<T>(&self, work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
        let _stop_guard = StopOnDrop(self);
        let mut work = pin!(work);
        let mut last_progress = Instant::now();
        loop {
            let beats = self.pulse.beats();
            let abort_check = self.check_not_aborted();
            if let Ok(result) = timeout(CHECK_INTERVAL, &mut work).await {
                return result;
            }
            abort_check?;
            if self.pulse.beats() != beats {
                last_progress = Instant::now();
            } else if last_progress.elapsed() >= STALL_TIMEOUT {
                _ = self.abort_reason.set(self.stalled_error());
            }
        }
    }
}

/// Stops the export on drop, so that its thread does not keep writing while the agent shuts down.
struct StopOnDrop<'a>(&'a Export);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop();
    }
}

impl Exports {
    /// Registers an export. Fails if its directory is in use or too many exports are running.
    pub(crate) fn register(&self, vm: VmId, progress: ExportFigures) -> Result<Arc<Export>, Refusal> {
        let busy_error = |message: String, vm: VmId| {
            let remedy =
                format!("run `landfall vm exports {vm}` to see the progress, or add --stop to cancel the export");
            Err(Refusal::new(Class::Refused, codes::EXPORT_UNDER_WAY, message).field("dir").remedy(remedy))
        };
        let mut exports = self.0.lock();
        exports.retain(|export| export.strong_count() > 0);
        for other in exports.iter().filter_map(Weak::upgrade) {
            if exports.len() >= EXPORTS_MAX {
                return busy_error(
                    format!("this host is already running the maximum of {EXPORTS_MAX} exports and seeds"),
                    other.vm,
                );
            }
            let ExportFigures { command, folder, .. } = other.progress.lock().clone();
            if Path::new(&folder) == Path::new(&progress.folder) {
                return busy_error(format!("`{command}` is still running in {}", quoted(&folder)), other.vm);
            }
        }
        let progress = Mutex::new(progress);
        let export = Arc::new(Export {
            vm,
            progress,
            pulse: Pulse::default(),
            reservation: Mutex::default(),
            abort_reason: OnceLock::new(),
        });
        exports.push(Arc::downgrade(&export));
        Ok(export)
    }

    fn for_vm(&self, vm: VmId) -> Vec<Arc<Export>> {
        self.0.lock().iter().filter_map(Weak::upgrade).filter(|export| export.vm == vm).collect()
    }

    /// Returns the progress of each export of `vm`.
    pub(crate) fn progress(&self, vm: VmId) -> Vec<ExportFigures> {
        self.for_vm(vm).iter().map(|export| export.progress.lock().clone()).collect()
    }

    /// Stops the exports of `vm` and returns their progress.
    pub(crate) fn stop(&self, vm: VmId) -> Vec<ExportFigures> {
        self.for_vm(vm).iter().inspect(|export| export.stop()).map(|export| export.progress.lock().clone()).collect()
    }
}

/// Runs `work` as a tracked export for `command` in `folder`. Also records the outcome as an event, because the client
/// may have disconnected by then.
pub(crate) async fn run<T, F: Future<Output = Result<T, Refusal>>>(
    node: &Node,
    vm: VmId,
    command: &str,
    folder: &Path,
    work: impl FnOnce(Arc<Export>) -> F,
) -> Result<T, Refusal> {
    let folder_text = folder.to_string_lossy();
    if !folder.is_absolute() {
        return Err(Refusal::invalid("dir", &folder_text, "use an absolute path"));
    }
    let started_at = node.outside.clock.wall();
    let progress = ExportFigures {
        command: command.to_owned(),
        folder: folder_text.to_string(),
        started_at,
        done_bytes: 0,
        total_bytes: 0,
    };
    let export = node.exports.register(vm, progress)?;
    let result = export.supervise(Box::pin(work(Arc::clone(&export)))).await;
    let subject = format!("`{command}` in {}", quoted(&folder_text));
    let event = match &result {
        Ok(_) => Happening::info("export_completed", format!("{subject} is complete")),
        Err(_) if export.pulse.beats() == 0 => return result,
        Err(refusal) => Happening::warning(
            "export_failed",
            format!("{subject} failed: {}; fix the cause, then run the command again", refusal.message),
        ),
    };
    node.events.record(event.vm(vm).node(&node.name));
    result
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::UnixMillis;
    use tokio::time::sleep;

    use super::*;

    const VM: VmId = VmId(uuid::Uuid::from_u128(7));

    fn add(exports: &Exports, folder: &str) -> Result<Arc<Export>, Refusal> {
        let command = "point export".to_owned();
        let figures = ExportFigures {
            command,
            folder: folder.to_owned(),
            started_at: UnixMillis(0),
            done_bytes: 0,
            total_bytes: 0,
        };
        exports.register(VM, figures)
    }

    #[tokio::test(start_paused = true)]
    async fn slow_export_continues_while_progressing_and_fails_once_stalled() {
        let exports = Exports::default();
        let export = add(&exports, "/mnt/a").unwrap();
        let work = async {
            for hour in 1..=20 {
                sleep(Duration::from_secs(3600)).await;
                export.report_progress(hour)?;
            }
            std::future::pending::<Result<(), Refusal>>().await
        };
        assert_eq!(export.supervise(work).await.unwrap_err().code, "export_stalled");
        assert_eq!(exports.progress(VM)[0].done_bytes, 20);
        assert_eq!(export.report_progress(21).unwrap_err().code, "export_stalled", "a thread that wakes up writes on");
    }

    #[test]
    fn export_folder_stays_reserved_until_stopped_export_has_exited() {
        let exports = Exports::default();
        let export = add(&exports, "/mnt/a").unwrap();
        assert!(exports.stop(VmId(uuid::Uuid::nil())).is_empty() && export.report_progress(1).is_ok());
        assert_eq!(exports.stop(VM).len(), 1);
        assert_eq!(export.report_progress(2).unwrap_err().code, "export_stopped");
        assert_eq!(add(&exports, "/mnt/a/").unwrap_err().code, "export_under_way");
        drop(export);
        add(&exports, "/mnt/a").unwrap();
    }
}
