//! Types for listing, comparing, exporting, verifying and removing recovery points.

use std::collections::BTreeMap;
use std::path::PathBuf;

use landfall_proto::id::{DiskTarget, NodeName, VmId};
use landfall_proto::message::control::{Consistency, Point, PointState};
use serde::{Deserialize, Serialize};

use crate::shapes::hex::RootHex;
use crate::shapes::{Utc, WaitSeconds};

/// The request of `point remove`, which deletes points from all hosts of this site, including kept points.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct PointRemove {
    /// The numbers of the points to remove.
    pub points: Vec<u64>,
    /// Instead of `points`, removes all points at least this old, except the newest and any that a VM runs from.
    pub older_than_seconds: Option<u64>,
    /// Reports which points would be removed, without removing them.
    pub dry_run: bool,
}

/// The response to `point remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointsRemoved {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The removed points.
    pub points: Vec<u64>,
    /// The removed points that were retained by `keep_days`.
    pub kept: Vec<u64>,
    /// The disk space freed on each host.
    pub freed_bytes: BTreeMap<NodeName, u64>,
    /// Replica hosts that were unreachable and therefore still have the points.
    pub silent: Vec<NodeName>,
}

/// A recovery point, as listed by `point list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointStatus {
    /// The sequence number, which orders points and is the value of `--point`.
    pub point: u64,
    /// When the point was taken, by the sender's clock.
    pub taken_at: Utc,
    /// The point's consistency: `crash`, `application` or `off`.
    pub consistency: Consistency,
    /// The size of the changes in this point, excluding trimmed and zeroed blocks.
    pub bytes: u64,
    /// The root hash of the content of all disks.
    pub root: RootHex,
    /// The hosts believed to have an intact copy of the point.
    pub copies: Vec<NodeName>,
    /// The hosts on which the point is damaged.
    pub damaged_at: Vec<NodeName>,
    /// When the point was last read back and checked against its root hash, or null if never.
    pub verified_at: Option<Utc>,
    /// Whether the point can be restored: `listed`, `unconfirmed`, `unreachable` or `damaged`. A lost point is still
    /// shown until its retention expires.
    pub state: PointState,
    /// Whether the point is retained when a newer one arrives. If not, it is merged into the next point.
    pub stays: bool,
    /// For a kept point, which the primary cannot remove: when this site received it, by this site's clock.
    #[serde(default)]
    pub kept_at: Option<Utc>,
}

impl From<Point> for PointStatus {
    fn from(point: Point) -> Self {
        let Point { sequence, taken_at, consistency, bytes, root, copies, state, stays, verified_at } = point;
        let (taken_at, root, verified_at) = (taken_at.into(), root.into(), verified_at.map(Utc::from));
        let (damaged_at, kept_at) = (Vec::new(), None);
        Self {
            point: sequence,
            taken_at,
            consistency,
            bytes,
            root,
            copies,
            damaged_at,
            verified_at,
            state,
            stays,
            kept_at,
        }
    }
}

/// The request of `point diff`, which finds the byte ranges that differ between two recovery points.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PointDiff {
    /// The first point to compare.
    pub from: u64,
    /// The second point to compare.
    pub to: u64,
    /// The maximum number of ranges to list across all disks.
    #[serde(default = "default_range_limit")]
    pub limit: u32,
}

/// The default number of ranges that `point diff` lists, about one or two screens.
pub const RANGES_LISTED: u32 = 100;

fn default_range_limit() -> u32 {
    RANGES_LISTED
}

/// The response to `point diff`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointDifference {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The first point compared.
    pub from: u64,
    /// The second point compared.
    pub to: u64,
    /// The disks that exist in either point, sorted by target.
    pub disks: Vec<DiskDifference>,
}

/// The differences on one disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DiskDifference {
    /// The disk.
    pub target: DiskTarget,
    /// The disk's size in the `from` point, or 0 if it is absent.
    pub from_bytes: u64,
    /// The disk's size in the `to` point, or 0 if it is absent.
    pub to_bytes: u64,
    /// The total size of the 4 KiB blocks that differ.
    pub differing_bytes: u64,
    /// The ranges that differ, in ascending order.
    pub ranges: Vec<ByteRange>,
    /// The number of ranges beyond the limit. They still count toward `differing_bytes`.
    pub left_out: u64,
}

/// A byte range of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ByteRange {
    /// The offset of the first byte.
    pub offset: u64,
    /// The length of the range.
    pub bytes: u64,
}

/// The request of `point export`, which writes each disk of a point as a raw image on the replica host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PointExport {
    /// The recovery point, by default the newest.
    #[serde(default)]
    pub point: Option<u64>,
    /// The absolute path of the output directory, which is created if needed. Existing images are never overwritten.
    pub dir: PathBuf,
    /// The maximum time to wait, after which the export continues in the background. Unlimited by default.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `point export`, sent once all images are on disk and verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointExported {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The exported recovery point.
    pub point: u64,
    /// The root hash against which the images were verified.
    pub root: RootHex,
    /// The replica host on which the images were written.
    #[serde(default)]
    pub node: Option<NodeName>,
    /// The images, in the order of the VM's disks.
    pub files: Vec<ExportedFile>,
}

/// The request of `point verify`, which reads back every copy of a point and checks it against its hashes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct PointVerify {
    /// The recovery point, by default the newest.
    #[serde(default)]
    pub point: Option<u64>,
    /// How long to wait for the verification. Without a wait, each request returns the current progress.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `point verify`. A damaged point instead gives a `damaged` error with the host, disk and range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PointProof {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The recovery point being verified.
    pub point: u64,
    /// The expected root hash.
    pub root: RootHex,
    /// The total size of the point's disks.
    pub bytes: u64,
    /// The number of bytes read so far on the replica host.
    pub read_bytes: u64,
    /// When the point was verified on the replica host, or null while verification is in progress.
    pub verified_at: Option<Utc>,
    /// The damage repaired on the replica host and the copies used, or null if there was none.
    pub repaired: Option<String>,
    /// The result for each host that has a copy, starting with the replica host.
    pub copies: Vec<CopyProof>,
}

/// The verification result for one host's copy of a recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CopyProof {
    /// The host's name.
    pub node: NodeName,
    /// The number of bytes read so far.
    pub read_bytes: u64,
    /// When the copy was verified. Null if verification is in progress or not possible.
    pub verified_at: Option<Utc>,
    /// The damage repaired and the copies used, or null if there was none.
    pub repaired: Option<String>,
    /// Why the copy could not be read, if so.
    pub fault: Option<String>,
}

/// One exported disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ExportedFile {
    /// The disk.
    pub target: DiskTarget,
    /// The path of the raw image.
    pub path: PathBuf,
    /// The size of the image.
    pub bytes: u64,
    /// The BLAKE3 hash of the image, as `b3sum` prints it.
    pub root: RootHex,
}
