//! Periodically reconciles the catalog of VMs with the directories under `vm_service.path`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use tokio::task::{JoinSet, spawn_blocking};

use super::folders::VmFolder;
use super::ledger::{DesiredState, Entry};
use super::process_group::{TERM_GRACE_PERIOD, VmProcesses};
use super::vm::{HostSnapshot, Vm};
use super::vm_core::VmCore;
use super::vm_file::{VM_FILE, VmFile};
use super::{Inner, access_error, folders};
use crate::codes;
use crate::foreign_writers::{self, FileId};
use crate::processes::Processes;
use crate::vm_path::folder_visibility;
use crate::vm_path::folder_visibility::MissingReason;

/// How long a scan waits for image checks. Slower checks continue in the background.
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of scans between searches for external writers, unless a VM is about to start. A search is expensive,
/// because it reads the file descriptors of every process.
const SCANS_PER_WRITER_SEARCH: u64 = 5;

/// Scans the VM directories, with a pause after each scan so that slow scans do not run back to back.
pub(super) async fn scan_forever(inner: Arc<Inner>) {
    let mut last_logged = None;
    loop {
        let refusal = inner.scan().await.err();
        // Log each error once, not on every scan.
        match &refusal {
            Some(refusal) if last_logged.as_ref() != Some(refusal) => {
                tracing::error!(err = %refusal, "cannot read the VM directories");
            }
            None if last_logged.is_some() => tracing::info!("the VM directories are readable again"),
            _ => {}
        }
        last_logged.clone_from(&refusal);
        *inner.last_scan.lock() = (inner.options.clock.now(), refusal);
        tokio::time::sleep(inner.options.scan_every).await;
    }
}

impl Inner {
    /// Updates the catalog from the VM directories, then checks every VM.
    pub(super) async fn scan(self: &Arc<Self>) -> Result<(), Refusal> {
        self.scans.run(self.scan_now()).await
    }

    async fn scan_now(self: &Arc<Self>) -> Result<(), Refusal> {
        let number = self.scan_count.load(Ordering::Relaxed);
        let inner = self.clone();
        let refresh_result = super::blocking(move || inner.refresh_catalog()).await;
        let (removed_vms, scan_error) = match refresh_result {
            Ok(vms) => (vms, None),
            // The first scan has no earlier state to fall back on.
            Err(refusal) if number == 0 => return Err(refusal),
            Err(refusal) => (Vec::new(), Some(refusal)),
        };
        if let Some(refusal) = &scan_error {
            self.vms()
                .iter()
                .filter_map(|vm| vm.core.try_lock())
                .for_each(|mut core| core.mark_hidden(refusal.clone()));
        }
        for (folder, vm) in removed_vms {
            self.spawn_removal(folder, vm);
        }
        if number == 0 {
            self.recover_orphans().await;
        }
        self.scan_count.store(number + 1, Ordering::Relaxed);
        let inner = self.clone();
        let snapshot = super::blocking(move || inner.read_host_snapshot(number)).await?;
        let snapshot = Arc::new(snapshot);
        let mut checks = JoinSet::new();
        for vm in self.vms().into_iter().filter(|vm| !vm.is_removing.load(Ordering::Acquire)) {
            let (inner, snapshot) = (self.clone(), snapshot.clone());
            // Do not use `JoinSet::spawn_blocking`: slow checks must continue after the set is dropped.
            checks.spawn(async move { spawn_blocking(move || vm.check(&inner, &snapshot)).await });
        }
        _ = tokio::time::timeout(CHECK_TIMEOUT, async { while checks.join_next().await.is_some() {} }).await;
        scan_error.map_or(Ok(()), Err)
    }

    /// Updates the catalog from the VM directories, and returns the VMs whose directories were removed. Fails if
    /// `vm_service.path` is unreadable or hidden by a mount.
    fn refresh_catalog(&self) -> Result<Vec<(PathBuf, Arc<Vm>)>, Refusal> {
        self.root.check_unchanged()?;
        let known_folders = self.catalog.lock().keys().cloned().collect();
        let vm_folders = folders::read_all(&self.options.path, &known_folders, &self.parse_cache)?;
        // A mount may have hidden `vm_service.path` while the directories were being read.
        self.root.check_unchanged()?;
        let removed_vms = self.reconcile(vm_folders);
        self.root.check_unchanged()?;
        Ok(removed_vms)
    }

    /// Adds the replica that was just written to `folder` to the catalog, without a full scan. Returns false if a scan
    /// is needed, for example because the directory's VM still has processes. The caller must pause scans.
    pub(super) fn add_replica(&self, folder: &Path) -> bool {
        let Some(vm_folder) =
            folders::read_folder(folder, &self.parse_cache).filter(|vm_folder| vm_folder.error.is_none())
        else {
            return false;
        };
        let existing_vm = self.catalog.lock().get(folder).cloned();
        let vm = match existing_vm {
            Some(vm) => {
                let idle_core =
                    vm.core.try_lock().filter(|core| vm_folder.file.id == Some(core.id) && core.processes.is_none());
                let (Some(mut core), false) = (idle_core, vm.is_removing.load(Ordering::Acquire)) else { return false };
                update_definition(&mut core, vm_folder);
                drop(core);
                vm
            }
            None => {
                let id = self.resolve_vm_id(folder, &vm_folder.file);
                let vm = Vm::from_folder(self, id, folder, vm_folder);
                self.catalog.lock().insert(folder.to_owned(), vm.clone());
                vm
            }
        };
        self.mark_duplicates(&BTreeMap::new(), |id| id == vm.id);
        if vm.core.try_lock().is_none_or(|core| core.processes.is_some()) {
            return false;
        }
        vm.check(self, &HostSnapshot::default());
        true
    }

    /// Returns all VMs, including those whose directory is gone but whose processes have not yet exited.
    pub(super) fn vms(&self) -> Vec<Arc<Vm>> {
        self.catalog.lock().values().cloned().collect()
    }

    fn read_host_snapshot(&self, scan_number: u64) -> Result<HostSnapshot, Refusal> {
        let processes = Processes::read().map_err(|error| access_error("/proc", &error))?;
        let lockers = foreign_writers::find_lockers(&processes);
        let vms = self.vms();
        let is_any_starting = vms.iter().any(|vm| {
            vm.core.try_lock().is_some_and(|core| core.desired == DesiredState::Start && core.can_autostart())
        });
        let writers = if is_any_starting || scan_number.is_multiple_of(SCANS_PER_WRITER_SEARCH) {
            let files: BTreeSet<FileId> = vms.iter().flat_map(|vm| vm.image_files()).collect();
            let writers = foreign_writers::find_writers(&files);
            self.writers.lock().clone_from(&writers);
            writers
        } else {
            self.writers.lock().clone()
        };
        Ok(HostSnapshot { processes, writers, lockers })
    }

    /// Updates the catalog from `folders`. Returns the VMs whose directories are gone.
    fn reconcile(&self, mut folders: BTreeMap<PathBuf, VmFolder>) -> Vec<(PathBuf, Arc<Vm>)> {
        let catalog = self.catalog.lock().clone();
        let mut removed_vms: BTreeMap<PathBuf, Arc<Vm>> = BTreeMap::new();
        for (folder, vm) in &catalog {
            if vm.is_removing.load(Ordering::Acquire) {
                // Ignore a directory that has reappeared until its old processes have exited.
                folders.remove(folder);
                continue;
            }
            let Some(mut core) = vm.core.try_lock() else {
                folders.remove(folder);
                continue;
            };
            match folders.remove(folder) {
                Some(on_disk) if core.is_hidden_by(&on_disk) => {
                    core.mark_hidden(folder_visibility::hidden_vm_error(folder, folder_visibility::REPLACED_REASON))
                }
                Some(on_disk) if on_disk.file.id.is_none_or(|id| id == core.id) => {
                    update_definition(&mut core, on_disk)
                }
                // The directory now defines another VM, which is added once the old VM is removed.
                Some(_) => _ = removed_vms.insert(folder.clone(), vm.clone()),
                None => match folder_visibility::classify_missing(folder, core.folder_id) {
                    MissingReason::Hidden(why) => core.mark_hidden(folder_visibility::hidden_vm_error(folder, &why)),
                    MissingReason::Emptied if core.processes.is_some() => {
                        (core.file_error, core.is_hidden) = (Some(missing_file_error(folder)), false);
                    }
                    MissingReason::Emptied | MissingReason::Removed => {
                        _ = removed_vms.insert(folder.clone(), vm.clone())
                    }
                },
            }
        }
        self.follow_renames(&mut folders, &mut removed_vms);
        for (folder, on_disk) in folders {
            let id = self.resolve_vm_id(&folder, &on_disk.file);
            let vm = Vm::from_folder(self, id, &folder, on_disk);
            self.catalog.lock().insert(folder, vm);
        }
        self.mark_duplicates(&removed_vms, |_| true);
        removed_vms.into_iter().collect()
    }

    /// Detects renamed VM directories, so that their VMs keep running.
    fn follow_renames(&self, folders: &mut BTreeMap<PathBuf, VmFolder>, removed_vms: &mut BTreeMap<PathBuf, Arc<Vm>>) {
        let old_names: Vec<PathBuf> = removed_vms.keys().cloned().collect();
        for old_path in old_names {
            let Some(vm) = removed_vms.get(&old_path).cloned() else { continue };
            let Some(mut core) = vm.core.try_lock() else { continue };
            let mut matching = folders.iter().filter(|(_, on_disk)| on_disk.file.id == Some(core.id));
            let (Some((new_path, _)), None) = (matching.next(), matching.next()) else { continue };
            if old_path.exists() {
                continue;
            }
            let new_path = new_path.clone();
            if let Some(on_disk) = folders.remove(&new_path) {
                tracing::info!(
                    vm = %core.id, from = %old_path.display(), to = %new_path.display(), "VM directory renamed"
                );
                core.folder.clone_from(&new_path);
                update_definition(&mut core, on_disk);
                if let Some(mut entry) = self.ledger.get(core.id) {
                    entry.folder.clone_from(&new_path);
                    if let Err(refusal) = self.ledger.set(core.id, Some(entry)) {
                        tracing::warn!(vm = %core.id, err = %refusal, "cannot write .landfall/vms.json under vm_service.path");
                    }
                }
                drop(core);
                removed_vms.remove(&old_path);
                let mut catalog = self.catalog.lock();
                catalog.remove(&old_path);
                catalog.insert(new_path, vm);
            }
        }
    }

    /// Returns the VM's ID from `vm.toml` or from the ledger, or else derives an ID from the directory's path.
    fn resolve_vm_id(&self, folder: &Path, file: &VmFile) -> VmId {
        let id_from_ledger =
            || self.ledger.entries().into_iter().find(|(_, entry)| entry.folder == folder).map(|(id, _)| id);
        file.id.or_else(id_from_ledger).unwrap_or_else(|| {
            let hash =
                blake3::derive_key("landfall vm folder without a readable uuid", folder.as_os_str().as_encoded_bytes());
            let mut bytes = [0; 16];
            bytes.copy_from_slice(&hash[..16]);
            VmId(uuid::Builder::from_custom_bytes(bytes).into_uuid())
        })
    }

    /// Flags VMs that share their ID with another directory. Considers only IDs for which `should_check` returns true.
    fn mark_duplicates(&self, removed_vms: &BTreeMap<PathBuf, Arc<Vm>>, should_check: impl Fn(VmId) -> bool) {
        let mut by_id: BTreeMap<VmId, Vec<(PathBuf, Arc<Vm>)>> = BTreeMap::new();
        for (folder, vm) in self.catalog.lock().iter().filter(|(_, vm)| should_check(vm.id)) {
            if !removed_vms.contains_key(folder) && !vm.is_removing.load(Ordering::Acquire) {
                by_id.entry(vm.id).or_default().push((folder.clone(), vm.clone()));
            }
        }
        for duplicates in by_id.values() {
            for (folder, vm) in duplicates {
                let other = duplicates.iter().map(|(other, _)| other).find(|other| *other != folder);
                if let Some(mut core) = vm.core.try_lock() {
                    core.duplicate = other.cloned();
                }
            }
        }
    }

    /// Terminates a VM whose directory is gone, in the background, and then removes the VM from the catalog.
    fn spawn_removal(self: &Arc<Self>, folder: PathBuf, vm: Arc<Vm>) {
        vm.is_removing.store(true, Ordering::Release);
        let inner = self.clone();
        spawn_blocking(move || match vm.stop_and_forget(&inner) {
            Ok(()) => _ = inner.catalog.lock().remove(&folder),
            Err(refusal) => {
                tracing::error!(folder = %folder.display(), err = %refusal, "the VM's directory is missing, but the VM could not be stopped");
                vm.is_removing.store(false, Ordering::Release);
            }
        });
    }

    /// Handles VMs that are in the ledger but were not found by the first scan. Stops those whose directories were
    /// removed while the service was down, and adopts the others that are running.
    async fn recover_orphans(self: &Arc<Self>) {
        let inner = self.clone();
        let recovery = super::blocking(move || {
            let listed_ids: BTreeSet<VmId> = inner.vms().iter().map(|vm| vm.id).collect();
            for (id, entry) in inner.ledger.entries().into_iter().filter(|(id, _)| !listed_ids.contains(id)) {
                if let Err(refusal) = inner.recover_orphan(id, &entry) {
                    tracing::error!(vm = %id, err = %refusal, "a VM whose directory is missing may still be running");
                }
            }
            Ok(())
        });
        drop(recovery.await);
    }

    /// Stops, forgets or adopts a VM that is in the ledger but was not found by the scan.
    fn recover_orphan(&self, id: VmId, entry: &Entry) -> Result<(), Refusal> {
        // `vm_service.path` may have been renamed, so use only the last component of the recorded path.
        let folder = self.options.path.join(entry.folder.file_name().unwrap_or_default());
        let processes = Processes::read().map_err(|error| access_error("/proc", &error))?;
        let group = entry.token.as_ref().and_then(|token| VmProcesses::adopt(entry.session, token, &processes));
        let fault = match (folder_visibility::classify_missing(&folder, None), &group) {
            (MissingReason::Removed, Some(_)) | (MissingReason::Removed | MissingReason::Emptied, None) => None,
            (MissingReason::Emptied, Some(_)) => Some(missing_file_error(&folder)),
            (MissingReason::Hidden(why), _) => Some(folder_visibility::hidden_vm_error(&folder, &why)),
        };
        let Some(fault) = fault else {
            if let Some(mut group) = group {
                tracing::warn!(vm = %id, folder = %entry.folder.display(), "stopping a VM whose directory was removed");
                group.terminate(&*self.options.clock, TERM_GRACE_PERIOD)?;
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
        let placeholder = VmFolder { file: VmFile::empty(), error: Some(fault), folder_id: None };
        let vm = Vm::from_folder(self, id, &folder, placeholder);
        self.catalog.lock().insert(folder, vm);
        Ok(())
    }
}

/// Applies a reread `vm.toml`. If the file is invalid, the last valid definition stays in effect.
fn update_definition(core: &mut VmCore, vm_folder: VmFolder) {
    if vm_folder.error.is_none() {
        core.file = vm_folder.file;
    }
    core.file_error = vm_folder.error;
    (core.folder_id, core.is_hidden) = (vm_folder.folder_id, false);
}

fn missing_file_error(folder: &Path) -> Refusal {
    let message = format!("{} is missing, but the VM that it defines is still running", folder.join(VM_FILE).display());
    Refusal::new(Class::Failed, codes::FILE_MISSING, message)
        .field(VM_FILE)
        .remedy("restore the file, or move the directory away to stop the VM")
}
