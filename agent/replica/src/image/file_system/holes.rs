//! Finds and punches holes in sparse files. All functions perform blocking I/O.
//!
//! Both only save time and space. On NFS 3, a sparse file reports no holes and cannot get new ones.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use landfall_proto::Refusal;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use crate::image::durable::fault;
use crate::image::qcow2::clusters::read_up_to;
use crate::image::source::Stretch;
use crate::image::tree::{LEAF_BYTES, is_zero};

/// Number of bytes to copy or zero at a time.
const COPY_BUFFER_BYTES: usize = 1 << 20;

/// Returns the offset of the first data at or after `offset`, or `u64::MAX` if there is none. Without `SEEK_DATA`
/// support, the whole file counts as data.
pub(crate) fn seek_data(file: &File, offset: u64) -> io::Result<u64> {
    match seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => Ok(u64::MAX),
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(offset),
        found => Ok(found?),
    }
}

/// Returns the next data range at or after `offset`. Without `SEEK_HOLE` support, the range ends at `u64::MAX`.
pub(crate) fn next_data(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    let start = seek_data(file, offset)?;
    if start == u64::MAX {
        return Ok(None);
    }
    match seek(file, SeekFrom::Hole(start)) {
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(Some(start..u64::MAX)),
        end => Ok(Some(start..end?.max(start + 1))),
    }
}

/// Returns true if `file` has holes that its file system does not report.
pub(crate) fn has_hidden_holes(file: &File) -> bool {
    let is_all_data = |bytes| matches!(next_data(file, 0), Ok(Some(data)) if data.start == 0 && data.end >= bytes);
    file.metadata().is_ok_and(|metadata| 512 * metadata.blocks() < metadata.len() && is_all_data(metadata.len()))
}

/// Deallocates `length` bytes at `offset`. Returns false if the file system cannot do that.
pub(crate) fn try_punch(file: &File, offset: u64, length: u64) -> io::Result<bool> {
    match fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length) {
        Err(Errno::OPNOTSUPP) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

/// Zeroes `length` bytes at `offset`, and deallocates them if the file system supports it. `file` must be readable.
pub(crate) fn punch(file: &File, offset: u64, length: u64) -> io::Result<()> {
    if try_punch(file, offset, length)? {
        return Ok(());
    }
    let mut buffer = vec![0; length.min(COPY_BUFFER_BYTES as u64) as usize];
    for at in (offset..offset + length).step_by(COPY_BUFFER_BYTES) {
        let piece = &mut buffer[..(offset + length - at).min(COPY_BUFFER_BYTES as u64) as usize];
        let bytes_read = read_up_to(file, at, piece)?;
        // Writing zeroes over a hole would allocate it.
        for run in data_ranges(&piece[..bytes_read]) {
            piece[run.clone()].fill(0);
            file.write_all_at(&piece[run.clone()], at + run.start as u64)?;
        }
    }
    Ok(())
}

/// Writes `data` at `offset` of a new file, and leaves holes where whole leaves (64 KiB) are zero.
pub(crate) fn write_sparse(file: &File, data: &[u8], offset: u64) -> io::Result<()> {
    data_ranges(data).into_iter().try_for_each(|run| file.write_all_at(&data[run.clone()], offset + run.start as u64))
}

/// Returns the ranges of `data` that remain without its all-zero leaves.
fn data_ranges(data: &[u8]) -> Vec<Range<usize>> {
    let mut runs: Vec<Range<usize>> = Vec::new();
    let leaves = (0..).step_by(LEAF_BYTES as usize).zip(data.chunks(LEAF_BYTES as usize));
    for (start, leaf) in leaves.filter(|(_, leaf)| !is_zero(leaf)) {
        match runs.last_mut() {
            Some(last) if last.end == start => last.end += leaf.len(),
            _ => runs.push(start..start + leaf.len()),
        }
    }
    runs
}

/// Returns the stretch of data or hole that starts at `offset`, limited to `max` bytes.
pub(crate) fn stretch_at(file: &File, path: &Path, offset: u64, max: u64) -> Result<Stretch, Refusal> {
    let read_error = |error| fault("read", path, &error);
    match seek_data(file, offset).map_err(read_error)? - offset {
        0 => {
            let end = next_data(file, offset).map_err(read_error)?.map_or(u64::MAX, |data| data.end);
            Ok(Stretch { hole: false, length: (end - offset).min(max) })
        }
        hole => Ok(Stretch { hole: true, length: hole.min(max) }),
    }
}

/// Copies a file without filling its holes, and syncs the copy.
pub(crate) fn copy_sparse(from: &Path, to: &Path) -> Result<(), Refusal> {
    copy_sparse_with(from, to, |_| Ok(()))
}

/// Like [`copy_sparse`], but calls `reserve` with the size of each write before making it.
pub(super) fn copy_sparse_with(
    from: &Path,
    to: &Path,
    mut reserve: impl FnMut(u64) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    let read_error = |error| fault("read", from, &error);
    let write_error = |error| fault("write", to, &error);
    let source = File::open(from).map_err(read_error)?;
    let length = source.metadata().map_err(read_error)?.len();
    let copy = crate::image::durable::create(to)?;
    copy.set_len(length).map_err(write_error)?;
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    let mut done = 0;
    while let Some(data) = next_data(&source, done).map_err(read_error)?.filter(|data| data.start < length) {
        done = data.end.min(length);
        for at in (data.start..done).step_by(COPY_BUFFER_BYTES) {
            let piece = &mut buffer[..(done - at).min(COPY_BUFFER_BYTES as u64) as usize];
            reserve(piece.len() as u64)?;
            source.read_exact_at(piece, at).map_err(read_error)?;
            write_sparse(&copy, piece, at).map_err(write_error)?;
        }
    }
    crate::image::durable::sync(&copy, to)
}
