//! Types for restarting failed-over VMs on another host of the same site.

use landfall_proto::id::{NodeName, VmId};
use serde::{Deserialize, Serialize};

use super::wait::WaitSeconds;

/// The request of `site failover --lost-host`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct LostHost {
    /// The failed host, which must be powered off.
    pub host: NodeName,
    /// The VMs to start, by name or UUID. If empty, all failed-over VMs of `host`.
    #[serde(default)]
    pub vms: Vec<String>,
    /// VMs to exclude.
    #[serde(default)]
    pub except: Vec<String>,
    /// Reports what would be done and what would be lost, without changing anything.
    #[serde(default)]
    pub dry_run: bool,
    /// The host's name, as confirmation. Required unless `yes` is set.
    #[serde(default)]
    pub name: Option<String>,
    /// Confirms the request without `name`.
    #[serde(default)]
    pub yes: bool,
}

impl LostHost {
    /// Creates an unconfirmed request for all failed-over VMs of `host`.
    pub fn new(host: NodeName) -> Self {
        Self { host, vms: Vec::new(), except: Vec::new(), dry_run: false, name: None, yes: false }
    }
}

/// The request of `vm move --restart` and `node drain --restart`, which restart failed-over VMs on another host without
/// data loss.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct Restart {
    /// The VM to move, by name or UUID. Specify either this or `from`.
    pub vm: Option<String>,
    /// The host from which to move all failed-over VMs.
    pub from: Option<NodeName>,
    /// The destination host, which must have the VM's second copy. Defaults to that host.
    pub to: Option<NodeName>,
    /// Moves the VMs even if the destination does not have enough memory.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub overcommit: bool,
    /// How long to wait for the VMs to start on the destination.
    pub wait_seconds: Option<WaitSeconds>,
}

/// A failed-over VM that is moving, or has moved, to another host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RestartedVm {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// The VM's new host.
    pub node: NodeName,
}
