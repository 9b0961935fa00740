//! Periodically reconciles the catalog of VMs with the directories under `vm_service.path`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use tokio::task::{JoinSet, spawn_blocking};

use super::folders::Found;
use super::group::{END_GRACE, Group};
use super::ledger::{DesiredState, Entry};
use super::vm::{MachineView, Vm};
use super::vm_core::Core;
use super::vm_file::{VM_FILE, VmFile};
use super::{Inner, folders, unreadable};
use crate::codes;
use crate::foreign::{self, FileId};
use crate::processes::Processes;
use crate::vm_path::sight;
use crate::vm_path::sight::Fate;

/// How long a scan waits for image checks. Slower checks continue in the background.
const CHECK_WAIT: Duration = Duration::from_secs(2);
/// The number of scans between searches for external writers, unless a VM is about to start. A search is expensive,
/// because it reads the file descriptors of every process.
const WRITERS_EVERY: u64 = 5;

impl Inner {
    /// Updates the catalog from the VM directories, then checks every VM.
    pub(super) async fn scan(self: &Arc<Self>) -> Result<(), Refusal> {
        self.scan_unless_past(u64::MAX).await
    }

    /// Scans unless the scan count has meanwhile exceeded `count`, so that the VMs of a large failover share scans.
    pub(super) async fn scan_unless_past(self: &Arc<Self>, count: u64) -> Result<(), Refusal> {
        let mut scans = self.scans.lock().await;
        if *scans > count {
            return Ok(());
        }
        let inner = self.clone();
        let followed = super::blocking(move || inner.follow_folders()).await;
        let (retiring, unseen) = match followed {
            Ok(gone) => (gone, None),
            // The first scan has no earlier state to fall back on.
            Err(refusal) if *scans == 0 => return Err(refusal),
            Err(refusal) => (Vec::new(), Some(refusal)),
        };
        if let Some(refusal) = &unseen {
            self.vms().iter().filter_map(|vm| vm.core.try_lock()).for_each(|mut core| core.hide(refusal.clone()));
        }
        for (folder, vm) in retiring {
            self.retire(folder, vm);
        }
        if *scans == 0 {
            self.find_lost().await;
        }
        let number = *scans;
        *scans += 1;
        let inner = self.clone();
        let view = super::blocking(move || inner.read_machine(number)).await?;
        let view = Arc::new(view);
        let mut checks = JoinSet::new();
        for vm in self.vms().into_iter().filter(|vm| !vm.retiring.load(Ordering::Acquire)) {
            let (inner, view) = (self.clone(), view.clone());
            // Do not use `JoinSet::spawn_blocking`: slow checks must continue after the set is dropped.
            checks.spawn(async move { spawn_blocking(move || vm.check(&inner, &view)).await });
        }
        _ = tokio::time::timeout(CHECK_WAIT, async { while checks.join_next().await.is_some() {} }).await;
        unseen.map_or(Ok(()), Err)
    }

    /// Updates the catalog from the VM directories, and returns the VMs whose directories were removed. Fails if
    /// `vm_service.path` is unreadable or hidden by a mount.
    fn follow_folders(&self) -> Result<Vec<(PathBuf, Arc<Vm>)>, Refusal> {
        self.home.check()?;
        let known = self.catalog.lock().keys().cloned().collect();
        let found = folders::read_all(&self.options.path, &known)?;
        // Something may have been mounted meanwhile.
        self.home.check()?;
        let gone = self.reconcile(found);
        self.home.check()?;
        Ok(gone)
    }

    /// Adds the replica that was just written to `folder` to the catalog, without a full scan. Returns false if a scan
    /// is needed, for example because the directory's VM still has processes. The caller must hold the scan lock.
    pub(super) fn take_in_replica(&self, folder: &Path) -> bool {
        let Some(found) = folders::read(folder).filter(|found| found.fault.is_none()) else { return false };
        let known = self.catalog.lock().get(folder).cloned();
        let vm = match known {
            Some(vm) => {
                let same = vm.core.try_lock().filter(|core| found.file.id == Some(core.id) && core.group.is_none());
                let (Some(mut core), false) = (same, vm.retiring.load(Ordering::Acquire)) else { return false };
                redefine(&mut core, found);
                drop(core);
                vm
            }
            None => {
                let id = self.identity(folder, &found.file);
                let vm = Vm::found(self, id, folder, found);
                self.catalog.lock().insert(folder.to_owned(), vm.clone());
                vm
            }
        };
        self.mark_twins(&BTreeMap::new(), |id| id == vm.id);
        if vm.core.try_lock().is_none_or(|core| core.group.is_some()) {
            return false;
        }
        vm.check(self, &MachineView::default());
        true
    }

    /// Returns all VMs, including those whose directory is gone but whose processes have not yet exited.
    pub(super) fn vms(&self) -> Vec<Arc<Vm>> {
        self.catalog.lock().values().cloned().collect()
    }

    fn read_machine(&self, number: u64) -> Result<MachineView, Refusal> {
        let processes = Processes::read().map_err(|error| unreadable("/proc", &error))?;
        let lockers = foreign::lockers(&processes);
        let vms = self.vms();
        let starting = vms
            .iter()
            .any(|vm| vm.core.try_lock().is_some_and(|core| core.desired == DesiredState::Start && core.may_run()));
        let writers = if starting || number.is_multiple_of(WRITERS_EVERY) {
            let files: BTreeSet<FileId> = vms.iter().flat_map(|vm| vm.files()).collect();
            let writers = foreign::writers(&files);
            self.writers.lock().clone_from(&writers);
            writers
        } else {
            self.writers.lock().clone()
        };
        Ok(MachineView { processes, writers, lockers })
    }

    /// Updates the catalog from `folders`. Returns the VMs whose directories are gone.
    fn reconcile(&self, mut folders: BTreeMap<PathBuf, Found>) -> Vec<(PathBuf, Arc<Vm>)> {
        let catalog = self.catalog.lock().clone();
        let mut gone: BTreeMap<PathBuf, Arc<Vm>> = BTreeMap::new();
        for (folder, vm) in &catalog {
            if vm.retiring.load(Ordering::Acquire) {
                // Ignore a directory that has reappeared until its old processes have exited.
                folders.remove(folder);
                continue;
            }
            let Some(mut core) = vm.core.try_lock() else {
                folders.remove(folder);
                continue;
            };
            match folders.remove(folder) {
                Some(found) if core.is_covered_by(&found) => core.hide(sight::unseen(folder, sight::ANOTHER)),
                Some(found) if found.file.id.is_none_or(|id| id == core.id) => redefine(&mut core, found),
                // The directory now defines another VM, which is added once the old VM is removed.
                Some(_) => _ = gone.insert(folder.clone(), vm.clone()),
                None => match sight::fate(folder, core.place) {
                    Fate::Hidden(why) => core.hide(sight::unseen(folder, &why)),
                    Fate::Emptied if core.group.is_some() => {
                        (core.file_fault, core.unseen) = (Some(file_missing(folder)), false);
                    }
                    Fate::Emptied | Fate::Removed => _ = gone.insert(folder.clone(), vm.clone()),
                },
            }
        }
        self.follow_renames(&mut folders, &mut gone);
        for (folder, found) in folders {
            let id = self.identity(&folder, &found.file);
            let vm = Vm::found(self, id, &folder, found);
            self.catalog.lock().insert(folder, vm);
        }
        self.mark_twins(&gone, |_| true);
        gone.into_iter().collect()
    }

    /// Detects renamed VM directories, so that their VMs keep running.
    fn follow_renames(&self, folders: &mut BTreeMap<PathBuf, Found>, gone: &mut BTreeMap<PathBuf, Arc<Vm>>) {
        let old_names: Vec<PathBuf> = gone.keys().cloned().collect();
        for old in old_names {
            let Some(vm) = gone.get(&old).cloned() else { continue };
            let Some(mut core) = vm.core.try_lock() else { continue };
            let mut same = folders.iter().filter(|(_, found)| found.file.id == Some(core.id));
            let (Some((new, _)), None) = (same.next(), same.next()) else { continue };
            if old.exists() {
                continue;
            }
            let new = new.clone();
            if let Some(found) = folders.remove(&new) {
                tracing::info!(vm = %core.id, from = %old.display(), to = %new.display(), "VM directory renamed");
                core.folder.clone_from(&new);
                redefine(&mut core, found);
                if let Some(mut entry) = self.ledger.get(core.id) {
                    entry.folder.clone_from(&new);
                    if let Err(refusal) = self.ledger.set(core.id, Some(entry)) {
                        tracing::warn!(vm = %core.id, err = %refusal, "cannot write .landfall/vms.json under vm_service.path");
                    }
                }
                drop(core);
                gone.remove(&old);
                let mut catalog = self.catalog.lock();
                catalog.remove(&old);
                catalog.insert(new, vm);
            }
        }
    }

    /// Returns the VM's ID from `vm.toml` or from the ledger, or else derives an ID from the directory's path.
    fn identity(&self, folder: &Path, file: &VmFile) -> VmId {
        let remembered = || self.ledger.all().into_iter().find(|(_, entry)| entry.folder == folder).map(|(id, _)| id);
        file.id.or_else(remembered).unwrap_or_else(|| {
            let hash =
                blake3::derive_key("landfall vm folder without a readable uuid", folder.as_os_str().as_encoded_bytes());
            let mut bytes = [0; 16];
            bytes.copy_from_slice(&hash[..16]);
            VmId(uuid::Builder::from_custom_bytes(bytes).into_uuid())
        })
    }

    /// Flags VMs that share their ID with another directory. Considers only IDs for which `should_check` returns true.
    fn mark_twins(&self, gone: &BTreeMap<PathBuf, Arc<Vm>>, due: impl Fn(VmId) -> bool) {
        let mut by_id: BTreeMap<VmId, Vec<(PathBuf, Arc<Vm>)>> = BTreeMap::new();
        for (folder, vm) in self.catalog.lock().iter().filter(|(_, vm)| due(vm.id)) {
            if !gone.contains_key(folder) && !vm.retiring.load(Ordering::Acquire) {
                by_id.entry(vm.id).or_default().push((folder.clone(), vm.clone()));
            }
        }
        for same in by_id.values() {
            for (folder, vm) in same {
                let other = same.iter().map(|(other, _)| other).find(|other| *other != folder);
                if let Some(mut core) = vm.core.try_lock() {
                    core.twin = other.cloned();
                }
            }
        }
    }

    /// Terminates a VM whose directory is gone, in the background, and then removes the VM from the catalog.
    fn retire(self: &Arc<Self>, folder: PathBuf, vm: Arc<Vm>) {
        vm.retiring.store(true, Ordering::Release);
        let inner = self.clone();
        spawn_blocking(move || match vm.retire(&inner) {
            Ok(()) => _ = inner.catalog.lock().remove(&folder),
            Err(refusal) => {
                tracing::error!(folder = %folder.display(), err = %refusal, "the VM's directory is missing, but the VM could not be stopped");
                vm.retiring.store(false, Ordering::Release);
            }
        });
    }

    /// Handles VMs that are in the ledger but were not found by the first scan. Stops those whose directories were
    /// removed while the service was down, and adopts the others that are running.
    async fn find_lost(self: &Arc<Self>) {
        let inner = self.clone();
        let judged = super::blocking(move || {
            let here: BTreeSet<VmId> = inner.vms().iter().map(|vm| vm.id).collect();
            for (id, entry) in inner.ledger.all().into_iter().filter(|(id, _)| !here.contains(id)) {
                if let Err(refusal) = inner.judge(id, &entry) {
                    tracing::error!(vm = %id, err = %refusal, "a VM whose directory is missing may still be running");
                }
            }
            Ok(())
        });
        drop(judged.await);
    }

    /// Stops, forgets or adopts a VM that is in the ledger but was not found by the scan.
    fn judge(&self, id: VmId, entry: &Entry) -> Result<(), Refusal> {
        // `vm_service.path` may have been renamed, so use only the last component of the recorded path.
        let folder = self.options.path.join(entry.folder.file_name().unwrap_or_default());
        let processes = Processes::read().map_err(|error| unreadable("/proc", &error))?;
        let group = entry.token.as_ref().and_then(|token| Group::adopt(entry.session, token, &processes));
        let fault = match (sight::fate(&folder, None), &group) {
            (Fate::Removed, Some(_)) | (Fate::Removed | Fate::Emptied, None) => None,
            (Fate::Emptied, Some(_)) => Some(file_missing(&folder)),
            (Fate::Hidden(why), _) => Some(sight::unseen(&folder, &why)),
        };
        let Some(fault) = fault else {
            if let Some(mut group) = group {
                tracing::warn!(vm = %id, folder = %entry.folder.display(), "stopping a VM whose directory was removed");
                group.end(&*self.options.clock, END_GRACE)?;
            }
            return self.ledger.set(id, None);
        };
        if group.is_none() {
            // Keep the VM's desired state until its directory is visible again.
            return Ok(());
        }
        if self.catalog.lock().contains_key(&folder) {
            tracing::warn!(vm = %id, folder = %folder.display(), "a VM is still running, but its directory now defines a different VM");
            return Ok(());
        }
        tracing::warn!(vm = %id, err = %fault, "a VM is running, but its vm.toml is missing");
        let found = Found { file: VmFile::unknown(), fault: Some(fault), place: None };
        let vm = Vm::found(self, id, &folder, found);
        self.catalog.lock().insert(folder, vm);
        Ok(())
    }
}

/// Applies a reread `vm.toml`. If the file is invalid, the last valid definition stays in effect.
fn redefine(core: &mut Core, found: Found) {
    if found.fault.is_none() {
        core.file = found.file;
    }
    core.file_fault = found.fault;
    (core.place, core.unseen) = (found.place, false);
}

fn file_missing(folder: &Path) -> Refusal {
    let message = format!("{} is missing, but the VM that it defines is still running", folder.join(VM_FILE).display());
    Refusal::new(Class::Failed, codes::FILE_MISSING, message)
        .field(VM_FILE)
        .remedy("restore the file, or move the directory away to stop the VM")
}
