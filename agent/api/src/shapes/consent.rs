//! `failover allow`: consent at a VM's home to something that a failback would otherwise refuse.

use landfall_proto::id::VmId;
use serde::{Deserialize, Serialize};

/// What a failback may do to one VM. It applies until the VM is home.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct FailbackAllow {
    /// An encrypted disk may come home without encryption.
    pub unencrypted: bool,
    /// Its images may be overwritten, although an unreachable host may use them.
    pub overwrite: bool,
    /// The VM's name, as a confirmation.
    pub name: Option<String>,
    /// Asks for no name.
    pub yes: bool,
}

/// The answer of `failover allow`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[non_exhaustive]
pub struct FailbackAllowed {
    /// The VM.
    pub uuid: VmId,
    /// What is allowed now.
    pub summary: String,
}

impl FailbackAllowed {
    /// The answer for the VM `uuid`.
    pub fn new(uuid: VmId, summary: String) -> Self {
        Self { uuid, summary }
    }
}
