//! Reads recovery points from a replica, either in full or as the difference between two points.

pub mod changes;
pub mod diff;
pub mod export;
mod leaf_hashes;
pub mod offer;
pub mod overlap;
pub(super) mod read_back;
