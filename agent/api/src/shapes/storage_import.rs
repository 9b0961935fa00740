//! Types for `storage import`, which makes the replicas that another installation left in the storage usable again.

use std::path::PathBuf;

use landfall_proto::id::{Fqdn, NodeName, VmId};
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;
use crate::shapes::failure::ErrorBody;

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
