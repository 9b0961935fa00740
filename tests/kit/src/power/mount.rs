//! The test's handle to a disk: mounting, power cuts and fault injection.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use fuser::{BackgroundSession, Config, MountOption};
use rustix::mount::{UnmountFlags, unmount};

use super::disk::{Disk, Toll, Unsynced};
use super::ext4::Ext4;
use super::fuse::Mounted;
use crate::say_skipped;

/// The name under which mounts show in `/proc/mounts`, with the process that made them.
const SOURCE: &str = "landfall-power-";

/// The file system that programs see.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Medium {
    /// The FUSE file system itself.
    #[default]
    Files,
    /// ext4 on a loop device on a file of it. Needs root and mke2fs.
    Ext4,
}

/// A disk whose power a test can cut, mounted on a temporary folder.
#[derive(Debug)]
pub struct PowerDisk {
    /// Unmounted before the disk.
    ext4: Option<Ext4>,
    disk: Arc<Disk>,
    folder: tempfile::TempDir,
    session: Option<BackgroundSession>,
}

impl PowerDisk {
    /// Mounts an empty disk. Needs `/dev/fuse` and root (or `fusermount3`).
    pub fn mount() -> io::Result<Self> {
        unmount_orphans();
        let folder = tempfile::Builder::new().prefix("landfall-power-").tempdir()?;
        let mut disk = Self { ext4: None, disk: Arc::new(Disk::new()), folder, session: None };
        disk.attach()?;
        Ok(disk)
    }

    /// Mounts an empty disk with the file system `medium`.
    pub fn mount_as(medium: Medium) -> io::Result<Self> {
        let mut disk = Self::mount()?;
        if medium == Medium::Ext4 {
            disk.ext4 = Some(Ext4::create(disk.folder.path())?);
        }
        Ok(disk)
    }

    /// Mounts an empty disk, or reports `test` as skipped if this machine has no FUSE.
    ///
    /// Where `LANDFALL_NEED_FUSE` is set, a machine without it fails the test instead.
    pub fn mount_or_skip(test: &str) -> Option<Self> {
        Self::mount_as_or_skip(Medium::Files, test)
    }

    /// Like [`PowerDisk::mount_or_skip`], with the file system `medium`.
    pub fn mount_as_or_skip(medium: Medium, test: &str) -> Option<Self> {
        match Self::mount_as(medium) {
            Ok(disk) => Some(disk),
            Err(fault) if std::env::var_os("LANDFALL_NEED_FUSE").is_none() => {
                say_skipped(test, &format!("a FUSE file system cannot be mounted here: {fault}"));
                None
            }
            Err(fault) => panic!("{test} needs FUSE: {fault}"),
        }
    }

    /// The folder that programs see.
    pub fn path(&self) -> &Path {
        self.ext4.as_ref().map_or(self.folder.path(), Ext4::path)
    }

    /// Cuts the power now; `seed` decides which unsynced changes survive. Every call fails until
    /// [`PowerDisk::restore`].
    pub fn cut(&self, seed: u64) {
        self.disk.cut_now(seed);
    }

    /// Cuts the power at the `operations`-th change from now (a write, a sync, a name).
    pub fn cut_after(&self, operations: u64, seed: u64) {
        self.disk.cut_after(operations, seed);
    }

    /// Whether the power is off.
    pub fn is_dark(&self) -> bool {
        self.disk.is_dark()
    }

    /// Restores the power and remounts the surviving data. Files that were opened before the cut return errors.
    ///
    /// Without a cut before, this is a clean unmount: everything is still there.
    pub fn restore(&mut self) -> io::Result<()> {
        if let Some(ext4) = &self.ext4 {
            ext4.detach()?;
        }
        self.detach();
        self.attach()?;
        self.ext4.as_ref().map_or(Ok(()), |ext4| ext4.attach(self.folder.path()))
    }

    /// Fails the `nth` sync from now (of a file or a folder) with EIO and loses what it was to save.
    pub fn fail_sync(&self, nth: u64) {
        self.disk.fail_sync(nth);
    }

    /// Makes the disk acknowledge some syncs without performing them, to prove that a test depends on them.
    pub fn leave_out(&self, unsynced: Unsynced) {
        self.disk.leave_out(unsynced);
    }

    /// Limits the disk's capacity to `bytes`; `None` removes the limit.
    pub fn limit(&self, bytes: Option<u64>) {
        self.disk.limit(bytes);
    }

    /// Makes every sync take this long.
    pub fn slow_syncs(&self, delay: Duration) {
        self.disk.lock().sync_delay = delay;
    }

    /// Blocks all requests until the disk is released.
    pub fn hang(&self, hung: bool) {
        self.disk.hang(hung);
    }

    /// The number of modifying requests so far.
    pub fn operations(&self) -> u64 {
        self.disk.operations()
    }

    /// The number of sync requests so far.
    pub fn syncs(&self) -> u64 {
        self.disk.syncs()
    }

    /// The total losses of all cuts so far. A test in which nothing was lost proves nothing.
    pub fn toll(&self) -> Toll {
        self.disk.toll()
    }

    fn attach(&mut self) -> io::Result<()> {
        let mounted = Mounted::new(self.disk.clone());
        let mut config = Config::default();
        config.mount_options = vec![
            MountOption::FSName(format!("{SOURCE}{}", std::process::id())),
            MountOption::DefaultPermissions,
            MountOption::NoAtime,
        ];
        self.session = Some(fuser::spawn_mount(mounted, self.folder.path(), &config)?);
        Ok(())
    }

    fn detach(&mut self) {
        // Unmount lazily, so that an open file does not block the removal of the mount point.
        if let Some(session) = self.session.take() {
            unmount(self.folder.path(), UnmountFlags::DETACH).ok();
            drop(session);
        }
    }
}

impl Drop for PowerDisk {
    fn drop(&mut self) {
        self.disk.hang(false);
        self.ext4 = None;
        self.detach();
    }
}

/// Unmounts what test processes that were killed have left behind.
fn unmount_orphans() {
    for line in std::fs::read_to_string("/proc/mounts").unwrap_or_default().lines() {
        let mut words = line.split(' ');
        let (source, folder) = (words.next().unwrap_or_default(), words.next().unwrap_or_default());
        let Some(process) = source.strip_prefix(SOURCE) else { continue };
        if !Path::new("/proc").join(process).exists() {
            unmount(folder, UnmountFlags::DETACH).ok();
            std::fs::remove_dir(folder).ok();
        }
    }
}
