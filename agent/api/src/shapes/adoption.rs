//! Types for `site adopt`, which keeps failed-over VMs here permanently after their home site is lost.

use landfall_proto::id::{Fqdn, VmId};
use serde::{Deserialize, Serialize};

/// The request of `site adopt`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SiteAdopt {
    /// The name or CAP of the VMs' home site. Required if VMs from several sites run here.
    pub site: Option<String>,
    /// VMs not to adopt, by name or UUID.
    pub except: Vec<String>,
    /// Reports what would be done, without changing anything.
    pub dry_run: bool,
    /// The home site's name or CAP, as confirmation. Required unless `yes` is set.
    pub name: Option<String>,
    /// Confirms the request without `name`.
    pub yes: bool,
}

/// The response to `site adopt` or its dry run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteAdopted {
    /// The VMs' former home site.
    pub from: Fqdn,
    /// The adopted VMs.
    pub vms: Vec<AdoptedVm>,
}

/// A VM that has this site as its home.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AdoptedVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The site to which the VM replicates, or null if it has no replica.
    pub replicates_to: Option<Fqdn>,
}
