//! The result of comparing two recovery points.

use serde::{Deserialize, Serialize};

/// The maximum number of ranges per response. At 20 bytes each, they fit a control frame along with the disk names.
pub const DIFFERENCE_RANGES_MAX: u32 = 2_000;

/// The differences in one disk between two recovery points.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskDifference {
    /// The disk.
    pub target: String,
    /// The disk's size at the first point, or 0 if it did not exist.
    pub from_bytes: u64,
    /// The disk's size at the second point.
    pub to_bytes: u64,
    /// The total size of the 4 KiB blocks that differ.
    pub differing_bytes: u64,
    /// Offset and length of the ranges that differ, in order.
    pub ranges: Vec<(u64, u64)>,
    /// The number of ranges omitted from `ranges`.
    pub left_out: u64,
}
