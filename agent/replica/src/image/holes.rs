//! The holes of a file: finding them, and making them. Everything here blocks.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

use landfall_proto::Refusal;
use rustix::fs::{FallocateFlags, SeekFrom, fallocate, seek};
use rustix::io::Errno;

use super::durable::fault;
use super::source::Stretch;

/// The most zeroes in one write, on a file system without holes.
const WRITE_BYTES: u64 = 1 << 20;

/// Where data begins, at `offset` or later; `u64::MAX` if none follows. A file system that cannot tell has no holes.
pub(crate) fn data_from(file: &File, offset: u64) -> io::Result<u64> {
    match seek(file, SeekFrom::Data(offset)) {
        Err(Errno::NXIO) => Ok(u64::MAX),
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(offset),
        found => Ok(found?),
    }
}

/// The next run of data, at `offset` or later. It ends at `u64::MAX` if the file system cannot tell.
pub(crate) fn next_data(file: &File, offset: u64) -> io::Result<Option<Range<u64>>> {
    let start = data_from(file, offset)?;
    if start == u64::MAX {
        return Ok(None);
    }
    match seek(file, SeekFrom::Hole(start)) {
        Err(Errno::INVAL | Errno::OPNOTSUPP) => Ok(Some(start..u64::MAX)),
        end => Ok(Some(start..end?.max(start + 1))),
    }
}

/// Zeroes `length` bytes from `offset`, and frees their room if the file system can.
pub(crate) fn punch(file: &File, offset: u64, length: u64) -> io::Result<()> {
    match fallocate(file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length) {
        Err(Errno::OPNOTSUPP) => {
            let zeroes = vec![0; length.min(WRITE_BYTES) as usize];
            let mut steps = (0..length).step_by(WRITE_BYTES as usize);
            steps.try_for_each(|at| file.write_all_at(&zeroes[..(length - at).min(WRITE_BYTES) as usize], offset + at))
        }
        other => Ok(other?),
    }
}

/// How the bytes of `file` from `offset` on are stored.
pub(crate) fn run_at(file: &File, path: &Path, offset: u64, max: u64) -> Result<Stretch, Refusal> {
    let failed = |error| fault("read", path, &error);
    match data_from(file, offset).map_err(failed)? - offset {
        0 => {
            let end = next_data(file, offset).map_err(failed)?.map_or(u64::MAX, |data| data.end);
            Ok(Stretch { hole: false, length: (end - offset).min(max) })
        }
        hole => Ok(Stretch { hole: true, length: hole.min(max) }),
    }
}

/// Copies a file without filling its holes, and syncs the copy.
pub(super) fn copy(from: &Path, to: &Path) -> Result<(), Refusal> {
    let unread = |error| fault("read", from, &error);
    let unwritten = |error| fault("write", to, &error);
    let source = File::open(from).map_err(unread)?;
    let bytes = source.metadata().map_err(unread)?.len();
    let copy = super::durable::create(to)?;
    copy.set_len(bytes).map_err(unwritten)?;
    let mut offset = 0;
    while offset < bytes {
        let run = run_at(&source, from, offset, (bytes - offset).min(4 << 20))?;
        if !run.hole {
            let mut data = vec![0; run.length as usize];
            source.read_exact_at(&mut data, offset).map_err(unread)?;
            copy.write_all_at(&data, offset).map_err(unwritten)?;
        }
        offset += run.length;
    }
    super::durable::sync(&copy, to)
}
