//! The resources that hosts have and VMs need, and the preflight check that compares them.

use std::collections::BTreeSet;

use landfall_proto::id::VmId;
use landfall_proto::{Class, Refusal};
use landfall_vm::codes::{ADAPTER_UNCONNECTED, TRIAL_FAILED};
use landfall_vm::instant::Note;
use landfall_vm::service::VmRole;
use landfall_vm::site::{Resources, VmResources};

use super::Hypervisors;

/// By default a host has all that any VM needs.
#[derive(Clone, Debug, Default)]
pub struct Equipment {
    /// In GiB; `None` means unlimited.
    pub memory: Option<u64>,
    /// If true, VMs start with a disconnected network adapter.
    pub lacks_network: bool,
    /// If true, VMs that need the firmware fail to start.
    pub lacks_firmware: bool,
    /// The VMs that pass the preflight check but fail to start.
    pub fails: BTreeSet<VmId>,
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Needs {
    /// In GiB.
    pub memory: u64,
    pub network: bool,
    pub firmware: bool,
}

/// The preflight warning for a VM that would start without its network.
pub const NO_NETWORK: &str = "an adapter is not connected: this host has no network dmz";

impl Hypervisors {
    fn needs_of(&self, vm: VmId) -> Needs {
        self.needs.get(&vm).copied().unwrap_or_default()
    }

    pub fn lacks_firmware(&self, host: usize, vm: VmId) -> bool {
        self.needs_of(vm).firmware && self.hosts[host].equipment.lacks_firmware
    }

    pub fn lacks_network(&self, host: usize, vm: VmId) -> bool {
        self.needs_of(vm).network && self.hosts[host].equipment.lacks_network
    }

    /// Whether `vm` needs more memory than the running VMs leave free. Linux would still start it.
    pub fn lacks_memory(&self, host: usize, vm: VmId) -> bool {
        let host = &self.hosts[host];
        let running = self.needs.iter().filter(|(other, _)| **other == vm || host.runs(**other));
        host.equipment.memory.is_some_and(|memory| running.map(|(_, needs)| needs.memory).sum::<u64>() > memory)
    }

    /// Returns QEMU's error if it cannot start the VM.
    pub(super) fn ask_qemu(&self, host: usize, vm: VmId) -> Result<(), String> {
        if self.lacks_firmware(host, vm) {
            return Err("the host has no UEFI firmware".to_owned());
        }
        match self.hosts[host].equipment.fails.contains(&vm) {
            true => Err("QEMU has ended unexpectedly".to_owned()),
            false => Ok(()),
        }
    }

    pub(super) fn resources(&self, host: usize) -> Resources {
        let host = &self.hosts[host];
        let is_here = |vm: &VmId| host.domains.get(vm).is_some_and(|domain| domain.role != VmRole::Replica);
        let here = self.needs.iter().filter(|(vm, _)| is_here(vm));
        let vms = here.map(|(vm, needs)| VmResources {
            vm: *vm,
            memory: needs.memory << 30,
            processors: 1,
            networks: Vec::new(),
        });
        Resources { memory: host.equipment.memory.unwrap_or(0) << 30, threads: 8, vms: vms.collect() }
    }

    pub(super) fn try_out(&mut self, host: usize, vm: VmId) -> Result<(), Refusal> {
        self.hosts[host].tried.insert(vm);
        if !self.lacks_firmware(host, vm) {
            return Ok(());
        }
        Err(Refusal::new(Class::Refused, TRIAL_FAILED, "this host has no UEFI firmware")
            .remedy("install ovmf on this host"))
    }

    pub(super) fn notes(&self, host: usize) -> Vec<Note> {
        let note = |vm: &VmId| Note {
            vm: *vm,
            code: ADAPTER_UNCONNECTED.to_owned(),
            message: NO_NETWORK.to_owned(),
            remedy: "name a bridge for it in this host's file".to_owned(),
        };
        self.hosts[host].tried.iter().filter(|vm| self.lacks_network(host, **vm)).map(note).collect()
    }
}
