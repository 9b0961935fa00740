//! File operations that survive a power failure, and conversion of I/O errors into user-facing errors.
//!
//! A file is replaced by writing and syncing a temporary file, renaming it, and syncing the directory. Readers see
//! either the complete old content or the complete new content. All functions perform blocking I/O.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub use landfall_proto::atomic_file::folder_of;
use landfall_proto::atomic_file::{self, AfterPowerCut, Step};
use landfall_proto::display::format_size;
use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};
use parking_lot::Mutex;
use rustix::fs::{Advice, fadvise};

/// File name suffix of incomplete files, which are deleted when their folder is next opened.
pub const TEMPORARY: &str = ".tmp";

/// Maximum size of a spool or overlay that is left in the page cache.
const MAX_CACHED_BYTES: u64 = 512 << 20;

/// File mode that denies writes to everyone but root.
const READ_ONLY_MODE: u32 = 0o444;
/// File mode that lets the owner write.
const WRITABLE_MODE: u32 = 0o644;

/// Converts an I/O `error` from performing `action` on `path` into a user-facing error with a remedy.
pub fn fault(action: &str, path: &Path, error: &io::Error) -> Refusal {
    let quoted_path = quoted(&path.to_string_lossy());
    let (code, remedy) = match error.kind() {
        ErrorKind::NotFound => (Code::MissingFile, "restore the file, or correct its path"),
        ErrorKind::PermissionDenied => {
            (Code::PermissionDenied, "give the agent's user read and write permission on this path")
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded => {
            (Code::DiskFull, "free space on that file system, or use a larger storage location")
        }
        ErrorKind::FileTooLarge => (Code::IoError, "use a file system that supports larger files, such as XFS"),
        ErrorKind::ReadOnlyFilesystem => (Code::ReadOnly, "remount the file system read-write"),
        _ => (Code::IoError, "check the kernel log (`dmesg`) for disk errors"),
    };
    Refusal::new(Class::Failed, code.word(), format!("cannot {action} {quoted_path}: {error}"))
        .field("path")
        .remedy(remedy)
}

/// Returns the bytes available to this process on the file system of `path`, which must exist.
pub fn free_bytes(path: &Path) -> Result<u64, Refusal> {
    let stats = rustix::fs::statvfs(path).map_err(|error| fault("inspect the file system of", path, &error.into()))?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// Returns the size of the file system of `path`, which must exist.
pub fn total_bytes(path: &Path) -> Result<u64, Refusal> {
    let stats = rustix::fs::statvfs(path).map_err(|error| fault("inspect the file system of", path, &error.into()))?;
    Ok(stats.f_blocks.saturating_mul(stats.f_frsize))
}

/// Builds a disk-full error: `folder` has `free` bytes, but `what` requires `needed` bytes in addition to the `kept`
/// bytes reserved for the agent's state.
pub fn no_space(folder: &Path, what: &str, free: u64, needed: u64, kept: u64) -> Refusal {
    // Resolve symlinks, or the message would point to the wrong file system.
    let quoted_path = quoted(&folder.canonicalize().as_deref().unwrap_or(folder).to_string_lossy());
    let mut message = format!("{quoted_path} has {} free, but {what} needs {}", format_size(free), format_size(needed));
    if kept > 0 {
        message.push_str(&format!(", and {} are reserved for the agent's state", format_size(kept)));
    }
    Refusal::new(Class::Failed, Code::DiskFull.word(), message)
        .field(if kept > 0 { "data_dir" } else { "path" })
        .remedy("free space on that file system or enlarge it; replication then resumes automatically")
}

/// Returns true if `refusal` reports a disk or file system error on this host, as created by [`fault`].
pub fn is_fault(refusal: &Refusal) -> bool {
    matches!(
        Code::of(refusal),
        Some(Code::MissingFile | Code::PermissionDenied | Code::DiskFull | Code::ReadOnly | Code::IoError)
    )
}

/// A named point at which tests can inject an I/O error. Does nothing outside tests.
#[cfg(not(test))]
#[inline(always)]
pub(crate) fn step(_name: &'static str) -> io::Result<()> {
    Ok(())
}

/// Like [`step`], for an operation on the file at `path`.
#[cfg(not(test))]
#[inline(always)]
fn step_of(_name: &'static str, _path: &Path) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
pub(crate) use faults::step;

#[cfg(test)]
use faults::step_of;

/// Returns the temporary path under which the file at `path` is written until it is complete.
pub fn temporary(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(TEMPORARY);
    PathBuf::from(name)
}

/// Creates or truncates `path`, and opens it for reading and writing. A new file is private, whatever the umask (R27).
pub fn create(path: &Path) -> Result<File, Refusal> {
    match open_private(path, OpenOptions::new().create(true).truncate(true)) {
        // A crash can leave a draft that is read-only already, and on a NAS even root may be unable to write to it.
        Err(refusal) if Code::of(&refusal) == Some(Code::PermissionDenied) && path.exists() => create_anew(path),
        created => created,
    }
}

/// Like [`create`], for a directory that others may write to. Never reuses a file, with its owner and mode, or a link.
pub fn create_anew(path: &Path) -> Result<File, Refusal> {
    none_if_missing("remove", path, fs::remove_file(path))?;
    open_private(path, OpenOptions::new().create_new(true))
}

fn open_private(path: &Path, options: &mut OpenOptions) -> Result<File, Refusal> {
    step_of("create", path)
        .and_then(|()| options.read(true).write(true).mode(0o600).open(path))
        .map_err(|error| fault("create", path, &error))
}

/// Converts the `outcome` of `action` on `path`, mapping a "not found" error to `None`.
pub fn none_if_missing<T>(action: &str, path: &Path, outcome: io::Result<T>) -> Result<Option<T>, Refusal> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some).map_err(|error| fault(action, path, &error)),
    }
}

/// Opens a directory for listing. Tests can make this fail.
pub(crate) fn read_folder(folder: &Path) -> io::Result<fs::ReadDir> {
    #[cfg(test)]
    faults::listing()?;
    fs::read_dir(folder)
}

/// Opens `path` for reading. Returns `None` if the file does not exist.
pub fn open_if_there(path: &Path) -> Result<Option<File>, Refusal> {
    none_if_missing("open", path, File::open(path))
}

/// Syncs `file` to disk. `path` is used in error messages.
pub fn sync(file: &File, path: &Path) -> Result<(), Refusal> {
    step_of("sync", path).and_then(|()| file.sync_all()).map_err(|error| fault("sync", path, &error))
}

/// The length of sequential writes at which writeback is started.
pub(crate) const WRITE_BACK_BYTES: u64 = 8 << 20;

/// Starts writeback of the dirty pages in `range`, without evicting them. This is only a hint, so failure is harmless.
pub(crate) fn start_write_back(file: &File, range: &Range<u64>) {
    // Without a length, the hint would cover the rest of the file.
    if let length @ Some(_) = NonZeroU64::new(range.end - range.start) {
        _ = fadvise(file, range.start, length, Advice::DontNeed);
    }
}

/// Starts kernel writeback early for long sequential writes, so that the final sync has little left to do.
#[derive(Debug, Default)]
pub(crate) struct WriteBack {
    sequential: Mutex<Range<u64>>,
    /// The smallest range that covers all writeback started so far.
    written_back: Mutex<Option<Range<u64>>>,
}

impl WriteBack {
    /// Records a write of `length` bytes at `offset`, and starts writeback if enough has accumulated.
    pub(crate) fn record_write(&self, file: &File, offset: u64, length: u64) {
        let mut run = self.sequential.lock();
        *run = if run.end == offset { run.start } else { offset }..offset + length;
        if run.end - run.start >= WRITE_BACK_BYTES {
            start_write_back(file, &run);
            let mut bulk = self.written_back.lock();
            *bulk = Some(bulk.as_ref().map_or(run.clone(), |bulk| bulk.start.min(run.start)..bulk.end.max(run.end)));
            run.start = run.end;
        }
    }

    /// Evicts the sequentially written range from the page cache to leave memory for guests. `file` must be synced.
    pub(crate) fn uncache(&self, file: &File) {
        if let Some(bulk) = self.written_back.lock().take() {
            _ = fadvise(file, bulk.start, NonZeroU64::new(bulk.end - bulk.start), Advice::DontNeed);
        }
    }
}

/// Evicts a synced `file` from the page cache if it is large. Smaller files are soon read again or deleted.
pub(crate) fn uncache_if_large(file: &File) {
    uncache_start_if_large(file, None);
}

/// Like [`uncache_if_large`], but evicts only the first `bytes`, if given.
pub(crate) fn uncache_start_if_large(file: &File, bytes: Option<NonZeroU64>) {
    if file.metadata().is_ok_and(|metadata| metadata.len() > MAX_CACHED_BYTES) {
        _ = fadvise(file, 0, bytes, Advice::DontNeed);
    }
}

/// Syncs a directory, making its entries durable.
pub fn sync_folder(folder: &Path) -> Result<(), Refusal> {
    step_of("sync folder", folder)
        .and_then(|()| File::open(folder))
        .and_then(|file| file.sync_all())
        .map_err(|error| fault("sync", folder, &error))
}

/// Renames `from` to `to`, replacing any existing file. The rename is durable once the directory is synced.
pub fn rename(from: &Path, to: &Path) -> Result<(), Refusal> {
    step_of("rename", to).and_then(|()| fs::rename(from, to)).map_err(|error| fault("rename", from, &error))
}

/// Deletes a file. Succeeds if the file does not exist.
pub fn remove(path: &Path) -> Result<(), Refusal> {
    none_if_missing("remove", path, step_of("remove", path).and_then(|()| fs::remove_file(path))).map(drop)
}

/// Replaces a file without syncing. A power failure may leave the old content, or none.
pub fn replace_lightly(path: &Path, bytes: &[u8]) -> Result<(), Refusal> {
    replace_atomically(path, bytes, AfterPowerCut::Anything)
}

/// Replaces a file without syncing its directory. A power failure leaves the old content or the new.
pub(crate) fn replace_whole(path: &Path, bytes: &[u8]) -> Result<(), Refusal> {
    replace_atomically(path, bytes, AfterPowerCut::OldOrNew)
}

/// Makes the file read-only, or writable by its owner.
pub fn set_read_only(path: &Path, read_only: bool) -> Result<(), Refusal> {
    let mode = if read_only { READ_ONLY_MODE } else { WRITABLE_MODE };
    fs::set_permissions(path, Permissions::from_mode(mode))
        .map_err(|error| fault("change the permissions of", path, &error))
}

/// Replaces the content of `path` by `bytes`, durably and atomically.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<(), Refusal> {
    replace_atomically(path, bytes, AfterPowerCut::New)
}

fn replace_atomically(path: &Path, bytes: &[u8], durability: AfterPowerCut) -> Result<(), Refusal> {
    let temporary = temporary(path);
    let mut action = ("create", temporary.as_path());
    let replaced = atomic_file::replace([path, &temporary], bytes, 0o666, durability, |step| {
        action = match step {
            Step::Create => ("create", &temporary),
            Step::Write => ("write", &temporary),
            Step::Sync => ("sync", &temporary),
            Step::Rename => ("rename", path),
            Step::SyncFolder => ("sync folder", folder_of(path)),
        };
        // For a file that is never synced, tests cannot tell the steps before the rename apart.
        if durability == AfterPowerCut::Anything && step != Step::Rename { Ok(()) } else { step_of(action.0, action.1) }
    });
    replaced.map_err(|error| fault(action.0, action.1, &error))
}

#[cfg(test)]
pub(crate) mod faults {
    //! Lets the disk fail, or the process die, at a chosen step of this thread.

    use std::cell::{Cell, RefCell};
    use std::io;
    use std::path::Path;

    thread_local! {
        static STEPS: Cell<u64> = const { Cell::new(0) };
        static FAIL_FROM: Cell<Option<u64>> = const { Cell::new(None) };
        static KILL_AT: Cell<Option<u64>> = const { Cell::new(None) };
        static OUTSIDE: Cell<bool> = const { Cell::new(false) };
        static FAILS_LISTINGS: Cell<bool> = const { Cell::new(false) };
        static NUMBER: Cell<i32> = const { Cell::new(0) };
        static NAMES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    }

    /// Counts a step, and fails if it is the step chosen with `fail_from` or a later one.
    pub(crate) fn step(name: &'static str) -> io::Result<()> {
        taken_as(name.to_owned())
    }

    /// Like [`step`], but appends the kind of file to the step's name: the file name without disk name and numbers.
    pub(crate) fn step_of(name: &'static str, path: &Path) -> io::Result<()> {
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        let kind = file.split(|byte: char| !byte.is_ascii_alphabetic() && byte != '.').next_back().unwrap_or_default();
        let kind = if file.starts_with("vd") { kind.split_once('.').map_or(kind, |(_, end)| end) } else { kind };
        taken_as(if name == "sync folder" { name.to_owned() } else { format!("{name} {kind}") })
    }

    /// Runs `work` without fault injection: its steps are not counted and do not fail.
    pub(crate) fn outside<T>(work: impl FnOnce() -> T) -> T {
        OUTSIDE.set(true);
        let done = work();
        OUTSIDE.set(false);
        done
    }

    /// Runs `work` while directories cannot be listed. Other steps are not affected.
    pub(crate) fn without_listings<T>(work: impl FnOnce() -> T) -> T {
        FAILS_LISTINGS.set(true);
        let done = work();
        FAILS_LISTINGS.set(false);
        done
    }

    pub(super) fn listing() -> io::Result<()> {
        if FAILS_LISTINGS.get() { Err(rustix::io::Errno::MFILE.into()) } else { Ok(()) }
    }

    fn taken_as(name: String) -> io::Result<()> {
        if OUTSIDE.get() {
            return Ok(());
        }
        NAMES.with_borrow_mut(|names| names.push(name));
        let now = STEPS.get();
        STEPS.set(now + 1);
        if KILL_AT.get() == Some(now) {
            let _ = rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::KILL);
        }
        match FAIL_FROM.get() {
            Some(at) if now >= at => Err(io::Error::from_raw_os_error(NUMBER.get())),
            _ => Ok(()),
        }
    }

    /// Makes step `at` and all later steps fail with errno `number`, or none if `at` is `None`. Resets the step count.
    pub(crate) fn fail_from(at: Option<u64>, number: i32) {
        STEPS.set(0);
        NAMES.with_borrow_mut(Vec::clear);
        FAIL_FROM.set(at);
        NUMBER.set(number);
    }

    /// Kills the process at step `at`, counted from now.
    pub(crate) fn kill_at(at: u64) {
        STEPS.set(0);
        KILL_AT.set(Some(at));
    }

    /// The names of the steps that were taken since the last [`fail_from`].
    pub(crate) fn names() -> Vec<String> {
        NAMES.with_borrow(Clone::clone)
    }

    /// How many steps were taken since the last [`fail_from`].
    pub(crate) fn taken() -> u64 {
        STEPS.get()
    }
}
