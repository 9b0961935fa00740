//! The records with which a replica site warns of an unusual amount of changed data, or of a disk's loss.

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, UnixMillis};
use crate::level::Form;
use crate::model::{Hold, HoldReason, PointName};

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

impl ChangeHold {
    /// The expiry of a hold whose week begins only when an operator acknowledges its warning.
    pub const UNTIL_ACKNOWLEDGED: UnixMillis = UnixMillis(u64::MAX);

    /// Returns the hold as a replica's store and `point list` see it.
    pub fn to_hold(&self) -> Hold {
        let until = Some(self.until).filter(|until| *until != Self::UNTIL_ACKNOWLEDGED);
        Hold { reason: HoldReason::UnusualChange, until }
    }
}

/// Content that may not descend from a replica's newest point is about to take that point's place.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replacement {
    /// The newest point.
    pub point: PointName,
    /// When it arrived at this site.
    pub arrived_at: UnixMillis,
    /// The number of the point that replaces it, or `None` while only batches arrive.
    pub next: Option<u64>,
    /// The disks that lose almost all their data.
    pub emptied: Vec<DiskTarget>,
}

/// A warning that disks have lost almost all their data. It lasts until it is acknowledged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DataLoss {
    /// When this site noticed the first loss.
    pub since: UnixMillis,
    /// The last point before that.
    pub point: PointName,
    /// The disks.
    pub disks: Vec<DiskTarget>,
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
    /// Holds a point that is being replaced, and raises a warning if disks lose their data.
    Replace(Form<10>, Replacement),
    /// Follows the sender's comparison of the VM's volumes with the replica.
    Compare(Form<10>, ComparisonStep),
}

/// A step of a [`Comparison`](crate::message::data::Comparison). The replica host derives it from its own point
/// numbers, so a primary site cannot have older points marked as damaged (invariant R17).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ComparisonStep {
    /// The points after the one with this number are unconfirmed.
    Begin(u64),
    /// The unconfirmed points up to this number are damaged.
    Fail(u64),
    /// A confirmed point has been applied.
    End {
        /// Its number.
        point: u64,
        /// Whether the previous confirmed point is held like a replaced one.
        holds_previous: bool,
    },
}

/// What the comparisons of a VM's volumes with its replica have shown about the replica's points.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Comparisons {
    /// The number of the last point before the pending comparison, or else of the point that ended the latest one.
    pub confirmed: u64,
    /// Whether a comparison is pending.
    pub is_pending: bool,
    /// The first and last number of each range of damaged points, oldest first.
    pub damaged: Vec<(u64, u64)>,
    /// The same for the points that were taken during a comparison that has ended. It cannot have checked the blocks
    /// that the guest overwrote first, so it confirms only its last point.
    pub uncompared: Vec<(u64, u64)>,
}

impl Comparisons {
    /// The number of ranges in each list. A damaged range takes a write to a stopped VM's volume and a resync, so the
    /// points of the oldest have normally expired.
    pub const RANGES_MAX: usize = 64;

    /// Returns the number of the last confirmed point, while a comparison is pending.
    pub fn confirmed_point(&self) -> Option<u64> {
        self.is_pending.then_some(self.confirmed)
    }

    /// Returns true if a comparison has shown that the point with this number lacks writes.
    pub fn is_damaged(&self, point: u64) -> bool {
        self.damaged.iter().any(|(first, last)| (*first..=*last).contains(&point))
    }

    /// Returns true if the point with this number was taken during a comparison.
    pub fn is_uncompared(&self, point: u64) -> bool {
        let is_in_ended = self.uncompared.iter().any(|(first, last)| (*first..=*last).contains(&point));
        is_in_ended || (self.is_pending && point > self.confirmed)
    }

    /// Returns the result of `step`. Point numbers only grow, so a repeated or late step changes nothing.
    #[must_use]
    pub fn after(mut self, step: ComparisonStep) -> Self {
        let first = self.confirmed.saturating_add(1);
        match step {
            ComparisonStep::Begin(point) if !self.is_pending && point >= self.confirmed => {
                (self.confirmed, self.is_pending) = (point, true);
            }
            ComparisonStep::Fail(last) if self.is_pending && last >= first && !self.is_damaged(last) => {
                self.damaged.retain(|(other, _)| *other != first);
                self.damaged.drain(..self.damaged.len().saturating_sub(Self::RANGES_MAX - 1));
                self.damaged.push((first, last));
            }
            ComparisonStep::End { point, .. } if self.is_pending && point >= first => {
                self.uncompared.extend((point > first).then_some((first, point - 1)));
                if self.uncompared.len() > Self::RANGES_MAX {
                    // Every cold start adds a range. Doubting a good point is safer than forgetting a doubt.
                    let (oldest, _) = self.uncompared.remove(0);
                    self.uncompared[0].0 = oldest;
                }
                (self.confirmed, self.is_pending) = (point, false);
            }
            _ => {}
        }
        self
    }

    /// Ends the pending comparison without a result. `next` is the number of the first point that it does not cover.
    /// That point may not exist yet, so the next comparison can begin with it.
    #[must_use]
    pub fn abandoned(self, next: u64) -> Self {
        let point = next.max(self.confirmed.saturating_add(1));
        Self { confirmed: point - 1, ..self.after(ComparisonStep::End { point, holds_previous: true }) }
    }
}
