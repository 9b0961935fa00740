//! Questions about a host's *write maps*, which record the writes to a VM's volumes below QEMU.
//!
//! A sender asks its own VM service, and through [`super::index`] those of the site's other hosts.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, UnixMillis};

/// The maximum number of ranges in one answer. They fit a control frame.
pub const RANGES_MAX: usize = 4000;

/// The random name of a [`Segment`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SegmentId(pub u64);

/// A moment in the recording of one volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapPosition {
    /// The segment that was recording.
    pub segment: SegmentId,
    /// The number of sectors that had been written in that segment.
    pub sectors: u64,
}

/// A disk of a VM that is a block device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Volume {
    /// The disk.
    pub target: DiskTarget,
    /// The device's path, which is the same on every host.
    pub path: String,
    /// The device's size.
    pub bytes: u64,
}

/// What one host has recorded of a volume during one run of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// Its name.
    pub id: SegmentId,
    /// Whether the volume was recorded at all. If not, the segment shows only that the VM has run.
    pub is_recorded: bool,
    /// Whether the VM has arrived by a live migration.
    pub is_incoming: bool,
    /// The host's previous segment, if the volume looked as that one had left it.
    pub follows: Option<SegmentId>,
    /// When the recording began.
    pub opened: Moment,
    /// When QEMU had exited. `None` if it still runs, or if the host has crashed.
    pub closed: Option<Moment>,
}

/// A moment on the host that answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// What the host's clock showed.
    pub wall: UnixMillis,
    /// The time from then until the answer, which needs no synchronized clocks. `None` if the host has rebooted since.
    pub age: Option<Duration>,
}

/// A question about one volume of a VM.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MapRequest {
    /// Lists the host's segments.
    Segments,
    /// Lists what a segment has recorded after a position. Fails if the segment may have missed a write.
    Written {
        /// The position.
        since: MapPosition,
        /// The offset at which the previous answer has ended.
        from: u64,
    },
}

/// The answer to a [`MapRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MapAnswer {
    /// The response to `Segments`, oldest first.
    Segments(Vec<Segment>),
    /// The response to `Written`, as byte ranges in ascending order. More follow if there are [`RANGES_MAX`].
    Written(Vec<Range<u64>>),
}

/// A sender's progress in comparing volumes with the replica, after a time in which no write map watched them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ComparisonProgress {
    /// For each volume that has not been compared in full, the offset that has been reached.
    pub offsets: BTreeMap<DiskTarget, u64>,
    /// Whether a difference was found, and no correct recovery point has been captured since.
    pub has_failed: bool,
}
