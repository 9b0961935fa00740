//! Registers and unregisters replicas, and changes a VM's role after a failover, by updating its `vm.toml`.

use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::model::FailoverId;
use landfall_proto::{Class, Refusal};

use super::vm::Vm;
use super::{Inner, access_error, durable, failback, generated_files, launch, vm_file};
use crate::codes;
use crate::service::{Registration, VmRole};

impl Inner {
    /// Returns the directory in which the replica of `vm` is registered.
    pub(super) fn replica_folder(&self, vm: VmId) -> PathBuf {
        self.options.path.join(vm.to_string())
    }

    /// Writes the `vm.toml` for `registration`. Returns true if the VM is already listed and needs no scan.
    ///
    /// A plain replica's file is replaced atomically, but its directory is not synced, because the agent registers the
    /// replica again after a power failure. The registration of a VM that will run is fully synced.
    pub(super) fn register(&self, registration: &Registration) -> Result<bool, Refusal> {
        self.root.check_unchanged()?;
        let id = registration.vm.id;
        let matching = self.vms().into_iter().filter(|vm| vm.id == id);
        if let Some(primary) = matching.map(|vm| vm.report()).find(|vm| vm.role == VmRole::Primary) {
            let message = format!(
                "cannot register the replica, because a primary VM with the same UUID, {id} ({}), exists on this \
                 host",
                primary.vm.name
            );
            return Err(Refusal::new(Class::Refused, codes::VM_EXISTS, message).field("vm").remedy(
                "find out which of the two VMs is a clone, and give the clone a new uuid in its vm.toml. Do not \
                 delete the VM's directory, which holds its disks",
            ));
        }
        let failed_over = self.vms().into_iter().filter(|vm| vm.id == id && vm.report().role == VmRole::FailedOver);
        let failed_over: Vec<PathBuf> = failed_over.map(|vm| vm.core.lock().folder.clone()).collect();
        failed_over.iter().try_for_each(|folder| failback::undo_registration(folder))?;
        let text = generated_files::render_replica(registration)?;
        let folder = self.replica_folder(id);
        let folder_error = |error: std::io::Error| access_error(&folder.display().to_string(), &error);
        let file = folder.join(vm_file::VM_FILE);
        if registration.run.is_some() {
            durable::create_folder(&folder).map_err(folder_error)?;
            durable::replace(&file, text.as_bytes()).map_err(folder_error)?;
            return Ok(false);
        }
        durable::create_folder_unsynced(&folder).map_err(folder_error)?;
        durable::replace_atomic(&file, text.as_bytes()).map_err(folder_error)?;
        Ok(failed_over.is_empty() && self.add_replica(&folder))
    }

    /// Makes a failed-over VM a primary on this host by rewriting its `vm.toml`.
    pub(super) fn adopt(&self, id: VmId) -> Result<(), Refusal> {
        self.root.check_unchanged()?;
        let failed_over_vm = self.vms().into_iter().find(|vm| vm.id == id);
        let failed_over_vm = failed_over_vm.ok_or_else(|| Refusal::not_found("vm", &id.to_string()))?;
        let core = failed_over_vm.core.lock();
        match core.file.role {
            VmRole::Primary => Ok(()),
            VmRole::FailedOver if failback::restore_vm_file(&core.folder)? => Ok(()),
            VmRole::FailedOver => {
                let text = generated_files::render_primary(id, &core.file)?;
                durable::replace(&core.folder.join(vm_file::VM_FILE), text.as_bytes())
                    .map_err(|error| access_error(&core.folder.display().to_string(), &error))
            }
            VmRole::Replica | VmRole::Test => Err(Refusal::new(
                Class::Refused,
                codes::NOT_FAILED_OVER,
                format!("VM {id} is not failed over to this host"),
            )
            .remedy("run `landfall failover status` to see where it is failed over")
            .field("vm")),
        }
    }

    /// Renames the `vm.toml` of a stopped VM, so that its directory remains but no longer defines a VM.
    pub(super) fn retire_vm_file(&self, id: VmId, failover: FailoverId) -> Result<(), Refusal> {
        self.root.check_unchanged()?;
        let is_primary = |vm: &Arc<Vm>| vm.id == id && vm.report().role == VmRole::Primary;
        let Some(vm) = self.vms().into_iter().find(is_primary) else { return Ok(()) };
        let core = vm.core.lock();
        if core.processes.is_some() {
            return Err(Refusal::new(Class::Refused, codes::VM_RUNS, format!("VM {id} is running on this host"))
                .field("vm")
                .remedy("shut the VM down first"));
        }
        let folder_error = |error: std::io::Error| access_error(&core.folder.display().to_string(), &error);
        let file = core.folder.join(vm_file::VM_FILE);
        let retired_file = core.folder.join(format!("{}.{failover}", vm_file::VM_FILE));
        match std::fs::rename(&file, &retired_file) {
            // An earlier call has renamed the file, which the next scan will detect.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && retired_file.exists() => {}
            renamed => renamed.map_err(folder_error)?,
        }
        durable::sync_folder(&core.folder).map_err(folder_error)
    }

    pub(super) fn unregister(&self, vm: VmId) -> Result<(), Refusal> {
        self.root.check_unchanged()?;
        let replicas = self.vms();
        let replicas = replicas.iter().filter(|entry| entry.id == vm && entry.report().role != VmRole::Primary);
        for replica in replicas {
            let folder = replica.core.lock().folder.clone();
            let folder_error = |error: std::io::Error| access_error(&folder.display().to_string(), &error);
            // A VM stays listed for a moment after an earlier call has removed its folder.
            let ignore_not_found = |result: std::io::Result<()>| match result {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(folder_error(error)),
                _ => Ok(()),
            };
            ignore_not_found(std::fs::remove_file(folder.join(vm_file::VM_FILE)))?;
            ignore_not_found(durable::sync_folder(&folder))?;
            if replica.report().role != VmRole::Replica {
                for log in launch::LOG_FILES {
                    _ = std::fs::remove_file(folder.join(log));
                    _ = std::fs::remove_file(folder.join(log).with_extension("log.1"));
                }
            }
            // Fails if the directory contains other files, which are not Landfall's to delete.
            _ = std::fs::remove_dir(&folder);
        }
        Ok(())
    }
}
