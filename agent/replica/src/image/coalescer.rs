//! Joins neighbouring changed blocks to extents.

use landfall_proto::Refusal;
use landfall_proto::message::data::{Content, EXTENT_MAX, Extent};

use super::baseline::Hashed;
use super::extent::{self, Proof};
use super::pieces::Piece;
use super::scan::ExtentSink;
use super::tree::{BLOCK_BYTES, Hash, is_zero};

/// The changed blocks of one disk, on their way into a sink.
pub(super) struct Coalescer<'a> {
    disk: u16,
    pending: Option<Extent>,
    /// The hashes of the pending extent's blocks of data.
    hashes: Vec<Hash>,
    pub sink: &'a mut dyn ExtentSink,
}

impl<'a> Coalescer<'a> {
    pub fn new(disk: u16, sink: &'a mut dyn ExtentSink) -> Self {
        Self { disk, pending: None, hashes: Vec::new(), sink }
    }

    /// Takes the blocks of `piece` that differ, and returns their bytes.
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
                // After a full extent another one is likely, and growing to that size would copy it once more.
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

    /// Hands on the pending extent.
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
