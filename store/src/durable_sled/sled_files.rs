//! Opens, copies and sets aside the files that sled keeps in the store's directory.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use crate::limits;

/// The name of sled's log file.
pub(super) const LOG: &str = "db";
/// The name of sled's configuration file. `BLOBS` is its directory for records that are too large for the log.
const CONF: &str = "conf";
const BLOBS: &str = "blobs";
/// The name prefix of sled's index file. The log position follows in hexadecimal.
const INDEX_PREFIX: &str = "snap.";
/// The name prefix of the directory to which damaged files are moved.
const DAMAGED_PREFIX: &str = "damaged-";
/// The directory for a scratch copy, which is opened when the originals must not change.
const COPY_DIR: &str = "copy";

/// How long to wait for sled's file lock after a failed open. sled releases it on a background thread.
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason sled failed to open.
#[derive(Debug)]
pub(super) enum OpenFailure {
    /// An environment problem: locked by another process, out of disk space, or no permission.
    System(String),
    /// sled's files are corrupt.
    Damage(String),
    /// Like [`OpenFailure::Damage`], but the journal is also missing commits, so it cannot restore the store.
    Lost(String),
}

impl From<sled::Error> for OpenFailure {
    fn from(error: sled::Error) -> Self {
        use ErrorKind::{PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};
        let why = error.to_string();
        let is_system_error = match error {
            sled::Error::Io(error) => {
                matches!(error.kind(), PermissionDenied | QuotaExceeded | ReadOnlyFilesystem | StorageFull)
                    || is_locked(&why)
            }
            _ => false,
        };
        if is_system_error { Self::System(why) } else { Self::Damage(why) }
    }
}

fn is_locked(why: &str) -> bool {
    why.contains("could not acquire lock")
}

/// Runs `work` on a separate thread and reports a panic as corruption, because sled can panic on damaged files.
pub(super) fn catch_panic<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, sled::Error> + Send + 'static,
) -> Result<T, OpenFailure> {
    match thread::spawn(work).join() {
        Ok(done) => Ok(done?),
        Err(_) => Err(OpenFailure::Damage("reading its log failed unexpectedly".to_owned())),
    }
}

/// Opens sled in `folder`, retrying while it is locked. The caller holds Landfall's lock, so sled's lock can only
/// belong to an instance in this process that is still closing.
pub(super) fn open(folder: &Path) -> Result<sled::Db, OpenFailure> {
    let mut waited = Duration::ZERO;
    loop {
        let config = sled::Config::new()
            .path(folder)
            .cache_capacity(limits::SLED_CACHE)
            .mode(sled::Mode::LowSpace)
            // Only the writer's thread flushes: the failure of a flush that no caller waits for would not be reported.
            .flush_every_ms(None);
        match catch_panic(move || config.open()) {
            Err(OpenFailure::System(why)) if is_locked(&why) && waited < UNLOCK_TIMEOUT => {
                let pause = Duration::from_millis(20);
                thread::sleep(pause);
                waited += pause;
            }
            opened => return opened,
        }
    }
}

/// Closes `db` on a separate thread, because sled panics if its final sync fails.
pub(super) fn close(db: sled::Db) {
    drop(thread::spawn(move || drop(db)).join());
}

/// Returns the log position in the name of sled's index file, or 0 if there is none. sled writes the index only on
/// opening, so a position above the recorded one means that another program has opened the store.
pub(super) fn index_position(folder: &Path) -> io::Result<u64> {
    let mut position = 0;
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        let digits = name.to_str().and_then(|name| name.strip_prefix(INDEX_PREFIX));
        position = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0).max(position);
    }
    Ok(position)
}

/// Whether `name` is one of sled's files or folders.
fn is_sled_file(name: &str) -> bool {
    matches!(name, LOG | CONF | BLOBS) || name.starts_with(INDEX_PREFIX)
}

fn list_sled_files(folder: &Path) -> io::Result<Vec<String>> {
    let names = fs::read_dir(folder)?.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut names: Vec<String> = names.collect::<io::Result<_>>()?;
    names.retain(|name| is_sled_file(name));
    // Sort the log last, so that a moved log implies that all files were moved.
    names.sort_by_key(|name| name == LOG);
    Ok(names)
}

/// Copies sled's files into a subdirectory of `folder`, which [`remove_copy`] deletes.
pub(super) fn copy(folder: &Path) -> io::Result<PathBuf> {
    remove_copy(folder)?;
    let to = folder.join(COPY_DIR);
    fs::create_dir(&to)?;
    for name in list_sled_files(folder)? {
        let (from, to) = (folder.join(&name), to.join(&name));
        if !from.is_dir() {
            fs::copy(from, to)?;
            continue;
        }
        fs::create_dir(&to)?;
        for entry in fs::read_dir(&from)? {
            let entry = entry?;
            fs::copy(entry.path(), to.join(entry.file_name()))?;
        }
    }
    Ok(to)
}

/// Deletes the directory created by [`copy`], including one left by a crash.
pub(super) fn remove_copy(folder: &Path) -> io::Result<()> {
    remove_if_exists(&folder.join(COPY_DIR))
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Moves sled's damaged files to a subdirectory named after commit `number`, and deletes older such directories. If an
/// interrupted restore has already moved them, deletes that restore's partial files instead.
pub(super) fn set_aside(folder: &Path, number: u64) -> io::Result<PathBuf> {
    let aside = format!("{DAMAGED_PREFIX}{number}");
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if name.starts_with(DAMAGED_PREFIX) && name != aside {
            remove_if_exists(&folder.join(name))?;
        }
    }
    let aside = folder.join(aside);
    let already_moved = aside.join(LOG).exists();
    fs::create_dir_all(&aside)?;
    for name in list_sled_files(folder)? {
        if already_moved {
            remove_if_exists(&folder.join(name))?;
        } else {
            remove_if_exists(&aside.join(&name))?;
            fs::rename(folder.join(&name), aside.join(&name))?;
        }
    }
    File::open(&aside)?.sync_all()?;
    File::open(folder)?.sync_all()?;
    Ok(aside)
}

/// Syncs every file in `folder`, `folder` itself and its parent.
pub(super) fn sync_folder(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        File::open(entry?.path())?.sync_all()?;
    }
    File::open(folder)?.sync_all()?;
    let parent = folder.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent)?.sync_all()
}
