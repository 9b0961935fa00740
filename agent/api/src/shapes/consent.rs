//! Types for `failover allow`, with which a VM's home site approves a failback that would otherwise be refused.

use landfall_proto::id::VmId;
use serde::{Deserialize, Serialize};

/// The exceptions to approve for one VM. They apply until the VM has failed back.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct FailbackAllow {
    /// Allows an encrypted disk to fail back without encryption.
    pub unencrypted: bool,
    /// Allows overwriting the VM's images, even though a VM that cannot be checked may be using them.
    pub overwrite: bool,
    /// The VM's name, as a confirmation.
    pub name: Option<String>,
    /// Confirms the request without `name`.
    pub yes: bool,
}

/// The response to `failover allow`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FailbackAllowed {
    /// The VM's UUID.
    pub uuid: VmId,
    /// A description of what is now allowed.
    pub summary: String,
}

impl FailbackAllowed {
    /// Creates the response for the VM `uuid`.
    pub fn new(uuid: VmId, summary: String) -> Self {
        Self { uuid, summary }
    }
}
