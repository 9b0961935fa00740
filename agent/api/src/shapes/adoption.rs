//! `site adopt`: VMs whose home is gone for good stay where they run.

use landfall_proto::id::{Fqdn, VmId};
use serde::{Deserialize, Serialize};

/// Which VMs are to stay.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct SiteAdopt {
    /// Their home, by its name or its CAP, if VMs of several sites run here.
    pub site: Option<String>,
    /// VMs that keep their home, by name or UUID.
    pub except: Vec<String>,
    /// Only says what would be done.
    pub dry_run: bool,
    /// The home's name or CAP as a confirmation; or `yes`.
    pub name: Option<String>,
    /// Asks for no name.
    pub yes: bool,
}

/// What has been done, or would be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteAdopted {
    /// Their former home.
    pub from: Fqdn,
    /// The VMs.
    pub vms: Vec<AdoptedVm>,
}

/// A VM that has this site as its home.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AdoptedVm {
    /// Its identity.
    pub uuid: VmId,
    /// Its name: data only.
    pub name: String,
    /// The site that it replicates to; null if it has no replica.
    pub replicates_to: Option<Fqdn>,
}
