//! Determines which cluster has the right to run a VM after `cluster recover`, which may have lost recent commits.

use serde::{Deserialize, Serialize};

use crate::id::{Position, UnixMillis};
use crate::model::{PointName, PromotionId, Side};

/// Records that this cluster does not know whether it may run a VM, because its last commits may be lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnknownRight {
    /// The time of the recovery, by the recovering node's clock.
    pub since: UnixMillis,
    /// Whether the VM's node was dropped in the recovery, so the VM may still be running on it.
    pub lost_run: bool,
    /// The cluster that an operator gave the right to, pending the other cluster's response.
    pub decided: Option<Side>,
}

/// A cluster's report on the right to run a VM that it shares with the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Right {
    /// The responder is the primary and has not released the right.
    Kept {
        /// The responder's log position for this report. Any earlier release is void.
        at: Position,
    },
    /// The responder is the primary and has released the right.
    Released {
        /// The ID of the planned failover.
        id: PromotionId,
        /// The position of the planned failover in the primary's log (`Departure::order`).
        order: Position,
        /// The recovery point at which the right was released.
        point: PointName,
    },
    /// The responder has a replica and has not taken the right. It will reject releases from the caller's earlier
    /// incarnations.
    NotTaken,
    /// The responder has a replica and has taken the right.
    Taken {
        /// The ID of the planned failover, which both clusters share.
        id: PromotionId,
        /// The position of the planned failover in the primary's log (`Departure::order`).
        order: Position,
        /// The recovery point that the VM started from.
        point: PointName,
    },
    /// The responder runs a branch without having the right.
    Branch {
        /// The ID of the failover that created the branch.
        id: PromotionId,
        /// The earlier failover that the VM ran under before this one, if any.
        parent: Option<PromotionId>,
        /// The recovery point that the branch started from.
        point: PointName,
    },
    /// The responder does not know who has the right, or does not know the VM.
    Unknown,
}
