//! Which disk is which. A name such as `vdb` does not tell: a disk can get another name, and another disk can get its name.

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, Position};

/// The identity of a disk, at the site that has its points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskId {
    /// The entry by which that site has first seen the disk.
    pub first_seen: Position,
    /// Its place among the disks of that entry.
    pub place: u16,
}

/// A hash of the path and the size of an image. A new disk often gets the path of one that was deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageName(pub [u8; 8]);

impl ImageName {
    /// That of the image at `path`, whose disk has `bytes`.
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

/// What is seen of a disk when a point is made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenDisk {
    /// Its name in the VM.
    pub target: DiskTarget,
    /// Its image, if the point's sender has one.
    pub image: Option<ImageName>,
    /// Whether it has a good part of the data that the point before has under this name.
    pub keeps_data: bool,
}

/// A disk of some points.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownDisk {
    /// Its identity.
    pub id: DiskId,
    /// Its name in these points.
    pub target: DiskTarget,
    /// Its image when it was last seen.
    pub image: Option<ImageName>,
}

/// A disk of an older point that the newest point still has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SameDisk {
    /// Its name in the older point.
    pub then: DiskTarget,
    /// Its name in the newest.
    pub now: DiskTarget,
    /// The image that the newest was read from, if that is known.
    pub image: Option<ImageName>,
    /// How the older content differs from the newest. `None` if that takes too long to find out.
    pub overlap: Option<Overlap>,
}

/// How one content of a disk compares with another that it is to replace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlap {
    /// The data that both have.
    pub kept_bytes: u64,
    /// What differs, at most.
    pub differing_bytes: u64,
    /// The part of that where the other has only zeroes, so that a thin image grows.
    pub new_bytes: u64,
}

impl Overlap {
    /// The data that a disk must keep while `differing_bytes` change, to count as the same disk in another image. Two
    /// different disks have next to nothing in common.
    pub fn least_kept(differing_bytes: u64) -> u64 {
        differing_bytes.div_ceil(16)
    }

    /// Whether both look like contents of one disk.
    pub fn keeps_data(&self) -> bool {
        self.kept_bytes >= Self::least_kept(self.differing_bytes)
    }
}

/// The point that a site has made of the disks of a VM that has left it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakenIn {
    /// Its number.
    pub point: u64,
    /// Whether the VM goes on from another content.
    pub is_abandoned: bool,
    /// Its disks, compared with the point that the VM has started from here.
    pub disks: Vec<SeenDisk>,
}
