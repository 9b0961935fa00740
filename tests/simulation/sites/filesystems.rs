//! The file systems of a history. As root, each storage location and `data_dir` is a private tmpfs, so it can fill up,
//! and paths and free space are the same in every run of a seed.

use std::ffi::CString;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change, mount_remount};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// The mount point. Below /dev, the agent would mistake images for devices.
const MOUNT_POINT: &str = "/mnt";
/// The size of a storage location that is not full. A tmpfs uses memory only for what is written.
const TMPFS_SIZE: &str = "size=200g";

pub struct Filesystems {
    pub root: PathBuf,
    /// The temporary directory that is used if mounting is not permitted.
    folder: Option<tempfile::TempDir>,
}

fn mount_tmpfs(at: &Path) -> rustix::io::Result<()> {
    mount("tmpfs", at, "tmpfs", MountFlags::empty(), CString::new(TMPFS_SIZE).unwrap().as_c_str())
}

impl Filesystems {
    /// Call this before spawning threads, so that they inherit the mounts.
    pub fn new() -> Self {
        // SAFETY: only unsharing the file descriptor table could violate memory safety, and this call does not do that.
        let mounted = unsafe { unshare_unsafe(UnshareFlags::NEWNS) }
            .and_then(|()| mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE))
            .and_then(|()| mount_tmpfs(Path::new(MOUNT_POINT)));
        if mounted.is_ok() {
            return Self { root: MOUNT_POINT.into(), folder: None };
        }
        landfall_kit::say_skipped("full storage in a simulated history", "root");
        let folder = tempfile::tempdir().unwrap();
        Self { root: folder.path().to_owned(), folder: Some(folder) }
    }

    /// Whether the private tmpfs is mounted.
    pub fn is_mounted(&self) -> bool {
        self.folder.is_none()
    }

    /// Mounts a separate file system on `folder`, so that [`Filesystems::limit`] can shrink it.
    pub fn add_storage(&self, folder: &Path) {
        std::fs::create_dir_all(folder).unwrap();
        if self.is_mounted() {
            mount_tmpfs(folder).unwrap();
        }
    }

    /// Limits the free space of such a folder to `free` bytes; `None` removes the limit. In a `data_dir`, the agent
    /// reserves `space::STATE_BYTES` of that space. Does nothing without root.
    pub fn limit(&self, folder: &Path, free: Option<u64>) {
        if self.is_mounted() {
            let stats = rustix::fs::statvfs(folder).unwrap();
            let size =
                free.map(|free| format!("size={}", (stats.f_blocks - stats.f_bfree) * stats.f_frsize + free.max(1)));
            mount_remount(folder, MountFlags::empty(), size.as_deref().unwrap_or(TMPFS_SIZE)).unwrap();
        }
    }

    /// Makes a storage location full, or restores its free space.
    pub fn fill(&self, storage: &Path, is_full: bool) {
        self.limit(storage, is_full.then_some(0));
    }
}
