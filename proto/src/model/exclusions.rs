//! The disks that are excluded from replication, identified by their images.

use serde::{Deserialize, Serialize};

use super::ImageName;
use crate::id::DiskTarget;

/// The identity of a disk that is excluded from replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExcludedDisk {
    /// The disk's present or last name.
    pub target: DiskTarget,
    /// The disk's last known size, or 0.
    pub bytes: u64,
    /// The path hash of the disk's image, followed by those of its earlier images that are now backing files. Empty if
    /// the disk has never been seen.
    pub images: Vec<ImageName>,
    /// The path hashes of the image's backing files, into which it may be committed.
    pub backing: Vec<ImageName>,
}

impl ExcludedDisk {
    /// The maximum length of `images` and of `backing`, so that all disks of a VM fit a log entry.
    pub const PATHS_MAX: usize = 8;
}

/// The disks to which the exclusions of a VM belong.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exclusions {
    /// The excluded disks.
    pub disks: Vec<ExcludedDisk>,
    /// The names that have passed from an excluded disk to a replicated one, until an operator has seen the warning.
    pub reused: Vec<DiskTarget>,
}
