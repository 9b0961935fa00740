//! What `vm disable` answers.

use landfall_proto::id::VmId;
use serde::{Deserialize, Serialize};

/// A VM whose replication has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmDisabled {
    /// Its identity.
    pub uuid: VmId,
    /// Its name: data only.
    pub name: String,
    /// Why the replica's cluster still has the replica: it could not be notified, or it refused.
    pub replica_left: Option<String>,
    /// Whether that cluster is notified automatically once it answers; otherwise it keeps the replica until the same
    /// command is given there.
    pub ends_by_itself: bool,
}
