//! Types for the replica files on each host, including those no longer replicated to: listing, importing, rebuilding,
//! moving and deleting them.

use std::fmt;
use std::path::PathBuf;

use landfall_proto::id::{Fqdn, NodeName, StorageName, VmId};
use serde::{Deserialize, Serialize};

use crate::shapes::failure::ErrorBody;
use crate::shapes::{Utc, WaitSeconds};

/// The state of a replica's files on a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum StoredState {
    /// The files are in use.
    InUse,
    /// Another host has taken over the replica. The files are deleted automatically after a day.
    Superseded,
    /// Replication has ended. The files remain until `storage remove`.
    Ended,
}

/// A row of `storage list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StoredReplica {
    /// The node that has the files.
    pub node: NodeName,
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's display name, or null if it was not recorded.
    pub name: Option<String>,
    /// The storage location.
    pub storage: StorageName,
    /// The replica's directory.
    pub path: PathBuf,
    /// The disk space that the files use.
    pub bytes: u64,
    /// When the replica last changed, by the node's clock.
    pub unchanged_since: Option<Utc>,
    /// The state of the files.
    pub state: StoredState,
    /// Why the files are still needed, or null if they can be removed.
    pub reason: Option<String>,
    /// The CAP of the site that the VM belongs to. Omitted once the VM is no longer replicated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<Fqdn>,
    /// The name of that site, as in `Acme/db`. Present only in lists that have the VMs of several sites.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site_name: Option<String>,
}

/// The response to `storage list`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageList {
    /// The replicas stored on the site's hosts, largest first.
    pub replicas: Vec<StoredReplica>,
    /// The hosts whose files could not be listed. Run `storage list` on each of them.
    pub not_asked: Vec<NodeName>,
    /// The hosts in `not_asked`, each with the reason.
    #[serde(default)]
    pub silent_nodes: Vec<SilentNode>,
}

/// The disk space at one storage location of a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageSpace {
    /// The host.
    pub node: NodeName,
    /// The storage location.
    pub storage: StorageName,
    /// The free space, including the reserve.
    pub free_bytes: u64,
    /// The space that replication leaves free for what VMs write after a failover.
    pub reserve_bytes: u64,
}

impl StorageSpace {
    /// Creates the entry of one storage location.
    pub fn new(node: NodeName, storage: StorageName, free_bytes: u64, reserve_bytes: u64) -> Self {
        Self { node, storage, free_bytes, reserve_bytes }
    }
}

/// The response to `storage remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageRemoved {
    /// The host from which the files were deleted.
    pub node: NodeName,
    /// The VM's UUID.
    pub uuid: VmId,
    /// The deleted directories.
    pub paths: Vec<PathBuf>,
    /// The disk space freed.
    pub freed_bytes: u64,
    /// The IDs of the deleted branches.
    #[serde(default)]
    pub branches: Vec<String>,
    /// The IDs of the failovers whose images were deleted.
    #[serde(default)]
    pub failovers: Vec<String>,
}

/// The request of `storage remove` once the operator has agreed that branches and failover images are deleted too.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct StoragePurge {
    /// Reports what would be deleted, without changing anything.
    pub dry_run: bool,
}

/// A file or directory on a host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodePath {
    /// The host's name.
    pub node: NodeName,
    /// The path on the host.
    pub path: PathBuf,
}

/// A host whose files are missing from a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SilentNode {
    /// The host's name.
    pub node: NodeName,
    /// Why the host's files could not be listed.
    pub reason: String,
}

impl fmt::Display for NodePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on {}", self.path.display(), self.node)
    }
}

impl fmt::Display for SilentNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.node, self.reason)
    }
}

/// The request of `storage import`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct StorageImport {
    /// The VMs to import, by name or UUID, even if they are stale. Empty means all that are not stale.
    pub vms: Vec<String>,
    /// The CAP of the VMs' home site, for directories that do not record one.
    pub home: Option<Fqdn>,
    /// Trusts the paths, devices and start commands in the imported definitions.
    pub trusted: bool,
    /// Reports what would be done, without changing anything.
    pub dry_run: bool,
}

/// What an import has done with a VM, or would do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ImportOutcome {
    /// The directory becomes a replica of this site.
    Imported,
    /// The directory is a leftover, and is imported only by name.
    Stale,
    /// The site already has the VM or a replica of it.
    Present,
    /// The directory cannot be imported.
    Failed,
}

/// A VM whose directory was found in the site's storage. Of several copies, this is the newest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ImportedVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, or null if it was not recorded.
    pub name: Option<String>,
    /// The VM's home site, or null if it was not recorded.
    pub home: Option<Fqdn>,
    /// The host that has the directory.
    pub node: NodeName,
    /// The directory.
    pub path: PathBuf,
    /// The number of the newest recovery point, or null if the points cannot be listed.
    pub point: Option<u64>,
    /// When that point was taken.
    pub taken_at: Option<Utc>,
    /// The age of that point.
    pub age_seconds: Option<u64>,
    /// What happens to the directory.
    pub outcome: ImportOutcome,
    /// Whether the import continues a failover of the VM.
    pub failed_over: bool,
    /// What the operator should know about the VM.
    pub notes: Vec<String>,
    /// Why the directory cannot be imported.
    pub error: Option<ErrorBody>,
}

impl ImportedVm {
    /// Creates the row of a directory, of which nothing else is known yet.
    pub fn new(uuid: VmId, node: NodeName, path: PathBuf, outcome: ImportOutcome) -> Self {
        Self {
            uuid,
            name: None,
            home: None,
            node,
            path,
            point: None,
            taken_at: None,
            age_seconds: None,
            outcome,
            failed_over: false,
            notes: Vec::new(),
            error: None,
        }
    }
}

/// The response to `storage import` or its dry run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct StorageImported {
    /// Whether this was a dry run.
    pub dry_run: bool,
    /// The VMs, sorted by name.
    pub vms: Vec<ImportedVm>,
    /// The settings that the lost site had and this one lacks, as `key=value`. An import does not change settings.
    pub settings: Vec<String>,
    /// The home sites of the imported VMs that are not paired with this one.
    pub unpaired: Vec<String>,
    /// The hosts and storage locations that could not be listed, and other warnings.
    pub warnings: Vec<String>,
}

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

/// The request of `vm move --storage`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmStorageMove {
    /// The destination. The replica's present location cancels a move in progress.
    pub storage: StorageName,
    /// The replica host. The request is refused if the replica is on another.
    #[serde(default)]
    pub to: Option<NodeName>,
    /// How long to wait until every copy has moved.
    #[serde(default)]
    pub wait_seconds: Option<WaitSeconds>,
}

impl VmStorageMove {
    /// Creates a request that does not wait.
    pub fn new(storage: StorageName) -> Self {
        Self { storage, to: None, wait_seconds: None }
    }
}

/// The response to `vm move --storage`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmStorageMoved {
    /// The VM's UUID.
    pub uuid: VmId,
    /// Whether every copy of the replica is in the requested location.
    pub finished: bool,
    /// A description of what has happened.
    pub summary: String,
    /// What the operator should know about the new location.
    pub warnings: Vec<String>,
}

impl VmStorageMoved {
    /// Creates a response without warnings.
    pub fn new(uuid: VmId, finished: bool, summary: String) -> Self {
        Self { uuid, finished, summary, warnings: Vec::new() }
    }
}
