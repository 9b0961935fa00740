//! Atomic file operations: even after a power failure, a file is never partly written.

use std::fs::{DirBuilder, File};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use landfall_proto::atomic_file::{self, AfterPowerCut};

/// Atomically and durably replaces `path`: writes and syncs a temporary file, renames it, and syncs the directory.
pub(crate) fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_and_rename(path, bytes, AfterPowerCut::New)
}

/// Atomically replaces `path`. A power failure may restore the old content, so use this only for regenerated files.
pub(crate) fn replace_atomic(path: &Path, bytes: &[u8]) -> io::Result<()> {
    write_and_rename(path, bytes, AfterPowerCut::OldOrNew)
}

fn write_and_rename(path: &Path, bytes: &[u8], guarantee: AfterPowerCut) -> io::Result<()> {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    atomic_file::replace([path, &path.with_file_name(format!(".{name}.new"))], bytes, 0o600, guarantee, |_| Ok(()))
}

/// Makes creations, renames and removals in `folder` durable.
pub(crate) fn sync_folder(folder: &Path) -> io::Result<()> {
    File::open(folder)?.sync_all()
}

/// Creates `folder` and its missing parents with mode 0700. A power failure may undo the creation.
pub(crate) fn create_folder_unsynced(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Like [`create_folder_unsynced`], but also syncs the parent directory.
pub(crate) fn create_folder(folder: &Path) -> io::Result<()> {
    create_folder_unsynced(folder)?;
    folder.parent().map_or(Ok(()), sync_folder)
}

/// Reads `path`, or returns `None` if the file does not exist. Fails if the file is larger than `max_bytes`.
pub(crate) fn read(path: &Path, max_bytes: u64) -> io::Result<Option<Vec<u8>>> {
    let file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    let mut bytes = Vec::new();
    file.take(max_bytes + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > max_bytes {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("the file is larger than {max_bytes} bytes")));
    }
    Ok(Some(bytes))
}
