//! The agent's client for a VM service that runs in another process.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use hyper::Method;
use landfall_proto::id::VmId;
use landfall_proto::message::write_map::{MapAnswer, MapRequest, Volume};
use landfall_proto::model::{FailoverId, GuestNetwork, StepOutcome};
use landfall_proto::{Class, Refusal};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::http::SocketClient;
use super::wire;
use crate::admission::{Candidate, Verdict};
use crate::bars::locks_folder;
use crate::codes;
use crate::config::{VmServiceConfig, VmServiceKind};
use crate::instant::{Abilities, Asked, DiskWaits, DiskWrites, FREEZE_TIMEOUT, Instant, Mark, Note};
use crate::run_events::{self, EVENTS_DIR, RunEvent};
use crate::service::{
    FreezeId, Frozen, Image, KnownImage, NewVm, Registration, STOP_DEADLINE, SettingsView, StorageReport, Terms,
    Thawed, VmReport, VmService,
};
use crate::site::{Addressed, Bars, FileUse, FilesQuestion, FoundFiles, Guest, GuestQuestion, Reservation, Resources};
use crate::steps::StepCall;

/// The timeout for requests that are answered from memory.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for requests that perform a durable write.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for requests that change a VM. A request that times out starts over, so on a busy host a shorter timeout
/// could prevent a failover from ever finishing.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for running a program in a guest, including the queries before and after.
const GUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for defining a new VM. It is long because the request is not repeated, and follows hours of copying.
const NEW_VM_TIMEOUT: Duration = Duration::from_secs(600);
/// The timeout for copying a file out of a guest.
const FILE_COPY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);

const NO_BODY: Option<&()> = None;

/// A client for [`serve`](super::serve). Calls fail with `vm_service_unreachable` if no response arrives in time.
#[derive(Clone, Debug)]
pub struct Remote {
    socket: SocketClient,
    /// The directory of start blocks, if the configured kind of service is `libvirt`.
    libvirt_locks: Option<PathBuf>,
}

impl Remote {
    /// Creates a client for the VM service that listens on `socket`.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: SocketClient::new(socket.into(), codes::VM_SERVICE_UNREACHABLE, "VM service"),
            libvirt_locks: None,
        }
    }

    /// Creates a client for the configured VM service.
    pub fn of(service: &VmServiceConfig) -> Self {
        let libvirt_locks = matches!(service.kind, VmServiceKind::Libvirt(_)).then(|| locks_folder(&service.path));
        Self { libvirt_locks, ..Self::new(super::service_socket(&service.path)) }
    }

    /// Calls `route`. A service keeps running while the agent is upgraded, and may lack it. That must not look as if the
    /// VM were missing.
    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        route: &str,
        body: Option<&(impl Serialize + Sync)>,
        deadline: Duration,
    ) -> Result<T, Refusal> {
        self.socket.call(method, route, body, deadline).await.map_err(|refusal| {
            if refusal.class != Class::NotFound || refusal.field.as_deref() != Some("route") {
                return refusal;
            }
            let message = "the VM service on this host is still running an older version of Landfall";
            Refusal::new(Class::Refused, codes::OLDER_VERSION, message)
                .remedy("run `systemctl restart landfall-vms`; running VMs are not affected")
        })
    }
}

fn millis(hold: Duration) -> u64 {
    u64::try_from(hold.as_millis()).unwrap_or(u64::MAX)
}

fn vm_route(route: &str, vm: VmId) -> String {
    route.replace("{vm}", &vm.to_string())
}

#[async_trait]
impl VmService for Remote {
    async fn probe(&self) -> Result<(), Refusal> {
        self.call(Method::POST, wire::PROBE, NO_BODY, QUERY_TIMEOUT).await
    }

    async fn take_run_events(&self) -> Option<Vec<RunEvent>> {
        let folder = self.libvirt_locks.as_ref()?.with_file_name(EVENTS_DIR);
        crate::aside::aside(move || run_events::take(&folder)).await.ok()?
    }

    async fn list(&self) -> Result<Vec<VmReport>, Refusal> {
        let list: wire::VmList = self.call(Method::GET, wire::VMS, NO_BODY, QUERY_TIMEOUT).await?;
        Ok(list.vms)
    }

    async fn list_vm(&self, vm: VmId) -> Result<Vec<VmReport>, Refusal> {
        let route = format!("{}?vm={vm}", wire::VMS);
        let list: wire::VmList = self.call(Method::GET, &route, NO_BODY, QUERY_TIMEOUT).await?;
        Ok(list.vms)
    }

    async fn apply_settings(&self, settings: &SettingsView) -> Result<(), Refusal> {
        self.call(Method::PUT, wire::SETTINGS, Some(settings), WRITE_TIMEOUT).await
    }

    async fn register(&self, registration: &Registration) -> Result<(), Refusal> {
        self.call(Method::PUT, wire::VMS, Some(registration), CHANGE_TIMEOUT).await
    }

    async fn register_with(&self, registration: &Registration, terms: &Terms) -> Result<(), Refusal> {
        let body = wire::RegisterBody { registration: registration.clone(), terms: terms.clone() };
        self.call(Method::PUT, wire::VMS, Some(&body), CHANGE_TIMEOUT).await
    }

    async fn define_new_vm(&self, vm: VmId, new: &NewVm) -> Result<Vec<Note>, Refusal> {
        self.call(Method::POST, &vm_route(wire::NEW_VM, vm), Some(new), NEW_VM_TIMEOUT).await
    }

    async fn unregister(&self, vm: VmId) -> Result<(), Refusal> {
        self.call(Method::DELETE, &vm_route(wire::VM, vm), NO_BODY, CHANGE_TIMEOUT).await
    }

    async fn start(&self, vm: VmId) -> Result<(), Refusal> {
        self.call(Method::POST, &vm_route(wire::START, vm), NO_BODY, CHANGE_TIMEOUT).await
    }

    async fn admit(&self, vm: VmId, candidate: &Candidate) -> Result<Verdict, Refusal> {
        self.call(Method::POST, &vm_route(wire::ADMIT, vm), Some(candidate), CHANGE_TIMEOUT).await
    }

    async fn retain_formats(&self, vm: VmId, images: &[KnownImage]) -> Result<(), Refusal> {
        self.call(Method::PUT, &vm_route(wire::FORMATS, vm), Some(&images), QUERY_TIMEOUT).await
    }

    async fn stop(&self, vm: VmId) -> Result<(), Refusal> {
        self.call(Method::POST, &vm_route(wire::STOP, vm), NO_BODY, STOP_DEADLINE).await
    }

    async fn shut_down(&self, vm: VmId) -> Result<(), Refusal> {
        self.call(Method::POST, &vm_route(wire::SHUTDOWN, vm), NO_BODY, STOP_DEADLINE).await
    }

    async fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        let method = if locked { Method::PUT } else { Method::DELETE };
        self.call(method, &vm_route(wire::LOCK, vm), NO_BODY, CHANGE_TIMEOUT).await
    }

    async fn adopt(&self, vm: VmId) -> Result<(), Refusal> {
        self.call(Method::POST, &vm_route(wire::ADOPT, vm), NO_BODY, CHANGE_TIMEOUT).await
    }

    async fn retire(&self, vm: VmId, id: FailoverId) -> Result<(), Refusal> {
        self.call(Method::PUT, &vm_route(wire::RETIRE, vm), Some(&id.to_string()), CHANGE_TIMEOUT).await
    }

    async fn freeze(&self, vm: VmId, hold: Duration) -> Result<Frozen, Refusal> {
        let body = wire::FreezeBody { hold_ms: millis(hold) };
        self.call(Method::POST, &vm_route(wire::FREEZE, vm), Some(&body), FREEZE_TIMEOUT).await
    }

    async fn thaw(&self, freeze: FreezeId) -> Result<Thawed, Refusal> {
        let route = wire::THAW.replace("{freeze}", &freeze.0.to_string());
        self.call(Method::POST, &route, NO_BODY, WRITE_TIMEOUT).await
    }

    async fn abilities(&self) -> Result<Abilities, Refusal> {
        self.call(Method::GET, wire::ABILITIES, NO_BODY, QUERY_TIMEOUT).await
    }

    async fn instant(&self, vm: VmId, hold: Duration, asked: &Asked) -> Result<Instant, Refusal> {
        let body = wire::InstantBody { hold_ms: millis(hold), asked: *asked };
        self.call(Method::POST, &vm_route(wire::INSTANT, vm), Some(&body), asked.timeout()).await
    }

    async fn thaw_as(&self, freeze: FreezeId, mark: Mark, keep: Option<Mark>) -> Result<Thawed, Refusal> {
        let route = wire::THAW.replace("{freeze}", &freeze.0.to_string());
        self.call(Method::POST, &route, Some(&wire::ThawBody { mark, keep }), FREEZE_TIMEOUT).await
    }

    async fn forget_marks(&self, vm: VmId) -> Result<(), Refusal> {
        self.call(Method::DELETE, &vm_route(wire::MARKS, vm), NO_BODY, FREEZE_TIMEOUT).await
    }

    async fn check_released(&self, vm: VmId) -> Result<(), Refusal> {
        self.call(Method::GET, &vm_route(wire::RELEASED, vm), NO_BODY, QUERY_TIMEOUT).await
    }

    async fn is_running(&self, vm: VmId) -> Result<bool, Refusal> {
        self.call(Method::GET, &vm_route(wire::RUNNING, vm), NO_BODY, QUERY_TIMEOUT).await
    }

    async fn disk_waits(&self, vm: VmId) -> Result<Option<DiskWaits>, Refusal> {
        self.call(Method::GET, &vm_route(wire::DISK_WAITS, vm), NO_BODY, QUERY_TIMEOUT).await
    }

    async fn disk_writes(&self, vm: VmId) -> Result<Option<DiskWrites>, Refusal> {
        self.call(Method::GET, &vm_route(wire::DISK_WRITES, vm), NO_BODY, QUERY_TIMEOUT).await
    }

    async fn notes(&self) -> Result<Vec<Note>, Refusal> {
        self.call(Method::GET, wire::NOTES, NO_BODY, QUERY_TIMEOUT).await.map(|list: wire::NoteList| list.notes)
    }

    async fn obstacles(&self, vm: VmId) -> Result<Vec<Note>, Refusal> {
        self.call(Method::GET, &vm_route(wire::OBSTACLES, vm), NO_BODY, CHANGE_TIMEOUT)
            .await
            .map(|list: wire::NoteList| list.notes)
    }

    async fn resources(&self) -> Result<Resources, Refusal> {
        self.call(Method::GET, wire::RESOURCES, NO_BODY, QUERY_TIMEOUT).await
    }

    async fn guest(&self, vm: VmId, query: &GuestQuestion) -> Result<Guest, Refusal> {
        self.call(Method::POST, &vm_route(wire::GUEST, vm), Some(query), CHANGE_TIMEOUT).await
    }

    async fn guest_network(&self, vm: VmId) -> Result<Option<GuestNetwork>, Refusal> {
        self.call(Method::GET, &vm_route(wire::NETWORK, vm), NO_BODY, GUEST_TIMEOUT).await
    }

    async fn give_addresses(&self, vm: VmId) -> Result<Addressed, Refusal> {
        self.call(Method::POST, &vm_route(wire::NETWORK, vm), NO_BODY, GUEST_TIMEOUT).await
    }

    async fn run_step(&self, call: &StepCall) -> Result<StepOutcome, Refusal> {
        self.call(Method::POST, wire::STEP, Some(call), call.limit + CHANGE_TIMEOUT).await
    }

    async fn reserve_images(&self, vm: VmId, reservation: &Reservation) -> Result<(), Refusal> {
        let route = vm_route(wire::RESERVATION, vm);
        self.call(Method::PUT, &route, Some(reservation), CHANGE_TIMEOUT).await
    }

    async fn open_image(&self, vm: VmId, opening: &crate::site::Opening) -> Result<crate::instant::View, Refusal> {
        let route = vm_route(wire::OPEN_IMAGES, vm);
        self.call(Method::PUT, &route, Some(opening), FREEZE_TIMEOUT).await
    }

    async fn close_images(&self, vm: VmId) -> Result<(), Refusal> {
        self.call(Method::DELETE, &vm_route(wire::OPEN_IMAGES, vm), NO_BODY, FREEZE_TIMEOUT).await
    }

    async fn set_generation(&self, vm: VmId, generation: uuid::Uuid) -> Result<(), Refusal> {
        self.call(Method::PUT, &vm_route(wire::GENERATION, vm), Some(&generation), CHANGE_TIMEOUT).await
    }

    async fn replace_image(&self, vm: VmId, image: &Image) -> Result<(), Refusal> {
        self.call(Method::PUT, &vm_route(wire::REPLACED_IMAGE, vm), Some(image), CHANGE_TIMEOUT).await
    }

    async fn write_map(&self, vm: VmId, volume: &Volume, request: &MapRequest) -> Result<MapAnswer, Refusal> {
        self.call(Method::POST, &vm_route(wire::WRITE_MAP, vm), Some(&(volume, request)), CHANGE_TIMEOUT).await
    }

    async fn disk_origins(&self, vm: VmId) -> Result<Vec<crate::disk_origin::DiskOrigin>, Refusal> {
        self.call(Method::GET, &vm_route(wire::DISK_ORIGINS, vm), NO_BODY, QUERY_TIMEOUT).await
    }

    async fn bars(&self) -> Result<Bars, Refusal> {
        self.call(Method::GET, wire::BARS, NO_BODY, QUERY_TIMEOUT).await
    }

    async fn image_folder(&self) -> Result<Option<PathBuf>, Refusal> {
        self.call(Method::GET, wire::IMAGE_FOLDER, NO_BODY, CHANGE_TIMEOUT).await
    }

    async fn file_uses(&self) -> Result<Vec<FileUse>, Refusal> {
        self.call(Method::GET, wire::FILE_USES, NO_BODY, CHANGE_TIMEOUT).await
    }

    async fn files(&self, query: &FilesQuestion) -> Result<FoundFiles, Refusal> {
        self.call(Method::POST, wire::FILES, Some(query), FILE_COPY_TIMEOUT).await
    }

    async fn storage(&self) -> Result<Vec<StorageReport>, Refusal> {
        let list: wire::StorageList = self.call(Method::GET, wire::STORAGE, NO_BODY, QUERY_TIMEOUT).await?;
        Ok(list.storage)
    }
}
