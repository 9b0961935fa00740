//! Finds the files that a VM's QEMU has open, and whether it can write them. Performs blocking I/O.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_replica::image::links::identity;
use landfall_replica::image::qemu::is_device;

use crate::processes::{Process, Processes};
use crate::qemu_locks::{PERM_WRITE, USED_BASE, is_byte_locked};

/// Returns the QEMU processes that run `vm`.
pub(super) fn qemu_processes(vm: VmId) -> Vec<Process> {
    let argument = format!("\0-uuid\0{vm}\0");
    let runs_vm = |process: &Process| {
        let command = || fs::read(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
        let name = Process::name(process.pid);
        (name.contains("qemu") || name.contains("kvm")) && String::from_utf8_lossy(&command()).contains(&argument)
    };
    Processes::read().unwrap_or_default().iter().copied().filter(runs_vm).collect()
}

/// Returns the `/proc` links to the files that the QEMU of `vm` has open.
pub(in crate::libvirt) fn open_descriptors(vm: VmId) -> Vec<PathBuf> {
    let pids = qemu_processes(vm).into_iter().map(|process| process.pid);
    let descriptors = pids.flat_map(|pid| fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten());
    descriptors.map(|descriptor| descriptor.path()).collect()
}

/// Returns true unless the QEMU of `vm` is known to hold no write lock on `image`. A VM that was restored or migrated
/// while paused takes its locks only when it is resumed.
pub(in crate::libvirt) fn may_write(vm: VmId, image: &Path) -> bool {
    let is_unlocked =
        |path: &Path| File::open(path).is_ok_and(|file| is_byte_locked(&file, USED_BASE + PERM_WRITE) == Ok(false));
    if !is_device(image) {
        return !is_unlocked(image);
    }
    // Locks belong to a device node, and libvirt gives each QEMU a private `/dev`.
    let device = identity(image);
    // Do not stat QEMU's other files, which may be on a hung mount.
    let is_node = |descriptor: &PathBuf| fs::read_link(descriptor).is_ok_and(|name| name.starts_with("/dev"));
    let nodes: Vec<PathBuf> = open_descriptors(vm)
        .into_iter()
        .filter(|descriptor| is_node(descriptor) && identity(descriptor) == device)
        .collect();
    nodes.is_empty() || !nodes.iter().all(|node| is_unlocked(node))
}
