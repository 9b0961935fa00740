//! The committed IP addresses that VMs get when they fail over to this cluster.

use serde::{Deserialize, Serialize};

use crate::id::{Fqdn, VmId};
use crate::model::{Addresses, Family, IpAddr, Subnet};

/// A subnet mapping rule for a peer's VMs: an address in `from` maps to the address with the same host bits in `to`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkRule {
    /// The peer's CAP.
    pub peer: Fqdn,
    /// The subnet at the peer's site.
    pub from: Subnet,
    /// The subnet at this site, with the same prefix length.
    pub to: Subnet,
}

/// The gateways and DNS servers that a subnet mapping rule substitutes for the guests' own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleServers {
    /// The gateways. Each applies to the guests in its subnet.
    pub gateways: Vec<IpAddr>,
    /// The name servers.
    pub dns: Vec<IpAddr>,
}

/// A change of failover addresses.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NetworkChange {
    /// Sets an adapter's failover addresses. Families without a new address are unchanged.
    Set {
        /// The VM.
        vm: VmId,
        /// The adapter, by name or hardware address.
        adapter: String,
        /// The adapter's IP configuration after a failover.
        addresses: Addresses,
    },
    /// Removes an adapter's failover addresses of the given families.
    Clear {
        /// The VM.
        vm: VmId,
        /// The adapter, by name or hardware address.
        adapter: String,
        /// The families.
        families: Vec<Family>,
    },
    /// Adds a subnet mapping rule.
    AddRule(NetworkRule),
    /// Removes a subnet mapping rule.
    RemoveRule {
        /// The name of the peer's client access point (CAP).
        peer: Fqdn,
        /// The subnet at the peer's site.
        from: Subnet,
    },
}
