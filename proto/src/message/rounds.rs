//! Messages of a failback session, in which a VM's home site fetches the VM's changes. Each *round* brings the home
//! site's disks up to one recovery point. Every request gets one response, in order.

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, Root};
use crate::message::data::DataRequest;
use crate::model::{DiskSpec, FailoverId, PointName, Round, VmSpec};
use crate::refusal::Refusal;

/// The maximum number of leaves (64 KiB ranges of a disk) per request, chosen so that their data fits into a frame.
pub const LEAVES_MAX: usize = 8;

/// The number of hashes per response, and thus the fan-out of the hash tree comparison.
pub const HASHES: u64 = 128;

/// A request from the VM's home site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RoundRequest {
    /// Opens the point for the next round: the given point if it is still retained, or else the newest.
    Open(Option<PointName>),
    /// Starts saving the old copy (the VM's images at the home site) as a branch, and opens the point that the branch
    /// is based on.
    OpenBranch {
        /// The disks of the old copy.
        disks: Vec<(DiskSpec, Root)>,
        /// Whether the disks are closer to the newest point than to the point that the failover started from.
        are_recent: bool,
    },
    /// Requests up to [`HASHES`] hash tree nodes of the open point.
    Hashes {
        /// The disk.
        disk: DiskTarget,
        /// The bytes that each tree node covers.
        node_bytes: u64,
        /// The index of the first tree node.
        first: u64,
    },
    /// Requests the blocks of the open point that differ from these leaves. The number is the disk's index in the
    /// point.
    Blocks(u16, Vec<KnownLeaf>),
    /// Like `Blocks`, but only returns the disk space needed to log the blocks.
    Measure(u16, Vec<KnownLeaf>),
    /// Uploads an extent of the branch, possibly compressed.
    Upload(DataRequest),
    /// Verifies and completes the branch.
    Verify,
    /// Announces that the old copy is about to be overwritten. Fails unless this branch is complete.
    Overwrite(FailoverId),
    /// Announces the size of the upload in bytes. Fails if there is not enough disk space.
    Reserve(u64),
    /// Opens disks of a pinned point for a restore. Each pair is a disk's name in the point and its current name.
    OpenTarget(PointName, Vec<(DiskTarget, DiskTarget)>),
}

/// The home site's hashes for one leaf (64 KiB) of a disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownLeaf {
    /// The leaf's index within the disk.
    pub leaf: u64,
    /// The leaf's entry in the home site's hash index.
    pub entry: Vec<u8>,
}

/// The recovery point that a round transfers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedPoint {
    /// The point's name and capture time.
    pub round: Round,
    /// The point's disks and their root hashes.
    pub disks: Vec<(DiskSpec, Root)>,
    /// The VM's specification at the site where it runs.
    pub vm: VmSpec,
    /// Whether the VM was off.
    pub was_off: bool,
    /// Whether all copies that the VM should have are in sync.
    pub has_all_copies: bool,
    /// Whether the home site may write the round without logging it first, which leaves its disks inconsistent
    /// meanwhile. Set by `--in-place`, or if the round reads the disks of a running VM.
    pub may_tear: bool,
}

/// The branch that preserves a VM's old copy before a failback overwrites it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldCopyBranch {
    /// The branch's ID.
    pub id: FailoverId,
    /// Whether the failover started from exactly this content, in which case the branch expires.
    pub was_sent: bool,
    /// Whether the upload is complete.
    pub is_whole: bool,
}

/// The replica host's response to a `RoundRequest`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RoundAnswer {
    /// The response to `Open`.
    Point(Box<OfferedPoint>),
    /// The response to `OpenBranch`.
    Branch(OldCopyBranch),
    /// The response to `Hashes`. Omits tree nodes that the point does not have.
    Hashes(Vec<[u8; 32]>),
    /// The response to `Blocks`: extents, possibly compressed.
    Extents(Vec<DataRequest>),
    /// The response to `Measure`.
    Bytes(u64),
    /// The response to `Verify` while verification is running. The caller repeats the request.
    Working,
    /// The response to `Upload`, `Verify` and `Overwrite`.
    Done,
    /// The request was rejected or failed. The session ends.
    Refused(Refusal),
    /// The response to `OpenTarget`: whether all copies of the replica are in sync.
    Target(bool),
}

/// A placeholder for images that need not be saved as a branch, because an operator discarded their content or a
/// recovery point has it.
pub const NO_BRANCH: OldCopyBranch = OldCopyBranch { id: FailoverId(0), was_sent: true, is_whole: true };

/// The sequence number for content that was read directly from a VM's disks and is in no recovery point.
pub const UNSTORED: u64 = 0;
