//! Test helpers: an in-memory disk, and a function that reads an entire disk.

use landfall_proto::Refusal;

use super::source::{Readable, Stretch};

/// Reads an entire disk stretch by stretch, as a scan would. Holes become zeroes.
pub(crate) fn read_all(content: &dyn Readable) -> Vec<u8> {
    let mut out = vec![0; content.bytes() as usize];
    let mut at = 0;
    while at < content.bytes() {
        let run = content.run_at(at, content.bytes() - at).unwrap();
        if !run.hole {
            content.read_at(at, &mut out[at as usize..(at + run.length) as usize]).unwrap();
        }
        at += run.length;
    }
    out
}

/// A disk in memory; runs of zeroes of at least a block are holes.
pub(crate) struct MemoryDisk(pub(crate) Vec<u8>);

impl Readable for MemoryDisk {
    fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    fn run_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        let rest = &self.0[offset as usize..(offset + max) as usize];
        let skipped = rest.chunks_exact(512).take_while(|sector| super::tree::is_zero(sector)).count() * 512;
        let zeroes = (skipped + rest[skipped..].iter().take_while(|byte| **byte == 0).count()) as u64;
        if zeroes >= 4096 || zeroes == max {
            return Ok(Stretch { hole: true, length: zeroes });
        }
        Ok(Stretch { hole: false, length: (zeroes + 5000).min(max) })
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), Refusal> {
        buffer.copy_from_slice(&self.0[offset as usize..offset as usize + buffer.len()]);
        Ok(())
    }
}
