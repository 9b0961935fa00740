//! Types for `site resolve`, which ends a split brain by keeping the versions of the VMs at one site.

use landfall_proto::id::{Fqdn, VmId};
use serde::{Deserialize, Serialize};

use super::WaitSeconds;

/// The request of `site resolve`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SiteResolve {
    /// The name or CAP of the site whose versions are kept.
    pub keep: String,
    /// The VMs to resolve, by name or UUID. By default, all VMs in a split brain, but an old copy that has not become a
    /// second version is kept only if it is listed here.
    pub vms: Vec<String>,
    /// VMs not to resolve, by name or UUID.
    pub except: Vec<String>,
    /// Reports what would be done, without changing anything.
    pub dry_run: bool,
    /// The name or CAP of the site whose versions are kept, as confirmation. Required unless `yes` is set.
    pub name: Option<String>,
    /// Confirms the request without `name`.
    pub yes: bool,
    /// How long to wait until the other versions have stopped.
    pub wait_seconds: Option<WaitSeconds>,
}

/// The response to `site resolve` or its dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteResolved {
    /// The site whose versions are kept.
    pub keep: Fqdn,
    /// The resolved VMs.
    pub vms: Vec<ResolvedVm>,
    /// What the operator should know before confirming.
    pub warnings: Vec<String>,
    /// What to do afterwards.
    pub next: Vec<String>,
}

impl SiteResolved {
    /// Creates a response without VMs.
    pub fn new(keep: Fqdn) -> Self {
        Self { keep, vms: Vec::new(), warnings: Vec::new(), next: Vec::new() }
    }
}

/// A VM of which one version is kept.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ResolvedVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// What each version has done since the failover, one sentence for each.
    pub versions: Vec<String>,
    /// The figures behind `versions`, for each site that has reported them.
    #[serde(default)]
    pub activity: Vec<VersionStatus>,
}

impl ResolvedVm {
    /// Creates the entry of the VM `uuid`.
    pub fn new(uuid: VmId, name: String, versions: Vec<String>) -> Self {
        Self { uuid, name, versions, activity: Vec::new() }
    }
}

/// What the version of a VM at one site has done since the failover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VersionStatus {
    /// The site that has this version.
    pub site: Fqdn,
    /// Whether this version is kept. The other one is saved as a branch.
    pub is_kept: bool,
    /// Whether it is running now.
    pub is_running: bool,
    /// Whether it was running when the failover began, and kept running.
    pub ran_through: bool,
    /// How long it has run.
    pub ran_seconds: u64,
    /// About how much its guest has written, or null if that is unknown.
    pub written_bytes: Option<u64>,
    /// Whether it may also have run unobserved, so that the figures are lower bounds.
    pub has_gaps: bool,
}

impl VersionStatus {
    /// Creates the entry of a version that has not run.
    pub fn new(site: Fqdn, is_kept: bool) -> Self {
        Self {
            site,
            is_kept,
            is_running: false,
            ran_through: false,
            ran_seconds: 0,
            written_bytes: None,
            has_gaps: false,
        }
    }
}
