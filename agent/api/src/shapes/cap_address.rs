//! The status of the floating IP address of the client access point (CAP), which follows the site's leader.

use landfall_proto::id::{InterfaceName, NodeName};
use landfall_proto::model::HostAddress;
use serde::{Deserialize, Serialize};

/// The CAP's floating IP address, as seen by the responding agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CapAddressStatus {
    /// The addresses with their prefix lengths, at most one per address family.
    pub addresses: Vec<HostAddress>,
    /// The control port on which the leader listens at these addresses.
    pub port: u16,
    /// The interface to which the responding host assigns the addresses while it is the leader.
    pub interface: InterfaceName,
    /// The host that currently has the addresses, or null if none does.
    pub holder: Option<NodeName>,
    /// Why the leader does not have the addresses.
    pub fault: Option<String>,
    /// The link-layer address of another host that uses the same IP address.
    pub foreign: Option<String>,
}
