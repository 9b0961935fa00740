//! The kernel's own statistics of a block device, from `Documentation/ABI/stable/sysfs-block`. Performs blocking I/O.

use std::fs;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// A block device whose writes the kernel counts. Two values of one boot are equal only for the same medium.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Device {
    pub major: u32,
    pub minor: u32,
    /// Changes when the number is given to another medium.
    sequence: u64,
    pub sectors: u64,
}

impl Device {
    /// Identifies the device at `path` without opening it.
    pub(super) fn at(path: &Path) -> io::Result<Self> {
        let node = fs::metadata(path)?;
        let (major, minor) = (rustix::fs::major(node.rdev()), rustix::fs::minor(node.rdev()));
        let device = Self { major, minor, sequence: 0, sectors: 0 };
        // A partition has no queue. It is excluded, because its parent can be written too.
        if !node.file_type().is_block_device() || !device.file("queue").exists() {
            return Err(io::Error::other("it is not a whole block device"));
        }
        // Older device mapper counts without setting `iostats`.
        if device.numbers("queue/iostats")? != [1] && !device.file("dm").exists() {
            return Err(io::Error::other("the kernel keeps no I/O statistics for it"));
        }
        match (&device.numbers("diskseq")?[..], &device.numbers("size")?[..]) {
            (&[sequence], &[sectors]) => Ok(Self { sequence, sectors, ..device }),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    pub(super) fn bytes(self) -> u64 {
        self.sectors * 512
    }

    /// Returns the sectors that this host has written or discarded.
    pub(super) fn written_sectors(self) -> io::Result<u64> {
        let stat = self.numbers("stat")?;
        Option::zip(stat.get(6), stat.get(13))
            .map(|(written, discarded)| written + discarded)
            .ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Returns true if a write is in flight, which [`Device::written_sectors`] may or may not include.
    pub(super) fn is_writing(self) -> io::Result<bool> {
        Ok(self.numbers("inflight")?.get(1) != Some(&0))
    }

    fn file(self, name: &str) -> PathBuf {
        format!("/sys/dev/block/{}:{}/{name}", self.major, self.minor).into()
    }

    fn numbers(self, name: &str) -> io::Result<Vec<u64>> {
        let text = fs::read_to_string(self.file(name))?;
        text.split_whitespace().map(|number| number.parse().map_err(io::Error::other)).collect()
    }
}
