//! Finds other processes that have locked an image or have it open for writing.
//!
//! The search only reads kernel tables (`/proc/locks`, `/proc/PID/fdinfo` and loop devices), so it disturbs no process.
//! Other hosts on shared storage are invisible, and only the lock itself excludes them, if the file system supports
//! locks. Without root privileges, only the current user's processes are visible.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use landfall_proto::{Class, Code, Refusal};

use crate::codes;
use crate::processes::{CoalescedRead, Process, Processes, read_first_kib};

/// A file's identity, independent of its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileId {
    /// The device number of the file system.
    pub device: u64,
    /// The inode number.
    pub inode: u64,
}

impl From<&Metadata> for FileId {
    fn from(metadata: &Metadata) -> Self {
        Self { device: metadata.dev(), inode: metadata.ino() }
    }
}

/// A process or loop device that has a file open or locked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FileUser {
    /// The process ID, or `None` for a loop device.
    pub pid: Option<i32>,
    /// The process's Unix session, or `None` for a loop device or a process that has exited.
    pub session: Option<i32>,
    /// A description for messages, such as `process 12 (qemu)`.
    pub name: String,
    /// Whether the process holds a shared (read) lock.
    pub is_shared: bool,
}

/// The users of each file.
pub(crate) type FileUsers = BTreeMap<FileId, Vec<FileUser>>;

/// Returns the other processes and the loop devices that have any of `files` open for writing.
pub(crate) fn find_writers(files: &BTreeSet<FileId>) -> FileUsers {
    static WRITABLE: CoalescedRead<Arc<[WritableFd]>> = CoalescedRead::new();
    let mut writers = FileUsers::new();
    if files.is_empty() {
        return writers;
    }
    let inodes: BTreeSet<u64> = files.iter().map(|file| file.inode).collect();
    let descriptors = WRITABLE.read_fresh(list_writable_fds).unwrap_or_default();
    // Call `stat` only if the inode number matches, so that an unrelated hung disk cannot block the search.
    for WritableFd { process, descriptor, .. } in
        descriptors.iter().filter(|candidate| candidate.inode.is_none_or(|number| inodes.contains(&number)))
    {
        let file = fs::metadata(Path::new(&format!("/proc/{}/fd", process.pid)).join(descriptor));
        if let Some(file) = file.ok().as_ref().map(FileId::from).filter(|file| files.contains(file)) {
            let name = format!("process {} ({})", process.pid, Process::name(process.pid));
            let writer = FileUser { pid: Some(process.pid), session: Some(process.session), name, is_shared: false };
            writers.entry(file).or_default().push(writer);
        }
    }
    for (file, name) in loop_devices() {
        if files.contains(&file) {
            writers.entry(file).or_default().push(FileUser { pid: None, session: None, name, is_shared: false });
        }
    }
    writers
}

/// A file descriptor that is open for writing.
struct WritableFd {
    process: Process,
    descriptor: OsString,
    /// The file's inode number, which older kernels do not report.
    inode: Option<u64>,
}

/// Lists the writable file descriptors of all other processes.
fn list_writable_fds() -> std::io::Result<Arc<[WritableFd]>> {
    const ACCESS_MODE: u32 = 3;
    let read = |process: Process, entry: fs::DirEntry| {
        let information = read_first_kib(&entry.path()).ok()?;
        let field = |name: &str| information.lines().find_map(|line| Some(line.strip_prefix(name)?.trim()));
        u32::from_str_radix(field("flags:")?, 8).ok().filter(|flags| flags & ACCESS_MODE != 0)?;
        Some(WritableFd {
            process,
            descriptor: entry.file_name(),
            inode: field("ino:").and_then(|inode| inode.parse().ok()),
        })
    };
    let process_fds = |process: Process| {
        let entries = fs::read_dir(format!("/proc/{}/fdinfo", process.pid)).into_iter().flatten().flatten();
        entries.filter_map(move |entry| read(process, entry))
    };
    let own_pid = std::process::id() as i32;
    Ok(Processes::read()?
        .iter()
        .copied()
        .filter(|process| process.alive && process.pid != own_pid)
        .flat_map(process_fds)
        .collect())
}

/// Returns the backing files of writable loop devices, which the kernel holds open without any process.
fn loop_devices() -> Vec<(FileId, String)> {
    let Ok(blocks) = fs::read_dir("/sys/block") else { return Vec::new() };
    let mut devices = Vec::new();
    for block in blocks.flatten() {
        let name = block.file_name().to_string_lossy().into_owned();
        let Ok(file) = fs::read_to_string(block.path().join("loop/backing_file")) else { continue };
        let read_only = fs::read_to_string(block.path().join("ro")).is_ok_and(|text| text.trim() == "1");
        if !read_only && let Ok(metadata) = fs::metadata(file.trim_end_matches('\n')) {
            devices.push((FileId::from(&metadata), format!("loop device /dev/{name}")));
        }
    }
    devices
}

/// Returns the first user of `file` outside `vm_session`, the Unix session of the VM's own processes.
pub(crate) fn first_external_user(users: &FileUsers, file: FileId, vm_session: Option<i32>) -> Option<&FileUser> {
    external_users(users, file, vm_session).next()
}

fn external_users(users: &FileUsers, file: FileId, vm_session: Option<i32>) -> impl Iterator<Item = &FileUser> {
    let file_users = users.get(&file).into_iter().flatten();
    file_users.filter(move |user| vm_session.is_none() || (user.session != vm_session && user.pid != vm_session))
}

/// Returns true if a user of `file` outside `vm_session` is still alive. `users` may be stale, and list the VM's own
/// exited processes.
pub(crate) fn has_live_external_user(users: &FileUsers, file: FileId, vm_session: Option<i32>) -> bool {
    let is_alive = |pid| Process::read(pid).is_some_and(|process| process.alive);
    external_users(users, file, vm_session).any(|user| user.pid.is_none_or(is_alive))
}

/// Returns the first lock holder on `file` outside `vm_session`, unless its lock is shared and the VM only reads.
pub(crate) fn conflicting_locker(
    lockers: &FileUsers,
    file: FileId,
    vm_session: Option<i32>,
    readonly: bool,
) -> Option<&FileUser> {
    first_external_user(lockers, file, vm_session).filter(|locker| !(readonly && locker.is_shared))
}

/// Returns all other processes that hold flock(2) locks, by file.
pub(crate) fn find_lockers(processes: &Processes) -> FileUsers {
    let mut lockers = FileUsers::new();
    let table = fs::read_to_string("/proc/locks").unwrap_or_default();
    let own_pid = std::process::id() as i32;
    for (file, pid, is_shared) in table.lines().filter_map(parse_lock).filter(|(_, pid, _)| *pid != own_pid) {
        let session = processes.get(pid).map(|process| process.session);
        let name = format!("process {pid} ({})", Process::name(pid));
        lockers.entry(file).or_default().push(FileUser { pid: Some(pid), session, name, is_shared });
    }
    lockers
}

/// Parses a line of `/proc/locks`, such as `1: FLOCK ADVISORY WRITE 1234 fe:00:5678 0 EOF`. Returns the file, the PID,
/// and whether the lock is shared. Skips waiters (`->`).
fn parse_lock(line: &str) -> Option<(FileId, i32, bool)> {
    let fields: Vec<&str> = line.split_ascii_whitespace().collect();
    if fields.get(1) != Some(&"FLOCK") {
        return None;
    }
    let mut id_parts = fields.get(5)?.split(':');
    let major = u32::from_str_radix(id_parts.next()?, 16).ok()?;
    let minor = u32::from_str_radix(id_parts.next()?, 16).ok()?;
    let inode = id_parts.next()?.parse().ok()?;
    let file = FileId { device: rustix::fs::makedev(major, minor), inode };
    Some((file, fields.get(4)?.parse().ok()?, fields.get(3) == Some(&"READ")))
}

/// Returns the error for an image that cannot be used.
pub(crate) fn image_error(image: &Path, why: &str) -> Refusal {
    Refusal::new(Class::Failed, codes::IMAGE_UNUSABLE, format!("image {}: {why}", image.display()))
        .field("disk.path")
        .remedy("put a readable raw or qcow2 image at that path, or correct the path in vm.toml")
}

/// Returns the error for an image that another process has locked.
pub(crate) fn locked_error(image: &Path, locker_name: &str) -> Refusal {
    Refusal::new(
        Class::Failed,
        Code::ImageLocked.word(),
        format!("image {} is locked by {locker_name}", image.display()),
    )
    .field("disk.path")
    .remedy("stop the process that uses the image; the VM can be used once the lock is released")
}

/// Returns the error for an image that another process has open for writing.
pub(crate) fn writer_error(image: &Path, writer_name: &str) -> Refusal {
    Refusal::new(
        Class::Refused,
        codes::STOPPED_ONLY,
        format!("image {} is open for writing in {writer_name}", image.display()),
    )
    .field("disk.path")
    .remedy("stop that process; Landfall can read a running VM only if this VM service started it")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_locks_line_is_parsed_into_file_and_pid() {
        let (file, pid, shares) = parse_lock("7: FLOCK  ADVISORY  WRITE 1234 fe:01:5678 0 EOF").unwrap();
        assert_eq!((file.device, file.inode, pid, shares), (rustix::fs::makedev(0xfe, 1), 5678, 1234, false));
        assert!(parse_lock("7: FLOCK  ADVISORY  READ 1234 fe:01:5678 0 EOF").unwrap().2);
        assert!(parse_lock("7: -> FLOCK  ADVISORY  WRITE 1234 fe:01:5678 0 EOF").is_none());
        assert!(parse_lock("8: POSIX  ADVISORY  WRITE 1 fe:01:5 0 EOF").is_none());
    }

    #[test]
    fn process_with_file_open_for_writing_is_found_but_reader_is_not() {
        let folder = tempfile::tempdir().unwrap();
        let image = folder.path().join("disk.raw");
        fs::write(&image, [0; 512]).unwrap();
        let file = FileId::from(&fs::metadata(&image).unwrap());
        let wanted = BTreeSet::from([file]);
        for (redirect, expected) in [("<", 0), (">>", 1)] {
            let script = format!("exec 3{redirect}'{}'; echo; read line", image.display());
            let mut child = std::process::Command::new("sh")
                .args(["-c", &script])
                .stdin(std::process::Stdio::piped())
                .stdout(std::process::Stdio::piped())
                .spawn()
                .unwrap();
            let mut ready = [0];
            std::io::Read::read_exact(child.stdout.as_mut().unwrap(), &mut ready).unwrap();
            let found = find_writers(&wanted);
            assert_eq!(found.get(&file).map_or(0, Vec::len), expected, "{redirect}");
            drop(child.stdin.take());
            child.wait().unwrap();
        }
    }
}
