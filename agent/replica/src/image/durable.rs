//! Changes of files that survive a power cut, and faults of disks as people should see them.
//!
//! A file is replaced by writing a temporary one beside it, syncing it, renaming it and syncing the folder: whoever
//! opens the name finds the old content or the new one, whole. Every function here blocks.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

pub use landfall_proto::atomic_file::folder_of;
use landfall_proto::atomic_file::{self, AfterPowerCut, Step};
use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};
use parking_lot::Mutex;
use rustix::fs::{Advice, fadvise};

/// The end of the name of a file that is not complete yet; such files are removed when their folder is opened.
pub const TEMPORARY: &str = ".tmp";

/// The largest spool or overlay that stays in the page cache.
const CACHED_MOST: u64 = 512 << 20;

/// Nobody writes a file with this mode, root excepted.
const READ_ONLY: u32 = 0o444;
/// The owner writes it again.
const WRITABLE: u32 = 0o644;

/// `error` while trying to `action` the file at `path`, as a refusal with what can be done about it.
pub fn fault(action: &str, path: &Path, error: &io::Error) -> Refusal {
    let shown = quoted(&path.to_string_lossy());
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
    Refusal::new(Class::Failed, code.word(), format!("cannot {action} {shown}: {error}")).field("path").remedy(remedy)
}

/// The bytes that are free to this process on the file system of `path`, which exists.
pub fn free_bytes(path: &Path) -> Result<u64, Refusal> {
    let room = rustix::fs::statvfs(path).map_err(|error| fault("inspect the file system of", path, &error.into()))?;
    Ok(room.f_bavail.saturating_mul(room.f_frsize))
}

/// The size of the file system of `path`, which exists.
pub fn total_bytes(path: &Path) -> Result<u64, Refusal> {
    let room = rustix::fs::statvfs(path).map_err(|error| fault("inspect the file system of", path, &error.into()))?;
    Ok(room.f_blocks.saturating_mul(room.f_frsize))
}

/// `bytes` as people read them, rounded up.
fn megabytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

/// `folder` has only `free` bytes free, which is not enough for `what`: that needs `needed` and leaves `kept` to others.
pub fn no_room(folder: &Path, what: &str, free: u64, needed: u64, kept: u64) -> Refusal {
    // Through a link, the path would name the wrong file system.
    let shown = quoted(&folder.canonicalize().as_deref().unwrap_or(folder).to_string_lossy());
    let mut message = format!("{shown} has {} MiB free, but {what} needs {}", free >> 20, megabytes(needed));
    if kept > 0 {
        message.push_str(&format!(", and {} are reserved for the agent's state", megabytes(kept)));
    }
    Refusal::new(Class::Failed, Code::DiskFull.word(), message)
        .field(if kept > 0 { "data_dir" } else { "path" })
        .remedy("free space on that file system or enlarge it; replication then resumes automatically")
}

/// Whether a refusal says that a disk of this node is at fault, or its file system: see [`fault`].
pub fn is_fault(refusal: &Refusal) -> bool {
    matches!(
        Code::of(refusal),
        Some(Code::MissingFile | Code::PermissionDenied | Code::DiskFull | Code::ReadOnly | Code::IoError)
    )
}

/// A boundary between two steps of IO, by name: the place where tests let the disk fail.
#[cfg(not(test))]
#[inline(always)]
pub(crate) fn step(_name: &'static str) -> io::Result<()> {
    Ok(())
}

/// As [`step`], of the file at `path`.
#[cfg(not(test))]
#[inline(always)]
fn step_of(_name: &'static str, _path: &Path) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
pub(crate) use faults::step;

#[cfg(test)]
use faults::step_of;

/// The name that `path` has until it is complete.
pub fn temporary(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(TEMPORARY);
    PathBuf::from(name)
}

/// Creates `path` for reading and writing, empty.
pub fn create(path: &Path) -> Result<File, Refusal> {
    step_of("create", path)
        .and_then(|()| OpenOptions::new().read(true).write(true).create(true).truncate(true).open(path))
        .map_err(|error| fault("create", path, &error))
}

/// The `outcome` of `doing` something to `path`; `None` where that is missing.
pub(crate) fn unless_gone<T>(doing: &str, path: &Path, outcome: io::Result<T>) -> Result<Option<T>, Refusal> {
    match outcome {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        outcome => outcome.map(Some).map_err(|error| fault(doing, path, &error)),
    }
}

/// Opens `path` for reading; `None` where it is missing.
pub fn open_if_there(path: &Path) -> Result<Option<File>, Refusal> {
    unless_gone("open", path, File::open(path))
}

/// Syncs the file that `path` names.
pub fn sync(file: &File, path: &Path) -> Result<(), Refusal> {
    step_of("sync", path).and_then(|()| file.sync_all()).map_err(|error| fault("sync", path, &error))
}

/// Has the kernel begin to write long runs to the disk, so that the sync at their end has little left to do.
#[derive(Debug, Default)]
pub(crate) struct WriteBack {
    run: Mutex<Range<u64>>,
    /// From the first to the last of the long runs.
    bulk: Mutex<Option<Range<u64>>>,
}

impl WriteBack {
    /// A run that is worth a request to the disk.
    const BYTES: u64 = 8 << 20;

    /// `length` bytes were written at `offset` of `file`.
    pub(crate) fn written(&self, file: &File, offset: u64, length: u64) {
        let mut run = self.run.lock();
        *run = if run.end == offset { run.start } else { offset }..offset + length;
        if run.end - run.start >= Self::BYTES {
            // Only advice. It starts writing the dirty pages, and drops none of them from the cache.
            _ = fadvise(file, run.start, NonZeroU64::new(run.end - run.start), Advice::DontNeed);
            let mut bulk = self.bulk.lock();
            *bulk = Some(bulk.as_ref().map_or(run.clone(), |bulk| bulk.start.min(run.start)..bulk.end.max(run.end)));
            run.start = run.end;
        }
    }

    /// Leaves the page cache that the long runs take to the guests. `file` is synced.
    pub(crate) fn uncache(&self, file: &File) {
        if let Some(bulk) = self.bulk.lock().take() {
            _ = fadvise(file, bulk.start, NonZeroU64::new(bulk.end - bulk.start), Advice::DontNeed);
        }
    }
}

/// Takes a synced `file` out of the page cache if it is large. A smaller one is soon read again, or removed.
pub(crate) fn uncache_if_large(file: &File) {
    if file.metadata().is_ok_and(|found| found.len() > CACHED_MOST) {
        _ = fadvise(file, 0, None, Advice::DontNeed);
    }
}

/// Syncs the names of a folder.
pub fn sync_folder(folder: &Path) -> Result<(), Refusal> {
    step_of("sync folder", folder)
        .and_then(|()| File::open(folder))
        .and_then(|file| file.sync_all())
        .map_err(|error| fault("sync", folder, &error))
}

/// Renames `from` to `to`, replacing it; durable once the folder is synced.
pub fn rename(from: &Path, to: &Path) -> Result<(), Refusal> {
    step_of("rename", to).and_then(|()| fs::rename(from, to)).map_err(|error| fault("rename", from, &error))
}

/// Removes a file; no error where there is none.
pub fn remove(path: &Path) -> Result<(), Refusal> {
    unless_gone("remove", path, step_of("remove", path).and_then(|()| fs::remove_file(path))).map(drop)
}

/// Replaces a file without a sync: a power cut may leave the old content, or none.
pub fn replace_lightly(path: &Path, bytes: &[u8]) -> Result<(), Refusal> {
    write_beside(path, bytes, AfterPowerCut::Anything)
}

/// Lets nobody write the file, or its owner again.
pub fn set_read_only(path: &Path, read_only: bool) -> Result<(), Refusal> {
    let mode = if read_only { READ_ONLY } else { WRITABLE };
    fs::set_permissions(path, Permissions::from_mode(mode))
        .map_err(|error| fault("change the permissions of", path, &error))
}

/// Replaces the content of `path` by `bytes`, durably and atomically.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<(), Refusal> {
    write_beside(path, bytes, AfterPowerCut::New)
}

fn write_beside(path: &Path, bytes: &[u8], leaves: AfterPowerCut) -> Result<(), Refusal> {
    let temporary = temporary(path);
    let mut doing = ("create", temporary.as_path());
    let replaced = atomic_file::replace([path, &temporary], bytes, 0o666, leaves, |step| {
        doing = match step {
            Step::Create => ("create", &temporary),
            Step::Write => ("write", &temporary),
            Step::Sync => ("sync", &temporary),
            Step::Rename => ("rename", path),
            Step::SyncFolder => ("sync folder", folder_of(path)),
        };
        // Until its rename, a file that is never synced has no state that a test could tell apart.
        if leaves == AfterPowerCut::Anything && step != Step::Rename { Ok(()) } else { step_of(doing.0, doing.1) }
    });
    replaced.map_err(|error| fault(doing.0, doing.1, &error))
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
        static NUMBER: Cell<i32> = const { Cell::new(0) };
        static NAMES: RefCell<Vec<String>> = const { RefCell::new(Vec::new()) };
    }

    /// Counts a step, and fails where it is the chosen one or comes after it.
    pub(crate) fn step(name: &'static str) -> io::Result<()> {
        taken_as(name.to_owned())
    }

    /// As [`step`], of a file, whose kind belongs to the step's name: the name without a disk's and the numbers.
    pub(crate) fn step_of(name: &'static str, path: &Path) -> io::Result<()> {
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        let kind = file.split(|byte: char| !byte.is_ascii_alphabetic() && byte != '.').next_back().unwrap_or_default();
        let kind = if file.starts_with("vd") { kind.split_once('.').map_or(kind, |(_, end)| end) } else { kind };
        taken_as(if name == "sync folder" { name.to_owned() } else { format!("{name} {kind}") })
    }

    /// Does what is no part of what is tested: its steps do not count, and do not fail.
    pub(crate) fn outside<T>(work: impl FnOnce() -> T) -> T {
        OUTSIDE.set(true);
        let done = work();
        OUTSIDE.set(false);
        done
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

    /// From step `at` on every step fails with the error `number`; `None` lets them all pass. Counts from zero again.
    pub(crate) fn fail_from(at: Option<u64>, number: i32) {
        STEPS.set(0);
        NAMES.with_borrow_mut(Vec::clear);
        FAIL_FROM.set(at);
        NUMBER.set(number);
    }

    /// The process is killed at step `at`, counted from now.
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
