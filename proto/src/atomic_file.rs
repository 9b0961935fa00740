//! Replaces a file so that whoever opens its name finds the old content or the new one, whole. Blocks.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// What a power cut after the replacement may leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterPowerCut {
    /// Anything: nothing is synced.
    Anything,
    /// The old content or the new one.
    OldOrNew,
    /// The new content.
    New,
}

/// The steps of a replacement, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The temporary file is created.
    Create,
    /// It is written.
    Write,
    /// It is synced.
    Sync,
    /// It gets the name.
    Rename,
    /// The folder is synced.
    SyncFolder,
}

/// The folder that holds `path`.
pub fn folder_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Writes `bytes` to `temporary`, a new file with `mode` less the umask, and renames that to `path`. `before` is called
/// before each step, and an error of it ends the replacement there.
pub fn replace(
    [path, temporary]: [&Path; 2],
    bytes: &[u8],
    mode: u32,
    leaves: AfterPowerCut,
    mut before: impl FnMut(Step) -> io::Result<()>,
) -> io::Result<()> {
    before(Step::Create)?;
    let create = || OpenOptions::new().write(true).create_new(true).mode(mode).open(temporary);
    let mut file = match create() {
        // What a killed writer has left may have wider permissions.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            fs::remove_file(temporary).and_then(|()| create())
        }
        created => created,
    }?;
    before(Step::Write)?;
    file.write_all(bytes)?;
    if leaves != AfterPowerCut::Anything {
        before(Step::Sync)?;
        file.sync_all()?;
    }
    before(Step::Rename)?;
    fs::rename(temporary, path)?;
    if leaves == AfterPowerCut::New {
        before(Step::SyncFolder)?;
        File::open(folder_of(path))?.sync_all()?;
    }
    Ok(())
}
