//! Reduces what a replica copy transfers by skipping holes and reusing matching chunks of local files.
//!
//! A node that was offline for longer than the retention period shares no recovery point with the source. Both base
//! images of a disk are still laid out by the same rule, so most chunks match at the same offset. Chunks are compared
//! by hash, and reused data is verified like all other data. If the layouts differed, the only effect would be a larger
//! transfer. All functions perform blocking I/O.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use landfall_proto::Refusal;
use landfall_proto::message::data::{DIGEST_BYTES, EXTENT_MAX};

use super::import::Import;
use crate::folder::journal::transfer::is_log;
use crate::folder::layout::{Layout, MANIFEST, is_point_name};
use crate::folder::leftover;
use crate::folder::manifest::Manifest;
use crate::folder::open_check::list_folder;
use crate::image::change_set::HEADER_BYTES;
use crate::image::durable::{self, fault};
use crate::image::{Ranges, tree};

/// A file on the source node, paired with a local file that may have matching chunks.
#[derive(Clone, Debug)]
pub struct Similar {
    /// The file's name on the source node.
    pub name: String,
    /// The file's size on the source node, in bytes.
    pub bytes: u64,
    local_path: PathBuf,
}

/// Above this file size, querying the holes is cheaper than requesting their chunks.
const HOLE_QUERY_BYTES_MIN: u64 = 4 << 20;

/// The ranges to request of one file: its `data` minus the `reused` ranges. Both lists are sorted.
#[derive(Debug)]
pub(in crate::folder) struct FetchRanges {
    data: Vec<Range<u64>>,
    reused: Vec<Range<u64>>,
}

impl FetchRanges {
    fn whole_file(bytes: u64) -> Self {
        Self { data: std::iter::once(0..bytes).collect(), reused: Vec::new() }
    }

    fn next_range(&self, mut offset: u64) -> Option<Range<u64>> {
        let first_after =
            |ranges: &[Range<u64>], at: u64| ranges.get(ranges.partition_point(|range| range.end <= at)).cloned();
        loop {
            let data = first_after(&self.data, offset)?;
            offset = offset.max(data.start);
            match first_after(&self.reused, offset) {
                Some(reused) if reused.start <= offset => offset = reused.end,
                reused => return Some(offset..reused.map_or(data.end, |reused| reused.start.min(data.end))),
            }
        }
    }
}

/// Returns the name and size of the base image among `files`, for the disk that `point_file` belongs to.
///
/// The manifest does not always name the base: the oldest point is an overlay while a merge is pending, and a crash can
/// come between the renaming of a base and the next manifest. But a base is at least as long as its disk, so this takes
/// the longest file. A wrong choice only makes the transfer larger.
fn find_base<'a>(files: &'a [(String, u64)], point_file: &str) -> Option<&'a (String, u64)> {
    let disk_of = |name| str::rsplit_once(name, '-').map(|(disk, _)| disk);
    let images = files.iter().filter(|(name, _)| is_point_name(name) && disk_of(name) == disk_of(point_file));
    images.max_by_key(|(_, bytes)| *bytes)
}

impl Import {
    /// Returns the source's base images that may match local base images. Call only in the first pass, before
    /// requesting data.
    pub fn similar(&self, source: &Manifest) -> Vec<Similar> {
        let (Some(local), Some(oldest)) = (leftover::manifest_of(&self.folder, self.vm), source.points.first()) else {
            return Vec::new();
        };
        let local_layout = Layout::new(&self.folder);
        let with_size = |name: String| local_layout.path(&name).metadata().ok().map(|file| (name, file.len()));
        let local_files: Vec<_> = list_folder(&local_layout).into_iter().flatten().filter_map(with_size).collect();
        let similar = oldest.disks.iter().filter_map(|disk| {
            let (name, bytes) = find_base(&self.files, &disk.file).filter(|(name, _)| !self.kept.contains(name))?;
            // A base grows without moving its data. A smaller disk is another disk.
            let local_disk = local.points.first()?.disk(&disk.target).filter(|local| local.bytes <= disk.bytes)?;
            let (local_name, _) = find_base(&local_files, &local_disk.file)?;
            Some(Similar { name: name.clone(), bytes: *bytes, local_path: local_layout.path(local_name) })
        });
        similar.collect()
    }

    /// Returns the files of this pass that are large enough for a hole query to pay off.
    pub fn large_files(&self) -> Vec<(String, u64)> {
        let is_large = |(name, bytes): &&(String, u64)| {
            *bytes > HOLE_QUERY_BYTES_MIN && name != MANIFEST && !self.kept.contains(name)
        };
        self.files.iter().filter(is_large).cloned().collect()
    }

    /// Restricts the requests for a file of size `bytes` to `data`; the rest is holes. Call before the pass requests
    /// data.
    pub fn skip_holes(&mut self, name: &str, bytes: u64, data: Ranges) -> Result<(), Refusal> {
        self.prepare_file(name, bytes)?.1.data = data.finish();
        Ok(())
    }

    /// Returns the ranges of a similar file whose digests are worth requesting.
    pub fn data_of(&self, similar: &Similar) -> Vec<Range<u64>> {
        self.fetch_ranges
            .get(&similar.name)
            .map_or_else(|| FetchRanges::whole_file(similar.bytes).data, |ranges| ranges.data.clone())
    }

    /// Opens a destination file before its chunks arrive, creating it on first use.
    fn prepare_file(&mut self, name: &str, bytes: u64) -> Result<(File, &mut FetchRanges), Refusal> {
        let path = self.layout.path(name);
        let file = match self.fetch_ranges.contains_key(name) {
            true => File::options().write(true).open(&path).map_err(|error| fault("open", &path, &error))?,
            false => durable::create(&path)?,
        };
        file.set_len(bytes).map_err(|error| fault("write", &path, &error))?;
        Ok((file, self.fetch_ranges.entry(name.to_owned()).or_insert_with(|| FetchRanges::whole_file(bytes))))
    }

    /// Compares the local chunks from `offset` with the source's `digests`, and copies those that match. Offsets must
    /// be passed in ascending order.
    pub fn compare(&mut self, similar: &Similar, offset: u64, digests: &[[u8; 32]]) -> Result<(), Refusal> {
        let path = self.layout.path(&similar.name);
        let copy_error = |error: std::io::Error| fault("copy", &path, &error);
        let local_file = File::open(&similar.local_path).map_err(|error| fault("open", &similar.local_path, &error))?;
        let local_bytes = local_file.metadata().map_err(copy_error)?.len();
        let (new_file, ranges) = self.prepare_file(&similar.name, similar.bytes)?;
        let mut buffer = vec![0; DIGEST_BYTES as usize];
        for (start, digest) in (offset..similar.bytes).step_by(DIGEST_BYTES as usize).zip(digests) {
            let length = (similar.bytes - start).min(DIGEST_BYTES);
            let (piece, available) = (&mut buffer[..length as usize], local_bytes.saturating_sub(start).min(length));
            piece.fill(0);
            local_file.read_exact_at(&mut piece[..available as usize], start).map_err(copy_error)?;
            if blake3::hash(piece).as_bytes() != digest {
                continue;
            }
            if !tree::is_zero(piece) {
                durable::step("write copy").and_then(|()| new_file.write_all_at(piece, start)).map_err(copy_error)?;
            }
            match ranges.reused.last_mut() {
                Some(last) if last.end == start => last.end += length,
                _ => ranges.reused.push(start..start + length),
            }
        }
        Ok(())
    }

    /// Returns the start and length of the next range to request at or after `offset`, or `None` at the end of the
    /// file.
    pub(super) fn next_range(&self, name: &str, size: u64, offset: u64) -> Option<(u64, u32)> {
        // Request a journal log's header separately: it is mostly a hole, and a chunk's trailing zeroes are not sent.
        let size = if offset == 0 && is_log(name) { size.min(HEADER_BYTES) } else { size };
        let range = self.fetch_ranges.get(name).map_or(Some(offset..size), |ranges| ranges.next_range(offset))?;
        (!range.is_empty()).then(|| (range.start, (range.end - range.start).min(EXTENT_MAX as u64) as u32))
    }

    /// Syncs the files that were prepared for reuse or hole skipping, and makes them read-only.
    pub(super) fn sync_prepared_files(&mut self) -> Result<(), Refusal> {
        for name in std::mem::take(&mut self.fetch_ranges).into_keys() {
            let path = self.layout.path(&name);
            let file = File::open(&path).map_err(|error| fault("open", &path, &error))?;
            durable::sync(&file, &path)?;
            durable::set_read_only(&path, true)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::folder::layout::point_name;

    #[test]
    fn base_image_is_found_regardless_of_its_sequence_number() {
        let name = |disk: &str, number| point_name(&disk.parse().unwrap(), number);
        // Initial replication gives its base a higher number than the overlays that follow.
        for number in [1, 1 << 62] {
            let base = (name("vda", number), 70 << 20);
            let others = [(name("vda", 8), 1 << 20), (name("vda-1", 2), 1 << 30), ("vda.index".to_owned(), 1 << 30)];
            let files = [others.as_slice(), std::slice::from_ref(&base)].concat();
            assert_eq!(find_base(&files, &name("vda", 8)), Some(&base));
        }
    }
}
