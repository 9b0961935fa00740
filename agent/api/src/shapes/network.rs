//! Types for failover addresses: the IP configuration that a VM's adapters get when this site starts the VM.

use std::net::IpAddr;

use landfall_proto::id::{Fqdn, VmId};
use landfall_proto::model::{AdapterKind, Addresses, Family, HostAddress, NetworkRule, Subnet};
use serde::{Deserialize, Serialize};

use crate::shapes::vm::VmRole;

/// The request of `network set`. Replaces the whole configuration of each address family that it mentions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NetworkSet {
    /// The adapter, by name or hardware address.
    pub adapter: String,
    /// The IP addresses, with prefix lengths.
    #[serde(default)]
    pub addresses: Vec<HostAddress>,
    /// The gateways. Each must be in the subnet of one of the addresses.
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// The DNS servers.
    #[serde(default)]
    pub dns: Vec<IpAddr>,
}

/// The request of `network clear`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NetworkClear {
    /// The adapter, by name or hardware address.
    pub adapter: String,
    /// The address families to clear. Both if empty.
    #[serde(default)]
    pub families: Vec<Family>,
}

/// The request of `network map add`, with optional gateways and DNS servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NetworkMapCreate {
    /// The peer's client access point (CAP). May be omitted if there is only one peer.
    #[serde(default)]
    pub peer: Option<Fqdn>,
    /// The subnet at the peer.
    pub from: Subnet,
    /// The subnet at this site, with the same prefix length.
    pub to: Subnet,
    /// Gateways that replace the guests' own. Each applies to the guests in its subnet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<IpAddr>,
    /// DNS servers that replace the guests' own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<IpAddr>,
}

/// A subnet mapping rule with its gateways and DNS servers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkMapStatus {
    /// The rule.
    #[serde(flatten)]
    pub rule: NetworkMapRule,
    /// Gateways that replace the guests' own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<IpAddr>,
    /// DNS servers that replace the guests' own.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<IpAddr>,
}

impl From<NetworkMapRule> for NetworkMapStatus {
    fn from(rule: NetworkMapRule) -> Self {
        Self { rule, gateways: Vec::new(), dns: Vec::new() }
    }
}

/// The request of `network map remove`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct NetworkMapRemove {
    /// The peer's client access point (CAP). May be omitted if only one peer has a rule for `from`.
    #[serde(default)]
    pub peer: Option<Fqdn>,
    /// The subnet at the peer.
    pub from: Subnet,
}

/// A row of `network map list`.
pub type NetworkMapRule = NetworkRule;

/// The origin of an adapter's failover address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum AddressSource {
    /// Set for this adapter with `network set` at this site.
    Setting,
    /// Derived from the primary's address by a subnet mapping rule.
    Rule,
    /// The address that the VM had at this site, its home, before it failed over.
    Home,
    /// The primary's address, which nothing at this site overrides.
    Primary,
    /// Not configured: the guest keeps its addresses, or uses DHCP.
    Unknown,
}

/// The configuration that an adapter would get for one address family.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FamilyPreview {
    /// The origin of the configuration.
    pub source: AddressSource,
    /// The IP addresses.
    pub addresses: Vec<HostAddress>,
    /// The gateways.
    pub gateways: Vec<IpAddr>,
    /// The DNS servers.
    pub dns: Vec<IpAddr>,
    /// A human-readable explanation of `source`.
    pub reason: String,
}

/// One adapter of `network show`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AdapterNetwork {
    /// The adapter's name.
    pub adapter: String,
    /// How the adapter is emulated. Legacy adapters get no failover addresses.
    pub kind: AdapterKind,
    /// The adapter's MAC address.
    pub mac: String,
    /// The adapter's current addresses, according to the VM's definition.
    pub now: Addresses,
    /// The addresses configured with `network set` at this site.
    pub set: Addresses,
    /// The IPv4 configuration that the adapter would get if this site started the VM now.
    pub ipv4: FamilyPreview,
    /// The IPv6 configuration that the adapter would get if this site started the VM now.
    pub ipv6: FamilyPreview,
}

/// The response to `network show`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkStatus {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name.
    pub name: String,
    /// The VM's role at this site. The addresses apply to a failover for a replica, and to a failback for a primary.
    pub role: VmRole,
    /// The peer whose subnet mapping rules apply.
    pub peer: Fqdn,
    /// The VM's network adapters.
    pub adapters: Vec<AdapterNetwork>,
    /// Problems that an operator should check.
    pub warnings: Vec<String>,
}
