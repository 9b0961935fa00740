//! Types for `--extend-to`, which adds a third site, and for `site protect --move`.

use landfall_proto::id::{Fqdn, VmId};
use serde::{Deserialize, Serialize};

use super::site::SiteProtect;

/// The request of `site protect` with `--extend-to` or `--move`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ReplicaSites {
    /// The other options.
    pub protect: SiteProtect,
    /// The name or CAP of the third site, to which the replica site forwards the VMs, or `off`. By default, unchanged.
    pub extend_to: Option<String>,
    /// Whether VMs that replicate to another site are moved to `protect.to`.
    #[serde(rename = "move")]
    pub moves: bool,
}

/// The request of `vm set --extend-to`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmExtend {
    /// The name or CAP of the third site, or `off`.
    pub extend_to: String,
}

/// The response to `vm set --extend-to`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmExtended {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The site to which the VM replicates.
    pub to: Fqdn,
    /// The site to which that site forwards it, if any.
    pub third_site: Option<Fqdn>,
    /// Warnings about anything else that full protection requires.
    pub warnings: Vec<String>,
}

impl VmExtended {
    /// Creates a response without a third site.
    pub fn new(uuid: VmId, name: String, to: Fqdn) -> Self {
        Self { uuid, name, to, third_site: None, warnings: Vec::new() }
    }
}
