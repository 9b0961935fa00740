//! The `directory` VM service: each VM is a directory with a `vm.toml`, and runs as a child process of the service.
//!
//! The service starts, stops and freezes VMs, registers replicas and probes storage. VMs survive a crash of the
//! service, which adopts them after its restart. Adding or removing a directory adds or removes a VM, which is how VMs
//! migrate. The service never restarts a VM that has exited, starts a replica, or reads a disk's content.
//!
//! `<path>/.landfall` contains the service's lock file, VM ledger, applied settings and socket.

mod adapter_file;
mod disk_image;
mod failback;
mod folders;
mod freeze;
mod generated_files;
mod image_lock;
mod instant;
mod launch;
mod ledger;
mod parse_cache;
mod process_group;
mod program;
mod reflink;
mod registration;
mod scan;
mod scope;
pub mod shutdown;
mod vm;
mod vm_core;
mod vm_file;

#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use async_trait::async_trait;
use landfall_proto::display::format_duration;
use landfall_proto::id::{NodeName, StorageName, VmId};
use landfall_proto::model::FailoverId;
use landfall_proto::seam::{Clock, Time};
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::Uses;
use parking_lot::Mutex;
use tokio::task::AbortHandle;

pub use launch::{Launcher, launch};
pub use reflink::{Ficlone, Reflink};
pub use vm_file::{VM_FILE, check as check_vm_file, faults as vm_file_faults};

use self::freeze::{Freezes, PauseMarker};
use self::ledger::Ledger;
use self::parse_cache::ParseCache;
use self::vm::Vm;
use crate::admission::{Candidate, Verdict};
use crate::aside::blocking;
use crate::codes;
use crate::config::StorageConfig;
use crate::instant::Note;
pub use crate::service::HOLD_MAX;
use crate::service::{
    FreezeId, Frozen, KnownImage, Registration, SettingsView, StorageReport, Terms, Thawed, VmReport, VmRole,
    VmService, VmState,
};
use crate::shared_scan::SharedScan;
use crate::site::{Bars, FileUse, Reservation, Resources, VmResources};
use crate::vm_path::folder_visibility::{RootFolder, check_no_hidden_service};
use crate::vm_path::location::{self, Location};
use crate::vm_path::owner::{self, PathLock};
use crate::vm_path::privacy::Readers;
pub use crate::vm_path::settings::{applied_settings, settings_file};
pub use crate::vm_path::{SCAN_EVERY, service_socket};
use crate::vm_path::{access_error, durable, settings};
use crate::{foreign_writers, processes};

/// The duration after which an unfinished scan is reported as a service error.
const SLOW_SCAN_THRESHOLD: Duration = Duration::from_secs(10);

/// The options of a `directory` service.
pub struct Options {
    /// The name of this host.
    pub node: NodeName,
    /// The directory that contains the VMs. Created if missing.
    pub path: PathBuf,
    /// The storage locations for replicas.
    pub storage: Vec<StorageConfig>,
    /// The interval between scans of the VM directories, normally [`SCAN_EVERY`].
    pub scan_every: Duration,
    /// The time source.
    pub clock: Arc<dyn Clock>,
    /// The reflink implementation, normally [`Ficlone`].
    pub reflink: Arc<dyn Reflink>,
    /// The command that launches VMs.
    pub launcher: Launcher,
}

/// The `directory` service. Dropping it resumes all frozen VMs and leaves running VMs running.
pub struct Directory {
    inner: Arc<Inner>,
    tasks: Vec<AbortHandle>,
}

struct Inner {
    options: Options,
    root: RootFolder,
    ledger: Ledger,
    freezes: Freezes,
    catalog: Mutex<BTreeMap<PathBuf, Arc<Vm>>>,
    parse_cache: ParseCache,
    writers: Mutex<foreign_writers::FileUsers>,
    scans: SharedScan<Result<(), Refusal>>,
    /// The number of scans so far.
    scan_count: AtomicU64,
    uses: SharedScan<Uses>,
    last_scan: Mutex<(Time, Option<Refusal>)>,
    vm_location: Arc<Location>,
    locations: Vec<Arc<Location>>,
    _path_lock: PathLock,
}

impl Directory {
    /// Claims `options.path`, adopts running VMs, stops VMs whose directories are gone, and starts scanning.
    ///
    /// Fails if the path belongs to another host or is in use by another service.
    pub async fn open(options: Options) -> Result<Self, Refusal> {
        let inner = blocking(move || Inner::open(options)).await?;
        let inner = Arc::new(inner);
        inner.scan().await?;
        inner.probe_locations().await;
        let scanning = tokio::spawn(scan::scan_forever(inner.clone())).abort_handle();
        let probing = tokio::spawn(probe_forever(inner.clone())).abort_handle();
        let protecting = tokio::spawn(protect_forever(inner.clone())).abort_handle();
        Ok(Self { inner, tasks: vec![scanning, probing, protecting] })
    }

    /// Completes once `vm_service.path` points to a different directory and no VM depends on the old one. The service
    /// must then restart to load the new directory's state, such as which VMs are blocked from starting.
    pub(crate) async fn wait_until_replaced(&self) {
        let is_idle_replica = |vm: &Arc<Vm>| {
            let report = vm.report();
            report.role == VmRole::Replica && report.state == VmState::Stopped
        };
        let mut ticks = tokio::time::interval(self.inner.options.scan_every);
        loop {
            ticks.tick().await;
            let inner = self.inner.clone();
            let is_replaced = blocking(move || Ok(inner.root.is_replaced())).await;
            if is_replaced == Ok(true) && self.inner.vms().iter().all(is_idle_replica) {
                return;
            }
        }
    }

    fn find_vm(&self, vm: VmId) -> Result<Arc<Vm>, Refusal> {
        let mut matching = self.inner.vms().into_iter().filter(|candidate| candidate.id == vm);
        let first = matching.next().ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))?;
        match matching.next() {
            // Two directories define this VM. Prefer the running one, so that it can be stopped. Other operations fail
            // with an error that names both.
            Some(second) => Ok([first.clone(), second]
                .into_iter()
                .find(|vm| vm.report().state == VmState::Running)
                .unwrap_or(first)),
            None => Ok(first),
        }
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
        self.inner.freezes.end_all(&*self.inner.options.clock);
    }
}

impl Inner {
    fn open(options: Options) -> Result<Self, Refusal> {
        check_no_hidden_service(&options.path)?;
        let private_folder = options.path.join(owner::PRIVATE_FOLDER);
        for folder in [&options.path, &private_folder] {
            durable::create_folder(folder).map_err(|error| access_error(&folder.display().to_string(), &error))?;
        }
        let path_lock = PathLock::acquire(&options.path, &options.node)?;
        let root = RootFolder::from_path(&options.path)
            .map_err(|error| access_error(&options.path.display().to_string(), &error))?;
        let boot =
            processes::read_boot_id().map_err(|error| access_error("/proc/sys/kernel/random/boot_id", &error))?;
        let ledger = Ledger::open(&options.path, &boot, options.clock.wall())?;
        let name: StorageName = "vms".parse()?;
        let vm_location = Location::new(StorageConfig { name, path: options.path.clone() });
        let locations = options.storage.iter().cloned().map(Location::new).collect();
        let last_scan = Mutex::new((options.clock.now(), None));
        Ok(Self {
            options,
            root,
            ledger,
            freezes: Freezes::default(),
            catalog: Mutex::default(),
            parse_cache: ParseCache::default(),
            writers: Mutex::default(),
            scans: SharedScan::default(),
            scan_count: AtomicU64::default(),
            uses: SharedScan::default(),
            last_scan,
            vm_location,
            locations,
            _path_lock: path_lock,
        })
    }

    async fn probe_locations(self: &Arc<Self>) {
        let inner = self.clone();
        // The probe writes a file, so skip it if the path now points to a different directory.
        let is_same_root = blocking(move || inner.root.check_unchanged()).await.is_ok();
        let vm_location = is_same_root.then_some(&self.vm_location);
        let reports: Vec<_> = self.vms().iter().map(|vm| vm.report()).collect();
        let probes = self.locations.iter().chain(vm_location).map(|location| {
            let mut running = reports.iter().filter(|vm| vm.state == VmState::Running);
            let is_used = running.any(|vm| location.is_used_by(vm.role, vm.images.iter().map(|image| &*image.path)));
            location.clone().probe(self.options.clock.clone(), is_used)
        });
        futures_util::future::join_all(probes).await;
    }
}

async fn probe_forever(inner: Arc<Inner>) {
    let mut ticks = tokio::time::interval(location::PROBE_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        inner.probe_locations().await;
    }
}

async fn protect_forever(inner: Arc<Inner>) {
    loop {
        // The VMs' commands run as this service's user, so no other user needs access.
        inner.locations.iter().for_each(|location| location.clone().protect(Readers::default()));
        tokio::time::sleep(location::PROTECT_INTERVAL).await;
    }
}

#[async_trait]
impl VmService for Directory {
    async fn probe(&self) -> Result<(), Refusal> {
        let now = self.inner.options.clock.now();
        let fault = self.inner.vm_location.report(&*self.inner.options.clock).fault;
        let (scanned_at, refusal) = self.inner.last_scan.lock().clone();
        let scan_age = now.since(scanned_at);
        let slow_scan_error = (scan_age > SLOW_SCAN_THRESHOLD + self.inner.options.scan_every).then(|| {
            format!("the scan of the VM directories has been stuck for {}", format_duration(scan_age.as_secs()))
        });
        match fault.or(slow_scan_error) {
            _ if refusal.is_some() => refusal.map_or(Ok(()), Err),
            Some(why) => Err(Refusal::new(Class::Failed, codes::VM_PATH_UNUSABLE, why)
                .field("vm_service.path")
                .remedy("check the storage that holds vm_service.path")),
            None => Ok(()),
        }
    }

    async fn list(&self) -> Result<Vec<VmReport>, Refusal> {
        Ok(self.inner.vms().iter().map(|vm| VmReport::clone(&vm.report())).collect())
    }

    async fn list_vm(&self, vm: VmId) -> Result<Vec<VmReport>, Refusal> {
        Ok(self.inner.vms().iter().filter(|entry| entry.id == vm).map(|vm| VmReport::clone(&vm.report())).collect())
    }

    async fn apply_settings(&self, settings: &SettingsView) -> Result<(), Refusal> {
        let (inner, settings) = (self.inner.clone(), settings.clone());
        blocking(move || {
            inner.root.check_unchanged()?;
            settings::apply(&inner.options.path, &settings)
        })
        .await
    }

    async fn register(&self, registration: &Registration) -> Result<(), Refusal> {
        let (inner, registration) = (self.inner.clone(), registration.clone());
        // Exclude scans: a scan with an older listing would treat the new directory as removed.
        let no_scan = self.inner.scans.pause().await;
        let is_listed = blocking(move || inner.register(&registration)).await?;
        drop(no_scan);
        if is_listed { Ok(()) } else { self.inner.scan().await }
    }

    async fn register_with(&self, registration: &Registration, terms: &Terms) -> Result<(), Refusal> {
        if terms.own_disks.is_empty() {
            // The agent registers a failed-over VM again after a restart, which a loss of trust must not prevent.
            let command = registration.run.as_ref().map_or(&[][..], |run| &run.command);
            let runs_command = |vm: Arc<Vm>| {
                let core = vm.core.lock();
                core.file.role == VmRole::FailedOver && core.file.command == command
            };
            if !self.find_vm(registration.vm.id).is_ok_and(runs_command) {
                program::check_trusted(command, terms)?;
            }
            return self.register(registration).await;
        }
        let (inner, registration, terms) = (self.inner.clone(), registration.clone(), terms.clone());
        blocking(move || inner.register_failback(&registration, &terms)).await?;
        self.inner.scan().await
    }

    async fn reserve_images(&self, vm: VmId, reservation: &Reservation) -> Result<(), Refusal> {
        let (inner, reservation) = (self.inner.clone(), reservation.clone());
        blocking(move || inner.reserve_images(vm, &reservation)).await
    }

    async fn bars(&self) -> Result<Bars, Refusal> {
        let inner = self.inner.clone();
        blocking(move || inner.start_blocks()).await
    }

    async fn file_uses(&self) -> Result<Vec<FileUse>, Refusal> {
        let inner = self.inner.clone();
        self.inner.uses.run(blocking(move || inner.file_uses())).await
    }

    async fn resources(&self) -> Result<Resources, Refusal> {
        let inner = self.inner.clone();
        let vm_resources = |vm: &Arc<Vm>| VmResources {
            vm: vm.id,
            memory: vm.core.lock().file.memory,
            processors: 0,
            networks: Vec::new(),
        };
        blocking(move || Ok(Resources::read_local(inner.vms().iter().map(vm_resources).collect()))).await
    }

    async fn unregister(&self, vm: VmId) -> Result<(), Refusal> {
        let inner = self.inner.clone();
        blocking(move || inner.unregister(vm)).await?;
        self.inner.scan().await
    }

    async fn adopt(&self, vm: VmId) -> Result<(), Refusal> {
        let inner = self.inner.clone();
        blocking(move || inner.adopt(vm)).await?;
        self.inner.scan().await
    }

    async fn retire(&self, vm: VmId, id: FailoverId) -> Result<(), Refusal> {
        let inner = self.inner.clone();
        blocking(move || inner.retire_vm_file(vm, id)).await?;
        self.inner.scan().await
    }

    async fn start(&self, vm: VmId) -> Result<(), Refusal> {
        let (inner, vm) = (self.inner.clone(), self.find_vm(vm)?);
        blocking(move || vm.start(&inner)).await
    }

    async fn stop(&self, vm: VmId) -> Result<(), Refusal> {
        let (inner, vm) = (self.inner.clone(), self.find_vm(vm)?);
        blocking(move || vm.stop(&inner, false)).await
    }

    async fn shut_down(&self, vm: VmId) -> Result<(), Refusal> {
        let (inner, vm) = (self.inner.clone(), self.find_vm(vm)?);
        blocking(move || {
            let session = vm.core.lock().processes.as_ref().map(|group| group.session);
            session.inspect(|session| shutdown::shut_down_guest(*session, &*inner.options.clock));
            vm.stop(&inner, session.is_some())
        })
        .await
    }

    async fn admit(&self, vm: VmId, candidate: &Candidate) -> Result<Verdict, Refusal> {
        let (inner, command) = (self.inner.clone(), candidate.command.clone());
        let is_executable = blocking(move || {
            let vm_folder =
                inner.catalog.lock().iter().find(|(_, entry)| entry.id == vm).map(|(folder, _)| folder.clone());
            let folder = vm_folder.unwrap_or_else(|| inner.replica_folder(vm));
            program::check_executable(&inner.options.node, &folder, &command, std::env::var_os("PATH").as_deref())
        });
        Verdict::of_check(program::check_trusted(&candidate.command, &candidate.terms).and(is_executable.await))
    }

    async fn retain_formats(&self, vm: VmId, images: &[KnownImage]) -> Result<(), Refusal> {
        let (inner, images) = (self.inner.clone(), images.to_vec());
        blocking(move || {
            inner.ledger.disks.set_committed(vm, images.clone());
            inner.vms().iter().filter(|entry| entry.id == vm).for_each(|entry| entry.invalidate_formats(&images));
            Ok(())
        })
        .await
    }

    async fn lock(&self, vm: VmId, lock: bool) -> Result<(), Refusal> {
        let inner = self.inner.clone();
        blocking(move || {
            inner.root.check_unchanged()?;
            inner.ledger.set_locked(vm, lock)
        })
        .await
    }

    async fn freeze(&self, vm: VmId, hold: Duration) -> Result<Frozen, Refusal> {
        if hold.is_zero() || hold > HOLD_MAX {
            let remedy = format!("use 1 to {} milliseconds", HOLD_MAX.as_millis());
            return Err(Refusal::invalid("hold_ms", &hold.as_millis().to_string(), &remedy));
        }
        let (inner, vm) = (self.inner.clone(), self.find_vm(vm)?);
        let id = FreezeId(inner.ledger.next_number()?);
        let marker = PauseMarker::for_vm(&inner.options.path, vm.id);
        let freeze = inner.freezes.open(id, &vm, inner.options.clock.now().after(hold), marker)?;
        let (timer_freeze, timer_inner) = (freeze.clone(), inner.clone());
        let timer = tokio::spawn(async move {
            tokio::time::sleep(hold).await;
            tracing::warn!(freeze = timer_freeze.id.0, "a VM was not thawed in time; thawing it automatically");
            timer_freeze.end(&*timer_inner.options.clock);
        });
        freeze.set_timer(timer.abort_handle());
        blocking(move || {
            let frozen = instant::create_view(&inner, &freeze);
            if frozen.is_err() {
                inner.freezes.discard_failed_freeze(&freeze, &*inner.options.clock);
            }
            frozen
        })
        .await
    }

    async fn thaw(&self, freeze: FreezeId) -> Result<Thawed, Refusal> {
        let inner = self.inner.clone();
        blocking(move || Ok(inner.freezes.thaw(freeze, &*inner.options.clock))).await
    }

    async fn thaw_all(&self) {
        let inner = self.inner.clone();
        let end_freezes = blocking(move || {
            inner.freezes.end_all(&*inner.options.clock);
            Ok(())
        });
        drop(end_freezes.await);
    }

    async fn notes(&self) -> Result<Vec<Note>, Refusal> {
        Ok(self.inner.locations.iter().filter_map(|location| location.access_warning()).collect())
    }

    async fn storage(&self) -> Result<Vec<StorageReport>, Refusal> {
        Ok(self.inner.locations.iter().map(|location| location.report(&*self.inner.options.clock)).collect())
    }
}
