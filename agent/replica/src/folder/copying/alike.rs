//! What a copy need not ask for: the holes of the other node's files, and the pieces that its own files have alike.
//!
//! Where a node was away for longer than its points are kept, no point is common to both. The bases of a disk are laid
//! out alike all the same, since both were made by one rule, so that most pieces of the one are those of the other, at
//! the same place. Pieces are compared by hash. Whatever is taken over is proven like everything else before it counts:
//! were the layouts to differ, fewer pieces would be alike and more be copied, and nothing else. Everything blocks.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::message::data::{DIGEST_BYTES, EXTENT_MAX};

use super::import::Import;
use crate::folder::layout::{Layout, MANIFEST};
use crate::folder::leftover;
use crate::folder::manifest::Manifest;
use crate::folder::trail::copying::is_log;
use crate::image::change_set::HEADER_BYTES;
use crate::image::durable::{self, fault};
use crate::image::{Ranges, tree};

/// A file of another node, and the one here that may be alike.
#[derive(Clone, Debug)]
pub struct Similar {
    /// Its name there.
    pub name: String,
    /// Its size there, in bytes.
    pub bytes: u64,
    own: PathBuf,
}

/// From this size on, asking for the holes of a file costs less than asking for their pieces.
const LARGE_BYTES: u64 = 4 << 20;

/// What is to be asked for of one file: its `data`, except what was `taken` over. Both are in order.
#[derive(Debug)]
pub(in crate::folder) struct Parts {
    data: Vec<Range<u64>>,
    taken: Vec<Range<u64>>,
}

impl Parts {
    fn all(bytes: u64) -> Self {
        Self { data: std::iter::once(0..bytes).collect(), taken: Vec::new() }
    }

    fn next(&self, mut offset: u64) -> Option<Range<u64>> {
        let from =
            |ranges: &[Range<u64>], at: u64| ranges.get(ranges.partition_point(|range| range.end <= at)).cloned();
        loop {
            let data = from(&self.data, offset)?;
            offset = offset.max(data.start);
            match from(&self.taken, offset) {
                Some(taken) if taken.start <= offset => offset = taken.end,
                taken => return Some(offset..taken.map_or(data.end, |taken| taken.start.min(data.end))),
            }
        }
    }
}

impl Import {
    /// The bases of the first listing that may be alike to bases that are here. The first pass only, before anything is
    /// asked for.
    pub fn similar(&self, theirs: &Manifest) -> Vec<Similar> {
        let (Some(own), Some(oldest)) = (leftover::manifest_of(&self.folder, self.vm), theirs.points.first()) else {
            return Vec::new();
        };
        let here = Layout::new(&self.folder);
        let similar = oldest.disks.iter().filter(|disk| !self.kept.contains(&disk.file)).filter_map(|disk| {
            let base = own.points.first()?.disk(&disk.target).filter(|base| base.bytes == disk.bytes)?;
            let (name, bytes) = self.files.iter().find(|(name, _)| *name == disk.file)?.clone();
            Some(Similar { name, bytes, own: here.path(&base.file) })
        });
        similar.collect()
    }

    /// The files of this pass that are large enough to ask where their holes are.
    pub fn large_files(&self) -> Vec<(String, u64)> {
        let is_large =
            |(name, bytes): &&(String, u64)| *bytes > LARGE_BYTES && name != MANIFEST && !self.kept.contains(name);
        self.files.iter().filter(is_large).cloned().collect()
    }

    /// Asks only for `data` of a file of `bytes`: the rest are holes. Before anything of the pass is asked for.
    pub fn skip_holes(&mut self, name: &str, bytes: u64, data: Ranges) -> Result<(), Refusal> {
        self.prepare(name, bytes)?.1.data = data.finish();
        Ok(())
    }

    /// The parts of a similar file whose digests are worth asking for.
    pub fn data_of(&self, similar: &Similar) -> Vec<Range<u64>> {
        self.alike.get(&similar.name).map_or_else(|| Parts::all(similar.bytes).data, |parts| parts.data.clone())
    }

    /// Opens a file of this pass ahead of its pieces, and creates it the first time.
    fn prepare(&mut self, name: &str, bytes: u64) -> Result<(File, &mut Parts), Refusal> {
        let path = self.layout.path(name);
        let file = match self.alike.contains_key(name) {
            true => File::options().write(true).open(&path).map_err(|error| fault("open", &path, &error))?,
            false => durable::create(&path)?,
        };
        file.set_len(bytes).map_err(|error| fault("write", &path, &error))?;
        Ok((file, self.alike.entry(name.to_owned()).or_insert_with(|| Parts::all(bytes))))
    }

    /// Compares the pieces of a similar file from `offset` on by their hashes, and takes over those that are the same.
    /// Offsets come in order.
    pub fn compare(&mut self, similar: &Similar, offset: u64, digests: &[[u8; 32]]) -> Result<(), Refusal> {
        let path = self.layout.path(&similar.name);
        let failed = |error: std::io::Error| fault("copy", &path, &error);
        let own = File::open(&similar.own).map_err(|error| fault("open", &similar.own, &error))?;
        let own_bytes = own.metadata().map_err(failed)?.len();
        let (new, parts) = self.prepare(&similar.name, similar.bytes)?;
        let mut buffer = vec![0; DIGEST_BYTES as usize];
        for (start, digest) in (offset..similar.bytes).step_by(DIGEST_BYTES as usize).zip(digests) {
            let length = (similar.bytes - start).min(DIGEST_BYTES);
            let (piece, there) = (&mut buffer[..length as usize], own_bytes.saturating_sub(start).min(length));
            piece.fill(0);
            own.read_exact_at(&mut piece[..there as usize], start).map_err(failed)?;
            if blake3::hash(piece).as_bytes() != digest {
                continue;
            }
            if !tree::is_zero(piece) {
                durable::step("write copy").and_then(|()| new.write_all_at(piece, start)).map_err(failed)?;
            }
            match parts.taken.last_mut() {
                Some(last) if last.end == start => last.end += length,
                _ => parts.taken.push(start..start + length),
            }
        }
        Ok(())
    }

    /// The part of a listed file from `offset` on that is still to be asked for: where it begins, and how long it is.
    /// `None` at its end.
    pub(super) fn next_part(&self, name: &str, size: u64, offset: u64) -> Option<(u64, u32)> {
        // The header of a log is mostly a hole, which costs nothing at the end of a piece.
        let size = if offset == 0 && is_log(name) { size.min(HEADER_BYTES) } else { size };
        let part = self.alike.get(name).map_or(Some(offset..size), |parts| parts.next(offset))?;
        (!part.is_empty()).then(|| (part.start, (part.end - part.start).min(EXTENT_MAX as u64) as u32))
    }

    /// Makes what was taken over durable.
    pub(super) fn sync_alike(&mut self) -> Result<(), Refusal> {
        for name in std::mem::take(&mut self.alike).into_keys() {
            let path = self.layout.path(&name);
            let file = File::open(&path).map_err(|error| fault("open", &path, &error))?;
            durable::sync(&file, &path)?;
            durable::set_read_only(&path, true)?;
        }
        Ok(())
    }
}
