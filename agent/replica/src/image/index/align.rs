//! Resync: updates a sender's hash index to describe the replica's content, by descending the replica's hash tree.
//!
//! No disk is read. Hashes are transferred only below nodes that differ, and not for large all-zero ranges. All
//! functions perform blocking I/O.

use std::ops::Range;

use landfall_proto::Refusal;

use super::entry::Entry;
use super::update::IndexUpdate;
use super::{HASH_BYTES, UNKNOWN};
use crate::image::blocks::Blocks;
use crate::image::tree::{self, BLOCK_BYTES, Hash};
use crate::image::{block_hashes, zeroes};

/// Maximum number of nodes in one request.
const MAX_REQUEST_NODES: u64 = 4096;
/// Maximum number of requests in one round trip. The responses total at most 8 MiB.
const MAX_REQUESTS_IN_FLIGHT: usize = 64;

/// Placeholder for a block whose hash the replica host lacks. It matches no content, so the block is sent.
const MISMATCH_HASH: Hash = [0xff; 32];

/// The replica host, as the source of hashes during a resync.
pub trait ReplicaHost {
    /// Returns the hashes for each of `questions`. A response is short if it reaches the end of the replica's disk.
    fn hashes(&mut self, questions: &[Question]) -> Result<Vec<Vec<Hash>>, Refusal>;
}

/// An incremental resync of one disk's hash index.
pub struct Alignment<'a> {
    host: &'a mut dyn ReplicaHost,
    /// The offset from which the replica host has no hashes.
    remote_end: u64,
    /// The next top-level node to compare.
    next_node: u64,
    /// The differing blocks found so far.
    pub differing: Blocks,
    /// Whether to ignore the short per-block fingerprints and treat all blocks of a differing leaf as changed, so that
    /// a fingerprint collision cannot recur.
    pub distrusts_prints: bool,
}

impl<'a> Alignment<'a> {
    /// Creates a resync that starts at offset 0.
    pub fn new(host: &'a mut dyn ReplicaHost) -> Self {
        Self { host, remote_end: u64::MAX, next_node: 0, differing: Blocks::default(), distrusts_prints: false }
    }

    /// Records the replica's hashes in `update`, keeping its log within about `max_log_bytes`. Returns true once the
    /// whole disk has been compared.
    pub fn step(&mut self, update: &mut IndexUpdate<'_>, max_log_bytes: u64) -> Result<bool, Refusal> {
        let count = tree::node_count(update.index().disk_bytes(), LEVEL_NODE_BYTES[0]);
        let batch_nodes =
            (max_log_bytes / 2 / (LEVEL_NODE_BYTES[0] / BLOCK_BYTES * HASH_BYTES)).clamp(1, MAX_REQUEST_NODES);
        loop {
            let nodes = self.next_node..count.min(self.next_node + batch_nodes);
            self.next_node = nodes.end;
            self.compare_level(update, 0, &[nodes])?;
            if self.next_node == count || update.log_bytes() >= max_log_bytes / 2 {
                return Ok(self.next_node == count);
            }
        }
    }

    /// Compares the sorted node `ranges` at one tree level, and recurses into the nodes that differ.
    fn compare_level(
        &mut self,
        update: &mut IndexUpdate<'_>,
        level: usize,
        ranges: &[Range<u64>],
    ) -> Result<(), Refusal> {
        let node_bytes = LEVEL_NODE_BYTES[level];
        let disk_bytes = update.index().disk_bytes();
        for ranges in ranges.chunks(MAX_REQUESTS_IN_FLIGHT) {
            let mut children: Vec<Range<u64>> = Vec::new();
            for (range, remote) in ranges.iter().zip(self.fetch_hashes(node_bytes, ranges)?) {
                let zeroes = |node| zeroes::node(disk_bytes, node_bytes, node);
                let hash = |node| match remote.get((node - range.start) as usize) {
                    Some(hash) if *hash != UNKNOWN => *hash,
                    None => zeroes(node),
                    _ => MISMATCH_HASH,
                };
                let remote: Vec<Hash> = range.clone().map(hash).collect();
                let Some(child_bytes) = LEVEL_NODE_BYTES.get(level + 1) else {
                    self.record_hashes(update, range.start, &remote)?;
                    continue;
                };
                let local = update.index().node_hashes(node_bytes, range.start, (range.end - range.start) as u32)?;
                for (node, (_, remote)) in
                    range.clone().zip(local.into_iter().zip(remote)).filter(|(_, (local, remote))| local != remote)
                {
                    let start = node * node_bytes;
                    let length = tree::node_length(disk_bytes, node_bytes, node);
                    if level == 0 && remote == zeroes(node) {
                        // Compare the pending ranges first, because an update requires blocks in ascending order.
                        self.compare_level(update, level + 1, &std::mem::take(&mut children))?;
                        self.record_hashes(update, start / BLOCK_BYTES, &block_hashes::hash_zeroes(start, length))?;
                    } else {
                        push_range(&mut children, start / child_bytes..(start + length).div_ceil(*child_bytes));
                    }
                }
            }
            if !children.is_empty() {
                self.compare_level(update, level + 1, &children)?;
            }
        }
        Ok(())
    }

    fn fetch_hashes(&mut self, node_bytes: u64, ranges: &[Range<u64>]) -> Result<Vec<Vec<Hash>>, Refusal> {
        let question = |range: &Range<u64>| Question {
            node_bytes: node_bytes as u32,
            first: range.start,
            count: (range.end - range.start) as u32,
        };
        let questions: Vec<_> =
            ranges.iter().filter(|range| range.start * node_bytes < self.remote_end).map(question).collect();
        let mut answers = self.host.hashes(&questions)?;
        for (question, answer) in questions.iter().zip(&answers) {
            if answer.len() < question.count as usize {
                self.remote_end = self.remote_end.min((question.first + answer.len() as u64) * node_bytes);
            }
        }
        answers.resize(ranges.len(), Vec::new());
        Ok(answers)
    }

    /// Records the replica's block `hashes` in `update`, starting at `first_block`. They must cover whole leaves.
    fn record_hashes(
        &mut self,
        update: &mut IndexUpdate<'_>,
        first_block: u64,
        hashes: &[Hash],
    ) -> Result<(), Refusal> {
        let index = update.index();
        let first = first_block / index.blocks_per_node();
        let nodes = hashes.chunks(index.blocks_per_node() as usize);
        for ((node, local), blocks) in (first..).zip(index.entries(first, nodes.len() as u64)?).zip(nodes) {
            let remote = Entry::from_hashes(index.disk_bytes(), blocks);
            let remote = if self.distrusts_prints { remote.without_fingerprints() } else { remote };
            if remote.hash != local.hash {
                let differing =
                    index.block_range(node).enumerate().filter(|(position, _)| local.block_differs(&remote, *position));
                self.differing.extend(differing.map(|(_, block)| block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES));
                update.set_entry(node, remote)?;
            }
        }
        Ok(())
    }
}

/// Appends `nodes` to `ranges`, extending the last range if both fit in one request.
fn push_range(ranges: &mut Vec<Range<u64>>, nodes: Range<u64>) {
    match ranges.last_mut().filter(|last| last.end == nodes.start && nodes.end - last.start <= MAX_REQUEST_NODES) {
        Some(last) => last.end = nodes.end,
        None => ranges.push(nodes),
    }
}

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
