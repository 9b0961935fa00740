//! How a VM that runs in libvirt is described to the other cluster: by a command, as every VM is.
//!
//! Its description travels in the `machine` disk. The command says only that it needs libvirt, and names its images as
//! commands do; so an agent that knows nothing of libvirt refuses such a VM before it is stopped at its own site: the
//! program `libvirt` is missing there.

use landfall_proto::id::{DiskTarget, NodeName, VmId};
use landfall_proto::model::{Launch, LaunchImage};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};

use crate::codes;

/// The program of such a command.
pub const LIBVIRT: &str = "libvirt";

/// The disk of a recovery point that has the VM's definition and small files.
pub const MACHINE_DISK: &str = "machine";
/// The one that has its kernel, if its host boots it directly.
pub const BOOT_DISK: &str = "boot";

/// Whether the disk `target` of a recovery point is one that the guest has.
pub fn is_disk_of_guest(target: &str) -> bool {
    target != MACHINE_DISK && target != BOOT_DISK
}

/// What starts a VM. Between agents, and in [`Launch`], this has the form of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Starter<'a> {
    /// Nothing is known: the VM cannot be started.
    Unknown,
    /// libvirt, from the VM's `machine` disk.
    Libvirt,
    /// This program, with its arguments.
    Program(&'a [String]),
}

impl<'a> Starter<'a> {
    /// Reads the form that travels.
    pub fn of(command: &'a [String]) -> Self {
        match command {
            [] => Self::Unknown,
            _ if is_libvirt(command) => Self::Libvirt,
            _ => Self::Program(command),
        }
    }

    /// The commands that show the console of `vm` on its host, if there are any.
    pub fn console(self, vm: VmId) -> Option<String> {
        (self == Self::Libvirt).then(|| format!("`virt-viewer {vm}` or `virsh console {vm}`"))
    }

    /// The command that a plan shows; empty if none is run.
    pub fn shown(self) -> Vec<String> {
        if let Self::Program(command) = self { command.to_vec() } else { Vec::new() }
    }
}

/// What the VM with these images is started with. A failover runs every one of them as an overlay, `machine` too.
pub fn launch(images: impl IntoIterator<Item = (DiskTarget, String)>) -> Launch {
    let images = images.into_iter().map(|(target, path)| LaunchImage { target, path, raw: false });
    let images: Vec<LaunchImage> = images.collect();
    let paths = images.iter().map(|image| image.path.clone());
    Launch { command: std::iter::once(LIBVIRT.to_owned()).chain(paths).collect(), images }
}

/// Whether a VM with this command runs in libvirt.
pub fn is_libvirt(command: &[String]) -> bool {
    command.first().is_some_and(|program| program == LIBVIRT)
}

/// The refusal of a node whose VMs are folders.
pub(crate) fn needs_libvirt(node: &NodeName) -> Refusal {
    let message = format!("the VM runs in libvirt, but host {node} is configured for directory-based VMs");
    Refusal::new(Class::Refused, codes::OTHER_VM_SERVICE, message).field("vm_service.kind").remedy(
        "install libvirt and QEMU on each host of this site and set kind = \"libvirt\" under [vm_service] in its \
         configuration file, or leave the VM where it is",
    )
}

/// The refusal of a node whose VMs run in libvirt.
pub(crate) fn needs_folders(command: &[String]) -> Refusal {
    let program = command.first().map_or("", String::as_str);
    let message = format!("the VM is started by the command {}, but this host runs only libvirt VMs", quoted(program));
    Refusal::new(Class::Refused, codes::OTHER_VM_SERVICE, message).field("vm_service.kind").remedy(
        "import the VM into libvirt at its primary site, or set kind = \"directory\" under [vm_service] in the \
         configuration file of each host of this site",
    )
}

/// The refusal of a recovery point without the `machine` disk.
pub(crate) fn no_description(command: &[String]) -> Refusal {
    if Starter::of(command) != Starter::Libvirt {
        return needs_folders(command);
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
    fn a_libvirt_vm_travels_as_a_command_that_names_its_images() {
        let images = [("vda", "/srv/web/vda.qcow2"), ("vdb", "/dev/vg/web"), ("machine", "/srv/machine/web")];
        let launch = launch(images.map(|(target, path)| (target.parse().unwrap(), path.to_owned())));
        assert!(is_libvirt(&launch.command) && launch.fits());
        assert_eq!((Starter::of(&launch.command).shown(), Starter::of(&[])), (Vec::new(), Starter::Unknown));
        assert_eq!(Starter::of(&["qemu".to_owned()]).shown(), ["qemu"]);
        assert_eq!(naming::note(&launch), None);
        assert!(!is_libvirt(&["/usr/bin/libvirt".to_owned()]) && !is_libvirt(&[]));
        assert_eq!(no_description(&launch.command).code, "no_description");
        assert_eq!(no_description(&["qemu".to_owned()]).code, "other_vm_service");
    }
}
