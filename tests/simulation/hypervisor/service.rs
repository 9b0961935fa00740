//! The VM service of a simulated host. It declares the same abilities as the libvirt service, so the agent uses the
//! same code paths.
//!
//! It does not track writes, and has no volumes or guest agents.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, UNIX_EPOCH};

use async_trait::async_trait;
use landfall_kit::ledger::Stopper;
use landfall_kit::sim::WALL_START;
use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::model::{DiskSpec, FailoverId, Launch, VmSpec};
use landfall_proto::seam::Clock;
use landfall_proto::{Class, Refusal};
use landfall_replica::evidence::{self, FileUse, User};
use landfall_replica::image::durable::{folder_of, free_bytes};
use landfall_vm::admission::{Candidate, Verdict};
use landfall_vm::instant::{Abilities, Asked, Instant, Note};
use landfall_vm::launching::{self, MACHINE_DISK};
use landfall_vm::retired;
use landfall_vm::run_events::{HostTime, RunEvent, RunEventKind};
use landfall_vm::service::{
    FreezeId, Frozen, Image, Registration, SettingsView, Startup, StorageReport, Terms, Thawed, VmReport, VmRole,
    VmService, VmState,
};
use landfall_vm::site::{Bars, FilesQuestion, FoundFiles, Reservation, Resources};
use tokio::time::sleep;

use super::{Definition, Domain, Host, Hypervisors, Shared, images};

/// The latency of a libvirt call, which lets other events interleave with it.
pub(super) const CALL: Duration = Duration::from_millis(30);
/// How long QEMU takes to start.
const START: Duration = Duration::from_millis(600);

/// The VM service of one host, as seen by one run of its agent.
pub struct Service {
    pub hypervisors: Shared,
    pub clock: Arc<dyn Clock>,
    pub host: usize,
    pub agent_life: u64,
}

pub(super) fn refused(code: &str, message: impl Into<String>) -> Refusal {
    Refusal::new(Class::Refused, code, message)
}

pub(super) fn failed(code: &str, message: impl Into<String>) -> Refusal {
    Refusal::new(Class::Failed, code, message)
}

impl Host {
    pub(super) fn domain(&mut self, vm: VmId) -> Result<&mut Domain, Refusal> {
        self.domains.get_mut(&vm).ok_or_else(|| Refusal::not_found("vm", &vm.to_string()))
    }

    pub(super) fn report(&self, domain: &Domain) -> VmReport {
        let Domain { definition, role, run, .. } = domain;
        let disks = definition.disks.iter().filter(|_| *role != VmRole::Replica);
        let mut images: Vec<Image> = disks.map(|(target, path)| images::image(target, path.clone())).collect();
        let has_machine_disk = matches!(role, VmRole::Primary | VmRole::FailedOver);
        if has_machine_disk {
            images.insert(0, definition.machine_disk(&self.vm_path()));
        }
        let bytes = |image: &Image| if self.sees(&image.path) { image.bytes } else { 0 };
        let disks = images.iter().map(|image| DiskSpec { target: image.target.clone(), bytes: bytes(image) }).collect();
        let missing: Vec<Image> = images.extract_if(.., |image| !self.sees(&image.path)).collect();
        let fault =
            missing.first().map(|image| refused("image_unusable", format!("{} is missing", image.path.display())));
        let paths = images.iter().map(|image| (image.target.clone(), image.path.display().to_string()));
        let launch = if has_machine_disk { launching::launch(paths) } else { Launch::default() };
        let vm =
            VmSpec { id: definition.id, name: definition.name.parse().unwrap(), disks, adapters: Vec::new(), launch };
        let state = if domain.is_running { VmState::Running } else { VmState::Stopped };
        VmReport { vm, role: *role, state, run: *run, stopped_only: false, images, fault }
    }

    /// Returns the newest saved definition of each VM that has left this host, unless the VM is a primary here again.
    fn set_aside(&self) -> Vec<Definition> {
        let any = retired::definition_file(&self.vm_path(), VmId(uuid::Uuid::nil()), FailoverId(0));
        let files = fs::read_dir(folder_of(&any)).into_iter().flatten().flatten();
        let mut files: Vec<PathBuf> = files.map(|file| file.path()).collect();
        files.sort_by_cached_key(|file| file.metadata().unwrap().modified().unwrap());
        let definitions = files.iter().map(|file| Definition::from_xml(&fs::read_to_string(file).unwrap()).unwrap());
        let mut newest: BTreeMap<VmId, Definition> = definitions.map(|one| (one.id, one)).collect();
        newest.retain(|vm, _| self.domains.get(vm).is_none_or(|domain| domain.role != VmRole::Primary));
        newest.into_values().collect()
    }

    fn uses(&self) -> Result<Vec<FileUse>, Refusal> {
        let mut uses = Vec::new();
        let mut add = |definition: &Definition, by: fn(VmId, String) -> User| {
            for path in definition.disks.values().filter(|path| self.sees(path)) {
                uses.extend(FileUse::of_image(path, &by(definition.id, definition.name.clone()))?);
            }
            Ok::<(), Refusal>(())
        };
        self.domains.values().try_for_each(|domain| add(&domain.definition, User::Vm))?;
        self.set_aside().iter().try_for_each(|definition| add(definition, User::SetAside))?;
        Ok(uses)
    }
}

/// Builds the definition for a failover or test from the recovery point's, using the run's images and the VM's own.
fn derive(vm: &VmSpec, run: &Startup, terms: &Terms) -> Result<(Definition, PathBuf), Refusal> {
    let (machine, disks): (Vec<_>, Vec<_>) = run.images.iter().partition(|image| image.target.as_str() == MACHINE_DISK);
    let missing = || refused("no_description", "the recovery point does not describe the VM");
    let machine = &machine.first().ok_or_else(missing)?.path;
    let of_point = Definition::from_machine_disk(machine).ok_or_else(missing)?;
    let mut own = terms.retired.as_deref().and_then(Definition::from_xml).map(|own| own.disks).unwrap_or_default();
    own.retain(|target, _| terms.own_disks.iter().any(|one| one.as_str() == target));
    own.extend(disks.iter().map(|image| (image.target.to_string(), image.path.clone())));
    let definition = Definition { id: vm.id, name: vm.name.to_string(), disks: own, ..of_point };
    Ok((definition, folder_of(machine).to_owned()))
}

impl Service {
    pub(super) fn reach(&self) -> Result<MutexGuard<'_, Hypervisors>, Refusal> {
        let all = self.hypervisors.lock();
        let host = &all.hosts[self.host];
        if host.is_on && !host.is_service_down && host.agent_life == self.agent_life {
            return Ok(all);
        }
        Err(Refusal::new(Class::Unreachable, "vm_service_unreachable", "the VM service does not answer"))
    }

    async fn until_off(&self, vm: VmId) -> Result<(), Refusal> {
        let run = self.with(|host| Ok(Some(host.domain(vm)?).filter(|one| one.is_running).map(|one| one.run)))?;
        self.reach()?.ask_to_shut_down(self.host, vm);
        while self.with(|host| Ok(Some(host.domain(vm)?.run) == run))? {
            sleep(10 * CALL).await;
        }
        Ok(())
    }

    pub(super) fn with<T>(&self, work: impl FnOnce(&mut Host) -> Result<T, Refusal>) -> Result<T, Refusal> {
        work(&mut self.reach()?.hosts[self.host])
    }
}

#[async_trait]
impl VmService for Service {
    async fn probe(&self) -> Result<(), Refusal> {
        self.reach().map(drop)
    }

    async fn abilities(&self) -> Result<Abilities, Refusal> {
        let mut abilities = Abilities::reading_by_instants(false);
        abilities.defines_vms = true;
        Ok(abilities)
    }

    fn boot_id(&self) -> String {
        self.hypervisors.lock().hosts[self.host].boots.to_string()
    }

    fn uptime(&self) -> Duration {
        let all = self.hypervisors.lock();
        all.hosts[self.host].uptime(all.begun)
    }

    async fn take_run_events(&self) -> Option<Vec<RunEvent>> {
        let events = std::mem::take(&mut self.reach().ok()?.hosts[self.host].run_events);
        let to_event = |(vm, is_start, boot, uptime, at): (VmId, bool, u64, _, tokio::time::Instant)| {
            let wall = UnixMillis(self.clock.wall().0.saturating_sub(at.elapsed().as_millis() as u64));
            let kind = if is_start { RunEventKind::Started } else { RunEventKind::Stopped };
            RunEvent { vm, kind, at: HostTime { boot_id: boot.to_string(), uptime, wall } }
        };
        Some(events.into_iter().map(to_event).collect())
    }

    async fn list(&self) -> Result<Vec<VmReport>, Refusal> {
        self.with(|host| {
            if host.awaits_vm_list {
                return Err(Refusal::new(Class::Unreachable, "libvirt_silent", "libvirt has not listed its VMs yet"));
            }
            Ok(host.domains.values().map(|domain| host.report(domain)).collect())
        })
    }

    async fn is_running(&self, vm: VmId) -> Result<bool, Refusal> {
        Ok(self.reach()?.running(vm).contains(&self.host))
    }

    async fn apply_settings(&self, _: &SettingsView) -> Result<(), Refusal> {
        self.probe().await
    }

    async fn register(&self, registration: &Registration) -> Result<(), Refusal> {
        self.register_with(registration, &Terms::default()).await
    }

    async fn register_with(&self, Registration { vm, run, .. }: &Registration, terms: &Terms) -> Result<(), Refusal> {
        sleep(CALL).await;
        let mut all = self.reach()?;
        let number = all.next_number();
        let domain = match run {
            None => {
                let definition =
                    Definition { id: vm.id, name: vm.name.to_string(), disks: [].into(), autostart: false };
                Domain::new(definition, VmRole::Replica, number)
            }
            Some(run) => {
                let (definition, folder) = derive(vm, run, terms)?;
                let role = if run.test { VmRole::Test } else { VmRole::FailedOver };
                Domain { run_folder: Some(folder), ..Domain::new(definition, role, number) }
            }
        };
        match all.hosts[self.host].domains.get(&vm.id) {
            Some(found) if found.role == VmRole::Primary => {
                Err(refused("vm_exists", "the VM is a primary on this host"))
            }
            Some(found) if (found.role, &found.run_folder) == (domain.role, &domain.run_folder) => Ok(()),
            Some(found) if found.is_running => Err(refused("vm_runs", "the VM runs")),
            _ => {
                all.hosts[self.host].domains.insert(vm.id, domain);
                Ok(())
            }
        }
    }

    async fn unregister(&self, vm: VmId) -> Result<(), Refusal> {
        sleep(CALL).await;
        let mut all = self.reach()?;
        if all.hosts[self.host].domains.get(&vm).is_some_and(|domain| domain.role != VmRole::Primary) {
            all.switch_off(self.host, vm, Stopper::Landfall);
            all.hosts[self.host].domains.remove(&vm);
        }
        Ok(())
    }

    async fn start(&self, vm: VmId) -> Result<(), Refusal> {
        sleep(START).await;
        let mut all = self.reach()?;
        let host = &mut all.hosts[self.host];
        let is_locked = host.locked.contains(&vm);
        match host.domain(vm)? {
            Domain { role: VmRole::Replica, .. } => Err(refused("vm_is_replica", "the VM is a replica on this host")),
            Domain { is_running: true, .. } => Ok(()),
            _ if is_locked => {
                Err(refused("vm_locked", "the VM is locked on this host").remedy("see `landfall failover status`"))
            }
            _ => all.start_for_landfall(self.host, vm).map_err(|why| failed("libvirt", why)),
        }
    }

    async fn stop(&self, vm: VmId) -> Result<(), Refusal> {
        sleep(CALL).await;
        match self.with(|host| Ok(host.domain(vm)?.role))? {
            VmRole::Primary | VmRole::FailedOver => self.until_off(vm).await,
            VmRole::Test | VmRole::Replica => {
                self.reach().map(|mut all| all.switch_off(self.host, vm, Stopper::Landfall))
            }
        }
    }

    async fn shut_down(&self, vm: VmId) -> Result<(), Refusal> {
        self.with(|host| {
            let starts_again = host.domain(vm)?.is_running && host.locked.contains(&vm);
            host.stopped_for_lock.extend(starts_again.then_some(vm));
            Ok(())
        })?;
        self.until_off(vm).await
    }

    async fn lock(&self, vm: VmId, locked: bool) -> Result<(), Refusal> {
        sleep(CALL).await;
        let starts_again = self.with(|host| {
            if host.fails_locks {
                return Err(failed("libvirt", "no space left on device".to_owned()));
            }
            _ = if locked { host.locked.insert(vm) } else { host.locked.remove(&vm) };
            let is_own = host.domains.get(&vm).is_some_and(|domain| domain.role == VmRole::Primary);
            let has_migrated = host.domains.get(&vm).is_some_and(|domain| domain.has_migrated);
            Ok(!locked && host.stopped_for_lock.remove(&vm) && is_own && !has_migrated)
        })?;
        if starts_again {
            // The service completes the start even if its agent dies.
            let started = self.reach()?.start(self.host, vm);
            started.or_else(|why| {
                if self.reach()?.hosts[self.host].runs(vm) { Ok(()) } else { Err(failed("libvirt", why)) }
            })?;
        }
        Ok(())
    }

    async fn adopt(&self, vm: VmId) -> Result<(), Refusal> {
        sleep(CALL).await;
        self.with(|host| match host.domain(vm)? {
            Domain { role: VmRole::Replica | VmRole::Test, .. } => {
                Err(refused("not_failed_over", "it has no failover"))
            }
            domain => {
                (domain.role, domain.run_folder) = (VmRole::Primary, None);
                Ok(())
            }
        })?;
        self.reach().map(|mut all| all.adopted(self.host, vm))
    }

    async fn retire(&self, vm: VmId, id: FailoverId) -> Result<(), Refusal> {
        sleep(CALL).await;
        let date = UNIX_EPOCH + Duration::from_millis(WALL_START.0) + self.reach()?.now();
        self.with(|host| {
            let Some(domain) = host.domains.get(&vm).filter(|domain| domain.role == VmRole::Primary) else {
                return Ok(());
            };
            if domain.is_running {
                return Err(refused("vm_runs", "the VM runs"));
            }
            let file = retired::definition_file(&host.vm_path(), vm, id);
            fs::create_dir_all(folder_of(&file)).and_then(|()| fs::write(&file, domain.definition.xml())).unwrap();
            File::open(&file).unwrap().set_modified(date).unwrap();
            host.stopped_for_lock.remove(&vm);
            host.domains.remove(&vm);
            Ok(())
        })
    }

    async fn freeze(&self, vm: VmId, hold: Duration) -> Result<Frozen, Refusal> {
        self.await_turn(vm).await?;
        if self.with(|host| Ok(host.runs(vm)))? {
            return Err(refused("vm_runs", "the VM runs: its images cannot be read as files"));
        }
        self.hold(vm, hold)
    }

    async fn instant(&self, vm: VmId, hold: Duration, asked: &Asked) -> Result<Instant, Refusal> {
        self.reach()?.read_whole.extend(asked.since.is_none().then_some(vm));
        self.await_turn(vm).await?;
        let mut instant = Instant::from(self.hold(vm, hold)?);
        self.with(|host| {
            let domain = host.domain(vm)?.clone();
            instant.originals = host.report(&domain).images;
            instant.has_migrated = host.domain(vm)?.has_migrated;
            instant.may_be_outdated = !host.runs(vm) && !host.shares_storage && !host.stopped_for_lock.contains(&vm);
            Ok(instant)
        })
    }

    async fn thaw(&self, freeze: FreezeId) -> Result<Thawed, Refusal> {
        sleep(CALL).await;
        let now = self.reach()?.now();
        self.with(|host| {
            let held = host.end_instant(freeze.0).filter(|held| held.until > now);
            let held = held.is_some_and(|held| host.domains.get(&held.vm).is_some_and(|domain| domain.run == held.run));
            Ok(Thawed { held, stood_still_micros: 0 })
        })
    }

    async fn thaw_all(&self) {
        _ = self.with(|host| {
            host.instants
                .keys()
                .copied()
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|number| _ = host.end_instant(number));
            Ok(())
        });
    }

    async fn admit(&self, vm: VmId, _: &Candidate) -> Result<Verdict, Refusal> {
        let mut all = self.reach()?;
        let mut verdict = Verdict::of_check(all.try_out(self.host, vm))?;
        verdict.notes.extend(all.notes(self.host).into_iter().filter(|note| note.vm == vm));
        Ok(verdict)
    }

    async fn notes(&self) -> Result<Vec<Note>, Refusal> {
        let mut notes = self.reach()?.notes(self.host);
        for vm in self.with(|host| Ok(Vec::from_iter(host.domains.keys().copied())))? {
            notes.extend(self.obstacles(vm).await?.into_iter().filter(|note| note.code == "vm_saved"));
        }
        Ok(notes)
    }

    async fn resources(&self) -> Result<Resources, Refusal> {
        Ok(self.reach()?.resources(self.host))
    }

    /// A guest has one file for each of its writes.
    async fn files(&self, asked: &FilesQuestion) -> Result<FoundFiles, Refusal> {
        let writes = asked.disks.iter().flat_map(|disk| images::read(disk).unwrap());
        Ok(FoundFiles { lines: writes.map(|write| format!("write-{write}.txt")).collect(), left_out: 0, written: None })
    }

    async fn obstacles(&self, vm: VmId) -> Result<Vec<Note>, Refusal> {
        let is = |so: fn(&Domain) -> bool| self.with(|host| Ok(host.domains.get(&vm).is_some_and(so)));
        let note = |code: &str, message: &str| Note {
            vm,
            code: code.to_owned(),
            message: message.to_owned(),
            remedy: format!("run `virsh start {vm}`"),
        };
        let saved = is(|domain| domain.saved_with.is_some())?.then(|| note("vm_saved", "the VM is saved"));
        let migrated =
            is(|domain| domain.has_migrated)?.then(|| note(landfall_vm::service::MIGRATED_AWAY, "the VM has migrated"));
        Ok(saved.into_iter().chain(migrated).collect())
    }

    async fn reserve_images(&self, vm: VmId, Reservation { images, terms }: &Reservation) -> Result<(), Refusal> {
        sleep(CALL).await;
        let are_old = !images.is_empty() && !terms.for_other_node && !terms.in_place;
        if are_old && (terms.retired.is_none() || !terms.left_from_here) {
            return Err(refused("not_retired", "this host does not have the definition with which the VM left"));
        }
        self.with(|host| {
            let is_other = |by: &User| matches!(by, User::Vm(id, _) if *id != vm);
            images.iter().try_for_each(|image| evidence::refuse_used(&image.path, &host.uses(), is_other))?;
            host.reserved.insert(vm, images.iter().map(|image| image.path.clone()).collect());
            host.reserved.retain(|_, paths| !paths.is_empty());
            Ok(())
        })
    }

    async fn replace_image(&self, vm: VmId, image: &Image) -> Result<(), Refusal> {
        sleep(CALL).await;
        self.with(|host| {
            host.domain(vm)
                .map(|domain| _ = domain.definition.disks.insert(image.target.to_string(), image.path.clone()))
        })
    }

    async fn bars(&self) -> Result<Bars, Refusal> {
        self.with(|host| {
            let mut bars = Bars::default();
            bars.locked.extend(&host.locked);
            bars.reserved.extend(host.reserved.keys());
            Ok(bars)
        })
    }

    async fn file_uses(&self) -> Result<Vec<FileUse>, Refusal> {
        let uses = self.with(|host| {
            if host.fails_file_searches {
                return Err(Refusal::new(Class::Unreachable, "libvirt_silent", "libvirt does not answer"));
            }
            host.has_held_file_search |= host.holds_file_searches;
            host.uses()
        })?;
        while self.with(|host| Ok(host.holds_file_searches))? {
            sleep(CALL).await;
        }
        Ok(uses)
    }

    async fn image_folder(&self) -> Result<Option<PathBuf>, Refusal> {
        self.with(|host| Ok(Some(host.images.clone())))
    }

    async fn storage(&self) -> Result<Vec<StorageReport>, Refusal> {
        let path = self.with(|host| Ok(host.storage()))?;
        Ok(vec![StorageReport { name: "default".parse()?, free_bytes: free_bytes(&path)?, path, fault: None }])
    }
}
