//! The file systems of a history. As root each storage and `data_dir` is a tmpfs that only this process sees, so it can run full, and
//! paths and free room are the same in every run of a seed.

use std::ffi::CString;
use std::path::{Path, PathBuf};

use rustix::mount::{MountFlags, MountPropagationFlags, mount, mount_change, mount_remount};
use rustix::thread::{UnshareFlags, unshare_unsafe};

/// The folder that this process covers with its own. Below /dev the agent would take images for devices.
const COVERED: &str = "/mnt";
/// The size of a storage that is not full. It takes memory only for what is written.
const TMPFS_SIZE: &str = "size=200g";

pub struct Filesystems {
    pub root: PathBuf,
    /// The folder of a user who may not mount.
    folder: Option<tempfile::TempDir>,
}

fn mount_tmpfs(at: &Path) -> rustix::io::Result<()> {
    mount("tmpfs", at, "tmpfs", MountFlags::empty(), CString::new(TMPFS_SIZE).unwrap().as_c_str())
}

impl Filesystems {
    /// To be called before the thread begins others: they inherit its mounts.
    pub fn new() -> Self {
        // SAFETY: only a table of file descriptors that is no longer shared could break the rules of memory.
        let mounted = unsafe { unshare_unsafe(UnshareFlags::NEWNS) }
            .and_then(|()| mount_change("/", MountPropagationFlags::REC | MountPropagationFlags::PRIVATE))
            .and_then(|()| mount_tmpfs(Path::new(COVERED)));
        if mounted.is_ok() {
            return Self { root: COVERED.into(), folder: None };
        }
        landfall_kit::say_skipped("full storage in a simulated history", "root");
        let folder = tempfile::tempdir().unwrap();
        Self { root: folder.path().to_owned(), folder: Some(folder) }
    }

    /// Whether it has file systems of its own.
    pub fn is_mounted(&self) -> bool {
        self.folder.is_none()
    }

    /// Makes `folder` a file system of its own, which [`Filesystems::limit`] can make small.
    pub fn add_storage(&self, folder: &Path) {
        std::fs::create_dir_all(folder).unwrap();
        if self.is_mounted() {
            mount_tmpfs(folder).unwrap();
        }
    }

    /// Leaves such a folder `free` bytes, which its files use up; `None` gives it plenty again. Of a `data_dir`'s
    /// bytes the agent keeps `room::STATE_BYTES`. Without root it does nothing.
    pub fn limit(&self, folder: &Path, free: Option<u64>) {
        if self.is_mounted() {
            let room = rustix::fs::statvfs(folder).unwrap();
            let size =
                free.map(|free| format!("size={}", (room.f_blocks - room.f_bfree) * room.f_frsize + free.max(1)));
            mount_remount(folder, MountFlags::empty(), size.as_deref().unwrap_or(TMPFS_SIZE)).unwrap();
        }
    }

    /// Leaves a storage no room, or gives it back.
    pub fn fill(&self, storage: &Path, is_full: bool) {
        self.limit(storage, is_full.then_some(0));
    }
}
