//! Seeds: a VM's disks as files, carried to its replica instead of being sent.

use std::path::PathBuf;

use landfall_proto::id::{NodeName, VmId};
use serde::{Deserialize, Serialize};

use crate::shapes::point::ExportedFile;
use crate::shapes::{Utc, WaitSeconds};

/// Which way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum SeedAction {
    /// Writes one, at the primary's cluster.
    Export,
    /// Takes one for the replica, at the replica's cluster.
    Import,
}

/// `vm seed`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct SeedRequest {
    /// Which way.
    pub action: SeedAction,
    /// The folder, absolute, on the node that has the VM or receives its replica. An export makes it, and overwrites
    /// nothing.
    pub dir: PathBuf,
    /// Wait at most this long; the work then continues. By default the wait has no limit.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

/// The answer to `vm seed`: every byte is on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Seeded {
    /// The VM.
    pub uuid: VmId,
    /// What was done.
    pub action: SeedAction,
    /// The node that did it, where the folder is.
    pub node: NodeName,
    /// The instant of the disks, by the clock of the node that wrote them.
    pub taken_at: Utc,
    /// The images, in the order of the VM's disks.
    pub files: Vec<ExportedFile>,
}

/// The answer to `vm exports`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmExports {
    /// The VM.
    pub uuid: VmId,
    /// Its exports and seeds that are under way, or were until this request stopped them.
    pub exports: Vec<ExportStatus>,
    /// The nodes that did not answer, or have a version before 0.5.0.
    pub silent: Vec<NodeName>,
}

/// An export or a seed that is under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ExportStatus {
    /// The node that has its folder.
    pub node: NodeName,
    /// The command that has begun it, such as `vm seed import`.
    pub command: String,
    /// The folder.
    pub dir: PathBuf,
    /// When it began.
    pub started_at: Utc,
    /// How far it has got in the disks, holes included.
    pub done_bytes: u64,
    /// The sizes of the disks together; 0 until they are known.
    pub total_bytes: u64,
}
