//! The requests with which a resync descends a replica's hash tree.

/// The node size at each level of a comparison, largest first. The fan-outs are 256 and 16.
pub(crate) const LEVEL_NODE_BYTES: [u64; 3] = [16 << 20, 64 << 10, 4 << 10];

/// A request for the hashes of consecutive tree nodes, as sent in a `Compare` message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Question {
    /// The size of a node.
    pub node_bytes: u32,
    /// The index of the first node.
    pub first: u64,
    /// The number of nodes.
    pub count: u32,
}
