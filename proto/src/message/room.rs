//! What hosts and sites tell each other to find out whether protection, a move or a failback fits.

use serde::{Deserialize, Serialize};

use crate::id::{NodeName, VmId};
use crate::model::DiskSpec;

/// How much a VM brings along.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmLoad {
    /// The VM.
    pub vm: VmId,
    /// Its replicated disks.
    pub disks: Vec<DiskLoad>,
    /// Whether it comes home in rounds, and so needs no replica there.
    pub in_rounds: bool,
}

/// How much one disk holds, by the sizes of its files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskLoad {
    /// The disk.
    pub disk: DiskSpec,
    /// The most data that it has.
    pub data_bytes: u64,
    /// The most of that which was written at the site that it leaves.
    pub written_bytes: u64,
}

/// What a run needs on one file system of one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoomNeed {
    /// The node.
    pub node: NodeName,
    /// A number that tells the file systems of that node apart.
    pub file_system: u64,
    /// A folder on it.
    pub folder: String,
    /// What can be used there.
    pub available_bytes: u64,
    /// What stays used. That of several VMs adds up.
    pub lasting_bytes: u64,
    /// What is used for a while. VMs that lack it wait for each other, so only the largest counts.
    pub passing_bytes: u64,
    /// The log of the largest round. `--in-place` does without it.
    pub log_bytes: u64,
}

/// What a VM holds and writes on its host, for an estimate. Excluded disks do not count.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmUsage {
    /// The size of its disks.
    pub disk_bytes: u64,
    /// The most data that they have.
    pub data_bytes: u64,
    /// What it has written; `None` if nothing has counted that.
    pub writes: Option<Writes>,
    /// The room for the indexes that its host lacks.
    pub indexes: RoomNeed,
}

/// What a VM has written in some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writes {
    /// The bytes.
    pub bytes: u64,
    /// The time.
    pub seconds: u64,
    /// Whether its cycles have sent them. Otherwise its hypervisor has counted each write, also to the same block.
    pub are_sent: bool,
}

/// The room that a site has for the replicas of one primary.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteRoom {
    /// On how many hosts it keeps each replica.
    pub copies: u32,
    /// The hosts that take replicas.
    pub hosts: Vec<HostRoom>,
}

/// One of those hosts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRoom {
    /// The host.
    pub node: NodeName,
    /// What is free for replicas.
    pub free_bytes: u64,
}
