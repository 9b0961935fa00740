//! Computes the ranges of whole leaves in which an image differs from a recovery point.

use std::ops::Range;

use landfall_proto::Refusal;

use crate::folder::reading::export::Progress;
use crate::folder::reading::read_back;
use crate::image::{HashIndex, LEAF_BYTES, Readable};

/// Returns the coalesced ranges of leaves within `range` of `content` that do not match their hashes.
pub(super) fn mismatched_ranges(
    content: &dyn Readable,
    range: Range<u64>,
    leaves: &HashIndex,
    progress: Progress<'_>,
) -> Result<Vec<Range<u64>>, Refusal> {
    let mut ranges = Vec::new();
    read_back::verify_range(content, range, leaves, &mut |piece, mismatches| {
        mismatches.into_iter().for_each(|(range, _)| push_range(&mut ranges, range));
        progress(piece.offset)
    })?;
    Ok(ranges)
}

/// Widens `ranges`, given as offset and length, to leaf boundaries.
pub(super) fn align_to_leaves(ranges: &[(u64, u64)], bytes: u64) -> Vec<Range<u64>> {
    let mut merged = Vec::new();
    for (offset, length) in ranges {
        push_range(
            &mut merged,
            offset - offset % LEAF_BYTES..(offset + length).next_multiple_of(LEAF_BYTES).min(bytes),
        );
    }
    merged
}

fn push_range(ranges: &mut Vec<Range<u64>>, next: Range<u64>) {
    match ranges.last_mut() {
        Some(last) if next.start <= last.end => last.end = next.end,
        _ => ranges.push(next),
    }
}
