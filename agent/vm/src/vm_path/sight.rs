//! What it means that a folder is not seen: that it was removed, or nothing.
//!
//! A VM ends when its folder is removed, which is how VMs migrate. A file system that is mounted over the folders, or
//! one that goes away, shows another folder in their place, which says nothing about the VMs that run from them.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use landfall_proto::{Class, Refusal};
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};

use crate::codes;
use crate::foreign::FileId;
use crate::vm_path::owner::hidden_keeper;

/// Why a folder is not seen where another one is.
pub(crate) const ANOTHER: &str = "another file system or directory is mounted or linked at that path";

/// The VM path as it was taken over.
#[derive(Debug)]
pub(crate) struct Home {
    path: PathBuf,
    id: FileId,
}

impl Home {
    /// The folder that `path` shows now. Whoever keeps this keeps a file in it open, too, so that no other folder gets
    /// its number.
    pub(crate) fn take(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), id: FileId::from(&fs::metadata(path)?) })
    }

    /// Refused where the path does not show that folder: what is there is no VM of this service, and gets no file of
    /// its own.
    pub(crate) fn check(&self) -> Result<(), Refusal> {
        let why = match fs::metadata(&self.path) {
            Ok(metadata) if FileId::from(&metadata) == self.id => return Ok(()),
            Ok(_) => ANOTHER.to_owned(),
            Err(error) => error.to_string(),
        };
        Err(hidden(&self.path, "the VM directory", &why).field("vm_service.path"))
    }

    /// Whether the path shows another folder.
    pub(crate) fn is_replaced(&self) -> bool {
        fs::metadata(&self.path).is_ok_and(|metadata| FileId::from(&metadata) != self.id)
    }
}

/// Refused where the VM service of `path` runs, but the path shows another folder than the one that it has taken over.
/// Whoever would serve that one, too, would tell the agent that the running VMs are gone.
pub(crate) fn refuse_second(path: &Path) -> Result<(), Refusal> {
    let Some(pid) = hidden_keeper(path) else { return Ok(()) };
    let mut refusal = hidden(path, "the VM directory", ANOTHER).field("vm_service.path");
    if let Some(remedy) = &mut refusal.remedy {
        *remedy += &format!("; if the VMs have moved permanently, stop their old VM service (process {pid})");
    }
    Err(refusal)
}

/// What became of a VM's folder in which no VM is seen.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// It was removed, or has another name.
    Removed,
    /// It is there, without a `vm.toml`.
    Emptied,
    /// It may be there: why it is not seen.
    Hidden(String),
}

/// What became of `folder`, which was `before` when it was last seen. Its parent is known to be the same as then.
pub(crate) fn fate(folder: &Path, before: Option<FileId>) -> Fate {
    match fs::symlink_metadata(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Fate::Removed,
        Err(error) => return Fate::Hidden(error.to_string()),
        Ok(_) => {}
    }
    match fs::metadata(folder) {
        Ok(now) if !now.is_dir() => Fate::Removed,
        Ok(now) if before.is_some_and(|before| covers(folder, before, FileId::from(&now))) => {
            Fate::Hidden(ANOTHER.to_owned())
        }
        Ok(_) => Fate::Emptied,
        // A link that leads nowhere now.
        Err(error) => Fate::Hidden(error.to_string()),
    }
}

/// Whether `now`, which `folder` shows, only hides what was there `before`. A folder of the same file system that took
/// its name in the ordinary way does not: the former one was removed or renamed for that.
pub(crate) fn covers(folder: &Path, before: FileId, now: FileId) -> bool {
    let linked = || fs::symlink_metadata(folder).is_ok_and(|metadata| metadata.is_symlink());
    before != now && (before.device != now.device || linked() || is_mount(folder))
}

/// Whether something is mounted at `folder`. A kernel before 5.8 does not tell.
fn is_mount(folder: &Path) -> bool {
    let found = statx(CWD, folder, AtFlags::empty(), StatxFlags::BASIC_STATS);
    found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
}

/// A VM whose `folder` is not seen is as it was last described.
pub(crate) fn unseen(folder: &Path, why: &str) -> Refusal {
    hidden(folder, "the VM's directory", why).field("vm")
}

fn hidden(folder: &Path, what: &str, why: &str) -> Refusal {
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
    fn only_a_folder_that_is_not_there_was_removed() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("vm");
        fs::create_dir(&folder).unwrap();
        let before = id(&folder);
        assert_eq!(fate(&folder, Some(before)), Fate::Emptied);
        assert_eq!(fate(&folder, None), Fate::Emptied);
        fs::rename(&folder, root.path().join("moved")).unwrap();
        assert_eq!(fate(&folder, Some(before)), Fate::Removed);
        // Another folder took the name: the former one was moved for that.
        fs::create_dir(&folder).unwrap();
        assert_eq!(fate(&folder, Some(before)), Fate::Emptied);
        fs::remove_dir(&folder).unwrap();
        fs::write(&folder, "").unwrap();
        assert_eq!(fate(&folder, Some(before)), Fate::Removed);
    }

    #[test]
    fn a_link_that_leads_elsewhere_or_nowhere_hides_the_folder() {
        let root = tempfile::tempdir().unwrap();
        let (link, disk) = (root.path().join("vm"), root.path().join("disk"));
        for folder in [&disk, &root.path().join("other")] {
            fs::create_dir(folder).unwrap();
        }
        symlink(&disk, &link).unwrap();
        let before = id(&link);
        assert_eq!(fate(&link, Some(before)), Fate::Emptied);
        fs::remove_file(&link).unwrap();
        symlink(root.path().join("other"), &link).unwrap();
        assert!(matches!(fate(&link, Some(before)), Fate::Hidden(_)));
        fs::remove_dir(root.path().join("other")).unwrap();
        assert!(matches!(fate(&link, Some(before)), Fate::Hidden(_)));
        assert!(is_mount(Path::new("/proc")) && !is_mount(root.path()));
    }
}
