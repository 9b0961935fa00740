//! Messages that transfer a sender's hash index, and what else it knows of the disks, to the node that a VM has
//! migrated to.

use serde::{Deserialize, Serialize};

use crate::id::{DiskTarget, Root};
use crate::level::Form;
use crate::message::write_map::{ComparisonProgress, MapAnswer, MapRequest, Volume};

/// A request to a VM's previous sender.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexRequest {
    /// Requests the root hash of each disk in the recovery point with the given root hash.
    Roots(Root),
    /// Requests consecutive regions of a disk's index.
    Regions {
        /// The disk.
        disk: DiskTarget,
        /// The disk's root hash.
        root: Root,
        /// The number of the first region.
        first: u64,
    },
    /// Asks the node's VM service about its write map of a volume.
    WriteMap(Form<10>, Volume, MapRequest),
    /// Asks which volumes the sender has yet to compare with the replica.
    Comparison(Form<10>),
}

/// The answer to an [`IndexRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum IndexAnswer {
    /// The response to `Roots`.
    Roots(Vec<(DiskTarget, Root)>),
    /// The response to `Regions`.
    Regions(IndexPart),
    /// The response to `WriteMap`.
    WriteMap(Form<10>, MapAnswer),
    /// The response to `Comparison`.
    Comparison(Form<10>, ComparisonProgress),
}

/// Consecutive regions of an index: any number of holes, followed by at most one region with data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexPart {
    /// The hash of each region that is entirely a hole.
    pub holes: Vec<[u8; 32]>,
    /// The block hashes of the region with data or, since level 7, its leaf entries. The length tells the formats
    /// apart.
    #[serde(with = "crate::codec::bytes")]
    pub blocks: Vec<u8>,
}
