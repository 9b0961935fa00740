//! A block device that stands in for a logical volume.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use tempfile::NamedTempFile;

/// A loop device full of zeroes. It is removed when its last user closes it, even if the test is killed.
#[derive(Debug)]
pub struct Volume {
    /// Its path.
    pub device: String,
    /// The backing file. A write to it bypasses the device, like a write from another host.
    pub storage: Arc<NamedTempFile>,
    _open: File,
}

impl Volume {
    /// Creates a device of `bytes`, or reports `test` as skipped if that is not permitted.
    pub fn new(test: &str, bytes: u64) -> Option<Self> {
        Self::new_in(test, &std::env::temp_dir(), bytes)
    }

    /// Like [`Volume::new`], with the backing file in `folder`.
    pub fn new_in(test: &str, folder: &Path, bytes: u64) -> Option<Self> {
        let file = NamedTempFile::new_in(folder).expect("a temporary file");
        file.as_file().set_len(bytes).expect("a temporary file");
        Self::attach(test, Arc::new(file))
    }

    /// Creates another device for the same storage, as another host would have.
    pub fn shared(&self, test: &str) -> Option<Self> {
        Self::attach(test, Arc::clone(&self.storage))
    }

    fn attach(test: &str, file: Arc<NamedTempFile>) -> Option<Self> {
        let made = Command::new("losetup").args(["--find", "--show"]).arg(file.path()).output();
        let Some(made) = made.ok().filter(|made| made.status.success()) else {
            crate::say_skipped(test, "it needs root and loop devices");
            return None;
        };
        let device = String::from_utf8_lossy(&made.stdout).trim().to_owned();
        let open = File::open(&device).expect("the new device");
        Command::new("losetup").args(["--detach", &device]).status().expect("losetup");
        reset_owner(&device);
        Some(Self { device, storage: file, _open: open })
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        reset_owner(&self.device);
    }
}

/// A volume whose writes can be made to hang, like those to a thin pool that has run out of space.
#[derive(Debug)]
pub struct FreezableVolume {
    /// The volume.
    pub volume: Volume,
    /// The root of the file system with its backing file. It is not mounted anywhere, so it ends with the volume.
    root: File,
}

/// Writes hang until this is dropped.
#[derive(Debug)]
pub struct Frozen<'a>(&'a FreezableVolume);

impl FreezableVolume {
    /// Like [`Volume::new`].
    pub fn new(test: &str, bytes: u64) -> Option<Self> {
        let (disk, folder) = (Volume::new(test, bytes + (32 << 20))?, tempfile::tempdir().expect("a temporary folder"));
        run(Command::new("mkfs.ext4").args(["-q", &disk.device]));
        run(Command::new("mount").arg(&disk.device).arg(folder.path()));
        let (volume, root) = (Volume::new_in(test, folder.path(), bytes), File::open(folder.path()));
        run(Command::new("umount").arg("--lazy").arg(folder.path()));
        Some(Self { volume: volume?, root: root.expect("the new file system") })
    }

    /// Makes writes hang. Reads succeed until the first write.
    #[must_use]
    pub fn freeze(&self) -> Frozen<'_> {
        self.fsfreeze("--freeze");
        Frozen(self)
    }

    /// Returns true if the device has a write that it has not completed.
    pub fn has_pending_write(&self) -> bool {
        let counts = fs::read_to_string(self.volume.device.replace("/dev/", "/sys/block/") + "/inflight");
        counts.expect("the device's statistics").split_whitespace().nth(1) != Some("0")
    }

    fn fsfreeze(&self, option: &str) {
        run(Command::new("fsfreeze")
            .args([option, &format!("/proc/{}/fd/{}", std::process::id(), self.root.as_raw_fd())]));
    }
}

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        self.0.fsfreeze("--unfreeze");
    }
}

fn run(command: &mut Command) {
    assert!(command.status().is_ok_and(|status| status.success()), "{command:?} failed");
}

/// Undoes libvirt's change of owner. The device node outlives a test, whose libvirtd is killed before it can restore
/// the owner, and libvirt's reference count in the node's attributes would then affect the next test.
fn reset_owner(device: &str) {
    for name in ["dac", "ref_dac", "timestamp_dac"] {
        _ = rustix::fs::removexattr(device, format!("trusted.libvirt.security.{name}").as_str());
    }
    if let Ok(control) = fs::metadata("/dev/loop-control") {
        _ = chown(device, Some(control.uid()), Some(control.gid()));
    }
}
