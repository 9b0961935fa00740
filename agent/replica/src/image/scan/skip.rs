//! Decides from file metadata whether a disk is unchanged, so that a scan can be skipped.
//!
//! Timestamps miss writes through a memory mapping or within the clock's granularity. They are therefore trusted only
//! for a regular file whose VM has been stopped since before the last scan. In all other cases the caller must scan.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use landfall_proto::Refusal;
use serde::{Deserialize, Serialize};

use crate::image::durable;

/// Minimum time between the last write and a scan. It covers any file system's timestamp granularity (FAT: 2 s).
pub const QUIET_NANOS: i128 = 2_000_000_000;

/// The metadata of a regular file that is used to detect changes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileStamp {
    /// The file's length in bytes.
    pub size: u64,
    /// The number of the device that contains the file.
    pub device: u64,
    /// The inode number.
    pub inode: u64,
    /// The modification time, in nanoseconds since the Unix epoch.
    pub mtime_nanos: i128,
    /// The time of the last change to the content, links or mode, in nanoseconds since the Unix epoch.
    pub ctime_nanos: i128,
}

impl FileStamp {
    /// Returns the stamp of the file at `path`, or `None` if it is not a regular file. Performs blocking I/O.
    pub fn of(path: &Path) -> Result<Option<Self>, Refusal> {
        let meta = fs::metadata(path).map_err(|error| durable::fault("inspect", path, &error))?;
        let nanos = |seconds: i64, nanos: i64| i128::from(seconds) * 1_000_000_000 + i128::from(nanos);
        Ok(meta.is_file().then(|| Self {
            size: meta.size(),
            device: meta.dev(),
            inode: meta.ino(),
            mtime_nanos: nanos(meta.mtime(), meta.mtime_nsec()),
            ctime_nanos: nanos(meta.ctime(), meta.ctime_nsec()),
        }))
    }
}

/// The conditions under which a disk was last scanned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastScan {
    /// The file's metadata before the scan started.
    pub stamp: FileStamp,
    /// The value of `VmReport.run`, which changes whenever the VM starts or stops, before the scan started.
    pub run: u64,
    /// Whether the VM was stopped when the scan started.
    pub stopped: bool,
    /// The scan's start time, in nanoseconds since the Unix epoch. Compared only with the file's timestamps.
    pub began_nanos: i128,
}

/// Returns true if the disk is certainly unchanged since the `last` scan.
///
/// `now` is the disk's current stamp, or `None` for a block device or an image with a backing file. `run` and `stopped`
/// are the VM's current state.
pub fn may_skip(last: &LastScan, now: Option<&FileStamp>, run: u64, stopped: bool) -> bool {
    last.stopped
        && stopped
        && last.run == run
        && now == Some(&last.stamp)
        && last.began_nanos.saturating_sub(last.stamp.mtime_nanos) > QUIET_NANOS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_scan_is_skipped_only_if_vm_stayed_stopped_and_image_metadata_is_unchanged() {
        let stamp = FileStamp { size: 1 << 20, device: 1, inode: 2, mtime_nanos: 10_000_000_000, ctime_nanos: 11 };
        let last = LastScan { stamp, run: 7, stopped: true, began_nanos: 12_000_000_001 };
        assert!(may_skip(&last, Some(&stamp), 7, true));
        for changed in [
            FileStamp { size: stamp.size + 1, ..stamp },
            FileStamp { device: 9, ..stamp },
            FileStamp { inode: 9, ..stamp },
            FileStamp { mtime_nanos: stamp.mtime_nanos + 1, ..stamp },
            FileStamp { ctime_nanos: stamp.ctime_nanos + 1, ..stamp },
        ] {
            assert!(!may_skip(&last, Some(&changed), 7, true), "{changed:?}");
        }
        assert!(!may_skip(&last, None, 7, true), "not a regular file");
        assert!(!may_skip(&last, Some(&stamp), 8, true), "it may have run in between");
        assert!(!may_skip(&last, Some(&stamp), 7, false), "the VM is running");
        assert!(
            !may_skip(&LastScan { stopped: false, ..last }, Some(&stamp), 7, true),
            "the VM was running at the last scan"
        );
        let exactly = LastScan { began_nanos: 12_000_000_000, ..last };
        assert!(!may_skip(&exactly, Some(&stamp), 7, true), "written within two seconds of the scan");
    }

    #[test]
    fn writing_a_file_changes_its_metadata_stamp() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("disk.raw");
        fs::write(&path, [1; 100]).unwrap();
        let before = FileStamp::of(&path).unwrap().unwrap();
        fs::write(&path, [2; 101]).unwrap();
        assert_ne!(FileStamp::of(&path).unwrap().unwrap(), before);
        assert_eq!(FileStamp::of(folder.path()).unwrap(), None);
        assert_eq!(FileStamp::of(&folder.path().join("none")).unwrap_err().code, "missing_file");
    }
}
