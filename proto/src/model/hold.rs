//! Holds: the reasons why a recovery point is retained.

use serde::{Deserialize, Serialize};

use crate::id::UnixMillis;

/// One reason why a recovery point is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The reason.
    pub reason: HoldReason,
    /// The latest time at which the hold ends, if any.
    pub until: Option<UnixMillis>,
}

/// The reason why a recovery point is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum HoldReason {
    /// The point is the newest.
    Newest,
    /// The point is within the `--recovery-points` count.
    RecoveryPoint,
    /// An export, a copy or a VM is reading the point.
    Read,
    /// A failover or test is about to start from the point.
    Chosen,
    /// A test failover runs from the point.
    Test,
    /// A failed-over VM runs from the point.
    Failover,
    /// A site run will start a VM from the point.
    Run,
    /// A command requested the point in the last few minutes.
    Asked,
    /// The `keep_days` setting retains the point.
    Kept,
    /// The point was taken by `point create`.
    Label,
    /// The point can undo a restore.
    Undo,
    /// Content that may not descend from the point has replaced it as the newest.
    Replaced,
    /// A branch is based on the point.
    Branch,
    /// A segment of the rewind journal starts at the point.
    #[serde(rename = "trail")]
    Journal,
    /// Replication has ended, so no newer point displaces this point.
    Former,
    /// The point predates a failover that is not completed.
    BeforeFailover,
    /// The points of a failed-over VM descend from this point.
    Start,
    /// The point was taken during a failover that was cancelled.
    Cancelled,
    /// The VM changed an unusual amount of data after the point. Level 9. Other sites are told `Kept`.
    UnusualChange,
}

impl HoldReason {
    /// Returns true if the point's files must not change, which also delays merging newer points.
    pub fn is_use(self) -> bool {
        matches!(self, Self::Read | Self::Chosen | Self::Test | Self::Failover | Self::Run)
    }

    /// Returns true if the point is from another timeline than the newest.
    pub fn is_apart(self) -> bool {
        matches!(self, Self::BeforeFailover | Self::Start | Self::Cancelled)
    }

    /// Returns a hold for this reason without an expiry time.
    pub fn undated(self) -> Hold {
        Hold { reason: self, until: None }
    }

    /// Returns a hold for this reason that ends at `time`.
    pub fn until(self, time: UnixMillis) -> Hold {
        Hold { reason: self, until: Some(time) }
    }
}

/// The holds and lineage of one recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeldPoint {
    /// The point's number.
    pub point: u64,
    /// Whether a failover abandoned the point, so that the VM does not descend from it.
    pub is_abandoned: bool,
    /// The reasons.
    pub holds: Vec<Hold>,
}
