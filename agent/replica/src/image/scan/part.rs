//! Scans as many of a disk's outstanding blocks as fit into one *part*, a batch of a large transfer. Performs blocking
//! I/O.

use landfall_proto::Refusal;
use landfall_proto::message::data::Extent;

use super::{ExtentSink, Proven, scan_ranges};
use crate::image::blocks::Blocks;
use crate::image::change_set::RECORD_HEADER_BYTES;
use crate::image::extent;
use crate::image::index::regions::REGION_BYTES;
use crate::image::index::update::IndexUpdate;
use crate::image::source::Readable;

/// A hole may be this many times longer than the budget allows for data, because it costs only index updates.
const HOLE_LENGTH_FACTOR: u64 = 64;

/// The space and read limits of one part (batch), shared by all disks of the VM.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// The disk space allowed for the spool and the index redo logs.
    space_limit: u64,
    space_used: u64,
    /// The bytes that may still be read.
    read_bytes_left: u64,
}

impl Budget {
    /// Creates a budget of disk space and reads, in bytes. `space_limit` may be exceeded by at most one tree node.
    pub fn new(space_limit: u64, read_limit: u64) -> Self {
        Self { space_limit, space_used: 0, read_bytes_left: read_limit }
    }

    /// Returns true once the read limit is reached or over half the space is used. Stopping at half avoids short scans.
    pub fn is_spent(&self) -> bool {
        self.space_used > self.space_limit / 2 || self.read_bytes_left == 0
    }
}

/// Like [`scan_ranges`], but scans `blocks` only until `budget` is spent. Returns the offset reached.
pub fn scan_part(
    content: &dyn Readable,
    disk: u16,
    blocks: &Blocks,
    update: &mut IndexUpdate<'_>,
    budget: &mut Budget,
    sink: &mut dyn ExtentSink,
) -> Result<u64, Refusal> {
    let node_bytes = update.index().node_bytes();
    let batch_from = |offset, bytes| blocks.batch(offset, trim_to_region(offset, bytes), node_bytes);
    let mut done = 0;
    while let Some(next) = batch_from(done, node_bytes).pop().filter(|next| next.start < content.bytes()) {
        if budget.is_spent() {
            return Ok(done);
        }
        let max_bytes = (budget.space_limit - budget.space_used).min(budget.read_bytes_left).min(content.bytes());
        let mut batch = batch_from(next.start, max_bytes);
        if let [range] = batch.as_slice()
            && range.end < content.bytes()
            && blocks.covers(range.end..range.end + 1)
        {
            let ahead =
                content.span_at(range.start, (max_bytes * HOLE_LENGTH_FACTOR).min(content.bytes() - range.start))?;
            if ahead.hole && ahead.length > max_bytes {
                batch = batch_from(next.start, ahead.length);
                batch.truncate(1);
            }
        }
        let log_bytes_before = update.log_bytes();
        let proof = sink.proof();
        let take = |extent: Extent| {
            budget.space_used += RECORD_HEADER_BYTES as u64 + extent::data_length(&extent);
            sink.extent(extent)
        };
        let delta = scan_ranges(content, disk, &batch, update, &mut Proven { proof, take })?;
        budget.space_used += update.log_bytes() - log_bytes_before;
        budget.read_bytes_left = budget.read_bytes_left.saturating_sub(delta.read_bytes);
        done = batch.last().map_or(next.end, |last| last.end);
        sink.progress(done.min(content.bytes()))?;
    }
    Ok(content.bytes())
}

/// Trims a range longer than a region to end at a region boundary, because all-zero regions need no hashing.
fn trim_to_region(offset: u64, length: u64) -> u64 {
    let beyond = (offset + length) % REGION_BYTES;
    if length > REGION_BYTES { length - beyond } else { length }
}
