//! Replaces a file atomically: readers see either the old or the new content in full. Performs blocking I/O.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The durability of a replacement: which content the file may have after a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterPowerCut {
    /// Any content, because nothing is synced.
    Anything,
    /// The old content or the new one.
    OldOrNew,
    /// The new content.
    New,
}

/// The steps of a replacement, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The temporary file is created.
    Create,
    /// The temporary file is written.
    Write,
    /// The temporary file is synced.
    Sync,
    /// The temporary file is renamed to the target path.
    Rename,
    /// The parent directory is synced.
    SyncFolder,
}

/// Returns the directory that contains `path`.
pub fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Writes `bytes` to the new file `temporary`, created with `mode` (subject to the umask), and renames it to `path`.
///
/// Calls `before_step` ahead of each step, and aborts if the callback returns an error.
pub fn replace(
    [path, temporary]: [&Path; 2],
    bytes: &[u8],
    mode: u32,
    durability: AfterPowerCut,
    mut before_step: impl FnMut(Step) -> io::Result<()>,
) -> io::Result<()> {
    before_step(Step::Create)?;
    let create = || OpenOptions::new().write(true).create_new(true).mode(mode).open(temporary);
    let mut file = match create() {
        // Do not reuse a file left by a killed writer: it may have wider permissions.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(temporary).and_then(|()| create())
        }
        created => created,
    }?;
    before_step(Step::Write)?;
    file.write_all(bytes)?;
    if durability != AfterPowerCut::Anything {
        before_step(Step::Sync)?;
        file.sync_all()?;
    }
    before_step(Step::Rename)?;
    fs::rename(temporary, path)?;
    if durability == AfterPowerCut::New {
        before_step(Step::SyncFolder)?;
        File::open(folder_of(path))?.sync_all()?;
    }
    Ok(())
}
