//! The libvirt implementation of the `VmService` trait, which the agent calls.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join_all;
use landfall_proto::id::VmId;
use landfall_proto::message::write_map::{MapAnswer, MapRequest, Volume};
use landfall_proto::model::{FailoverId, GuestNetwork};
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::Uses;
use parking_lot::Mutex;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::capture::instants::Instants;
use super::capture::scratch::Scratch;
use super::catalog::{Catalog, POLL_INTERVAL};
use super::daemon::guard::Guard;
use super::daemon::{kind::Daemon, pid_files, virsh::Virsh};
use super::disks::{counters, disk_server::OpenImages, uses::scan_file_uses};
use super::guests::addressing::{self, AddressAssigner};
use super::guests::frame_relay::Cables;
use super::guests::{boot_check, fs_freeze};
use super::host::Host;
use super::options::Options;
use super::pacemaker::Pacemaker;
use super::replicas::Replicas;
use super::shutdown::Obstacles;
use super::tracking::first_start;
use super::tracking::last_writes::LastWrites;
use super::tracking::write_map::{MAPS_DIR, WriteMaps};
use super::{background, notes, shutdown};
use crate::admission::{Candidate, Verdict};
use crate::aside::{aside, blocking};
use crate::instant::{Abilities, Asked, DiskWaits, DiskWrites, Instant, Mark, Note, View};
use crate::service::{
    FreezeId, Frozen, Image, NewVm, Registration, SettingsView, StorageReport, Terms, Thawed, VmReport, VmRole,
    VmService,
};
use crate::shared_scan::SharedScan;
use crate::site::{Addressed, Bars, FileUse, Guest, GuestQuestion, Opening, Reservation, Resources};
use crate::vm_path::counter::DurableCounter;
use crate::vm_path::folder_visibility::{RootFolder, check_no_hidden_service};
use crate::vm_path::location::Location;
use crate::vm_path::owner::{PRIVATE_FOLDER, PathLock};
use crate::vm_path::{access_error, durable, settings};
use crate::{codes, retired};

/// How long startup waits for the first list of VMs.
const FIRST_POLL_TIMEOUT: Duration = Duration::from_secs(10);

/// The `libvirt` VM service. Dropping it ends all point-in-time views; running VMs are not affected.
pub struct Libvirt {
    inner: Arc<Inner>,
    tasks: Vec<AbortHandle>,
}

pub(super) struct Inner {
    path: PathBuf,
    pub clock: Arc<dyn Clock>,
    pub host: Arc<Host>,
    pub catalog: Arc<Catalog>,
    pub instants: Arc<Instants>,
    pub replicas: Replicas,
    pub obstacles: Obstacles,
    pub pacemaker: Pacemaker,
    pub addressing: Arc<AddressAssigner>,
    pub cables: Arc<Cables>,
    open_images: OpenImages,
    uses: SharedScan<Uses>,
    pacemaker_refreshes: SharedScan<()>,
    /// The problem, if any, that prevents this host from reading VMs.
    pub host_error: Mutex<Option<Refusal>>,
    /// The reason, if any, why start blocks do not work here. Planned failovers need them.
    pub hook_problem: Mutex<Option<Note>>,
    home: RootFolder,
    pub locations: Vec<Arc<Location>>,
    _path_lock: PathLock,
}

impl Libvirt {
    /// Claims `options.path` and starts to monitor the VMs. [`VmService::probe`] reports an unreachable libvirt.
    ///
    /// Fails if the path belongs to another host or is in use by another service.
    pub async fn open(options: Options) -> Result<Self, Refusal> {
        Self::open_with(options, true).await
    }

    /// Like `open`. If `uses_monitor` is false, no QMP commands are sent, and raw disks are read in full.
    pub(crate) async fn open_with(options: Options, uses_monitor: bool) -> Result<Self, Refusal> {
        let inner = Arc::new(blocking(move || Inner::open(options, uses_monitor)).await?);
        inner.probe_locations().await;
        let tasks = background::spawn_tasks(&inner, crate::attach::listen(&crate::cable::socket(&inner.path)).ok());
        // Start even if libvirt hangs, so that the service can report the hang.
        let mut polls = inner.catalog.polls();
        _ = timeout(FIRST_POLL_TIMEOUT, polls.wait_for(|polls| *polls > 0)).await;
        Ok(Self { inner, tasks })
    }

    /// Waits until the service's directory has been replaced, for example by a mount, and no VM is being read. A
    /// restarted service then uses the state in the new directory.
    pub(crate) async fn wait_until_displaced(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            let inner = self.inner.clone();
            let replaced = aside(move || inner.home.is_replaced()).await;
            if matches!(replaced, Ok(true)) && self.inner.instants.is_empty() {
                return;
            }
        }
    }
}

impl Drop for Libvirt {
    fn drop(&mut self) {
        // The guard process cleans up any open jobs.
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

impl Inner {
    fn open(options: Options, uses_monitor: bool) -> Result<Self, Refusal> {
        let Options { node, path, storage, uri, networks, domains, clock, guard, write_map } = options;
        check_no_hidden_service(&path)?;
        let private = path.join(PRIVATE_FOLDER);
        for folder in [&path, &private] {
            durable::create_folder(folder).map_err(|error| access_error(&folder.display().to_string(), &error))?;
        }
        let path_lock = PathLock::acquire(&path, &node)?;
        let home = RootFolder::from_path(&path).map_err(|error| access_error(&path.display().to_string(), &error))?;
        let numbers = DurableCounter::open(&path, clock.wall())?;
        let (scratch, guard) = (Scratch::open(&path)?, Guard::new(guard, &uri));
        let virsh = Virsh::new(uri).with_shells();
        let folder = private.join(retired::REPLICAS_FOLDER);
        let write_maps = WriteMaps::new(write_map.as_ref().map(|_| folder.join(MAPS_DIR)));
        let replicas = Replicas::new(virsh.clone(), folder, networks).with_write_map(write_map);
        let host = Arc::new(Host {
            node,
            virsh,
            guard,
            scratch,
            numbers,
            private_dir: private,
            runtime_dir: domains,
            uses_monitor,
            last_writes: LastWrites::default(),
            write_maps,
            first_starts: Default::default(),
            agents: Default::default(),
            sizes: Default::default(),
            helper_names: Default::default(),
            version: Mutex::default(),
            clock: clock.clone(),
        });
        let catalog = Arc::new(Catalog::default());
        let instants = Arc::new(Instants::new(host.clone(), catalog.clone()));
        let locations = storage.into_iter().map(Location::new).collect();
        Ok(Self {
            path,
            clock,
            pacemaker: Pacemaker::new(host.clone()),
            addressing: Arc::default(),
            cables: Arc::default(),
            open_images: OpenImages::default(),
            host,
            catalog,
            instants,
            replicas,
            obstacles: Obstacles::default(),
            uses: SharedScan::default(),
            pacemaker_refreshes: SharedScan::default(),
            host_error: Mutex::default(),
            hook_problem: Mutex::default(),
            home,
            locations,
            _path_lock: path_lock,
        })
    }

    async fn start(&self, vm: VmId) -> Result<(), Refusal> {
        self.open_images.close(Some(vm)).await;
        self.bind_drill_ports(vm).await?;
        let started = match self.pacemaker.start(&self.catalog, vm).await {
            Some(started) => started,
            None => first_start::start(&self.host, &self.catalog, &self.replicas, vm).await,
        };
        self.refresh_vm(vm).await;
        started
    }

    /// Listens on the ports that a drill VM's adapters connect to. Also needed after a service restart.
    pub(super) async fn bind_drill_ports(&self, vm: VmId) -> Result<(), Refusal> {
        for (mac, port) in self.catalog.get(vm).map(|entry| entry.domain.cables.clone()).unwrap_or_default() {
            self.cables.listen(vm, &mac, port, self.replicas.qemu_user().await?)?;
        }
        Ok(())
    }

    /// Rereads a VM that has just changed into the catalog.
    async fn refresh_vm(&self, vm: VmId) {
        self.catalog.invalidate(vm);
        self.poll().await;
    }
}

#[async_trait]
impl VmService for Libvirt {
    async fn probe(&self) -> Result<(), Refusal> {
        self.inner.home.check_unchanged()?;
        self.inner.host_error.lock().clone().map_or(Ok(()), Err)
    }

    async fn list(&self) -> Result<Vec<VmReport>, Refusal> {
        if *self.inner.catalog.polls().borrow() == 0 {
            // An empty list would wrongly imply that the VMs were deleted.
            let unknown = || {
                Refusal::new(
                    Class::Unreachable,
                    codes::LIBVIRT_SILENT,
                    "the VM service is still waiting for libvirt to list this host's VMs",
                )
                .remedy(format!("try again in a moment; if it persists, run `{}`", Daemon::of_host().log_command()))
            };
            return Err(self.inner.host_error.lock().clone().unwrap_or_else(unknown));
        }
        self.inner.catalog.all().iter().map(|entry| entry.report()).collect()
    }

    async fn is_running(&self, vm: VmId) -> Result<bool, Refusal> {
        let unknown = |why: String| Refusal::new(Class::Failed, codes::LIBVIRT_SILENT, why);
        if !self.inner.host.virsh.is_system() {
            return Err(unknown("only the PID files of qemu:///system can be found without libvirt".to_owned()));
        }
        let folder = pid_files::FOLDER;
        blocking(move || {
            pid_files::is_running(folder.as_ref(), vm)
                .map_err(|error| unknown(format!("cannot read {folder}: {error}")))
        })
        .await
    }

    async fn apply_settings(&self, settings: &SettingsView) -> Result<(), Refusal> {
        let (inner, settings) = (self.inner.clone(), settings.clone());
        blocking(move || {
            inner.home.check_unchanged()?;
            settings::apply(&inner.path, &settings)
        })
        .await
    }

    async fn start(&self, vm: VmId) -> Result<(), Refusal> {
        // Spawn a task, so that a cancelled caller cannot leave the VM paused.
        let inner = Arc::clone(&self.inner);
        let starting = tokio::spawn(async move { inner.start(vm).await });
        starting.await.unwrap_or_else(|error| {
            Err(Refusal::new(Class::Failed, codes::LIBVIRT, error.to_string())
                .remedy("run `virsh domstate VM` to see whether the VM has started"))
        })
    }

    async fn stop(&self, vm: VmId) -> Result<(), Refusal> {
        if self.inner.catalog.get(vm)?.domain.role == VmRole::Primary {
            return shutdown::shut_down(&self.inner, vm).await;
        }
        let stopped = self.inner.replicas.stop(vm).await;
        self.inner.refresh_vm(vm).await;
        stopped
    }

    async fn shut_down(&self, vm: VmId) -> Result<(), Refusal> {
        self.inner.replicas.restart_when_unlocked(vm).await?;
        shutdown::shut_down(&self.inner, vm).await
    }

    async fn abilities(&self) -> Result<Abilities, Refusal> {
        Ok(Abilities {
            defines_vms: true,
            connects_tests: true,
            defines_new_vms: true,
            ..Abilities::reading_by_instants(true)
        })
    }

    async fn freeze(&self, vm: VmId, hold: Duration) -> Result<Frozen, Refusal> {
        self.inner.instants.begin(vm, hold, None).await.map(|instant| instant.frozen)
    }

    async fn instant(&self, vm: VmId, hold: Duration, query: &Asked) -> Result<Instant, Refusal> {
        self.inner.instants.begin(vm, hold, Some(*query)).await
    }

    async fn thaw(&self, freeze: FreezeId) -> Result<Thawed, Refusal> {
        Ok(self.inner.instants.thaw(freeze, None).await)
    }

    async fn thaw_as(&self, freeze: FreezeId, mark: Mark, keep: Option<Mark>) -> Result<Thawed, Refusal> {
        Ok(self.inner.instants.thaw(freeze, Some((mark, keep))).await)
    }

    async fn thaw_all(&self) {
        self.inner.pacemaker.unconfirm_locks();
        tokio::join!(self.inner.instants.thaw_all(), self.inner.open_images.close(None));
    }

    async fn write_map(&self, vm: VmId, volume: &Volume, request: &MapRequest) -> Result<MapAnswer, Refusal> {
        self.inner.host.write_maps.answer(vm, volume.clone(), request.clone()).await
    }

    async fn forget_marks(&self, vm: VmId) -> Result<(), Refusal> {
        self.inner.instants.forget_marks(vm).await
    }

    async fn check_released(&self, vm: VmId) -> Result<(), Refusal> {
        // Jobs left by a previous service process are aborted before the first poll.
        if *self.inner.catalog.polls().borrow() > 0 && !self.inner.host.guard.has_job(vm) {
            return Ok(());
        }
        self.probe().await?;
        Err(Refusal::new(Class::Failed, codes::VM_FROZEN, "Landfall's backup job on the VM is still being stopped"))
    }

    async fn disk_waits(&self, vm: VmId) -> Result<Option<DiskWaits>, Refusal> {
        counters::disk_waits(&self.inner.host.virsh, vm).await
    }

    async fn disk_writes(&self, vm: VmId) -> Result<Option<DiskWrites>, Refusal> {
        counters::disk_writes(&self.inner.host.virsh, vm).await
    }

    async fn notes(&self) -> Result<Vec<Note>, Refusal> {
        let obstacles = self.inner.pacemaker.notes(self.inner.obstacles.cached());
        let entries = self.inner.catalog.all();
        let all = entries.iter().flat_map(|entry| notes::vm_notes(entry)).chain(self.inner.instants.incidents.notes());
        let all = all.chain(entries.iter().filter_map(|entry| self.inner.host.boot_note(entry.domain.id)));
        let all = all.chain(fs_freeze::notes(&self.inner.host)).chain(self.inner.host_notes());
        let is_current = |note: &Note| !entries.iter().any(|entry| notes::is_resolved(note, entry));
        let unmapped = join_all(entries.iter().map(|entry| self.inner.host.write_maps.notes(&entry.domain))).await;
        Ok(all
            .chain(unmapped.into_iter().flatten())
            .chain(obstacles)
            .chain(self.inner.addressing.notes())
            .chain(self.inner.host.agents.notes())
            .chain(self.inner.replicas.notes().await?.into_iter().filter(is_current))
            .collect())
    }

    async fn obstacles(&self, vm: VmId) -> Result<Vec<Note>, Refusal> {
        let obstacles = shutdown::find_obstacles(&self.inner.host.virsh, &[vm]).await?;
        // Pacemaker's resources matter only for a transient VM, and reading them starts up to three processes.
        if obstacles.iter().any(|note| note.code == codes::VM_TRANSIENT) {
            self.inner.pacemaker_refreshes.run(self.inner.pacemaker.refresh()).await;
        }
        Ok(self.inner.pacemaker.notes(obstacles).into_iter().filter(|note| note.vm == vm).collect())
    }

    async fn resources(&self) -> Result<Resources, Refusal> {
        Ok(Resources::read_local(self.inner.catalog.all().iter().map(|entry| entry.domain.resources.clone()).collect()))
    }

    async fn guest(&self, vm: VmId, query: &GuestQuestion) -> Result<Guest, Refusal> {
        let entry = self.inner.catalog.get(vm)?;
        if entry.domain.has_agent && entry.domain.role != VmRole::Test && !query.addresses && query.screenshot.is_none()
        {
            self.inner.host.agents.record_wait(vm, entry.domain.run);
        }
        Ok(boot_check::probe_guest(&self.inner.host.virsh, &entry.domain, query).await)
    }

    async fn guest_network(&self, vm: VmId) -> Result<Option<GuestNetwork>, Refusal> {
        Ok(addressing::discover_network(&self.inner.host, &*self.inner.catalog.get(vm)?).await)
    }

    async fn give_addresses(&self, vm: VmId) -> Result<Addressed, Refusal> {
        Ok(self.inner.addressing.assign(&self.inner.host.virsh, &self.inner.catalog.get(vm)?.domain).await)
    }

    async fn reserve_images(&self, vm: VmId, reservation: &Reservation) -> Result<(), Refusal> {
        self.inner.home.check_unchanged()?;
        if reservation.terms.in_place {
            // Writes to a network volume cannot be detected, so drop the cached state.
            self.inner.instants.untouched.forget(vm);
            self.inner.host.last_writes.forget(vm);
        }
        self.inner.replicas.reserve_images(vm, reservation.clone(), self.list().await?).await
    }

    async fn bars(&self) -> Result<Bars, Refusal> {
        Ok(Bars { opened: self.inner.open_images.vms(), ..self.inner.replicas.bars().await? })
    }

    async fn open_image(&self, vm: VmId, opening: &Opening) -> Result<View, Refusal> {
        self.inner.open_images.open(&self.inner.host, vm, opening).await
    }

    async fn close_images(&self, vm: VmId) -> Result<(), Refusal> {
        self.inner.open_images.close(Some(vm)).await;
        Ok(())
    }

    async fn set_generation(&self, vm: VmId, generation: uuid::Uuid) -> Result<(), Refusal> {
        super::guests::generation::set_generation_id(&self.inner.host, vm, generation).await
    }

    async fn replace_image(&self, vm: VmId, image: &Image) -> Result<(), Refusal> {
        super::disks::replacement::replace_image(&self.inner.host, vm, image).await?;
        self.inner.refresh_vm(vm).await;
        Ok(())
    }

    async fn disk_origins(&self, vm: VmId) -> Result<Vec<crate::disk_origin::DiskOrigin>, Refusal> {
        Ok(self.inner.catalog.block_copies.origins(&*self.inner.catalog.get(vm)?))
    }

    async fn image_folder(&self) -> Result<Option<PathBuf>, Refusal> {
        super::disks::uses::default_pool_dir(&self.inner.host.virsh).await
    }

    async fn file_uses(&self) -> Result<Vec<FileUse>, Refusal> {
        let replicas = self.inner.host.private_dir.join(retired::REPLICAS_FOLDER);
        self.inner.uses.run(scan_file_uses(&self.inner.host.virsh, &replicas)).await
    }

    async fn storage(&self) -> Result<Vec<StorageReport>, Refusal> {
        Ok(self.inner.locations.iter().map(|location| location.report(&*self.inner.clock)).collect())
    }

    async fn register(&self, registration: &Registration) -> Result<(), Refusal> {
        self.register_with(registration, &Terms::default()).await
    }

    async fn register_with(&self, registration: &Registration, terms: &Terms) -> Result<(), Refusal> {
        self.inner.home.check_unchanged()?;
        let mut terms = terms.clone();
        for adapter in registration.vm.adapters.iter().filter(|_| terms.in_drill) {
            let user = self.inner.replicas.qemu_user().await?;
            let port = self.inner.cables.listen(registration.vm.id, &adapter.mac, 0, user)?;
            terms.cable_ports.insert(adapter.mac.to_ascii_lowercase(), port);
        }
        let registered = self.inner.replicas.register(registration, &terms).await;
        self.inner.refresh_vm(registration.vm.id).await;
        registered
    }

    async fn define_new_vm(&self, vm: VmId, new: &NewVm) -> Result<Vec<Note>, Refusal> {
        self.inner.home.check_unchanged()?;
        let defined = self.inner.replicas.define_new_vm(vm, new).await;
        self.inner.refresh_vm(vm).await;
        defined
    }

    async fn unregister(&self, vm: VmId) -> Result<(), Refusal> {
        let unregistered = self.inner.replicas.unregister(vm).await;
        self.inner.refresh_vm(vm).await;
        unregistered.inspect(|()| self.inner.cables.close(vm))
    }

    async fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        self.inner.pacemaker.confirm_lock(vm, locked);
        self.inner.replicas.lock_with(vm, locked, Box::pin(self.inner.start(vm))).await
    }

    async fn adopt(&self, vm: VmId) -> Result<(), Refusal> {
        // Hand over first, because the agent retries only while the VM is still failed over.
        self.inner.pacemaker.hand_over(vm).await?;
        let adopted = self.inner.replicas.adopt(vm).await;
        self.inner.refresh_vm(vm).await;
        adopted
    }

    async fn retire(&self, vm: VmId, id: FailoverId) -> Result<(), Refusal> {
        self.inner.open_images.close(Some(vm)).await;
        let _guard = self.inner.pacemaker.retire(vm).await?;
        let retired = self.inner.replicas.retire(vm, id).await;
        self.inner.refresh_vm(vm).await;
        retired
    }

    async fn files(&self, query: &crate::site::FilesQuestion) -> Result<crate::site::FoundFiles, Refusal> {
        let machine = query.machine.clone();
        // A damaged definition must not keep files from being recovered.
        let read = move || Ok(machine.and_then(|image| super::replicas::machine_disk::native_4k_disks(&image).ok()));
        crate::guest_files::list_or_copy(query, &blocking(read).await?.unwrap_or_default()).await
    }

    async fn admit(&self, vm: VmId, candidate: &Candidate) -> Result<Verdict, Refusal> {
        self.inner.replicas.admit(vm, candidate).await
    }
}
