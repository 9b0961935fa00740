//! A sender's index on its way to the node to which the VM has migrated.

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, Root};

/// What is asked of the node that sent a VM before.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexRequest {
    /// The root of each disk of the point with this content root.
    Roots(Root),
    /// A part of one disk's index.
    Regions {
        /// The disk.
        disk: DiskTarget,
        /// Its root.
        root: Root,
        /// The number of the first region.
        first: u64,
    },
}

/// The answer to an [`IndexRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexAnswer {
    /// To Roots.
    Roots(Vec<(DiskTarget, Root)>),
    /// To Regions.
    Regions(IndexPart),
}

/// Regions of an index that follow each other: holes, and then at most one with data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexPart {
    /// The hash of each region that is one hole.
    pub holes: Vec<[u8; 32]>,
    /// The hashes of the next region's blocks; or since level 7 the entries of its leaves, which their length tells.
    #[serde(with = "crate::codec::bytes")]
    pub blocks: Vec<u8>,
}
