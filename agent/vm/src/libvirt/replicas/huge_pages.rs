//! Accounts for the huge pages of VMs that are defined but not yet started. The kernel still reports these pages as
//! free, so VMs that fail over together would otherwise count the same pages.
//!
//! Also finds the page sizes for which libvirt has a hugetlbfs mount. Without one, it refuses to start a VM.
//!
//! libvirt chooses its mounts once, when its daemon starts: those in `hugetlbfs_mount` of qemu.conf, or else all. It does
//! not report them, but it creates the directory `libvirt/qemu` in each, and a new hugetlbfs mount is empty.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::id::VmId;
use landfall_proto::refusal::quoted;
use procfs_core::{FromRead, MountEntry};
use tokio::sync::{Mutex, MutexGuard};

use super::machine_disk::under_root;
use crate::admission::Demand;
use crate::libvirt::daemon::kind::Daemon;

/// The claims on the huge pages of this host.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    reservations: parking_lot::Mutex<BTreeMap<VmId, Demand>>,
    /// Held while free pages are counted, and while QEMU allocates them.
    pub(super) allocation_lock: Mutex<()>,
}

impl Reservations {
    /// Subtracts the claims of all VMs except `vm` from the `free` page counts.
    pub(super) fn subtract_reserved(&self, vm: VmId, free: &mut BTreeMap<u64, u64>) {
        for (_, Demand { bytes, page_kib }) in self.reservations.lock().iter().filter(|(other, _)| **other != vm) {
            if let Some(size) = page_kib
                && let Some(free) = free.get_mut(size)
            {
                *free = free.saturating_sub((bytes >> 10).div_ceil(*size));
            }
        }
    }

    pub(super) fn reserve(&self, vm: VmId, demand: Demand) {
        match demand.page_kib {
            Some(_) => _ = self.reservations.lock().insert(vm, demand),
            None => self.release(vm),
        }
    }

    pub(super) fn release(&self, vm: VmId) {
        self.reservations.lock().remove(&vm);
    }

    /// Releases the claim of a VM that is about to start. The returned guard blocks counting until it is dropped.
    pub(super) async fn begin_allocation(&self, vm: VmId) -> Option<MutexGuard<'_, ()>> {
        self.reservations.lock().get(&vm)?;
        let guard = self.allocation_lock.lock().await;
        self.release(vm);
        Some(guard)
    }
}

/// The configuration file of libvirt's QEMU driver.
const QEMU_CONF: &str = "/etc/libvirt/qemu.conf";
/// The setting that replaces libvirt's detection of the mounts.
const MOUNT_SETTING: &str = "hugetlbfs_mount";

/// The hugetlbfs mounts of a host.
#[derive(Clone, Debug)]
pub(super) struct HugePageMounts {
    /// Each mount's page size in KiB, and its mount point.
    mounted: Vec<(u64, PathBuf)>,
    /// The directories in [`MOUNT_SETTING`], if it is set.
    configured: Option<Vec<PathBuf>>,
    /// The page sizes of the mounts that libvirt uses.
    usable_sizes: BTreeSet<u64>,
    daemon: Daemon,
}

impl HugePageMounts {
    /// Reads the mounts under `root`. Returns `None` if the mount table is unreadable. Performs brief blocking I/O.
    pub(super) fn read(root: &Path) -> Option<Self> {
        let table = fs::read(root.join("proc/mounts")).ok()?;
        let mounts = Vec::<MountEntry>::from_read(String::from_utf8_lossy(&table).as_bytes()).ok()?;
        let mounted: Vec<_> = mounts.iter().filter_map(page_size_and_point).collect();
        let configuration = fs::read_to_string(under_root(root, Path::new(QEMU_CONF))).unwrap_or_default();
        let configured = parse_setting(&configuration);
        let is_prepared = |folder: &Path| under_root(root, folder).join("libvirt/qemu").is_dir();
        let is_used = |point: &Path| match &configured {
            Some(folders) => folders.iter().any(|folder| folder.starts_with(point) && is_prepared(folder)),
            None => is_prepared(point),
        };
        let usable_sizes = mounted.iter().filter(|(_, point)| is_used(point)).map(|(size, _)| *size).collect();
        Some(Self { mounted, configured, usable_sizes, daemon: Daemon::under(root) })
    }

    /// Returns the steps that give libvirt a mount for pages of `size_kib`, or `None` if it has one.
    pub(super) fn remedy(&self, size_kib: u64) -> Option<String> {
        if self.usable_sizes.contains(&size_kib) {
            return None;
        }
        let mut steps = Vec::new();
        let existing = self.mounted.iter().find(|(size, _)| *size == size_kib).map(|(_, point)| point.clone());
        let point = existing.unwrap_or_else(|| {
            let point = format!("/dev/hugepages{size_kib}K");
            steps.push(format!(
                "add the line `hugetlbfs {point} hugetlbfs pagesize={size_kib}K,X-mount.mkdir 0 0` to /etc/fstab and \
                 run `mount {point}`"
            ));
            PathBuf::from(point)
        });
        if self.configured.as_ref().is_some_and(|folders| !folders.iter().any(|folder| folder.starts_with(&point))) {
            steps.push(format!("add {} to `{MOUNT_SETTING}` in {QEMU_CONF}", quoted(&point.to_string_lossy())));
        }
        steps
            .push(format!("run `systemctl restart {}` so that libvirt uses the mount (VMs keep running)", self.daemon));
        Some(steps.join("; "))
    }
}

/// Returns the page size in KiB and the mount point, if `mount` is a hugetlbfs mount.
fn page_size_and_point(mount: &MountEntry) -> Option<(u64, PathBuf)> {
    // The kernel always prints the size, in one of these two units.
    let size = mount.fs_mntops.get("pagesize").filter(|_| mount.fs_vfstype == "hugetlbfs")?.as_ref()?;
    let kib = match size.strip_suffix('M') {
        Some(mib) => mib.parse::<u64>().ok()?.checked_mul(1024)?,
        None => size.strip_suffix('K')?.parse().ok()?,
    };
    // procfs-core leaves spaces escaped.
    Some((kib, mount.fs_file.replace("\\040", " ").into()))
}

/// Returns the directories in [`MOUNT_SETTING`], which is a string or a list of strings. `None` if it is not set.
fn parse_setting(configuration: &str) -> Option<Vec<PathBuf>> {
    let mut lines = configuration.lines().map(|line| line.split('#').next().unwrap_or_default().trim());
    let first = lines.find_map(|line| line.strip_prefix(MOUNT_SETTING)?.trim_start().strip_prefix('='))?;
    let mut value = first.to_owned();
    if first.trim_start().starts_with('[') {
        value.extend(lines);
    }
    let strings = value.split(']').next()?.split(['"', '\'']).skip(1).step_by(2);
    Some(strings.map(PathBuf::from).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn huge_pages_stay_reserved_for_vm_until_allocated() {
        let [first, second] = [1, 2].map(|number| VmId(uuid::Uuid::from_u128(number)));
        let reservations = Reservations::default();
        let free_for = |vm| {
            let mut free = BTreeMap::from([(2048, 100)]);
            reservations.subtract_reserved(vm, &mut free);
            free[&2048]
        };
        reservations.reserve(first, Demand { bytes: 128 << 20, page_kib: Some(2048) });
        assert_eq!([first, second].map(free_for), [100, 36]);
        let starting = reservations.begin_allocation(first).await;
        assert!(
            reservations.allocation_lock.try_lock().is_err() && reservations.begin_allocation(second).await.is_none()
        );
        drop(starting);
        assert_eq!(free_for(second), 100);
    }
}
