//! Makes a sender's index describe what the holder has, by asking for hashes from the top of the tree down.
//!
//! No disk is read. Only the hashes below nodes that differ travel, and none of zeroes. Everything blocks.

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

/// The most nodes of one question.
const NODES_MOST: u64 = 4096;
/// The questions that share one round trip. Their answers take 8 MiB at most.
const QUESTIONS_MOST: usize = 64;

/// The hash of a block that the holder does not describe. No content has it, so that block is sent.
const OTHER: Hash = [0xff; 32];

/// The other side of a comparison.
pub trait Holder {
    /// The hashes for each of `questions`. An answer is short if the holder's disk ends before.
    fn hashes(&mut self, questions: &[Question]) -> Result<Vec<Vec<Hash>>, Refusal>;

    /// Whether it has zeroes beyond the end of its disk. Otherwise all of that must be sent.
    fn grows_by_zeroes(&self) -> bool;
}

/// The comparison of one disk, in steps.
pub struct Alignment<'a> {
    holder: &'a mut dyn Holder,
    /// The holder has no hashes from here on.
    end: u64,
    /// The first of the largest nodes that is not compared yet.
    next: u64,
    /// The blocks that have differed so far.
    pub differing: Blocks,
    /// Whether all blocks of a leaf count if one differs. Otherwise a block whose print has misled once would do so again.
    pub distrusts_prints: bool,
}

impl<'a> Alignment<'a> {
    /// Begins at the start of the disk.
    pub fn new(holder: &'a mut dyn Holder) -> Self {
        Self { holder, end: u64::MAX, next: 0, differing: Blocks::default(), distrusts_prints: false }
    }

    /// Enters the holder's hashes into `update` until its log takes about `room`. Returns whether the disk is done.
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

    /// Compares `rows` of nodes of one level, which are in order, and then what is below those that differ.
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
                        // An update takes its blocks in order.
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

    /// Enters the holder's `hashes` of the blocks from `first_block` on, which are whole leaves.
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

/// Adds `nodes` to the last of `rows` if one question can hold both.
fn push(rows: &mut Vec<Range<u64>>, nodes: Range<u64>) {
    match rows.last_mut().filter(|last| last.end == nodes.start && nodes.end - last.start <= NODES_MOST) {
        Some(last) => last.end = nodes.end,
        None => rows.push(nodes),
    }
}
