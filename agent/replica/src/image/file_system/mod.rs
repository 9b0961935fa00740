//! The file systems that store images: their properties, holes and mounts. This file detects sharing between hosts, and
//! copy-on-write. Performs blocking I/O.

pub mod allocation;
pub(crate) mod holes;
pub mod hung_mounts;
pub mod mounts;
pub mod probe;
pub mod relocation;

#[cfg(test)]
mod relocation_tests;

use std::path::Path;

// The types that statfs(2) reports.
const BTRFS: u32 = 0x9123_683e;
const EXT4: u32 = 0xef53;
const F2FS: u32 = 0xf2f5_2010;
const OVERLAY: u32 = 0x794c_7630;
const TMPFS: u32 = 0x0102_1994;
const XFS: u32 = 0x5846_5342;
pub(super) const ZFS: u32 = 0x2fc1_2fc1;

/// The file in which exportfs(8) lists this host's NFS exports.
const NFS_EXPORTS_PATH: &str = "/var/lib/nfs/etab";

fn file_system_type(path: &Path) -> Option<u32> {
    rustix::fs::statfs(path).ok().map(|stats| stats.f_type as u32)
}

/// Returns true if other hosts may be able to access `path`: its file system is exported or not known to be local.
pub fn may_be_shared(path: &Path) -> bool {
    let is_local = matches!(file_system_type(path), Some(BTRFS | EXT4 | F2FS | OVERLAY | TMPFS | XFS | ZFS));
    !is_local
        || is_exported(
            &path.canonicalize().unwrap_or_default(),
            &std::fs::read_to_string(NFS_EXPORTS_PATH).unwrap_or_default(),
        )
}

/// Returns how many bytes of the file need new space when overwritten, because a reflink or snapshot shares them.
pub fn shared_bytes(path: &Path) -> u64 {
    // Btrfs and ZFS never overwrite in place, and a snapshot can be taken at any time.
    if matches!(file_system_type(path), Some(BTRFS | ZFS)) {
        return u64::MAX;
    }
    // A file system without FIEMAP, such as NFS, reports no shared extents.
    let extents = fiemap::fiemap(path).into_iter().flatten().map_while(Result::ok);
    extents
        .filter(|extent| extent.fe_flags.contains(fiemap::FiemapExtentFlags::SHARED))
        .map(|extent| extent.fe_length)
        .sum()
}

pub(super) fn is_on_xfs(path: &Path) -> bool {
    file_system_type(path) == Some(XFS)
}

pub(super) fn is_on_zfs(path: &Path) -> bool {
    file_system_type(path) == Some(ZFS)
}

fn is_exported(path: &Path, exports: &str) -> bool {
    exports
        .lines()
        .filter_map(|line| line.split_whitespace().next())
        .any(|folder| path.starts_with(folder.replace("\\040", " ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_counts_as_shared_below_nfs_export_or_on_unknown_file_system() {
        let exports = "/srv/vm\\040images\t10.0.0.0/24(rw,sync)\n";
        assert!(is_exported(Path::new("/srv/vm images/db.qcow2"), exports));
        assert!(!is_exported(Path::new("/srv/vm images-2/db.qcow2"), exports));
        assert!(may_be_shared(Path::new("/proc/version")) && !may_be_shared(Path::new("/dev/shm")));
    }
}
