//! Test helpers: an in-memory disk, and functions that read, scan and patch an entire disk.

use std::path::Path;

use landfall_kit::content::StepClock;
use landfall_proto::Refusal;
use landfall_proto::message::data::{Content, Extent};

use super::source::{Readable, Stretch};
use super::{BLOCK_BYTES, Baseline, IndexWriter, ScanReport, extent, scan};

/// Applies extents to a disk.
pub(crate) fn apply(disk: &mut [u8], extents: &[Extent]) {
    for extent in extents {
        let (start, length) = (extent.offset as usize, extent::length(extent) as usize);
        match &extent.content {
            Content::Data(data, _) => disk[start..start + length].copy_from_slice(data),
            Content::Zero(_) => disk[start..start + length].fill(0),
        }
    }
}

/// Scans `disk` as disk 3, writes a plain index to `path`, and returns the extents that differ from `baseline`.
pub(crate) fn scanned(disk: &[u8], baseline: Baseline<'_>, path: &Path) -> (ScanReport, Vec<Extent>) {
    let (content, mut extents) = (MemoryDisk(disk.to_vec()), Vec::new());
    let writer = IndexWriter::create(path, disk.len() as u64, BLOCK_BYTES).unwrap();
    let report = scan(&content, 3, baseline, writer, &StepClock::default(), &mut |extent| {
        extents.push(extent);
        Ok(())
    });
    (report.unwrap(), extents)
}

/// Reads an entire disk stretch by stretch, as a scan would. Holes become zeroes.
pub(crate) fn read_all(content: &dyn Readable) -> Vec<u8> {
    let mut out = vec![0; content.bytes() as usize];
    let mut at = 0;
    while at < content.bytes() {
        let run = content.span_at(at, content.bytes() - at).unwrap();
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

    fn span_at(&self, offset: u64, max: u64) -> Result<Stretch, Refusal> {
        let rest = &self.0[offset as usize..(offset + max) as usize];
        let skipped = rest.as_chunks::<512>().0.iter().take_while(|sector| super::tree::is_zero(*sector)).count() * 512;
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
