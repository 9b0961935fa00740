//! The response to `vm disable`.

use landfall_proto::id::VmId;
use serde::{Deserialize, Serialize};

/// A VM whose replication was disabled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct VmDisabled {
    /// The VM's UUID.
    pub uuid: VmId,
    /// The VM's name, for display only.
    pub name: String,
    /// Why the other site still has the replica, if it could not be notified or refused the request.
    pub replica_left: Option<String>,
    /// Whether the other site is notified automatically when it reconnects. If not, run `vm disable` there too.
    pub ends_by_itself: bool,
}
