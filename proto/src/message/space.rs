//! Messages about disk space: whether there is enough to protect, move or fail back VMs, and which files are left over.

use serde::{Deserialize, Serialize};

use crate::id::{NodeName, VmId};
use crate::level::Since;
use crate::model::DiskSpec;

/// Why a folder is not a replica of this site.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum LeftoverKind {
    /// Another installation wrote the folder, and `storage import` would import it.
    Importable,
    /// Another installation wrote the folder, which was stale by then.
    Stale,
    /// Another installation wrote the folder, and this site has another replica of the VM.
    Duplicate,
    /// The folder has no record, and was renamed to make room for this site's replica of the VM.
    Renamed,
    /// This site has ended the VM's replication.
    Ended,
}

/// A folder that is not a replica of this site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leftover {
    /// The node and the storage location.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub location: String,
    /// Why the folder is not a replica.
    pub kind: LeftoverKind,
    /// The VM's name, or else its UUID.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub name: String,
    /// The disk space that the files use.
    pub bytes: u64,
    /// Whether the folder has branches, or the images of a failover.
    pub has_writes: bool,
}

/// The amount of data that moves with a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmLoad {
    /// The VM.
    pub vm: VmId,
    /// The VM's replicated disks.
    pub disks: Vec<DiskLoad>,
    /// Whether the VM fails back directly into its images (in rounds), and so needs no replica at its home site.
    pub in_rounds: bool,
    /// The changes that the VM's sender has found, but not yet delivered to its replica at the other site.
    pub unsent_bytes: Since<10, u64>,
}

/// The amount of data on one disk, estimated from its file sizes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskLoad {
    /// The disk.
    pub disk: DiskSpec,
    /// An upper bound on the disk's data.
    pub data_bytes: u64,
    /// An upper bound on the data written at the site that the VM leaves.
    pub written_bytes: u64,
}

/// The disk space that a run needs on one file system of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpaceNeed {
    /// The node.
    pub node: NodeName,
    /// An ID of the file system, unique on the node.
    pub file_system: u64,
    /// A folder on the file system.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub folder: String,
    /// The usable free space.
    pub available_bytes: u64,
    /// The space needed permanently, which adds up across VMs.
    pub lasting_bytes: u64,
    /// The space needed temporarily. VMs take turns if it is short, so only the maximum across VMs counts.
    pub passing_bytes: u64,
    /// The space to log the changes of the largest failback round before they are written. Not needed with
    /// `--in-place`.
    pub log_bytes: u64,
}

/// A VM's size and write volume, for estimates. Excluded disks do not count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmUsage {
    /// The total virtual size of the disks.
    pub disk_bytes: u64,
    /// An upper bound on the disks' data.
    pub data_bytes: u64,
    /// The write volume, or `None` if it was not measured.
    pub writes: Option<Writes>,
    /// The disk space needed for the hash indexes that the host does not have yet.
    pub indexes: SpaceNeed,
}

/// A VM's write volume over a period.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writes {
    /// The bytes written.
    pub bytes: u64,
    /// The length of the period.
    pub seconds: u64,
    /// True if `bytes` counts replicated data. Otherwise it is the hypervisor's count, which includes rewrites of a
    /// block.
    pub are_sent: bool,
}

/// The disk space that a site has for the replicas of one primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteSpace {
    /// The number of hosts that store each replica.
    pub copies: u32,
    /// The hosts that accept replicas.
    pub hosts: Vec<HostSpace>,
    /// The site's `keep_days`.
    pub keep_days: Since<10, Option<u64>>,
}

/// The disk space that one host has for replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostSpace {
    /// The host.
    pub node: NodeName,
    /// The free space for replicas.
    pub free_bytes: u64,
}
