//! Types for the warning that a VM has changed an unusual amount of data.

use landfall_proto::id::{DiskTarget, VmId};
use serde::{Deserialize, Serialize};

use super::Utc;

/// A warning that is neither acknowledged nor expired.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct UnusualChangeStatus {
    /// The start of the period in which the data changed.
    pub since: Utc,
    /// The data that had changed when the warning was raised.
    pub bytes: u64,
    /// The most that had changed in an earlier period.
    pub previous_maximum_bytes: u64,
    /// The recovery point from before the change, or null if none is held.
    pub point: Option<u64>,
    /// When the warning expires. One about emptied disks does not, and this is the earliest end of its hold.
    pub until: Utc,
    /// The disks that have lost almost all their data. If there are any, both amounts are 0.
    #[serde(default)]
    pub emptied_disks: Vec<DiskTarget>,
}

impl UnusualChangeStatus {
    /// Creates a warning without a held point.
    pub fn new(since: Utc, bytes: u64, previous_maximum_bytes: u64, until: Utc) -> Self {
        Self { since, bytes, previous_maximum_bytes, point: None, until, emptied_disks: Vec::new() }
    }
}

/// The response to `vm acknowledge`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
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
