//! Sorted lists of a disk's byte ranges, in bounded memory.

use std::ops::Range;

use super::tree::{BLOCK_BYTES, LEAF_BYTES};

/// Maximum number of stored ranges (4 MiB of memory). Beyond it, nearby ranges are merged.
const RANGES_MAX: usize = 262_144;

/// Collects byte ranges of a disk in any order, widening and merging them as needed to bound memory use.
#[derive(Clone, Debug)]
pub struct Ranges {
    bytes: u64,
    ranges: Vec<Range<u64>>,
}

impl Ranges {
    /// Creates an empty collection for a disk of size `bytes`.
    pub fn new(bytes: u64) -> Self {
        Self { bytes, ranges: Vec::new() }
    }

    /// Adds a range.
    pub fn push(&mut self, range: Range<u64>) {
        match self.ranges.last_mut().filter(|last| last.end == range.start) {
            Some(last) => last.end = range.end,
            None => self.ranges.push(range),
        }
        if self.ranges.len() > RANGES_MAX {
            let mut unit = LEAF_BYTES;
            // Shrink to half the limit, because each pass takes time proportional to the number of ranges.
            while self.ranges.len() > RANGES_MAX / 2 {
                self.ranges = align_and_merge(std::mem::take(&mut self.ranges), unit, self.bytes);
                unit *= 2;
            }
        }
    }

    /// Returns the ranges, sorted, block-aligned and disjoint.
    pub fn finish(self) -> Vec<Range<u64>> {
        align_and_merge(self.ranges, BLOCK_BYTES, self.bytes)
    }
}

/// Widens `ranges` to multiples of `unit`, clamps them to `bytes`, and merges those that touch.
pub(super) fn align_and_merge(mut ranges: Vec<Range<u64>>, unit: u64, bytes: u64) -> Vec<Range<u64>> {
    ranges.sort_unstable_by_key(|range| range.start);
    let mut out: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        let start = range.start / unit * unit;
        let end = range.end.next_multiple_of(unit).min(bytes);
        match out.last_mut() {
            Some(last) if start <= last.end => last.end = last.end.max(end),
            _ => out.push(start..end),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_ranges_beyond_the_count_limit_are_merged_without_losing_coverage() {
        let mut ranges = Ranges::new(4 << 40);
        for at in 0..=RANGES_MAX as u64 {
            ranges.push(at * 2 * BLOCK_BYTES..(at * 2 + 1) * BLOCK_BYTES);
        }
        let ranges = ranges.finish();
        assert!(ranges.len() <= RANGES_MAX);
        assert_eq!((ranges[0].start, ranges.last().unwrap().end), (0, (RANGES_MAX as u64 * 2 * 4096) + 65_536));
    }
}
