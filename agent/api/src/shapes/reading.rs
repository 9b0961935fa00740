//! Statistics on how a sender reads a VM's disks, freezes its guest and resyncs.

use landfall_proto::message::control::Compared;
pub use landfall_proto::message::reading::DiskReading;
use landfall_proto::message::reading::{GuestFreeze, ReadingFigures};
use serde::{Deserialize, Serialize};

use crate::shapes::utc::Utc;

/// Statistics on a sender's disk reads and guest freezes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Reading {
    /// The reads of each disk in the last replication cycle.
    pub disks: Vec<DiskReading>,
    /// The last full read of disks with change tracking. The code is `tracking_lost` or `weekly_check`.
    pub read_whole: Option<Comparison>,
    /// The last freezes of the guest's file systems, oldest first.
    pub guest_freezes: Vec<FreezeStatus>,
}

/// One request to a guest to freeze its file systems.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FreezeStatus {
    /// When the freeze was requested, by the sender's clock.
    pub at: Utc,
    /// The time from the freeze request until the guest was thawed, or 0 if the freeze failed.
    pub micros: u64,
    /// Why the freeze failed, leaving the point only crash-consistent.
    pub failure: Option<String>,
}

impl From<ReadingFigures> for Reading {
    fn from(stats: ReadingFigures) -> Self {
        let status = |GuestFreeze { at, micros, failure }| FreezeStatus { at: at.into(), micros, failure };
        let guest_freezes = stats.guest_freezes.into_iter().map(status).collect();
        Self { disks: stats.disks, read_whole: stats.read_whole.map(Into::into), guest_freezes }
    }
}

/// A resync, which compares a VM's disks with its replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Comparison {
    /// The cause: `asked`, `new_sender`, `sent_elsewhere`, `unfinished`, `doubted`, `reshaped`, `new_home`,
    /// `index_lost` or `diverged`.
    pub code: String,
    /// A human-readable description of the cause.
    pub message: String,
    /// When the resync started, by the sender's clock.
    pub at: Utc,
}

impl From<Compared> for Comparison {
    fn from(compared: Compared) -> Self {
        Self { code: compared.code, message: compared.message, at: compared.at.into() }
    }
}
