//! Resync: updates a sender's hash index to describe the replica's content, by descending the replica's hash tree.
//!
//! No disk is read. Hashes are transferred only below nodes that differ, and not for large all-zero ranges. All
//! functions perform blocking I/O.

use std::ops::Range;

use landfall_proto::Refusal;

use super::block_hashes;
use super::blocks::Blocks;
use super::compare::{LEVELS, Question};
use super::entry::Entry;
use super::index::{HASH_BYTES, UNKNOWN};
use super::index_update::IndexUpdate;
use super::tree::{self, BLOCK_BYTES, Hash};
use super::zeroes;

/// Maximum number of nodes in one request.
const NODES_MOST: u64 = 4096;
/// Maximum number of requests in one round trip. The responses total at most 8 MiB.
const QUESTIONS_MOST: usize = 64;

/// Placeholder for a block whose hash the replica host lacks. It matches no content, so the block is sent.
const OTHER: Hash = [0xff; 32];

/// The replica host, as the source of hashes during a resync.
pub trait Holder {
    /// Returns the hashes for each of `questions`. A response is short if it reaches the end of the replica's disk.
    fn hashes(&mut self, questions: &[Question]) -> Result<Vec<Vec<Hash>>, Refusal>;

    /// Returns true if the replica reads as zeroes past the end of its disk. If not, that entire range must be sent.
    fn grows_by_zeroes(&self) -> bool;
}

/// An incremental resync of one disk's hash index.
pub struct Alignment<'a> {
    holder: &'a mut dyn Holder,
    /// The offset from which the replica host has no hashes.
    end: u64,
    /// The next top-level node to compare.
    next: u64,
    /// The differing blocks found so far.
    pub differing: Blocks,
    /// Whether to treat all blocks of a differing leaf as changed, so that a fingerprint collision cannot recur.
    pub distrusts_prints: bool,
}

impl<'a> Alignment<'a> {
    /// Creates a resync that starts at offset 0.
    pub fn new(holder: &'a mut dyn Holder) -> Self {
        Self { holder, end: u64::MAX, next: 0, differing: Blocks::default(), distrusts_prints: false }
    }

    /// Records the replica's hashes in `update`, keeping its log within about `room` bytes. Returns true once the whole
    /// disk has been compared.
    pub fn step(&mut self, update: &mut IndexUpdate<'_>, room: u64) -> Result<bool, Refusal> {
        let count = tree::node_count(update.index().disk_bytes(), LEVELS[0]);
        let at_once = (room / 2 / (LEVELS[0] / BLOCK_BYTES * HASH_BYTES)).clamp(1, NODES_MOST);
        loop {
            let nodes = self.next..count.min(self.next + at_once);
            self.next = nodes.end;
            self.compare(update, 0, &[nodes])?;
            if self.next == count || update.log_bytes() >= room / 2 {
                return Ok(self.next == count);
            }
        }
    }

    /// Compares the sorted node `ranges` at one tree level, and recurses into the nodes that differ.
    fn compare(&mut self, update: &mut IndexUpdate<'_>, level: usize, rows: &[Range<u64>]) -> Result<(), Refusal> {
        let node_bytes = LEVELS[level];
        let disk_bytes = update.index().disk_bytes();
        for rows in rows.chunks(QUESTIONS_MOST) {
            let mut below: Vec<Range<u64>> = Vec::new();
            for (row, theirs) in rows.iter().zip(self.ask(node_bytes, rows)?) {
                let zeroes = |node| zeroes::node(disk_bytes, node_bytes, node);
                let hash = |node| match theirs.get((node - row.start) as usize) {
                    Some(hash) if *hash != UNKNOWN => *hash,
                    None if self.holder.grows_by_zeroes() => zeroes(node),
                    _ => OTHER,
                };
                let theirs: Vec<Hash> = row.clone().map(hash).collect();
                let Some(smaller) = LEVELS.get(level + 1) else {
                    self.enter(update, row.start, &theirs)?;
                    continue;
                };
                let own = update.index().node_hashes(node_bytes, row.start, (row.end - row.start) as u32)?;
                for (node, (_, theirs)) in
                    row.clone().zip(own.into_iter().zip(theirs)).filter(|(_, (own, theirs))| own != theirs)
                {
                    let start = node * node_bytes;
                    let length = tree::node_length(disk_bytes, node_bytes, node);
                    if level == 0 && theirs == zeroes(node) {
                        // Compare the pending ranges first, because an update requires blocks in ascending order.
                        self.compare(update, level + 1, &std::mem::take(&mut below))?;
                        self.enter(update, start / BLOCK_BYTES, &block_hashes::of_zeroes(start, length))?;
                    } else {
                        push(&mut below, start / smaller..(start + length).div_ceil(*smaller));
                    }
                }
            }
            if !below.is_empty() {
                self.compare(update, level + 1, &below)?;
            }
        }
        Ok(())
    }

    fn ask(&mut self, node_bytes: u64, rows: &[Range<u64>]) -> Result<Vec<Vec<Hash>>, Refusal> {
        let question = |row: &Range<u64>| Question {
            node_bytes: node_bytes as u32,
            first: row.start,
            count: (row.end - row.start) as u32,
        };
        let questions: Vec<_> = rows.iter().filter(|row| row.start * node_bytes < self.end).map(question).collect();
        let mut answers = self.holder.hashes(&questions)?;
        for (question, answer) in questions.iter().zip(&answers) {
            if answer.len() < question.count as usize {
                self.end = self.end.min((question.first + answer.len() as u64) * node_bytes);
            }
        }
        answers.resize(rows.len(), Vec::new());
        Ok(answers)
    }

    /// Records the replica's block `hashes` in `update`, starting at `first_block`. They must cover whole leaves.
    fn enter(&mut self, update: &mut IndexUpdate<'_>, first_block: u64, hashes: &[Hash]) -> Result<(), Refusal> {
        let index = update.index();
        let first = first_block / index.node_blocks();
        let nodes = hashes.chunks(index.node_blocks() as usize);
        for ((node, own), blocks) in (first..).zip(index.entries(first, nodes.len() as u64)?).zip(nodes) {
            let theirs = Entry::of(index.disk_bytes(), blocks);
            let theirs = if self.distrusts_prints { theirs.whole() } else { theirs };
            if theirs.hash != own.hash {
                let differing = index.blocks_of(node).enumerate().filter(|(place, _)| own.differs(&theirs, *place));
                self.differing.extend(differing.map(|(_, block)| block * BLOCK_BYTES..(block + 1) * BLOCK_BYTES));
                update.change(node, theirs)?;
            }
        }
        Ok(())
    }
}

/// Appends `nodes` to `ranges`, extending the last range if both fit in one request.
fn push(rows: &mut Vec<Range<u64>>, nodes: Range<u64>) {
    match rows.last_mut().filter(|last| last.end == nodes.start && nodes.end - last.start <= NODES_MOST) {
        Some(last) => last.end = nodes.end,
        None => rows.push(nodes),
    }
}
