//! Types for the broker: the leader's role of serving primary sites at the client access point (CAP).

use std::net::IpAddr;

use landfall_proto::id::{Fqdn, NodeName, Term};
use serde::{Deserialize, Serialize};

use crate::shapes::Utc;
use crate::shapes::cap_address::CapAddressStatus;

/// The response to `broker status`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BrokerStatus {
    /// The name of the client access point.
    pub cap: Fqdn,
    /// The site's leader, or null if there is none.
    pub owner: Option<NodeName>,
    /// When the leader took over, by its own clock.
    pub owner_since: Option<Utc>,
    /// The leader's term: the log position of its claim, used as a fencing token.
    pub term: Option<Term>,
    /// The CAP's floating IP address, or null if none is configured.
    pub address: Option<IpAddr>,
    /// The full status of the floating IP address, or null if none is configured.
    pub cap_address: Option<CapAddressStatus>,
}

/// The request of `broker move`, which makes another host the leader.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct BrokerMove {
    /// The new leader.
    pub to: NodeName,
}

/// The response to `broker move`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BrokerMoved {
    /// The name of the client access point.
    pub cap: Fqdn,
    /// The new leader.
    pub owner: NodeName,
    /// The new leader's term.
    pub term: Term,
    /// An upper bound on the time without a leader: from when the old leader stopped until it learned that the new one
    /// was active. 0 if the host was already the leader.
    pub gap_ms: u64,
}
