//! A node's reports on its local VMs, their files and their failovers.

use serde::{Deserialize, Serialize};

use crate::id::{DiskFormat, DiskTarget, StorageName, UnixMillis, VmId};
use crate::model::VmSpec;
use crate::refusal::Refusal;

/// A node's progress on a failover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceFigures {
    /// The current step: `preparing`, `starting`, `running`, `stopped`, `stopping` or `sending`.
    pub step: String,
    /// The ID of the running VM, if it differs from the replicated VM's ID.
    pub run_vm: Option<VmId>,
    /// The bytes written so far, if images have to be created.
    pub prepared_bytes: u64,
    /// The current error, if any.
    pub fault: Option<Refusal>,
}

/// A VM on a node, as its VM service reports it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalVm {
    /// The VM's specification.
    pub vm: VmSpec,
    /// Whether the VM is a replica, which may not be started.
    pub replica: bool,
    /// Whether the VM is running.
    pub running: bool,
    /// Why the VM cannot be replicated.
    pub fault: Option<Refusal>,
}

/// The files of a VM on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmFiles {
    /// The images that the VM uses on the node.
    pub images: Vec<LocalImage>,
    /// The replica's folder, if the node has a copy.
    pub replica: Option<String>,
    /// Unused images left over from before the VM ran elsewhere.
    pub stale: Vec<String>,
}

/// An image that a VM uses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalImage {
    /// The disk.
    pub target: DiskTarget,
    /// The image's path.
    pub path: String,
    /// The image's format.
    pub format: DiskFormat,
    /// The disk space used by the image and its backing files in bytes, or `None` if unknown.
    pub allocated: Option<u64>,
}

/// A replica's files at a storage location.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredFiles {
    /// The VM.
    pub vm: VmId,
    /// The VM's name, if recorded.
    pub name: Option<String>,
    /// The storage location.
    pub storage: StorageName,
    /// The folder.
    pub path: String,
    /// The disk space that the files use.
    pub bytes: u64,
    /// When the replica last changed, by the node's clock.
    pub changed: Option<UnixMillis>,
    /// Whether the files are still needed.
    pub usage: FilesUse,
}

/// Whether a replica's files are still needed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FilesUse {
    /// The files are needed, for the given reason.
    Needed(String),
    /// Another node has taken the replica over.
    Superseded,
    /// The replication has ended.
    Ended,
}
