//! Finds the ranges in which two disks differ by descending their hash trees.
//!
//! Nodes of 16 MiB are compared first, then the 64 KiB nodes within those that differ, then blocks. Two identical 4 GiB
//! disks need one request and an 8 KiB response. [`Comparison`] is a state machine without I/O:
//! [`Comparison::next_question`] yields requests, which may be pipelined, and responses must be supplied in the same
//! order.
//!
//! Kept for the released API. The sender resyncs with [`Alignment`](crate::image::align::Alignment) instead.

use std::collections::VecDeque;
use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::message::data::COMPARE_MAX;
use landfall_proto::refusal::Class;

use crate::codes;
use crate::image::question::LEVEL_NODE_BYTES;
pub use crate::image::question::Question;
pub use crate::image::ranges::Ranges;
use crate::image::tree::{self, Hash};

/// A comparison of a disk with a remote copy.
#[derive(Clone, Debug)]
pub struct Comparison {
    bytes: u64,
    /// Node ranges still to request, as (level, first, count). Used as a stack, so the tree's depth bounds its size.
    pending: Vec<(usize, u64, u64)>,
    in_flight: VecDeque<(usize, u64, u32)>,
    ranges: Ranges,
}

impl Comparison {
    /// Creates a comparison of two disks that both have size `bytes`.
    pub fn new(bytes: u64) -> Self {
        let top_level = vec![(0, 0, tree::node_count(bytes, LEVEL_NODE_BYTES[0]))];
        Self { bytes, pending: top_level, in_flight: VecDeque::new(), ranges: Ranges::new(bytes) }
    }

    /// Returns the next request, or `None` if the comparison is finished or is waiting for responses.
    pub fn next_question(&mut self) -> Option<Question> {
        let (level, first, count) = self.pending.pop()?;
        let requested = count.min(u64::from(COMPARE_MAX)) as u32;
        if u64::from(requested) < count {
            self.pending.push((level, first + u64::from(requested), count - u64::from(requested)));
        }
        self.in_flight.push_back((level, first, requested));
        Some(Question { node_bytes: LEVEL_NODE_BYTES[level] as u32, first, count: requested })
    }

    /// Returns the number of requests that await a response.
    pub fn unanswered(&self) -> usize {
        self.in_flight.len()
    }

    /// Supplies both sides' hashes for the oldest unanswered request.
    pub fn answer(&mut self, local_hashes: &[Hash], remote_hashes: &[Hash]) -> Result<(), Refusal> {
        let Some((level, first, count)) = self.in_flight.pop_front() else {
            return Err(bad_hashes_error(format!(
                "the resync received {} hashes that were not requested",
                remote_hashes.len()
            )));
        };
        for (side, hash_count) in [("own", local_hashes.len()), ("the other side's", remote_hashes.len())] {
            if hash_count != count as usize {
                return Err(bad_hashes_error(format!(
                    "the resync requested {count} hashes, but {side} response has {hash_count}"
                )));
            }
        }
        let mut at = 0;
        while at < local_hashes.len() {
            let from = at;
            while at < local_hashes.len() && local_hashes[at] != remote_hashes[at] {
                at += 1;
            }
            if at > from {
                self.descend(level, first + from as u64, (at - from) as u64);
            }
            at += 1;
        }
        Ok(())
    }

    fn descend(&mut self, level: usize, first: u64, count: u64) {
        let size = LEVEL_NODE_BYTES[level];
        let range = first * size..((first + count) * size).min(self.bytes);
        match LEVEL_NODE_BYTES.get(level + 1) {
            Some(child_bytes) => {
                let end = range.end.div_ceil(*child_bytes);
                self.pending.push((level + 1, range.start / child_bytes, end - range.start / child_bytes));
            }
            None => self.ranges.push(range),
        }
    }

    /// Returns true if all requests have been issued and answered.
    pub fn is_done(&self) -> bool {
        self.pending.is_empty() && self.in_flight.is_empty()
    }

    /// Returns the differing byte ranges, sorted and block-aligned. More than 262,144 ranges are widened and merged.
    pub fn into_ranges(self) -> Vec<Range<u64>> {
        self.ranges.finish()
    }
}

fn bad_hashes_error(message: String) -> Refusal {
    Refusal::new(Class::Failed, codes::BAD_HASHES, message)
        .remedy("run `landfall vm resync VM` at the primary site to retry")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns hashes that differ for the nodes that contain a `changed` block, as in a real hash tree.
    fn side(question: &Question, changed: &[u64]) -> Vec<Hash> {
        let blocks = u64::from(question.node_bytes) / 4096;
        (question.first..question.first + u64::from(question.count))
            .map(|node| {
                let mut hash = [0; 32];
                let mine: Vec<_> = changed.iter().filter(|block| **block / blocks == node).collect();
                hash[..8].copy_from_slice(&(mine.len() as u64).to_le_bytes());
                hash
            })
            .collect()
    }

    fn run(bytes: u64, changed: &[u64], in_flight: usize) -> (Vec<Range<u64>>, u64) {
        let (mut comparison, mut hashes) = (Comparison::new(bytes), 0);
        let mut sent = VecDeque::new();
        loop {
            while sent.len() < in_flight {
                let Some(question) = comparison.next_question() else { break };
                assert!(question.count <= COMPARE_MAX && question.count > 0);
                let last = (question.first + u64::from(question.count) - 1) * u64::from(question.node_bytes);
                assert!(last < bytes, "the request extends past the end of the disk");
                sent.push_back(question);
            }
            let Some(question) = sent.pop_front() else { break };
            hashes += u64::from(question.count);
            comparison.answer(&side(&question, &[]), &side(&question, changed)).unwrap();
        }
        assert!(comparison.is_done());
        (comparison.into_ranges(), hashes * 32)
    }

    #[test]
    fn comparing_equal_4_gib_disks_transfers_under_a_thousandth_of_their_size() {
        let (ranges, wire) = run(4 << 30, &[], 1);
        assert!(ranges.is_empty());
        assert!(wire * 1000 <= 4 << 30, "{wire} bytes");
        assert_eq!(wire, 8192);
    }

    #[test]
    fn disk_comparison_finds_scattered_changed_blocks_with_little_hash_traffic() {
        let changed: Vec<u64> = (0..300).map(|at| at * 3491 % (1 << 20)).collect();
        let (ranges, wire) = run(4 << 30, &changed, 16);
        assert_eq!(ranges.iter().map(|range| range.end - range.start).sum::<u64>(), 300 * 4096);
        assert!(wire < 3 << 20, "{wire} bytes of hashes for 300 blocks");
    }

    #[test]
    fn disk_comparison_rejects_reply_with_wrong_number_of_hashes() {
        let mut comparison = Comparison::new(1 << 30);
        comparison.answer(&[], &[]).unwrap_err();
        let question = comparison.next_question().unwrap();
        let own = side(&question, &[]);
        assert_eq!(comparison.answer(&own, &own[1..]).unwrap_err().code, "bad_hashes");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, failure_persistence: None, ..ProptestConfig::default() })]
        #[test]
        fn disk_comparison_finds_exactly_the_changed_blocks(
            bytes in 65_536_u64..200_000_000,
            picks in prop::collection::vec(any::<u64>(), 0..60),
            in_flight in 1_usize..20,
        ) {
            let mut changed: Vec<u64> = picks.iter().map(|pick| pick % bytes.div_ceil(4096)).collect();
            changed.sort_unstable();
            changed.dedup();
            let (ranges, _) = run(bytes, &changed, in_flight);
            let found: Vec<u64> = ranges.iter().flat_map(|r| r.start / 4096..r.end.div_ceil(4096)).collect();
            prop_assert_eq!(found, changed);
            prop_assert!(ranges.iter().all(|range| range.end <= bytes));
        }
    }
}
