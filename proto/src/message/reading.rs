//! Reports from a sender and its VM service: disk read statistics, guest freezes and diagnostic notes.

use serde::{Deserialize, Serialize};

use crate::Refusal;
use crate::codes;
use crate::id::{DiskTarget, UnixMillis, VmId};
use crate::message::cycle::Compared;

/// How many freezes of a guest are reported.
pub const GUEST_FREEZES_MAX: usize = 6;

/// Statistics on how a sender reads a VM's disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadingFigures {
    /// Per-disk statistics for the last cycle.
    pub disks: Vec<DiskReading>,
    /// When and why whole disks last had to be read, instead of only their changed blocks.
    pub read_whole: Option<Compared>,
    /// The last times that the guest was asked to freeze its file systems, oldest first.
    pub guest_freezes: Vec<GuestFreeze>,
    /// Why there has been no application-consistent point for twice the interval at which such points are due.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub application_overdue: Option<String>,
    /// Why a newly added disk is not replicated.
    pub left_out: Option<Refusal>,
    /// The progress of the initial replication, while it runs.
    pub copy: Option<CopyProgress>,
    /// The number of failed attempts since this sender started.
    pub failures: u64,
    /// The total time that the VM or its file systems were frozen since this sender started.
    pub frozen_micros: u64,
}

/// The progress of an initial replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct CopyProgress {
    /// The bytes sent so far.
    pub done_bytes: u64,
    /// The allocated size of the images, as an estimate of the bytes to send.
    pub total_bytes: u64,
    /// The average rate so far.
    pub bytes_per_second: u64,
}

/// How one disk was read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DiskReading {
    /// The disk.
    pub target: DiskTarget,
    /// Whether the VM service reported the disk's changed blocks.
    pub tracked: bool,
    /// The bytes scanned, including holes.
    pub read_bytes: u64,
}

/// One request to a guest to freeze its file systems.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuestFreeze {
    /// The time of the request, by the sender's wall clock.
    pub at: UnixMillis,
    /// The time from the request until the file systems were thawed.
    pub micros: u64,
    /// Why the point is only crash-consistent.
    #[serde(default, deserialize_with = "crate::received_text::clean")]
    pub failure: Option<String>,
}

/// A diagnostic about a VM that does not prevent its replication.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Note {
    /// The VM, or [`Note::HOST`].
    pub vm: VmId,
    /// A stable, machine-readable code.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub code: String,
    /// A human-readable description.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub message: String,
    /// The suggested fix.
    #[serde(deserialize_with = "crate::received_text::clean")]
    pub remedy: String,
}

impl Note {
    /// The placeholder VM ID of a note about the whole node.
    pub const HOST: VmId = VmId(uuid::Uuid::nil());

    /// Returns true if the note calls for operator action. Other notes are informational and may be permanent.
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
            codes::KEPT_POINTS_PRUNED,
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
