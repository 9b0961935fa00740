//! Coalesces adjacent changed blocks into extents.

use landfall_proto::Refusal;
use landfall_proto::message::data::{Content, EXTENT_MAX, Extent};

use super::ExtentSink;
use super::baseline::HashedBlocks;
use crate::image::extent::{self, Proof};
use crate::image::source::pieces::Piece;
use crate::image::tree::{BLOCK_BYTES, Hash, is_zero};

/// Collects one disk's changed blocks into extents and passes them to a sink.
pub(crate) struct Coalescer<'a> {
    disk: u16,
    pending: Option<Extent>,
    /// The hashes of the data blocks in the pending extent.
    hashes: Vec<Hash>,
    pub sink: &'a mut dyn ExtentSink,
}

impl<'a> Coalescer<'a> {
    pub fn new(disk: u16, sink: &'a mut dyn ExtentSink) -> Self {
        Self { disk, pending: None, hashes: Vec::new(), sink }
    }

    /// Adds the changed blocks of `piece` and returns their total size.
    pub fn push_changed(&mut self, piece: &Piece<'_>, hashed: &HashedBlocks) -> Result<u64, Refusal> {
        let mut changed_bytes = 0;
        for (position, (block, data, length)) in
            piece.blocks().enumerate().filter(|(position, _)| hashed.differs[*position])
        {
            let data = data.filter(|data| !is_zero(data));
            self.push_block(block * BLOCK_BYTES, data, length)?;
            self.hashes.extend(data.map(|_| hashed.blocks[position]));
            changed_bytes += length;
        }
        Ok(changed_bytes)
    }

    fn push_block(&mut self, offset: u64, data: Option<&[u8]>, length: u64) -> Result<(), Refusal> {
        let adjoining = self.pending.as_mut().filter(|pending| pending.offset + extent::length(pending) == offset);
        match (adjoining.map(|pending| &mut pending.content), data) {
            (Some(Content::Data(existing, _)), Some(data)) if existing.len() + data.len() <= EXTENT_MAX => {
                existing.extend_from_slice(data)
            }
            (Some(Content::Zero(existing)), None) => *existing += length,
            (previous, data) => {
                // A full extent is likely to be followed by another, so preallocate to avoid copying as it grows.
                let capacity =
                    if matches!(previous, Some(Content::Data(..))) { EXTENT_MAX } else { BLOCK_BYTES as usize * 4 };
                self.flush()?;
                let content = data.map_or(Content::Zero(length), |data| {
                    let mut buffer = Vec::with_capacity(capacity);
                    buffer.extend_from_slice(data);
                    Content::Data(buffer, Hash::default())
                });
                self.pending = Some(Extent { disk: self.disk, offset, content });
            }
        }
        Ok(())
    }

    /// Hashes the pending extent, if any, and passes it to the sink.
    pub fn flush(&mut self) -> Result<(), Refusal> {
        let Some(mut pending) = self.pending.take() else { return Ok(()) };
        if let Content::Data(data, hash) = &mut pending.content {
            *hash = match self.sink.proof() {
                Proof::Bytes => *blake3::hash(data).as_bytes(),
                Proof::Blocks => extent::hash_from_blocks(&self.hashes),
            };
        }
        self.hashes.clear();
        self.sink.extent(pending)
    }
}
