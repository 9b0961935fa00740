//! A branch that gave way to another one, and is kept.

use std::path::PathBuf;

use landfall_proto::id::NodeName;
use landfall_proto::message::site::KeptBranch;
use serde::{Deserialize, Serialize};

use super::{Utc, WaitSeconds};

/// A kept branch, as `failover status` shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct BranchStatus {
    /// Its identity, 32 hex digits.
    pub branch: String,
    /// The node that keeps it.
    pub node: NodeName,
    /// The point that its images are based on; null if they are whole by themselves.
    pub point: Option<u64>,
    /// Its images on that node.
    pub files: Vec<PathBuf>,
    /// When it is removed; null if only `failover discard` does that.
    pub expires_at: Option<Utc>,
}

impl BranchStatus {
    /// The branch that `node` keeps.
    pub fn of(KeptBranch { id, point, files, expires_at }: KeptBranch, node: NodeName) -> Self {
        let files = files.into_iter().map(Into::into).collect();
        Self { branch: id.to_string(), node, point, files, expires_at: expires_at.map(Into::into) }
    }
}

/// `point export --branch`: writes each disk of a branch as one raw image into a folder of the node that keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BranchExport {
    /// The branch, 32 hex digits.
    pub branch: String,
    /// The folder, absolute. It is created; an image that exists there is never overwritten.
    pub dir: PathBuf,
    /// Wait at most this long; the work then continues. By default the wait has no limit.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// Its answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BranchExported {
    /// The branch.
    pub branch: String,
    /// The node that has the images.
    pub node: NodeName,
    /// The images.
    pub files: Vec<PathBuf>,
}
