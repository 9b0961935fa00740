//! Types for seeds and running exports. A seed is an initial replication carried on a drive instead of the network.

use std::path::PathBuf;

use landfall_proto::id::{NodeName, VmId};
use serde::{Deserialize, Serialize};

use crate::shapes::point::ExportedFile;
use crate::shapes::{Utc, WaitSeconds};

/// Whether to export or import a seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SeedAction {
    /// Writes a seed. Run at the primary site.
    Export,
    /// Loads a seed into the replica. Run at the replica site.
    Import,
}

/// The request of `vm seed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SeedRequest {
    /// Whether to export or import.
    pub action: SeedAction,
    /// The absolute path of the seed's directory on the VM's host or replica host. An export creates the directory and
    /// never overwrites files.
    pub dir: PathBuf,
    /// The maximum time to wait, after which the work continues in the background. Unlimited by default.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `vm seed`, sent once all data is on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Seeded {
    /// The VM's UUID.
    pub uuid: VmId,
    /// Whether the seed was exported or imported.
    pub action: SeedAction,
    /// The host that has the seed's directory.
    pub node: NodeName,
    /// When the disks were captured, by the exporting host's clock.
    pub taken_at: Utc,
    /// The images, in the order of the VM's disks.
    pub files: Vec<ExportedFile>,
}

/// The response to `vm exports`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmExports {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's exports and seeds that are in progress, or that this request stopped.
    pub exports: Vec<ExportStatus>,
    /// The hosts that are unreachable.
    pub silent: Vec<NodeName>,
}

/// An export or seed in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ExportStatus {
    /// The host that has the directory.
    pub node: NodeName,
    /// The command that started the operation, such as `vm seed import`.
    pub command: String,
    /// The directory being written or read.
    pub dir: PathBuf,
    /// When the operation started.
    pub started_at: Utc,
    /// The number of bytes processed, including holes.
    pub done_bytes: u64,
    /// The total size of the disks, or 0 until it is known.
    pub total_bytes: u64,
}
