//! Failed-over VMs start again on another host of their site.

use landfall_proto::id::{NodeName, VmId};
use serde::{Deserialize, Serialize};

use super::wait::WaitSeconds;

/// `site failover --lost-host`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct LostHost {
    /// The host of this site that is off.
    pub host: NodeName,
    /// The only VMs to start, by name or UUID; all of that host if it is empty.
    #[serde(default)]
    pub vms: Vec<String>,
    /// VMs that take no part.
    #[serde(default)]
    pub except: Vec<String>,
    /// Only says what would be done, and what is lost.
    #[serde(default)]
    pub dry_run: bool,
    /// The host's name as a confirmation; or `yes`.
    #[serde(default)]
    pub name: Option<String>,
    /// Asks for no name.
    #[serde(default)]
    pub yes: bool,
}

impl LostHost {
    /// All VMs of `host`, not confirmed yet.
    pub fn new(host: NodeName) -> Self {
        Self { host, vms: Vec::new(), except: Vec::new(), dry_run: false, name: None, yes: false }
    }
}

/// `vm move --restart` and `node drain --restart`: failed-over VMs shut down, and start on another host without loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Restart {
    /// The VM, by name or UUID; or `from`.
    pub vm: Option<String>,
    /// The host whose failed-over VMs all move.
    pub from: Option<NodeName>,
    /// The new host, which must have the second copy. By default it is the host that has that.
    pub to: Option<NodeName>,
    /// Moves them although memory is short on the new host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub overcommit: bool,
    /// Wait until the VMs are started there.
    pub wait_seconds: Option<WaitSeconds>,
}

/// A failed-over VM that moves, or has moved.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RestartedVm {
    /// Its identity.
    pub uuid: VmId,
    /// Its name: data only.
    pub name: String,
    /// Its new host.
    pub node: NodeName,
}
