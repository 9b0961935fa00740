//! The records with which a replica site warns of an unusual amount of changed data.

use serde::{Deserialize, Serialize};

use crate::id::UnixMillis;
use crate::model::PointName;

/// A window in which a VM changed much more data than before.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnusualChange {
    /// When the window began.
    pub since: UnixMillis,
    /// The data that had arrived in the window when it exceeded the limit.
    pub bytes: u64,
    /// The size of the largest earlier window.
    pub previous_maximum: u64,
    /// The recovery point to hold and its arrival time, if any precedes the window.
    pub point: Option<(PointName, UnixMillis)>,
    /// When the warning and the hold expire.
    pub until: UnixMillis,
}

/// A recovery point that is held because an unusual change followed it. It is also part of a replica's record file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeHold {
    /// The point.
    pub point: PointName,
    /// When it arrived at this site.
    pub arrived_at: UnixMillis,
    /// When the hold expires.
    pub until: UnixMillis,
}

/// An update of what a replica site knows about a VM's changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeStep {
    /// Records a window that has ended.
    Measure {
        /// When the window began.
        since: UnixMillis,
        /// The number of the day on which it ended.
        day: u64,
        /// Its size.
        bytes: u64,
    },
    /// Raises the warning, and holds its point unless the VM has too many held points.
    Warn(UnusualChange),
    /// Ends the warning. The held points stay.
    Acknowledge,
    /// Ends the holds on points that an operator has deleted.
    Release(Vec<PointName>),
}
