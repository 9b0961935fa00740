//! Coalesces adjacent changed blocks into extents.

use landfall_proto::Refusal;
use landfall_proto::message::data::{Content, EXTENT_MAX, Extent};

use super::baseline::Hashed;
use super::extent::{self, Proof};
use super::pieces::Piece;
use super::scan::ExtentSink;
use super::tree::{BLOCK_BYTES, Hash, is_zero};

/// Collects one disk's changed blocks into extents and passes them to a sink.
pub(super) struct Coalescer<'a> {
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
    pub fn take(&mut self, piece: &Piece<'_>, hashed: &Hashed) -> Result<u64, Refusal> {
        let mut taken = 0;
        for (place, (block, data, length)) in piece.blocks().enumerate().filter(|(place, _)| hashed.differs[*place]) {
            let data = data.filter(|data| !is_zero(data));
            self.block(block * BLOCK_BYTES, data, length)?;
            self.hashes.extend(data.map(|_| hashed.blocks[place]));
            taken += length;
        }
        Ok(taken)
    }

    fn block(&mut self, offset: u64, data: Option<&[u8]>, length: u64) -> Result<(), Refusal> {
        let adjoining = self.pending.as_mut().filter(|pending| pending.offset + extent::length(pending) == offset);
        match (adjoining.map(|pending| &mut pending.content), data) {
            (Some(Content::Data(have, _)), Some(data)) if have.len() + data.len() <= EXTENT_MAX => {
                have.extend_from_slice(data)
            }
            (Some(Content::Zero(have)), None) => *have += length,
            (before, data) => {
                // A full extent is likely to be followed by another, so preallocate to avoid copying as it grows.
                let expected =
                    if matches!(before, Some(Content::Data(..))) { EXTENT_MAX } else { BLOCK_BYTES as usize * 4 };
                self.flush()?;
                let content = data.map_or(Content::Zero(length), |data| {
                    let mut first = Vec::with_capacity(expected);
                    first.extend_from_slice(data);
                    Content::Data(first, Hash::default())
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
                Proof::Blocks => extent::proof_of_blocks(&self.hashes),
            };
        }
        self.hashes.clear();
        self.sink.extent(pending)
    }
}
