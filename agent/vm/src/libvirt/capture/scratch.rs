//! The scratch space where QEMU saves the data that a guest overwrites during a backup job.
//!
//! QEMU copies the old data before it completes the write, so a full file system stalls the guest. A job therefore
//! starts only with enough free space, and is aborted well before that runs out. Free space is polled, because
//! libvirt's per-disk thresholds would miss what other programs write to the file system.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use landfall_proto::display::format_size;
use landfall_proto::{Class, Refusal};

use crate::codes;
use crate::libvirt::replicas::qemu_access::access_remedy;
use crate::vm_path::access::Account;
use crate::vm_path::owner::PRIVATE_FOLDER;
use crate::vm_path::{access_error, durable};

/// The free space required to start a backup job.
const MIN_FREE_BYTES: u64 = 2 << 30;
/// How often free space is checked during a job. The fastest disks write a tenth of [`MIN_FREE_BYTES`] in that time.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The directory of scratch files.
#[derive(Debug)]
pub(in crate::libvirt) struct Scratch {
    folder: PathBuf,
}

impl Scratch {
    /// Creates the scratch directory under `path`. QEMU runs as another user, so everyone may traverse the directories
    /// from `path` down, but not list them.
    pub(in crate::libvirt) fn open(path: &Path) -> Result<Self, Refusal> {
        let folder = path.join(PRIVATE_FOLDER).join("scratch");
        let prepared = durable::create_folder(&folder).and_then(|()| {
            let enter = |folder: &Path| fs::set_permissions(folder, Permissions::from_mode(0o711));
            folder.ancestors().take(3).try_for_each(enter)
        });
        prepared.map_err(|error| access_error(&folder.display().to_string(), &error))?;
        Ok(Self { folder })
    }

    /// Returns the scratch file for `disk` in the job `number`. Names are never reused: QEMU rejects an existing file.
    pub(in crate::libvirt) fn file(&self, number: u64, disk: &str) -> PathBuf {
        self.folder.join(format!("{number}-{disk}"))
    }

    /// Removes every file that is not among `used`.
    pub(in crate::libvirt) fn remove_unused(&self, used: &[PathBuf]) {
        for entry in fs::read_dir(&self.folder).into_iter().flatten().flatten() {
            if !used.contains(&entry.path()) {
                _ = fs::remove_file(entry.path());
            }
        }
    }

    /// Returns the free bytes on the scratch file system.
    pub(in crate::libvirt) fn free_bytes(&self) -> Result<u64, Refusal> {
        let stats = rustix::fs::statvfs(&self.folder);
        let stats = stats.map_err(|error| access_error(&self.folder.display().to_string(), &error.into()))?;
        Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
    }

    /// Returns the free space below which a job that starts now must be aborted. Fails if too little is free.
    pub(in crate::libvirt) fn abort_threshold(&self) -> Result<u64, Refusal> {
        let free = self.free_bytes()?;
        if free >= MIN_FREE_BYTES {
            return Ok(free / 2);
        }
        let (dir, free, required) = (self.folder.display(), format_size(free), format_size(MIN_FREE_BYTES));
        let message = format!("{dir} has {free} free, but replicating a running VM needs {required} of scratch space");
        Err(Refusal::new(Class::Failed, codes::SCRATCH_FULL, message)
            .field("vm_service.path")
            .remedy("free up space on that file system, or enlarge it; replication then resumes automatically"))
    }

    /// Fails if QEMU, which runs with the UID and GID in `user`, cannot reach the scratch directory.
    pub(in crate::libvirt) fn check_reachable(&self, user: (u32, u32)) -> Result<(), Refusal> {
        let account = Account::read(Path::new("/"), user.0, Some(user.1));
        let Some(closed) = account.inaccessible_dir(&self.folder) else { return Ok(()) };
        let message = format!(
            "the QEMU user (uid {}) cannot access directory {}, which it needs for scratch files",
            user.0,
            closed.display()
        );
        Err(Refusal::new(Class::Refused, codes::SCRATCH_UNREACHABLE, message)
            .field("vm_service.path")
            .remedy(access_remedy(&closed, user.0)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scratch_folder_inaccessible_to_qemu_is_reported_with_setfacl_command() {
        let root = tempfile::tempdir().unwrap();
        fs::set_permissions(root.path(), Permissions::from_mode(0o755)).unwrap();
        let closed = root.path().join("closed");
        let scratch = Scratch::open(&closed.join("vms")).unwrap();
        fs::set_permissions(&closed, Permissions::from_mode(0o700)).unwrap();
        let qemu = (64055, 64055);
        let refusal = scratch.check_reachable(qemu).unwrap_err();
        let remedy = refusal.remedy.unwrap();
        assert!(remedy.contains(&format!("`setfacl -m u:64055:x {}`", closed.display())), "{remedy}");
        assert_eq!(scratch.check_reachable((0, 0)), Ok(()));
        fs::set_permissions(&closed, Permissions::from_mode(0o701)).unwrap();
        assert_eq!(scratch.check_reachable(qemu), Ok(()));
    }

    #[test]
    fn scratch_cleanup_removes_only_files_that_no_backup_job_uses() {
        let root = tempfile::tempdir().unwrap();
        let scratch = Scratch::open(root.path()).unwrap();
        let (used, left) = (scratch.file(1, "vda"), scratch.file(2, "vda"));
        fs::write(&used, "").unwrap();
        fs::write(&left, "").unwrap();
        scratch.remove_unused(std::slice::from_ref(&used));
        assert!(used.exists() && !left.exists());
    }
}
