//! Failover addresses, as a cluster's log has them: what a VM has where this cluster brings it up.

use serde::{Deserialize, Serialize};

use crate::id::{Fqdn, VmId};
use crate::model::{Addresses, Family, IpAddr, Subnet};

/// Addresses of VMs that come from a peer: an address in `from` there becomes the one with the same host bits in `to`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkRule {
    /// The peer's CAP.
    pub peer: Fqdn,
    /// The subnet there.
    pub from: Subnet,
    /// The subnet here, of the same length.
    pub to: Subnet,
}

/// What a rule gives the guests in place of their own gateways and name servers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleServers {
    /// Each is for the guests in whose subnet it is.
    pub gateways: Vec<IpAddr>,
    /// The name servers.
    pub dns: Vec<IpAddr>,
}

/// A change of failover addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkChange {
    /// Gives an adapter its failover addresses; families that are not among them stay as they are.
    Set {
        /// The VM.
        vm: VmId,
        /// The adapter, by name or hardware address.
        adapter: String,
        /// What it has after a failover.
        addresses: Addresses,
    },
    /// Takes the failover addresses of some families away from an adapter.
    Clear {
        /// The VM.
        vm: VmId,
        /// The adapter, by name or hardware address.
        adapter: String,
        /// The families.
        families: Vec<Family>,
    },
    /// Adds a rule.
    AddRule(NetworkRule),
    /// Removes the rule of a peer and subnet there.
    RemoveRule {
        /// The peer's CAP.
        peer: Fqdn,
        /// The subnet there.
        from: Subnet,
    },
}
