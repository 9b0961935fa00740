//! Describes a libvirt VM to the other site as a start command, the form that all VMs use.
//!
//! The VM's definition is replicated as the `machine` disk. The command is only the placeholder program `libvirt`,
//! followed by the image paths. An agent without libvirt support cannot find that program, and so rejects the VM before
//! the VM is stopped at its primary site.

use landfall_proto::id::{DiskTarget, NodeName, VmId};
use landfall_proto::model::{Launch, LaunchImage};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use crate::codes;

/// The placeholder program in the command of a libvirt VM.
pub const LIBVIRT: &str = "libvirt";

/// The disk of a recovery point that contains the VM's definition and small files.
pub const MACHINE_DISK: &str = "machine";
/// The disk of a recovery point that contains the kernel of a VM with direct kernel boot.
pub const BOOT_DISK: &str = "boot";

/// Returns true if `target` is a real guest disk rather than the `machine` or `boot` disk.
pub fn is_disk_of_guest(target: &str) -> bool {
    target != MACHINE_DISK && target != BOOT_DISK
}

/// How a VM is started. Encoded as a command in [`Launch`] and between agents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Starter<'a> {
    /// The VM has no command, and cannot be started.
    Unknown,
    /// libvirt starts the VM from the definition in its `machine` disk.
    Libvirt,
    /// This program starts the VM, with these arguments.
    Program(&'a [String]),
}

impl<'a> Starter<'a> {
    /// Decodes a start command.
    pub fn of(command: &'a [String]) -> Self {
        match command {
            [] => Self::Unknown,
            _ if is_libvirt(command) => Self::Libvirt,
            _ => Self::Program(command),
        }
    }

    /// Returns the shell commands that open the console of `vm` on its host, if any.
    pub fn console(self, vm: VmId) -> Option<String> {
        (self == Self::Libvirt).then(|| format!("`virt-viewer {vm}` or `virsh console {vm}`"))
    }

    /// Returns the command to display in a plan, which is empty unless a program starts the VM.
    pub fn shown(self) -> Vec<String> {
        if let Self::Program(command) = self { command.to_vec() } else { Vec::new() }
    }
}

/// Returns the start command of a libvirt VM with `images`. A failover puts an overlay on each, including `machine`.
pub fn launch(images: impl IntoIterator<Item = (DiskTarget, String)>) -> Launch {
    let images = images.into_iter().map(|(target, path)| LaunchImage { target, path, raw: false });
    let images: Vec<LaunchImage> = images.collect();
    let paths = images.iter().map(|image| image.path.clone());
    Launch { command: std::iter::once(LIBVIRT.to_owned()).chain(paths).collect(), images }
}

/// Returns true if `command` describes a libvirt VM.
pub fn is_libvirt(command: &[String]) -> bool {
    command.first().is_some_and(|program| program == LIBVIRT)
}

/// Returns the error for a libvirt VM on a host with the `directory` service.
pub(crate) fn needs_libvirt_error(node: &NodeName) -> Refusal {
    let message = format!("the VM runs in libvirt, but host {node} is configured for directory-based VMs");
    Refusal::new(Class::Refused, codes::OTHER_VM_SERVICE, message).field("vm_service.kind").remedy(
        "install libvirt and QEMU on each host of this site and set kind = \"libvirt\" under [vm_service] in its \
         configuration file, or leave the VM where it is",
    )
}

/// Returns the error for a directory-based VM on a host with the `libvirt` service.
pub(crate) fn needs_directory_error(command: &[String]) -> Refusal {
    let program = command.first().map_or("", String::as_str);
    let message = format!("the VM is started by the command {}, but this host runs only libvirt VMs", quoted(program));
    Refusal::new(Class::Refused, codes::OTHER_VM_SERVICE, message).field("vm_service.kind").remedy(
        "import the VM into libvirt at its primary site, or set kind = \"directory\" under [vm_service] in the \
         configuration file of each host of this site",
    )
}

/// Returns the error for a recovery point without the `machine` disk.
pub(crate) fn no_definition_error(command: &[String]) -> Refusal {
    if Starter::of(command) != Starter::Libvirt {
        return needs_directory_error(command);
    }
    let message =
        format!("the recovery point lacks the VM's libvirt definition, which is replicated as disk {MACHINE_DISK}");
    Refusal::new(Class::Refused, codes::NO_DESCRIPTION, message)
        .field("point")
        .remedy("choose a recovery point that includes that disk, and do not exclude the disk from replication")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::naming;

    #[test]
    fn launch_command_distinguishes_libvirt_vms_from_directly_started_ones() {
        let images = [("vda", "/srv/web/vda.qcow2"), ("vdb", "/dev/vg/web"), ("machine", "/srv/machine/web")];
        let launch = launch(images.map(|(target, path)| (target.parse().unwrap(), path.to_owned())));
        assert!(is_libvirt(&launch.command) && launch.fits());
        assert_eq!((Starter::of(&launch.command).shown(), Starter::of(&[])), (Vec::new(), Starter::Unknown));
        assert_eq!(Starter::of(&["qemu".to_owned()]).shown(), ["qemu"]);
        assert_eq!(naming::note(&launch), None);
        assert!(!is_libvirt(&["/usr/bin/libvirt".to_owned()]) && !is_libvirt(&[]));
        assert_eq!(no_definition_error(&launch.command).code, "no_description");
        assert_eq!(no_definition_error(&["qemu".to_owned()]).code, "other_vm_service");
    }
}
