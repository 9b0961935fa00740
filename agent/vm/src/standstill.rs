//! One instant of a VM whose disks are read. It is ended even if its reader fails or is dropped.

use std::sync::Arc;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::model::DiskSpec;
use landfall_proto::{Class, Refusal};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::codes;
use crate::instant::{Asked, Instant, Mark};
use crate::service::{FreezeId, Thawed, VmService};

/// The shortest hold of a VM for a scan of its disks.
const FREEZE_HOLD_LEAST: Duration = Duration::from_secs(5);

/// The longest hold. Without reflinks, a VM with larger disks must be stopped to be replicated.
const FREEZE_HOLD_MOST: Duration = Duration::from_secs(15 * 60);

/// The slowest reading that a VM is held for: a worn hard disk.
const FREEZE_BYTES_PER_SECOND: u64 = 64 * 1024 * 1024;

/// The hold of a VM if only a part of its disks is read. A migration waits for it, and gives up after 30 s.
const SLICE: Duration = Duration::from_secs(10);

/// How long the VM service may take to freeze or thaw: a guest's agent that hangs is waited for twice, 20 s each.
const FREEZE_DEADLINE: Duration = Duration::from_secs(60);

/// The instants of this process, from their request until their end is answered: the address of the service, and the VM.
static OPEN: Mutex<Vec<(usize, VmId)>> = Mutex::new(Vec::new());

/// An entry of [`OPEN`], until it is dropped.
struct Open((usize, VmId));

impl Open {
    fn key(service: &Arc<dyn VmService>, vm: VmId) -> (usize, VmId) {
        (Arc::as_ptr(service).cast::<()>().addr(), vm)
    }

    fn enter(service: &Arc<dyn VmService>, vm: VmId) -> Self {
        OPEN.lock().push(Self::key(service, vm));
        Self(Self::key(service, vm))
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        let mut open = OPEN.lock();
        if let Some(place) = open.iter().position(|key| *key == self.0) {
            open.swap_remove(place);
        }
    }
}

/// A freeze that is thawed when it is dropped, so that no VM stands still for a sender that is gone.
pub struct Standstill {
    service: Arc<dyn VmService>,
    freeze: Option<(FreezeId, Open)>,
}

impl Standstill {
    /// Whether an instant of `vm` is open, or is being begun or ended. That includes one whose reader is gone.
    pub fn is_open(service: &Arc<dyn VmService>, vm: VmId) -> bool {
        OPEN.lock().contains(&Open::key(service, vm))
    }

    /// Takes an instant of a VM with `disks`, for as long as reading them may take.
    pub async fn begin(
        service: &Arc<dyn VmService>,
        vm: VmId,
        disks: &[DiskSpec],
        asked: Asked,
    ) -> Result<(Self, Instant), Refusal> {
        Self::hold(service, vm, hold_for(disks), asked).await
    }

    /// Takes an instant in which only a part of the disks is read.
    pub async fn slice(service: &Arc<dyn VmService>, vm: VmId) -> Result<(Self, Instant), Refusal> {
        Self::hold(service, vm, SLICE, Asked::default()).await
    }

    /// Takes an instant that the service ends by itself after `hold`.
    pub async fn hold(
        service: &Arc<dyn VmService>,
        vm: VmId,
        hold: Duration,
        asked: Asked,
    ) -> Result<(Self, Instant), Refusal> {
        let open = Open::enter(service, vm);
        let service = Arc::clone(service);
        let begin = async move {
            let instant = service.instant(vm, hold, &asked).await?;
            Ok((Self { service, freeze: Some((instant.id(), open)) }, instant))
        };
        to_its_end("freeze", begin).await
    }

    /// Ends it. Refused if it did not hold until now: the data that was read is then inconsistent.
    pub async fn end(self) -> Result<Thawed, Refusal> {
        self.end_with(None).await
    }

    /// Ends it as [`Standstill::end`] does, and has it remembered as `mark`, beside `keep`.
    pub async fn end_as(self, mark: Mark, keep: Option<Mark>) -> Result<Thawed, Refusal> {
        self.end_with(Some((mark, keep))).await
    }

    async fn end_with(self, marks: Option<(Mark, Option<Mark>)>) -> Result<Thawed, Refusal> {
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
        let Some((freeze, open)) = self.freeze.take() else { return Err(silent_service("thaw")) };
        let service = Arc::clone(&self.service);
        let thaw = async move {
            let _open = open;
            match marks {
                Some((mark, keep)) => service.thaw_as(freeze, mark, keep).await,
                None => service.thaw(freeze).await,
            }
        };
        to_its_end("thaw", thaw).await
    }
}

impl Drop for Standstill {
    fn drop(&mut self) {
        if let Some((freeze, open)) = self.freeze.take() {
            let service = Arc::clone(&self.service);
            tokio::spawn(async move {
                let _open = open;
                service.thaw(freeze).await
            });
        }
    }
}

/// For how long a VM with `disks` may stand still: several times what reading them should take, so that a slow disk is
/// no failure and an agent that dies meanwhile does not stop the VM for long.
pub fn hold_for(disks: &[DiskSpec]) -> Duration {
    let bytes = disks.iter().fold(0u64, |sum, disk| sum.saturating_add(disk.bytes));
    (FREEZE_HOLD_LEAST + Duration::from_secs(bytes / FREEZE_BYTES_PER_SECOND)).min(FREEZE_HOLD_MOST)
}

/// Runs a call of the VM service in a task of its own, so that it completes even if the caller is dropped. The service
/// freezes the VM in any case, and a freeze cannot be thawed without its number.
async fn to_its_end<T: Send + 'static>(
    verb: &str,
    call: impl Future<Output = Result<T, Refusal>> + Send + 'static,
) -> Result<T, Refusal> {
    match timeout(FREEZE_DEADLINE, tokio::spawn(call)).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(_)) | Err(_) => Err(silent_service(verb)),
    }
}

fn silent_service(verb: &str) -> Refusal {
    Refusal::new(Class::Unreachable, codes::VM_SERVICE_SILENT, format!("the VM service did not {verb} the VM in time"))
        .remedy("check the state of the VM service with `landfall node list`")
}
