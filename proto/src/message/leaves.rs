//! Messages on `landfall-data/1` that repair a damaged recovery point from another copy of the replica.
//!
//! A member of the in-sync set opens a stream with [`Hello::Leaves`](super::data::Hello) and sends [`LeafRequest`]
//! frames, each answered by a [`LeafAnswer`]. The member only accepts data that matches its own stored hash.

use serde::{Deserialize, Serialize};

use crate::id::DiskTarget;
use crate::message::data::Tip;
use crate::refusal::Refusal;

/// A request for a range of a disk at a recovery point.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeafRequest {
    /// The point.
    pub point: Tip,
    /// The disk.
    pub disk: DiskTarget,
    /// Byte offset.
    pub offset: u64,
    /// The length in bytes.
    pub length: u32,
}

/// The response to a `LeafRequest`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LeafAnswer {
    /// The requested data.
    Leaf(#[serde(with = "crate::codec::bytes")] Vec<u8>),
    /// The point is not listed on this node or cannot be read. The stream stays open.
    Refused(Refusal),
}
