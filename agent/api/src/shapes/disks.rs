//! `vm set --exclude` and `--include`: which disks of a VM are replicated.

use landfall_proto::id::DiskTarget;
use serde::{Deserialize, Serialize};

/// Changes which disks of a VM are replicated. Disks that are not named stay as they are.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct DiskSelection {
    /// The disks that new recovery points no longer contain.
    pub exclude: Vec<DiskTarget>,
    /// Excluded disks that are replicated again.
    pub include: Vec<DiskTarget>,
}
