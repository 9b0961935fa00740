//! The session in which a VM's home fetches its differences for a failback. Each request gets one answer, in order.

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, Root};
use crate::level::Form;
use crate::message::data::DataRequest;
use crate::model::{DiskSpec, PointName, PromotionId, Round, VmSpec};
use crate::refusal::Refusal;

/// The most leaves of one request. Their data fits into a frame.
pub const LEAVES_MAX: usize = 8;

/// The hashes of one answer, and so the children of each node that is compared.
pub const HASHES: u64 = 128;

/// What home asks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RoundRequest {
    /// Opens the point of the next round: this one if it is still held, and otherwise the newest.
    Open(Option<PointName>),
    /// Begins a branch for the old copy, and opens the point that the branch is based on.
    OpenBranch {
        /// The disks of the old copy.
        disks: Vec<(DiskSpec, Root)>,
        /// Whether they are nearer to the newest point than to that of the failover.
        are_recent: bool,
    },
    /// The hashes of up to [`HASHES`] nodes of the open point.
    Hashes {
        /// The disk.
        disk: DiskTarget,
        /// The size of the nodes.
        node_bytes: u64,
        /// The first of them.
        first: u64,
    },
    /// The blocks in which these leaves of the open point differ. The disk is named by its place in that point.
    Blocks(u16, Vec<KnownLeaf>),
    /// Only the room that a log of those blocks takes.
    Measure(u16, Vec<KnownLeaf>),
    /// An extent of the branch, packed or not.
    Upload(DataRequest),
    /// Reads the branch back, and completes it.
    Verify,
    /// The old copy is about to be overwritten. Refused unless this branch is whole.
    Overwrite(PromotionId),
    /// The upload will have this many bytes. Refused unless they fit.
    Reserve(Form<8>, u64),
    /// Opens these disks of a pinned point for a restore. Each has its name in the point, and its present name.
    OpenTarget(Form<8>, PointName, Vec<(DiskTarget, DiskTarget)>),
}

/// What home has of one leaf.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownLeaf {
    /// Its number.
    pub leaf: u64,
    /// Its entry in home's index.
    pub entry: Vec<u8>,
}

/// The point of a round.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedPoint {
    /// Its name and instant.
    pub round: Round,
    /// Its disks.
    pub disks: Vec<(DiskSpec, Root)>,
    /// The VM as it is described where it runs.
    pub vm: VmSpec,
    /// Whether the VM was off.
    pub was_off: bool,
    /// Whether all copies that the VM should have are in sync.
    pub has_all_copies: bool,
    /// Whether an operator there has given `--in-place`.
    pub may_tear: bool,
}

/// The branch that keeps an old copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OldCopyBranch {
    /// Its name.
    pub id: PromotionId,
    /// Whether the VM has started from exactly that content, so that the branch expires.
    pub was_sent: bool,
    /// Whether all of it has been uploaded.
    pub is_whole: bool,
}

/// What the holder answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RoundAnswer {
    /// To Open.
    Point(Box<OfferedPoint>),
    /// To OpenBranch.
    Branch(OldCopyBranch),
    /// To Hashes. It lacks the nodes that the point does not have.
    Hashes(Vec<[u8; 32]>),
    /// To Blocks: extents, packed or not.
    Extents(Vec<DataRequest>),
    /// To Measure.
    Bytes(u64),
    /// To Verify, which is then asked again.
    Working,
    /// To Upload, Verify and Overwrite.
    Done,
    /// Refused or failed; the session ends.
    Refused(Refusal),
    /// To OpenTarget: whether all copies of the replica are in sync.
    Target(Form<8>, bool),
}
