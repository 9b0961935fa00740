//! Types that only version 0.2 agents send to a VM service.

use serde::{Deserialize, Serialize};

/// The pair of loopback UDP ports that connects a test VM's adapter to the test network of a version 0.2 agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cable {
    /// The adapter's MAC address, in lowercase.
    pub mac: String,
    /// The port to which the adapter sends.
    pub switch: u16,
    /// The port on which the adapter listens.
    pub adapter: u16,
}
