//! The request type of `vm set`.

use landfall_proto::model::{Bandwidth, Frequency};
use serde::{Deserialize, Serialize};

use super::recovery_points::RecoveryPoints;

/// The request of `vm set`, which changes the options of a replicated VM. Omitted fields are left unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct VmSet {
    /// The replication interval: 5, 15, 30, 300 or 900.
    #[serde(default)]
    pub frequency_seconds: Option<Frequency>,
    /// The number of older recovery points to keep. The replica site prunes any excess.
    #[serde(default)]
    pub recovery_points: Option<RecoveryPoints>,
    /// The VM's bandwidth limit in Mbit/s, optionally with a schedule. `unlimited` removes the limit.
    #[serde(default)]
    pub limit: Option<Bandwidth>,
}
