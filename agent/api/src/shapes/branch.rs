//! Types for retained branches. A branch is a diverged version of a VM's disks, kept after another version won.

use std::path::PathBuf;

use landfall_proto::id::NodeName;
use landfall_proto::message::site::KeptBranch;
use serde::{Deserialize, Serialize};

use super::{Utc, WaitSeconds};

/// A retained branch, as listed by `failover status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BranchStatus {
    /// The branch ID, as 32 hex digits.
    pub branch: String,
    /// The host that stores the branch.
    pub node: NodeName,
    /// The recovery point on which the branch's images are based, or null if they are self-contained.
    pub point: Option<u64>,
    /// The paths of the branch's images on `node`.
    pub files: Vec<PathBuf>,
    /// When the branch will be deleted, or null if it remains until `failover discard`.
    pub expires_at: Option<Utc>,
}

impl BranchStatus {
    /// Creates the status of a branch stored on `node`.
    pub fn of(KeptBranch { id, point, files, expires_at }: KeptBranch, node: NodeName) -> Self {
        let files = files.into_iter().map(Into::into).collect();
        Self { branch: id.to_string(), node, point, files, expires_at: expires_at.map(Into::into) }
    }
}

/// The request of `point export --branch`, which writes each disk as a raw image on the branch's host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BranchExport {
    /// The branch ID, as 32 hex digits.
    pub branch: String,
    /// The absolute path of the output directory, which is created if needed. Existing images are never overwritten.
    pub dir: PathBuf,
    /// The maximum time to wait, after which the export continues in the background. Unlimited by default.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `point export --branch`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BranchExported {
    /// The branch ID.
    pub branch: String,
    /// The host on which the images were written.
    pub node: NodeName,
    /// The paths of the exported images.
    pub files: Vec<PathBuf>,
}
