//! Builds the placeholder domain of a replica, which shows up in VM lists but cannot be started.
//!
//! Its disks are in a directory that never exists. So libvirt rejects manual and automatic starts, and deleting the
//! domain with its storage cannot delete replica data.

use std::fmt::Write;
use std::path::Path;

use landfall_proto::model::AdapterKind;

use super::host::Host;
use super::role::Role;
use crate::launching::is_disk_of_guest;
use crate::service::{Registration, VmRole};
use crate::xml::escaped;

/// The nonexistent directory. Its name explains the error to a user who tries to start the domain.
const NONEXISTENT_DIR: &str = "started-by-landfall-failover-only";
/// The dummy disk for a VM without disks, whose placeholder could otherwise be started.
const DUMMY_DISK: &str = "vda";

/// Returns the XML of a replica's placeholder domain, named `name`.
pub(super) fn placeholder_xml(registration: &Registration, name: &str, host: &Host) -> String {
    let (vm, primary) = (&registration.vm, &registration.primary);
    let role =
        Role { part: VmRole::Replica, folder: registration.folder.to_string_lossy().into_owned(), autostart: false };
    let mut out = format!(
        "<domain type='{}'><name>{}</name><uuid>{}</uuid><title>Landfall replica of {primary}</title>\
         <description>`landfall failover` starts it.</description><metadata>{}</metadata>\
         <memory unit='MiB'>1</memory><os><type arch='{}'>hvm</type></os><devices>",
        host.kind(),
        escaped(name),
        vm.id,
        role.to_element(vm.id),
        escaped(&host.architecture),
    );
    let targets = vm.disks.iter().map(|disk| disk.target.as_str()).filter(|target| is_disk_of_guest(target));
    let mut targets: Vec<&str> = targets.collect();
    if targets.is_empty() {
        targets.push(DUMMY_DISK);
    }
    let names = device_names(&targets);
    for (target, name) in targets.iter().zip(&names) {
        _ = write!(
            out,
            "<disk type='file' device='disk'><driver name='qemu' type='qcow2'/><source file='{}'/>\
             <target dev='{name}' bus='virtio'/></disk>",
            escaped(&registration.folder.join(NONEXISTENT_DIR).join(Path::new(target)).to_string_lossy())
        );
    }
    for adapter in &vm.adapters {
        let model = match adapter.kind {
            AdapterKind::Synthetic => "virtio",
            AdapterKind::Legacy => "e1000",
        };
        _ = write!(
            out,
            "<interface type='ethernet'><mac address='{}'/><model type='{model}'/><link state='down'/></interface>",
            escaped(&adapter.mac)
        );
    }
    out + "</devices></domain>"
}

/// Maps `targets` to device names that libvirt accepts, replacing invalid ones with unused names.
fn device_names(targets: &[&str]) -> Vec<String> {
    let is_valid = |name: &str| {
        let letters = ["vd", "sd", "hd", "xvd"].iter().find_map(|kind| name.strip_prefix(kind));
        letters
            .is_some_and(|letters| (1..=2).contains(&letters.len()) && letters.bytes().all(|b| b.is_ascii_lowercase()))
    };
    let mut free = ('a'..='z').flat_map(|first| ('a'..='z').map(move |second| format!("vd{first}{second}")));
    let mut next = || free.find(|name| !targets.contains(&name.as_str())).unwrap_or_default();
    targets.iter().map(|target| if is_valid(target) { (*target).to_owned() } else { next() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_keeps_its_target_name_if_valid_for_libvirt() {
        assert_eq!(
            device_names(&["vda", "disk-1", "sdb", "vdaa", "VDA", "vd"]),
            ["vda", "vdab", "sdb", "vdaa", "vdac", "vdad"]
        );
    }
}
