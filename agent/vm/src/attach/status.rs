//! The reports that a VM service sends to its agent.

use landfall_proto::id::Revision;
use serde::{Deserialize, Serialize};

use crate::service::{StorageReport, VmReport};

/// The body of `PUT /v1/vm-service/applied`: the VM service has stored and applied this settings revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmServiceApplied {
    /// The applied revision.
    pub revision: Revision,
}

/// The health that a VM service reports for itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    /// The service is fully functional.
    Running,
    /// The service is partly functional.
    Degraded,
}

/// The body of `PUT /v1/vm-service/status`. A status expires after four seconds, so send one every second.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmServiceStatus {
    /// The service's health.
    pub state: Condition,
    /// The reason, if the service is degraded.
    #[serde(default)]
    pub reason: Option<String>,
    /// All VMs on this host, including replicas.
    pub vms: Vec<VmReport>,
    /// The storage locations for replicas.
    pub storage: Vec<StorageReport>,
    /// The service's process ID.
    pub pid: u32,
}
