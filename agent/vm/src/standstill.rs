//! A guard for a point-in-time view of a VM's disks, which ends the view even if its reader fails or is dropped.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::model::DiskSpec;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::codes;
use crate::instant::{Asked, FREEZE_TIMEOUT, Instant, Mark};
use crate::service::{FreezeId, Thawed, VmService};

/// The minimum freeze timeout for a scan of a VM's disks.
const FREEZE_HOLD_MIN: Duration = Duration::from_secs(5);

/// The maximum freeze timeout. Without reflinks, a VM whose disks take longer to read must be stopped for replication.
const FREEZE_HOLD_MAX: Duration = Duration::from_secs(15 * 60);

/// The slowest read rate that the freeze timeout allows for, that of a worn hard disk.
const FREEZE_BYTES_PER_SECOND: u64 = 64 * 1024 * 1024;

/// The freeze timeout for reading only part of a VM's disks. A migration waits at most 30 s for a freeze to end.
const PARTIAL_READ_TIMEOUT: Duration = Duration::from_secs(10);

/// This process's open views, from the request until the thaw completes, keyed by service pointer and VM.
static OPEN_VIEWS: Mutex<Vec<(usize, VmId)>> = Mutex::new(Vec::new());

/// A guard that removes its entry from [`OPEN_VIEWS`] on drop.
struct OpenViewGuard((usize, VmId));

impl OpenViewGuard {
    fn key(service: &Arc<dyn VmService>, vm: VmId) -> (usize, VmId) {
        (Arc::as_ptr(service).cast::<()>().addr(), vm)
    }

    fn register(service: &Arc<dyn VmService>, vm: VmId) -> Self {
        OPEN_VIEWS.lock().push(Self::key(service, vm));
        Self(Self::key(service, vm))
    }
}

impl Drop for OpenViewGuard {
    fn drop(&mut self) {
        let mut open_views = OPEN_VIEWS.lock();
        if let Some(index) = open_views.iter().position(|key| *key == self.0) {
            open_views.swap_remove(index);
        }
    }
}

/// A freeze that is thawed on drop, so that no VM stays paused after its sender has stopped.
pub struct Standstill {
    service: Arc<dyn VmService>,
    freeze: Option<(FreezeId, OpenViewGuard)>,
}

impl Standstill {
    /// Returns true if a view of `vm` is open, opening or closing, even if its reader was dropped.
    pub fn is_open(service: &Arc<dyn VmService>, vm: VmId) -> bool {
        OPEN_VIEWS.lock().contains(&OpenViewGuard::key(service, vm))
    }

    /// Opens a point-in-time view with a timeout that is long enough to read all `disks`.
    pub async fn begin(
        service: &Arc<dyn VmService>,
        vm: VmId,
        disks: &[DiskSpec],
        options: Asked,
    ) -> Result<(Self, Instant), Refusal> {
        Self::hold(service, vm, hold_for(disks), options).await
    }

    /// Opens a short-lived point-in-time view, for reading part of the disks.
    pub async fn slice(service: &Arc<dyn VmService>, vm: VmId) -> Result<(Self, Instant), Refusal> {
        Self::hold(service, vm, PARTIAL_READ_TIMEOUT, Asked::default()).await
    }

    /// Opens a point-in-time view that the service ends automatically after `hold`.
    pub async fn hold(
        service: &Arc<dyn VmService>,
        vm: VmId,
        hold: Duration,
        options: Asked,
    ) -> Result<(Self, Instant), Refusal> {
        let view_guard = OpenViewGuard::register(service, vm);
        let service = Arc::clone(service);
        let begin = async move {
            let instant = service.instant(vm, hold, &options).await?;
            Ok((Self { service, freeze: Some((instant.id(), view_guard)) }, instant))
        };
        run_to_completion("freeze", options.timeout(), begin).await
    }

    /// Ends the view. Fails if the view became invalid earlier, in which case the data read is inconsistent.
    pub async fn end(self) -> Result<Thawed, Refusal> {
        self.thaw_and_verify(None).await
    }

    /// Like [`Standstill::end`], but tracks later writes in dirty bitmaps named `mark`. Of the earlier marks, only
    /// `keep` remains.
    pub async fn end_as(self, mark: Mark, keep: Option<Mark>) -> Result<Thawed, Refusal> {
        self.thaw_and_verify(Some((mark, keep))).await
    }

    async fn thaw_and_verify(self, marks: Option<(Mark, Option<Mark>)>) -> Result<Thawed, Refusal> {
        let thawed = self.thaw(marks).await?;
        if thawed.held {
            return Ok(thawed);
        }
        Err(Refusal::new(
            Class::Failed,
            codes::NOT_ONE_INSTANT,
            "the point-in-time view of the VM's disks ended before they were fully read",
        )
        .remedy("Landfall retries automatically"))
    }

    async fn thaw(mut self, marks: Option<(Mark, Option<Mark>)>) -> Result<Thawed, Refusal> {
        let Some((freeze, view_guard)) = self.freeze.take() else { return Err(timeout_error("thaw")) };
        let service = Arc::clone(&self.service);
        let thaw = async move {
            let _view_guard = view_guard;
            match marks {
                Some((mark, keep)) => service.thaw_as(freeze, mark, keep).await,
                None => service.thaw(freeze).await,
            }
        };
        run_to_completion("thaw", FREEZE_TIMEOUT, thaw).await
    }
}

impl Drop for Standstill {
    fn drop(&mut self) {
        if let Some((freeze, view_guard)) = self.freeze.take() {
            let service = Arc::clone(&self.service);
            tokio::spawn(async move {
                let _view_guard = view_guard;
                service.thaw(freeze).await
            });
        }
    }
}

/// Returns the freeze timeout for `disks`. It is several times the expected read time, which tolerates slow disks but
/// limits the VM's pause if the agent dies.
pub fn hold_for(disks: &[DiskSpec]) -> Duration {
    let bytes = disks.iter().fold(0u64, |sum, disk| sum.saturating_add(disk.bytes));
    (FREEZE_HOLD_MIN + Duration::from_secs(bytes / FREEZE_BYTES_PER_SECOND)).min(FREEZE_HOLD_MAX)
}

/// Runs a VM service call in a separate task, so that the call completes even if the caller is dropped. The service
/// freezes the VM regardless, and the thaw needs the ID from the response.
async fn run_to_completion<T: Send + 'static>(
    verb: &str,
    limit: Duration,
    call: impl Future<Output = Result<T, Refusal>> + Send + 'static,
) -> Result<T, Refusal> {
    match timeout(limit, tokio::spawn(call)).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(_)) | Err(_) => Err(timeout_error(verb)),
    }
}

fn timeout_error(verb: &str) -> Refusal {
    Refusal::new(Class::Unreachable, codes::VM_SERVICE_SILENT, format!("the VM service did not {verb} the VM in time"))
        .remedy("check the state of the VM service with `landfall node list`")
}
