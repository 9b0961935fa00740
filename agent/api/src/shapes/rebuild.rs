//! Types for `storage rebuild`, which replaces the replicas that were lost with their storage.

use landfall_proto::id::VmId;
use serde::{Deserialize, Serialize};

/// The request of `storage rebuild`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct StorageRebuild {
    /// The VMs to check, by name or UUID. By default, all VMs that have a replica at this site.
    pub vms: Vec<String>,
    /// Reports what would be done, without changing anything.
    pub dry_run: bool,
}

/// The response to `storage rebuild` or its dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageRebuilt {
    /// The VMs that were checked, sorted by name.
    pub vms: Vec<RebuiltVm>,
    /// What the operator should know before confirming.
    pub warnings: Vec<String>,
}

/// What `storage rebuild` does about one replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum RebuildAction {
    /// The primary site sends the VM's disks again.
    Resend,
    /// The host with the second copy becomes the replica host.
    SecondCopy,
    /// The replica is not lost, or is already being rebuilt.
    Unchanged,
    /// The replica is or may be lost, but cannot be rebuilt.
    Refused,
}

/// The outcome of `storage rebuild` for one VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RebuiltVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// What is done.
    pub action: RebuildAction,
    /// The action and its reason, as a sentence.
    pub detail: String,
}

impl RebuiltVm {
    /// Creates the entry of the VM `uuid`.
    pub fn new(uuid: VmId, name: String, action: RebuildAction, detail: String) -> Self {
        Self { uuid, name, action, detail }
    }
}
