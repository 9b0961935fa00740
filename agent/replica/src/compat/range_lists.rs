//! Released functions that take or return a list of ranges. The sender uses [`Blocks`](crate::image::Blocks) instead,
//! which stays exact for any number of changes.

use std::ops::Range;

use landfall_proto::Refusal;

use crate::image::baseline::HashedBlocks;
use crate::image::coalescer::Coalescer;
use crate::image::pieces::{Piece, process_pieces};
use crate::image::{BLOCK_BYTES, ExtentSink, HashIndex, Ranges, Readable, cut_end_outside, search_range};

/// Returns the ranges in which `content` differs from `index`. `progress` receives the length of each finished piece.
/// Performs blocking I/O.
pub fn search(
    content: &dyn Readable,
    index: &HashIndex,
    progress: &mut dyn FnMut(u64),
) -> Result<Vec<Range<u64>>, Refusal> {
    let mut differing = Ranges::new(content.bytes());
    search_range(content, index, 0..content.bytes(), &mut |block| differing.push(block), progress)?;
    Ok(differing.finish())
}

/// Emits the sorted, block-aligned `ranges` as extents of disk number `disk`, and returns their total size. Patches
/// `index`, if given, so that it still describes the receiver's content. Performs blocking I/O.
pub fn send_ranges(
    content: &dyn Readable,
    disk: u16,
    ranges: &[Range<u64>],
    mut index: Option<&mut HashIndex>,
    sink: &mut dyn ExtentSink,
) -> Result<u64, Refusal> {
    let mut coalescer = Coalescer::new(disk, sink);
    let mut sent = 0;
    let hash = |piece: &Piece<'_>| Ok(piece.block_hashes());
    process_pieces(content, ranges, false, &hash, &mut |piece, blocks| {
        let hashed = HashedBlocks { differs: vec![true; blocks.len()], blocks };
        sent += coalescer.push_changed(piece, &hashed)?;
        if let Some(index) = index.as_deref_mut() {
            index.patch(piece.offset / BLOCK_BYTES, &hashed.blocks)?;
        }
        coalescer.sink.progress(piece.offset + piece.length)
    })?;
    coalescer.flush()?;
    Ok(sent)
}

/// Like [`cut_end_outside`], but takes `written` as sorted, block-aligned ranges.
pub fn cut_end(
    content: &dyn Readable,
    index: &HashIndex,
    written: &[Range<u64>],
) -> Result<Option<Range<u64>>, Refusal> {
    cut_end_outside(content, index, &written.iter().cloned().collect())
}
