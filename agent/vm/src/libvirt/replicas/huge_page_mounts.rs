//! Finds the huge page sizes for which libvirt has a hugetlbfs mount. Without one, it refuses to start a VM.
//!
//! libvirt chooses its mounts once, when its daemon starts: those in `hugetlbfs_mount` of qemu.conf, or else all. It does
//! not report them, but it creates the directory `libvirt/qemu` in each, and a new hugetlbfs mount is empty.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use landfall_proto::refusal::quoted;
use procfs_core::{FromRead, MountEntry};

use super::machine_disk::under_root;
use crate::libvirt::daemon::kind::Daemon;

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
