//! Types for the warning that a VM has changed an unusual amount of data.

use landfall_proto::id::VmId;
use serde::{Deserialize, Serialize};

/// The response to `vm acknowledge`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct VmAcknowledged {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The recovery points that remain held.
    pub held_points: Vec<u64>,
}

impl VmAcknowledged {
    /// Creates the response.
    pub fn new(uuid: VmId, held_points: Vec<u64>) -> Self {
        Self { uuid, held_points }
    }
}
