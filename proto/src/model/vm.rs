//! The specification of a VM, shared by the primary and replica clusters.

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, VmId, VmName};
use crate::model::Addresses;

/// One disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DiskSpec {
    /// The disk's name in the VM, such as `vda`.
    pub target: DiskTarget,
    /// The virtual size in bytes.
    pub bytes: u64,
}

/// How an adapter is emulated. As in Hyper-V, failover addresses require a synthetic adapter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum AdapterKind {
    /// Paravirtual.
    Synthetic,
    /// Emulated hardware.
    Legacy,
}

/// One network adapter.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Adapter {
    /// The adapter's name, unique in the VM.
    pub name: String,
    /// The type of emulation.
    pub kind: AdapterKind,
    /// The MAC address, such as `52:54:00:aa:bb:01`.
    pub mac: String,
    /// The guest's IP configuration according to the VM's file, or empty if the file has none.
    #[serde(default)]
    pub network: Addresses,
}

/// The description of a VM that the replica cluster needs to register it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmSpec {
    /// The VM's UUID.
    pub id: VmId,
    /// The VM's name, for display only.
    pub name: VmName,
    /// The disks, ordered by target.
    pub disks: Vec<DiskSpec>,
    /// The network adapters.
    pub adapters: Vec<Adapter>,
    /// The command that runs the VM, if known. A failover uses it to start the VM.
    #[serde(default)]
    pub launch: Launch,
}

impl VmSpec {
    /// Returns the specification without the `excluded` disks and their images.
    #[must_use]
    pub fn without(mut self, excluded: &[DiskTarget]) -> Self {
        self.disks.retain(|disk| !excluded.contains(&disk.target));
        self.launch.images.retain(|image| !excluded.contains(&image.target));
        self
    }
}

/// The command that the primary's VM service runs for a VM. A failover runs it with the replica's disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Launch {
    /// The program and its arguments, or empty if unknown.
    pub command: Vec<String>,
    /// The images that the command uses, ordered by target.
    pub images: Vec<LaunchImage>,
}

/// A disk image that a launch command refers to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct LaunchImage {
    /// The disk.
    pub target: DiskTarget,
    /// The path exactly as in the VM's file. A failover replaces it in the command with the path of its own image.
    pub path: String,
    /// Whether the command expects a raw image instead of qcow2.
    pub raw: bool,
}

impl Launch {
    /// The maximum total size of the command and image paths, so that a VM's specification fits a frame.
    pub const BYTES_MAX: usize = 8 << 10;
    /// The maximum number of elements in the command.
    pub const PARTS_MAX: usize = 256;

    /// Returns true if the command is within the size limits for replication.
    pub fn fits(&self) -> bool {
        let bytes = self.command.iter().map(String::len).sum::<usize>()
            + self.images.iter().map(|image| image.path.len()).sum::<usize>();
        self.command.len() <= Self::PARTS_MAX && bytes <= Self::BYTES_MAX
    }
}
