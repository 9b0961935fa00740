//! Types for the preview of a lower retention, which the command line and the web interface show before they save it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::vm::RecoveryPoints;

/// A change of retention that has not been made yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct RetentionPreview {
    /// New values of settings, as text. Null resets a setting to its default.
    pub settings: BTreeMap<String, Option<String>>,
    /// The VM, by name or UUID, to which `recovery_points` applies.
    pub vm: Option<String>,
    /// The VM's new number of older recovery points.
    pub recovery_points: Option<RecoveryPoints>,
}

/// What a change of retention would delete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct RetentionLoss {
    /// The number of recovery points.
    pub points: u64,
    /// The number of rewind points.
    pub rewind_points: u64,
    /// The names of the VMs that lose points.
    pub vms: Vec<String>,
    /// The names of the VMs that may lose points, but whose replica host does not answer.
    pub uncounted: Vec<String>,
    /// The text that an operator should confirm. Null if nothing is deleted.
    pub warning: Option<String>,
}
