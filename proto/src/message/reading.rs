//! How a VM is read: what its sender and its VM service report.

use serde::{Deserialize, Serialize};

use crate::Refusal;
use crate::codes;
use crate::id::{DiskTarget, UnixMillis, VmId};
use crate::message::cycle::Compared;

/// How many freezes of a guest are reported.
pub const GUEST_FREEZES_MAX: usize = 6;

/// How a sender reads its VM.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadingFigures {
    /// Each disk in the last cycle.
    pub disks: Vec<DiskReading>,
    /// The last time that more than the changes had to be read, and why.
    pub read_whole: Option<Compared>,
    /// The last times that the guest was asked to freeze its file systems, oldest first.
    pub guest_freezes: Vec<GuestFreeze>,
    /// Why there has been no application-consistent point for two of their intervals.
    pub application_overdue: Option<String>,
    /// Why a disk that the VM has gained is not replicated.
    pub left_out: Option<Refusal>,
    /// How far the first copy is, while it is sent.
    pub copy: Option<CopyProgress>,
    /// Tries that failed since this sender began.
    pub failures: u64,
    /// For how long the VM or its file systems were frozen since then.
    pub frozen_micros: u64,
}

/// How far a first copy is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CopyProgress {
    /// Content that was sent.
    pub done_bytes: u64,
    /// What the images take of their file system: about what is to be sent.
    pub total_bytes: u64,
    /// The average so far.
    pub bytes_per_second: u64,
}

/// How one disk was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DiskReading {
    /// The disk.
    pub target: DiskTarget,
    /// Whether the VM service reported what was written to it.
    pub tracked: bool,
    /// How much of it was looked at, holes included.
    pub read_bytes: u64,
}

/// One request to a guest to freeze its file systems.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestFreeze {
    /// When, by the sender's wall clock.
    pub at: UnixMillis,
    /// From the request until the guest had thawed them.
    pub micros: u64,
    /// Why the point is only crash-consistent.
    pub failure: Option<String>,
}

/// Something that people should know of a VM, which does not keep it from being replicated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// The VM, or [`Note::HOST`].
    pub vm: VmId,
    /// A stable word.
    pub code: String,
    /// One sentence for people.
    pub message: String,
    /// What to do about it.
    pub remedy: String,
}

impl Note {
    /// Stands for the VM in a note about the whole node.
    pub const HOST: VmId = VmId(uuid::Uuid::nil());

    /// Whether somebody should act on it. Other notes describe what the VM is, and may stay for ever.
    pub fn is_finding(&self) -> bool {
        const FINDINGS: &[&str] = &[
            codes::PAUSED_FOR_ROOM,
            codes::GUEST_FROZEN,
            codes::ADAPTER_UNCONNECTED,
            codes::UNTRUSTED_DEFINITION,
            codes::BOOT_FILES,
            codes::DEFINITION_DIFFERS,
            codes::IMAGE_HALF_WRITTEN,
            codes::VM_STILL_LOCKED,
            codes::OLD_COPY,
            codes::RUNS_UNRECORDED,
            codes::SNAPSHOTS_LEFT_BEHIND,
            codes::PACEMAKER_FILE_OUTDATED,
            codes::ADDRESSES_NOT_SET,
            codes::POINTS_STOPPED,
            codes::TRAIL_SHORT,
            codes::TRAIL_DAMAGED,
            codes::START_OVERDUE,
            codes::POINTS_OVERWRITTEN,
            codes::NOT_TRIED,
            codes::GUEST_AGENT_LOST,
            codes::NO_GENERATION_ID,
            codes::INTERNAL_SNAPSHOTS,
        ];
        self.vm == Self::HOST || FINDINGS.contains(&self.code.as_str())
    }
}
