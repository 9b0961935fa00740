//! Distinguishes a VM directory that was removed from one that is only hidden.
//!
//! Removing a directory stops its VM, which is how VMs migrate. Mounting or unmounting a file system can also make
//! directories disappear, but must not stop the VMs that run from them.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use landfall_proto::{Class, Refusal};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use crate::codes;
use crate::foreign_writers::FileId;
use crate::vm_path::owner::find_hidden_service;

/// The reason reported when a different directory appears at a known path.
pub(crate) const REPLACED_REASON: &str = "another file system or directory is mounted or linked at that path";

/// The identity that the directory `vm_service.path` had when the service started.
#[derive(Debug)]
pub(crate) struct RootFolder {
    path: PathBuf,
    id: FileId,
}

impl RootFolder {
    /// Records the directory currently at `path`. The caller must keep a file in the directory open, so that its inode
    /// number is not reused.
    pub(crate) fn from_path(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), id: FileId::from(&fs::metadata(path)?) })
    }

    /// Fails if the path no longer points to the recorded directory. The service must then neither read VMs from the
    /// path nor write to it.
    pub(crate) fn check_unchanged(&self) -> Result<(), Refusal> {
        let why = match fs::metadata(&self.path) {
            Ok(metadata) if FileId::from(&metadata) == self.id => return Ok(()),
            Ok(_) => REPLACED_REASON.to_owned(),
            Err(error) => error.to_string(),
        };
        Err(hidden_folder_error(&self.path, "the VM directory", &why).field("vm_service.path"))
    }

    /// Returns true if the path now points to a different directory.
    pub(crate) fn is_replaced(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|metadata| FileId::from(&metadata) != self.id)
    }
}

/// Fails if a VM service for `path` is still running with its directory hidden. A second service would tell the agent
/// that the running VMs are gone.
pub(crate) fn check_no_hidden_service(path: &Path) -> Result<(), Refusal> {
    let Some(pid) = find_hidden_service(path) else { return Ok(()) };
    let mut refusal = hidden_folder_error(path, "the VM directory", REPLACED_REASON).field("vm_service.path");
    if let Some(remedy) = &mut refusal.remedy {
        *remedy += &format!("; if the VMs have moved permanently, stop their old VM service (process {pid})");
    }
    Err(refusal)
}

/// The reason why a known directory no longer yields a VM.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MissingReason {
    /// The directory was removed or renamed.
    Removed,
    /// The directory exists, but has no `vm.toml`.
    Emptied,
    /// The directory may still exist, but is inaccessible for the given reason.
    Hidden(String),
}

/// Determines why `folder`, last seen with the ID `old_id`, no longer yields a VM. Its parent must be unchanged.
pub(crate) fn classify_missing(folder: &Path, old_id: Option<FileId>) -> MissingReason {
    match fs::symlink_metadata(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return MissingReason::Removed,
        Err(error) => return MissingReason::Hidden(error.to_string()),
        Ok(_) => {}
    }
    match fs::metadata(folder) {
        Ok(metadata) if !metadata.is_dir() => MissingReason::Removed,
        Ok(metadata) if old_id.is_some_and(|old_id| is_hidden_by(folder, old_id, FileId::from(&metadata))) => {
            MissingReason::Hidden(REPLACED_REASON.to_owned())
        }
        Ok(_) => MissingReason::Emptied,
        // A dangling symlink.
        Err(error) => MissingReason::Hidden(error.to_string()),
    }
}

/// Returns true if the directory now at `folder` (`new_id`) hides the earlier one (`old_id`) through a mount or
/// symlink. An ordinary directory on the same file system hides nothing: its predecessor was removed or renamed.
pub(crate) fn is_hidden_by(folder: &Path, old_id: FileId, new_id: FileId) -> bool {
    let is_symlink = || fs::symlink_metadata(folder).is_ok_and(|metadata| metadata.is_symlink());
    old_id != new_id && (old_id.device != new_id.device || is_symlink() || is_mount(folder))
}

/// Returns true if `folder` is a mount point. Always false before Linux 5.8.
fn is_mount(folder: &Path) -> bool {
    let stat = statx(CWD, folder, AtFlags::empty(), StatxFlags::BASIC_STATS);
    stat.is_ok_and(|stat| stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// Returns the error for a VM whose `folder` is hidden. The VM keeps its last known definition.
pub(crate) fn hidden_vm_error(folder: &Path, why: &str) -> Refusal {
    hidden_folder_error(folder, "the VM's directory", why).field("vm")
}

fn hidden_folder_error(folder: &Path, what: &str, why: &str) -> Refusal {
    let message = format!("{what} {} is not accessible: {why}; its VMs keep running", folder.display());
    Refusal::new(Class::Failed, codes::FOLDER_HIDDEN, message).remedy(format!(
        "remount the file system that holds {what}, or unmount whatever hides it; check with `findmnt --target {}`",
        folder.display()
    ))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn id(path: &Path) -> FileId {
        FileId::from(&fs::metadata(path).unwrap())
    }

    #[test]
    fn vm_folder_counts_as_removed_only_if_no_directory_has_its_name() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("vm");
        fs::create_dir(&folder).unwrap();
        let before = id(&folder);
        assert_eq!(classify_missing(&folder, Some(before)), MissingReason::Emptied);
        assert_eq!(classify_missing(&folder, None), MissingReason::Emptied);
        fs::rename(&folder, root.path().join("moved")).unwrap();
        assert_eq!(classify_missing(&folder, Some(before)), MissingReason::Removed);
        // Another folder has taken the name of the moved one.
        fs::create_dir(&folder).unwrap();
        assert_eq!(classify_missing(&folder, Some(before)), MissingReason::Emptied);
        fs::remove_dir(&folder).unwrap();
        fs::write(&folder, "").unwrap();
        assert_eq!(classify_missing(&folder, Some(before)), MissingReason::Removed);
    }

    #[test]
    fn vm_folder_behind_retargeted_or_dangling_symlink_is_unavailable_rather_than_deleted() {
        let root = tempfile::tempdir().unwrap();
        let (link, disk) = (root.path().join("vm"), root.path().join("disk"));
        for folder in [&disk, &root.path().join("other")] {
            fs::create_dir(folder).unwrap();
        }
        symlink(&disk, &link).unwrap();
        let before = id(&link);
        assert_eq!(classify_missing(&link, Some(before)), MissingReason::Emptied);
        fs::remove_file(&link).unwrap();
        symlink(root.path().join("other"), &link).unwrap();
        assert!(matches!(classify_missing(&link, Some(before)), MissingReason::Hidden(_)));
        fs::remove_dir(root.path().join("other")).unwrap();
        assert!(matches!(classify_missing(&link, Some(before)), MissingReason::Hidden(_)));
        assert!(is_mount(Path::new("/proc")) && !is_mount(root.path()));
    }
}
