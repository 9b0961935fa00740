//! How a sender reads its VM.

use landfall_proto::message::control::Compared;
pub use landfall_proto::message::reading::DiskReading;
use landfall_proto::message::reading::{GuestFreeze, ReadingFigures};
use serde::{Deserialize, Serialize};

use crate::shapes::utc::Utc;

/// How a VM is read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Reading {
    /// Each disk in the last cycle.
    pub disks: Vec<DiskReading>,
    /// The last time that tracked disks were read whole: `tracking_lost` or `weekly_check`.
    pub read_whole: Option<Comparison>,
    /// The last freezes of the guest's file systems, oldest first.
    pub guest_freezes: Vec<FreezeStatus>,
}

/// One request to a guest to freeze its file systems.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FreezeStatus {
    /// When, by the sender's clock.
    pub at: Utc,
    /// From the request until the guest had thawed them; 0 after a failure.
    pub micros: u64,
    /// Why the point is only crash-consistent.
    pub failure: Option<String>,
}

impl From<ReadingFigures> for Reading {
    fn from(figures: ReadingFigures) -> Self {
        let status = |GuestFreeze { at, micros, failure }| FreezeStatus { at: at.into(), micros, failure };
        let guest_freezes = figures.guest_freezes.into_iter().map(status).collect();
        Self { disks: figures.disks, read_whole: figures.read_whole.map(Into::into), guest_freezes }
    }
}

/// A comparison of both sides.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Comparison {
    /// Why: `asked`, `new_sender`, `sent_elsewhere`, `unfinished`, `doubted`, `reshaped`, `new_home`,
    /// `index_lost` or `diverged`.
    pub code: String,
    /// Why, a sentence.
    pub message: String,
    /// When it began, by the sender's clock.
    pub at: Utc,
}

impl From<Compared> for Comparison {
    fn from(compared: Compared) -> Self {
        Self { code: compared.code, message: compared.message, at: compared.at.into() }
    }
}
