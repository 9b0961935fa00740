//! Finds out what a file system lacks, by doing there what a replica needs. All functions perform blocking I/O.

use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;

use landfall_proto::Refusal;
use rustix::fs::{FlockOperation, SeekFrom, flock, seek};
use rustix::io::Errno;
use rustix::process::{Resource, geteuid, getrlimit};
use serde::{Deserialize, Serialize};

use super::holes;
use crate::image::durable::fault;
use crate::image::tree::MAX_DISK_BYTES;

/// The size of the sparse test file. A file system without holes allocates all of it.
const SPARSE_BYTES: u64 = 16 << 20;

/// The features that a file system lacks. A local one lacks none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MissingFeatures {
    /// File locks, without which no replica can be opened.
    pub locks: bool,
    /// Changes of a file's mode, without which no recovery point can be completed.
    pub modes: bool,
    /// Hard links.
    pub hard_links: bool,
    /// Symbolic links.
    pub symbolic_links: bool,
    /// Holes in files.
    pub sparse_files: bool,
    /// `SEEK_HOLE`.
    pub hole_detection: bool,
    /// Deallocation of a range of a file.
    pub hole_punching: bool,
    /// The privileges of root, which an NFS server can map to another user ("root squash").
    pub root_access: bool,
}

/// Tries each feature in a temporary directory in `folder`. Fails if the file system is full, read-only or broken.
pub fn missing_features(folder: &Path) -> Result<MissingFeatures, Refusal> {
    try_features(folder).map_err(|error| fault("test the file system of", folder, &error))
}

fn try_features(folder: &Path) -> io::Result<MissingFeatures> {
    let scratch = tempfile::Builder::new().prefix(".landfall-test-").tempdir_in(folder)?;
    let path = scratch.path().join("file");
    let file = File::options().read(true).write(true).create_new(true).open(&path)?;
    let sparse_files = !is_sparse(&file)?;
    file.write_all_at(&[1], 0)?;
    Ok(MissingFeatures {
        sparse_files,
        hole_detection: holes::next_data(&file, 0)?.is_none_or(|data| data.end >= SPARSE_BYTES),
        hole_punching: !holes::try_punch(&file, 0, SPARSE_BYTES)?,
        root_access: geteuid().is_root() && file.metadata()?.uid() != 0,
        locks: is_unsupported(flock(&file, FlockOperation::NonBlockingLockExclusive).map_err(Into::into))?,
        modes: is_unsupported(fs::set_permissions(&path, Permissions::from_mode(0o444)))?,
        hard_links: is_unsupported(fs::hard_link(&path, scratch.path().join("hard")))?,
        symbolic_links: is_unsupported(symlink("file", scratch.path().join("symbolic")))?,
    })
}

/// Returns true if `result` says that the file system lacks the operation. Passes on errors that may be temporary.
fn is_unsupported(result: io::Result<()>) -> io::Result<bool> {
    const LASTING: [Errno; 7] =
        [Errno::OPNOTSUPP, Errno::NOSYS, Errno::PERM, Errno::ACCESS, Errno::NOLCK, Errno::MLINK, Errno::XDEV];
    match result {
        Err(error) if Errno::from_io_error(&error).is_some_and(|errno| LASTING.contains(&errno)) => Ok(true),
        result => result.map(|()| false),
    }
}

/// Extends the empty `file`, and returns true if that took almost no space.
fn is_sparse(file: &File) -> io::Result<bool> {
    file.set_len(SPARSE_BYTES)?;
    Ok(512 * file.metadata()?.blocks() < SPARSE_BYTES)
}

/// Returns the maximum file size in `folder`, such as 16 TiB on ext4.
pub fn largest_file(folder: &Path) -> Result<u64, Refusal> {
    let create_error = |error| fault("create a file in", folder, &error);
    let file = tempfile::tempfile_in(folder).map_err(create_error)?;
    // Exceeding the process's own limit would raise a signal.
    let allowed = getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX);
    let seekable = largest_that(|bytes| bytes <= allowed && seek(&file, SeekFrom::Start(bytes)).is_ok());
    // CephFS limits only the real size. Trying that would fill a file system without holes.
    if seekable < SPARSE_BYTES || !is_sparse(&file).map_err(create_error)? {
        return Ok(seekable);
    }
    let fits = |bytes| !file.set_len(bytes).is_err_and(|error| error.kind() == io::ErrorKind::FileTooLarge);
    let needed = seekable.min(2 * MAX_DISK_BYTES);
    Ok(if fits(needed) { seekable } else { largest_that(|bytes| bytes < needed && fits(bytes)) })
}

fn largest_that(fits: impl Fn(u64) -> bool) -> u64 {
    (0..63).rev().fold(0, |size, bit| Some(size | (1 << bit)).filter(|larger| fits(*larger)).unwrap_or(size))
}
