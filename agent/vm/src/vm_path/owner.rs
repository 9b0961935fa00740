//! Records which host owns `vm_service.path`, in a file that stays locked while that host's service runs.
//!
//! The host's name remains in the file after the service exits. On shared storage, another host must not take over the
//! path just because locks do not work across hosts, or because the owner's service is down.

use std::fs::{self, File};
use std::io::{Read, Seek, Write};
use std::path::{Path, PathBuf};

use landfall_proto::id::NodeName;
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::durable;
use crate::codes;
use crate::foreign_writers::{self, FileId};
use crate::processes::Processes;

/// The subdirectory of `vm_service.path` that contains the service's own files.
pub(crate) const PRIVATE_FOLDER: &str = ".landfall";
/// The maximum size of the lock file.
const LOCK_FILE_BYTES_MAX: u64 = 4096;

/// The content of the lock file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Owner {
    node: NodeName,
    pid: u32,
    /// The service's directory, which a mount may hide while the service runs.
    #[serde(default)]
    path: Option<PathBuf>,
}

/// An exclusive lock on `vm_service.path`, released on drop.
#[derive(Debug)]
pub(crate) struct PathLock {
    _file: File,
}

/// Returns the path of the lock file of the service at `path`.
fn lock_file(path: &Path) -> PathBuf {
    path.join(PRIVATE_FOLDER).join("lock")
}

impl PathLock {
    /// Claims `path` for `node`. Fails if another service holds the lock, or if the path belongs to another host.
    pub(crate) fn acquire(path: &Path, node: &NodeName) -> Result<Self, Refusal> {
        let name = lock_file(path);
        let lock_file_error = |error: std::io::Error| {
            Refusal::new(Class::Failed, codes::VM_PATH_UNUSABLE, format!("{}: {error}", name.display()))
                .field("vm_service.path")
                .remedy("make the directory writable by the VM service")
        };
        let mut file =
            File::options().read(true).write(true).create(true).truncate(false).open(&name).map_err(lock_file_error)?;
        let mut text = String::new();
        (&file).take(LOCK_FILE_BYTES_MAX).read_to_string(&mut text).map_err(lock_file_error)?;
        let owner: Option<Owner> = serde_json::from_str(&text).ok();
        if flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
            let lock_holder = owner.map_or_else(
                || "another VM service".to_owned(),
                |owner| format!("the VM service of host {} (process {})", quoted(owner.node.as_str()), owner.pid),
            );
            return Err(Refusal::new(
                Class::Refused,
                codes::VM_PATH_TAKEN,
                format!("{} is in use by {lock_holder}", path.display()),
            )
            .field("vm_service.path")
            .remedy("set a different vm_service.path for each host, or stop that VM service"));
        }
        if let Some(owner) = owner
            && owner.node != *node
        {
            let message = format!(
                "{} belongs to host {}, not to {}",
                path.display(),
                quoted(owner.node.as_str()),
                quoted(node.as_str())
            );
            return Err(Refusal::new(Class::Refused, codes::VM_PATH_TAKEN, message).field("vm_service.path").remedy(
                format!(
                    "set a different vm_service.path for each host; if the other host was removed permanently, \
                     delete {}",
                    name.display()
                ),
            ));
        }
        let text =
            serde_json::to_string(&Owner { node: node.clone(), pid: std::process::id(), path: Some(path.to_owned()) })
                .map_err(|error| lock_file_error(error.into()))?;
        // Write in place: a rename would leave the lock on an unlinked file.
        file.rewind().map_err(lock_file_error)?;
        file.set_len(0).map_err(lock_file_error)?;
        file.write_all(text.as_bytes()).map_err(lock_file_error)?;
        file.sync_all().map_err(lock_file_error)?;
        Ok(Self { _file: file })
    }
}

/// Returns the PID of a VM service that claimed `path` before a mount hid its directory. A second service would see
/// neither its lock nor its running VMs.
pub(crate) fn find_hidden_service(path: &Path) -> Option<i32> {
    let visible_lock = fs::metadata(lock_file(path)).ok().as_ref().map(FileId::from);
    let lockers = foreign_writers::find_lockers(&Processes::read().ok()?);
    let mut pids = lockers.into_values().flatten().filter_map(|holder| holder.pid);
    pids.find(|pid| holds_hidden_lock(*pid, path, visible_lock))
}

/// Returns true if process `pid` has claimed `path` with a lock file other than `visible_lock`.
fn holds_hidden_lock(pid: i32, path: &Path, visible_lock: Option<FileId>) -> bool {
    // In another mount namespace, such as a container's, the same path is a different directory.
    let mount_namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else { return false };
    let is_hidden_lock = |descriptor: fs::DirEntry| {
        // Match only the suffix: after an unmount, the link may lack the path of the mount point.
        let is_lock_file = fs::read_link(descriptor.path()).is_ok_and(|name| name.ends_with(lock_file(Path::new(""))));
        is_lock_file
            && fs::metadata(descriptor.path()).is_ok_and(|metadata| Some(FileId::from(&metadata)) != visible_lock)
            && durable::read(&descriptor.path(), LOCK_FILE_BYTES_MAX).ok().flatten().is_some_and(|text| {
                let owner: Option<Owner> = serde_json::from_slice(&text).ok();
                owner.is_some_and(|owner| i32::try_from(owner.pid) == Ok(pid) && owner.path.as_deref() == Some(path))
            })
    };
    mount_namespace("self") == mount_namespace(&pid.to_string()) && descriptors.flatten().any(is_hidden_lock)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn vm_storage_directory_can_be_locked_by_only_one_host_and_one_process() {
        let path = tempfile::tempdir().unwrap();
        fs::create_dir(path.path().join(PRIVATE_FOLDER)).unwrap();
        let (p1, p2): (NodeName, NodeName) = ("p1".parse().unwrap(), "p2".parse().unwrap());
        let held = PathLock::acquire(path.path(), &p1).unwrap();
        for node in [&p1, &p2] {
            let refusal = PathLock::acquire(path.path(), node).unwrap_err();
            assert_eq!(refusal.code, "vm_path_taken");
            assert!(refusal.message.contains("host 'p1'") && refusal.message.contains("process"), "{refusal}");
        }
        drop(held);
        let refusal = PathLock::acquire(path.path(), &p2).unwrap_err();
        assert!(refusal.message.contains("'p1'") && refusal.remedy.unwrap().contains("lock"));
        PathLock::acquire(path.path(), &p1).unwrap();
    }
}
