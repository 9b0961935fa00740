//! Finds the 64 KiB leaves in which a local disk differs from the recovery point open on the replica host.
//!
//! Descends the hash tree: 1 GiB sections first, then their 8 MiB pages, then leaves.

use landfall_proto::id::DiskTarget;
use landfall_proto::message::rounds::{HASHES, RoundAnswer, RoundRequest};
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::image::index::regions::SECTION_BYTES;
use crate::image::tree::{self, LEAF_BYTES};
use crate::image::{HashIndex, zeroes};

/// Maximum number of hash requests in flight.
const MAX_REQUESTS_IN_FLIGHT: usize = 64;

/// Maximum number of leaves in flight: 16 MiB, enough to keep a slow link busy between responses.
const MAX_LEAVES_IN_FLIGHT: usize = 256;

/// A connection to the replica host that stores the VM's recovery points.
pub trait ReplicaHost {
    /// Sends `requests` and returns one response for each. Fails if any request is refused.
    fn ask(&mut self, requests: Vec<RoundRequest>) -> Result<Vec<RoundAnswer>, Refusal>;

    /// Sends a single request and returns the response.
    fn ask_one(&mut self, request: RoundRequest) -> Result<RoundAnswer, Refusal> {
        self.ask(vec![request])?.pop().ok_or_else(protocol_error)
    }
}

pub(super) fn protocol_error() -> Refusal {
    Refusal::new(Class::Failed, codes::PROTOCOL, "the other site's response does not match the request")
        .remedy(Refusal::UPGRADE)
}

/// Callback that receives the differing leaves in order. Returning `false` stops the comparison.
pub(super) type LeafVisitor<'a> = &'a mut dyn FnMut(&mut dyn ReplicaHost, &[u64]) -> Result<bool, Refusal>;

/// A comparison of one local disk's hash index with a recovery point.
pub(super) struct DiskComparison<'a> {
    pub(super) target: &'a DiskTarget,
    pub(super) index: &'a HashIndex,
    /// The offset at which to stop, because an image may be larger than the disk in the recovery point.
    pub(super) bytes: u64,
    /// Returns true if everything before the given offset has already been processed.
    pub(super) is_done: &'a dyn Fn(u64) -> bool,
}

impl<'a> DiskComparison<'a> {
    /// Creates a comparison of the entire disk that `index` describes.
    pub(super) fn whole_disk(target: &'a DiskTarget, index: &'a HashIndex) -> Self {
        Self { target, index, bytes: index.disk_bytes(), is_done: &|_| false }
    }

    /// Passes the differing leaves to `visit`. Returns true if the end of the disk was reached.
    pub(super) fn run(&self, host: &mut dyn ReplicaHost, visit: LeafVisitor<'_>) -> Result<bool, Refusal> {
        let top_nodes: Vec<u64> = (0..self.index.disk_bytes().div_ceil(HASHES * SECTION_BYTES)).collect();
        self.descend(host, SECTION_BYTES, &top_nodes, visit)
    }

    /// Compares the children of `parents`, each of size `node_bytes`, and recurses into those that differ.
    fn descend(
        &self,
        host: &mut dyn ReplicaHost,
        node_bytes: u64,
        parents: &[u64],
        visit: LeafVisitor<'_>,
    ) -> Result<bool, Refusal> {
        for parents in parents.chunks(MAX_REQUESTS_IN_FLIGHT) {
            for nodes in self.differing_nodes(host, node_bytes, parents)?.chunks(MAX_LEAVES_IN_FLIGHT) {
                let should_continue = match node_bytes {
                    LEAF_BYTES => visit(host, nodes)?,
                    _ => self.descend(host, node_bytes / HASHES, nodes, visit)?,
                };
                if !should_continue {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    fn differing_nodes(
        &self,
        host: &mut dyn ReplicaHost,
        node_bytes: u64,
        parents: &[u64],
    ) -> Result<Vec<u64>, Refusal> {
        let disk_bytes = self.index.disk_bytes();
        let request =
            |parent: &u64| RoundRequest::Hashes { disk: self.target.clone(), node_bytes, first: parent * HASHES };
        let mut differing = Vec::new();
        for (parent, answer) in parents.iter().zip(host.ask(parents.iter().map(request).collect())?) {
            let RoundAnswer::Hashes(remote_hashes) = answer else { return Err(protocol_error()) };
            let mut remote_hashes = remote_hashes.into_iter();
            let first = parent * HASHES;
            for (node, local_hash) in (first..).zip(self.index.node_hashes(node_bytes, first, HASHES as u32)?) {
                // An overlay reads as zeroes past the end of its backing file.
                let remote_hash = remote_hashes.next().unwrap_or_else(|| zeroes::node(disk_bytes, node_bytes, node));
                let end = node * node_bytes + tree::node_length(disk_bytes, node_bytes, node);
                differing.extend(
                    (local_hash != remote_hash && node * node_bytes < self.bytes && !(self.is_done)(end))
                        .then_some(node),
                );
            }
        }
        Ok(differing)
    }
}
