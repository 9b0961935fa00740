//! Registers and unregisters replicas, and changes a VM's role after a failover, by updating its `vm.toml`.

use std::path::PathBuf;
use std::sync::Arc;

use landfall_proto::id::VmId;
use landfall_proto::model::PromotionId;
use landfall_proto::{Class, Refusal};

use super::vm::Vm;
use super::{Inner, durable, homecoming, launch, unreadable, vm_file, written};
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
        self.home.check()?;
        let id = registration.vm.id;
        let same = self.vms().into_iter().filter(|vm| vm.id == id);
        if let Some(primary) = same.map(|vm| vm.shown()).find(|vm| vm.role == VmRole::Primary) {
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
        let at_home = self.vms().into_iter().filter(|vm| vm.id == id && vm.shown().role == VmRole::FailedOver);
        let at_home: Vec<PathBuf> = at_home.map(|vm| vm.core.lock().folder.clone()).collect();
        at_home.iter().try_for_each(|folder| homecoming::withdraw(folder))?;
        let text = written::replica(registration)?;
        let folder = self.replica_folder(id);
        let failed = |error: std::io::Error| unreadable(&folder.display().to_string(), &error);
        let file = folder.join(vm_file::VM_FILE);
        if registration.run.is_some() {
            durable::create_folder(&folder).map_err(failed)?;
            durable::replace(&file, text.as_bytes()).map_err(failed)?;
            return Ok(false);
        }
        durable::make_folder(&folder).map_err(failed)?;
        durable::replace_whole(&file, text.as_bytes()).map_err(failed)?;
        Ok(at_home.is_empty() && self.take_in_replica(&folder))
    }

    /// Makes a failed-over VM a primary on this host by rewriting its `vm.toml`.
    pub(super) fn adopt(&self, id: VmId) -> Result<(), Refusal> {
        self.home.check()?;
        let found = self.vms().into_iter().find(|vm| vm.id == id);
        let found = found.ok_or_else(|| Refusal::not_found("vm", &id.to_string()))?;
        let core = found.core.lock();
        match core.file.role {
            VmRole::Primary => Ok(()),
            VmRole::FailedOver if homecoming::restore(&core.folder)? => Ok(()),
            VmRole::FailedOver => {
                let text = written::own(id, &core.file)?;
                durable::replace(&core.folder.join(vm_file::VM_FILE), text.as_bytes())
                    .map_err(|error| unreadable(&core.folder.display().to_string(), &error))
            }
            VmRole::Replica | VmRole::Test => Err(Refusal::new(
                Class::Refused,
                codes::NOT_FAILED_OVER,
                format!("VM {id} is not failed over to this host"),
            )
            .field("vm")),
        }
    }

    /// Renames the `vm.toml` of a stopped VM, so that its directory remains but no longer defines a VM.
    pub(super) fn set_aside(&self, id: VmId, promotion: PromotionId) -> Result<(), Refusal> {
        self.home.check()?;
        let own = |vm: &Arc<Vm>| vm.id == id && vm.shown().role == VmRole::Primary;
        let Some(vm) = self.vms().into_iter().find(own) else { return Ok(()) };
        let core = vm.core.lock();
        if core.group.is_some() {
            return Err(Refusal::new(Class::Refused, codes::VM_RUNS, format!("VM {id} is running on this host"))
                .field("vm")
                .remedy("shut the VM down first"));
        }
        let failed = |error: std::io::Error| unreadable(&core.folder.display().to_string(), &error);
        let file = core.folder.join(vm_file::VM_FILE);
        let aside = core.folder.join(format!("{}.{promotion}", vm_file::VM_FILE));
        match std::fs::rename(&file, &aside) {
            // An earlier call has renamed the file, which the next scan will detect.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && aside.exists() => {}
            renamed => renamed.map_err(failed)?,
        }
        durable::sync_folder(&core.folder).map_err(failed)
    }

    pub(super) fn unregister(&self, vm: VmId) -> Result<(), Refusal> {
        self.home.check()?;
        let replicas = self.vms();
        let replicas = replicas.iter().filter(|found| found.id == vm && found.shown().role != VmRole::Primary);
        for replica in replicas {
            let folder = replica.core.lock().folder.clone();
            let failed = |error: std::io::Error| unreadable(&folder.display().to_string(), &error);
            // A VM stays listed for a moment after an earlier call has removed its folder.
            let unless_gone = |done: std::io::Result<()>| match done {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failed(error)),
                _ => Ok(()),
            };
            unless_gone(std::fs::remove_file(folder.join(vm_file::VM_FILE)))?;
            unless_gone(durable::sync_folder(&folder))?;
            if replica.shown().role != VmRole::Replica {
                for log in launch::LOGS {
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
