//! Scans as many of a disk's outstanding blocks as fit into one *part*, a batch of a large transfer. Performs blocking
//! I/O.

use landfall_proto::Refusal;
use landfall_proto::message::data::Extent;

use super::blocks::Blocks;
use super::change_set::HEAD_BYTES;
use super::extent;
use super::index_update::IndexUpdate;
use super::regions::REGION_BYTES;
use super::scan::{ExtentSink, Proven, scan_ranges};
use super::source::Readable;

/// How many times longer a range may be if it is a hole, which costs only the index updates for the data it cleared.
const HOLES_LONGER: u64 = 64;

/// The space and read limits of one part (batch), shared by all disks of the VM.
#[derive(Clone, Copy, Debug)]
pub struct Budget {
    /// The disk space allowed for the spool and the index redo logs.
    room: u64,
    used: u64,
    /// The bytes that may still be read.
    reading: u64,
}

impl Budget {
    /// Creates a budget of `room` bytes of disk space, exceeded by at most one node, and `reading` bytes of reads.
    pub fn new(room: u64, reading: u64) -> Self {
        Self { room, used: 0, reading }
    }

    /// Returns true once the read limit is reached or over half the space is used. Stopping at half avoids short scans.
    pub fn is_spent(&self) -> bool {
        self.used > self.room / 2 || self.reading == 0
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
    let batch_from = |offset, bytes| blocks.batch(offset, to_region(offset, bytes), node_bytes);
    let mut done = 0;
    while let Some(next) = batch_from(done, node_bytes).pop().filter(|next| next.start < content.bytes()) {
        if budget.is_spent() {
            return Ok(done);
        }
        let most = (budget.room - budget.used).min(budget.reading).min(content.bytes());
        let mut batch = batch_from(next.start, most);
        if let [row] = batch.as_slice()
            && row.end < content.bytes()
            && blocks.covers(row.end..row.end + 1)
        {
            let ahead = content.run_at(row.start, (most * HOLES_LONGER).min(content.bytes() - row.start))?;
            if ahead.hole && ahead.length > most {
                batch = batch_from(next.start, ahead.length);
                batch.truncate(1);
            }
        }
        let logged = update.log_bytes();
        let proof = sink.proof();
        let take = |extent: Extent| {
            budget.used += HEAD_BYTES as u64 + extent::data_length(&extent);
            sink.extent(extent)
        };
        let delta = scan_ranges(content, disk, &batch, update, &mut Proven { proof, take })?;
        budget.used += update.log_bytes() - logged;
        budget.reading = budget.reading.saturating_sub(delta.read_bytes);
        done = batch.last().map_or(next.end, |last| last.end);
        sink.progress(done.min(content.bytes()))?;
    }
    Ok(content.bytes())
}

/// Trims a range longer than a region to end at a region boundary, because all-zero regions need no hashing.
fn to_region(offset: u64, length: u64) -> u64 {
    let beyond = (offset + length) % REGION_BYTES;
    if length > REGION_BYTES { length - beyond } else { length }
}
