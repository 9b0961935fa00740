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
use landfall_replica::image::room::{self, Reservation};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::Node;
use crate::codes;

/// How long an export may make no progress. A seed waits up to an hour for a VM that is busy with a backup.
const STALL: Duration = Duration::from_secs(90 * 60);
/// How often progress is checked. A stopped export also gets at least this long to remove its files.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of concurrent exports per node. Each has its own threads and buffers.
const EXPORTS_MAX: usize = 64;
/// Disk space reserved ahead of the write position. The amount of data in a sparse disk is unknown until it is read.
const AHEAD_BYTES: u64 = 4 << 20;

/// A node's running exports and seeds. Each is listed until its thread exits. Clones share the same list.
#[derive(Clone, Debug, Default)]
pub struct Exports(Arc<Mutex<Vec<Weak<Export>>>>);

/// The state of one export or seed, shared between its thread and its observers.
#[derive(Debug)]
pub(crate) struct Export {
    vm: VmId,
    figures: Mutex<ExportFigures>,
    pulse: Pulse,
    room: Mutex<Option<Reservation>>,
    /// Set when the export must abort.
    ended: OnceLock<Refusal>,
}

impl Export {
    /// Records the total disk size, `bytes`, and reserves space in `folder`. Performs blocking I/O.
    pub(crate) fn begin(&self, bytes: u64, folder: &Path) -> Result<(), Refusal> {
        self.figures.lock().total_bytes = bytes;
        // Ignore errors: if the directory is unusable, creating it fails later with the cause.
        *self.room.lock() = room::reserve(folder, "writing the disk images", 0).ok();
        self.reach(0)
    }

    /// Records that `bytes` are done. Fails if the export was aborted or space ran out. Performs blocking I/O.
    pub(crate) fn reach(&self, bytes: u64) -> Result<(), Refusal> {
        self.pulse.beat();
        let mut figures = self.figures.lock();
        figures.done_bytes = figures.done_bytes.max(bytes);
        drop(figures);
        self.check()?;
        let reserved = self.room.lock().as_mut().map_or(Ok(()), |room| room.resize(AHEAD_BYTES, 0));
        reserved.map_err(|refusal| {
            refusal.field("dir").remedy("free up disk space in the target directory, then repeat the command")
        })
    }

    /// Fails if the export was stopped or has stalled.
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        self.ended.get().cloned().map_or(Ok(()), Err)
    }

    fn stop(&self) {
        let message = format!("`{}` was stopped before it was complete", self.figures.lock().command);
        _ = self.ended.set(
            Refusal::new(Class::Failed, codes::EXPORT_STOPPED, message).remedy("repeat the command to start over"),
        );
    }

    fn stalled(&self) -> Refusal {
        let ExportFigures { command, folder, .. } = &*self.figures.lock();
        let message =
            format!("`{command}` has made no progress in {} for {} minutes", quoted(folder), STALL.as_secs() / 60);
        Refusal::new(Class::Failed, codes::EXPORT_STALLED, message)
            .remedy("run `journalctl -k` on the host to check for disk errors, then repeat the command")
    }

    /// Waits for `work`. Gives up after a stop or stall, even if the thread is stuck in disk I/O.
    async fn watch<T>(&self, work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
        let _stopping = StopOnDrop(self);
        let mut work = pin!(work);
        let mut moved_at = Instant::now();
        loop {
            let beats = self.pulse.beats();
            let may_go_on = self.check();
            if let Ok(done) = timeout(CHECK_INTERVAL, &mut work).await {
                return done;
            }
            may_go_on?;
            if self.pulse.beats() != beats {
                moved_at = Instant::now();
            } else if moved_at.elapsed() >= STALL {
                _ = self.ended.set(self.stalled());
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
    pub(crate) fn add(&self, vm: VmId, figures: ExportFigures) -> Result<Arc<Export>, Refusal> {
        let refused = |message: String, vm: VmId| {
            let remedy =
                format!("run `landfall vm exports {vm}` to see the progress, or add --stop to cancel the export");
            Err(Refusal::new(Class::Refused, codes::EXPORT_UNDER_WAY, message).field("dir").remedy(remedy))
        };
        let mut all = self.0.lock();
        all.retain(|export| export.strong_count() > 0);
        for other in all.iter().filter_map(Weak::upgrade) {
            if all.len() >= EXPORTS_MAX {
                return refused(
                    format!("this host is already running the maximum of {EXPORTS_MAX} exports and seeds"),
                    other.vm,
                );
            }
            let ExportFigures { command, folder, .. } = other.figures.lock().clone();
            if Path::new(&folder) == Path::new(&figures.folder) {
                return refused(format!("`{command}` is still running in {}", quoted(&folder)), other.vm);
            }
        }
        let figures = Mutex::new(figures);
        let export =
            Arc::new(Export { vm, figures, pulse: Pulse::default(), room: Mutex::default(), ended: OnceLock::new() });
        all.push(Arc::downgrade(&export));
        Ok(export)
    }

    fn of(&self, vm: VmId) -> Vec<Arc<Export>> {
        self.0.lock().iter().filter_map(Weak::upgrade).filter(|export| export.vm == vm).collect()
    }

    /// Returns the progress of each export of `vm`.
    pub(crate) fn figures(&self, vm: VmId) -> Vec<ExportFigures> {
        self.of(vm).iter().map(|export| export.figures.lock().clone()).collect()
    }

    /// Stops the exports of `vm` and returns their progress.
    pub(crate) fn stop(&self, vm: VmId) -> Vec<ExportFigures> {
        self.of(vm).iter().inspect(|export| export.stop()).map(|export| export.figures.lock().clone()).collect()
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
    let shown = folder.to_string_lossy();
    if !folder.is_absolute() {
        return Err(Refusal::invalid("dir", &shown, "use an absolute path"));
    }
    let started_at = node.outside.clock.wall();
    let figures = ExportFigures {
        command: command.to_owned(),
        folder: shown.to_string(),
        started_at,
        done_bytes: 0,
        total_bytes: 0,
    };
    let export = node.exports.add(vm, figures)?;
    let done = export.watch(Box::pin(work(Arc::clone(&export)))).await;
    let what = format!("`{command}` in {}", quoted(&shown));
    let event = match &done {
        Ok(_) => Happening::info("export_completed", format!("{what} is complete")),
        Err(_) if export.pulse.beats() == 0 => return done,
        Err(refusal) => Happening::warning("export_failed", format!("{what} failed: {}", refusal.message)),
    };
    node.events.record(event.vm(vm).node(&node.name));
    done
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
        exports.add(VM, figures)
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_export_goes_on_until_it_stalls() {
        let exports = Exports::default();
        let export = add(&exports, "/mnt/a").unwrap();
        let work = async {
            for hour in 1..=20 {
                sleep(Duration::from_secs(3600)).await;
                export.reach(hour)?;
            }
            std::future::pending::<Result<(), Refusal>>().await
        };
        assert_eq!(export.watch(work).await.unwrap_err().code, "export_stalled");
        assert_eq!(exports.figures(VM)[0].done_bytes, 20);
        assert_eq!(export.reach(21).unwrap_err().code, "export_stalled", "a thread that wakes up writes on");
    }

    #[test]
    fn a_folder_is_taken_until_the_work_in_it_has_ended() {
        let exports = Exports::default();
        let export = add(&exports, "/mnt/a").unwrap();
        assert!(exports.stop(VmId(uuid::Uuid::nil())).is_empty() && export.reach(1).is_ok());
        assert_eq!(exports.stop(VM).len(), 1);
        assert_eq!(export.reach(2).unwrap_err().code, "export_stopped");
        assert_eq!(add(&exports, "/mnt/a/").unwrap_err().code, "export_under_way");
        drop(export);
        add(&exports, "/mnt/a").unwrap();
    }
}
