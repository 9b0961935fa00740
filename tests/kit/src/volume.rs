//! A block device, as a logical volume is one.

use std::fs::File;
use std::process::Command;

use tempfile::NamedTempFile;

/// A loop device full of zeroes. It goes when nothing has it open any more, so also after a test that was killed.
#[derive(Debug)]
pub struct Volume {
    /// Its path.
    pub device: String,
    /// What it shows. A write to this passes the device, as one of another host does.
    pub storage: NamedTempFile,
    _open: File,
}

impl Volume {
    /// One of `bytes`; none, said loudly, where `test` may not make one.
    pub fn new(test: &str, bytes: u64) -> Option<Self> {
        let file = NamedTempFile::new().expect("a temporary file");
        file.as_file().set_len(bytes).expect("a temporary file");
        let made = Command::new("losetup").args(["--find", "--show"]).arg(file.path()).output();
        let Some(made) = made.ok().filter(|made| made.status.success()) else {
            crate::say_skipped(test, "it needs root and loop devices");
            return None;
        };
        let device = String::from_utf8_lossy(&made.stdout).trim().to_owned();
        let open = File::open(&device).expect("the new device");
        Command::new("losetup").args(["--detach", &device]).status().expect("losetup");
        Some(Self { device, storage: file, _open: open })
    }
}
