//! Stable disk identities, and the disks that are excluded from replication. A target name such as `vdb` is not enough
//! to identify a disk, because disks can be renamed and names reused.

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, Position};

/// A disk's identity, assigned by the site that stores its recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskId {
    /// The log entry that first recorded the disk.
    pub first_seen: Position,
    /// The disk's index within that log entry.
    pub place: u16,
}

/// A hash of an image's path and size. The size is included because new disks often reuse a deleted disk's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageName(pub [u8; 8]);

impl ImageName {
    /// Computes the hash for the image at `path` with a virtual size of `bytes`.
    pub fn of(path: &std::path::Path, bytes: u64) -> Self {
        let mut name = [0; 8];
        blake3::Hasher::new()
            .update(path.as_os_str().as_encoded_bytes())
            .update(&bytes.to_be_bytes())
            .finalize_xof()
            .fill(&mut name);
        Self(name)
    }
}

/// The observed properties of a disk when a recovery point is taken.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenDisk {
    /// The disk's name in the VM.
    pub target: DiskTarget,
    /// The disk's image, if the sender has one.
    pub image: Option<ImageName>,
    /// Whether the disk shares substantial data with the same-named disk of the previous point.
    pub keeps_data: bool,
}

/// An identified disk in a range of recovery points.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownDisk {
    /// The disk's identity.
    pub id: DiskId,
    /// The disk's name in those points.
    pub target: DiskTarget,
    /// The disk's last known image.
    pub image: Option<ImageName>,
}

/// A disk of an older point that the newest point still has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SameDisk {
    /// The disk's name in the older point.
    pub then: DiskTarget,
    /// The disk's name in the newest point.
    pub now: DiskTarget,
    /// The image that the newest point was read from, if known.
    pub image: Option<ImageName>,
    /// How the older content differs from the newest. `None` if that takes too long to find out.
    pub overlap: Option<Overlap>,
}

/// A comparison of new disk content with the content that it would replace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlap {
    /// The amount of identical data.
    pub kept_bytes: u64,
    /// An upper bound on the amount of differing data.
    pub differing_bytes: u64,
    /// The differing bytes that replace zeroes, and thus make a thin image grow.
    pub new_bytes: u64,
}

impl Overlap {
    /// Returns the minimum identical data for two images that differ in `differing_bytes` to count as the same disk.
    /// Unrelated disks have almost nothing in common.
    pub fn least_kept(differing_bytes: u64) -> u64 {
        differing_bytes.div_ceil(16)
    }

    /// Returns true if the two contents appear to be versions of the same disk.
    pub fn keeps_data(&self) -> bool {
        self.kept_bytes >= Self::least_kept(self.differing_bytes)
    }
}

/// A recovery point that a site imported from the old disks of a VM that has moved away.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakenIn {
    /// The point's number.
    pub point: u64,
    /// Whether the VM continued from different content, so it does not descend from this point.
    pub is_abandoned: bool,
    /// The point's disks, compared with the point that the VM had started from at this site.
    pub disks: Vec<SeenDisk>,
}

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
