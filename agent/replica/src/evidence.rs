//! Decides whether guest data may be overwritten or deleted (invariant R15 in ARCHITECTURE.md).
//!
//! Only [`decide`] can create an [`Evidence`]. Code that overwrites an old image, or deletes the files of a failover or
//! branch, requires an `Evidence` that lists those files. All functions perform blocking I/O.

use std::path::{Path, PathBuf};

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use crate::codes;
use crate::image::file_system::hung_mounts::hung_paths;
use crate::image::links;

/// Error code for a file that is in use.
pub const IN_USE: &str = codes::IMAGE_IN_USE;
/// Error code for a file that holds the only copy of its data.
pub const ONLY_COPY: &str = codes::ONLY_COPY;
/// Error code for a file whose users cannot be determined.
pub const USE_UNKNOWN: &str = codes::IMAGE_USE_UNKNOWN;

/// A VM, image or device that uses a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum User {
    /// The ID and name of a VM that is defined on this host.
    Vm(VmId, String),
    /// The ID and name of a VM whose definition was set aside on this host because the VM runs elsewhere.
    SetAside(VmId, String),
    /// Another image, or a loop device.
    Image(PathBuf),
}

/// A reference to a file from a VM, image or device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FileUse {
    /// The path of the file in use.
    pub path: PathBuf,
    /// The user of the file.
    pub by: User,
    /// Whether the file is used as a backing file rather than directly as a disk.
    pub is_base: bool,
    /// Whether the file or its backing chain returns a read error, so that its backing files are unknown.
    #[serde(default)]
    pub is_unreadable: bool,
}

impl FileUse {
    /// Creates a record that `by` refers directly to `path`.
    pub fn named(path: PathBuf, by: &User) -> Self {
        Self { path, by: by.clone(), is_base: false, is_unreadable: false }
    }

    /// Lists the files that `by` uses through the image at `path`: the image, its data file and its backing files.
    pub fn of_image(path: &Path, by: &User) -> Result<Vec<Self>, Refusal> {
        let (own_files, bases) = match links::written(path).and_then(|own_files| Ok((own_files, links::bases(path)?))) {
            // One VM on failed storage must not block the recovery of all others.
            Err(why) if why.code == codes::IO_ERROR => {
                return Ok(vec![Self { is_unreadable: true, ..Self::named(path.to_owned(), by) }]);
            }
            found => found?,
        };
        let own_files = own_files.into_iter().map(|path| Self::named(path, by));
        let bases = bases.into_iter().map(|path| Self { is_base: true, ..Self::named(path, by) });
        Ok(own_files.chain(bases).collect())
    }
}

/// All file uses on this host, or the error that prevented listing them.
pub type Uses = Result<Vec<FileUse>, Refusal>;

/// The status of the guest data in a file, which determines whether the file may be destroyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    /// No guest has written to the file.
    Unwritten,
    /// The data was written by a test failover or a drill.
    OfTest,
    /// An operator has explicitly discarded the data.
    Discarded,
    /// The data was copied into a recovery point.
    Copied {
        /// Whether the file is known to be unchanged since the copy.
        is_unchanged: bool,
        /// Whether the recovery point is verified and retained, or was explicitly discarded.
        is_held: bool,
    },
    /// The file is scheduled for deletion.
    Expiring {
        /// Whether the file is unchanged since the deletion was scheduled.
        is_unchanged: bool,
        /// The expiry time.
        at: UnixMillis,
        /// The current time.
        now: UnixMillis,
    },
    /// The file holds the only copy of the data.
    Unique,
}

/// Proof that the listed files may be overwritten or deleted.
#[derive(Debug)]
pub struct Evidence(Vec<PathBuf>);

impl Evidence {
    /// Fails unless this evidence covers `path`.
    pub(crate) fn require(&self, path: &Path) -> Result<(), Refusal> {
        if self.0.iter().any(|file| file == path) {
            Ok(())
        } else {
            Err(only_copy_error(path, "has data that is not in any recovery point"))
        }
    }
}

/// Returns evidence that all `files` may be overwritten or deleted, or fails with the first objection.
pub fn decide(files: Vec<(PathBuf, Data)>, uses: &Uses) -> Result<Evidence, Refusal> {
    for (path, data) in &files {
        // An operator may discard a file that only a set-aside VM definition refers to.
        refuse_used(path, uses, |by| *data != Data::Discarded || !matches!(by, User::SetAside(..)))?;
    }
    for (path, data) in &files {
        let why = match *data {
            Data::Copied { is_unchanged: false, .. } => "was changed after the VM had left this host",
            Data::Copied { is_held: false, .. } if !planted::is(Bug::OverwrittenWithoutPoint) => {
                "has data that is no longer in any recovery point"
            }
            Data::Expiring { is_unchanged: false, .. } => "was modified after it was scheduled for deletion",
            Data::Expiring { at, now, .. } if now < at => "has not expired yet",
            Data::Unique => "has data that is not in any recovery point",
            _ => continue,
        };
        return Err(only_copy_error(path, why));
    }
    Ok(Evidence(files.into_iter().map(|(path, _)| path).collect()))
}

/// Fails if the file is used, through any path, by a user for which `counts` returns true. Reads no disk data, so it
/// can run while an operation is still being planned.
pub fn refuse_used(path: &Path, uses: &Uses, counts: impl Fn(&User) -> bool) -> Result<(), Refusal> {
    let quoted_path = quoted(&path.to_string_lossy());
    let uses = uses.as_ref().map_err(|why| {
        let message = format!("cannot determine whether the image {quoted_path} is in use: {}", why.message);
        Refusal { remedy: why.remedy.clone(), ..Refusal::new(why.class, USE_UNKNOWN, message) }
    })?;
    let Some(file) = links::identity(path) else { return Ok(()) };
    let uses = uses.iter().filter(|file_use| !(file_use.is_base && planted::is(Bug::BaseImageOverwritten)));
    let mut uses = uses.filter(|file_use| counts(&file_use.by));
    // The file system of `path` has just responded, so a path that hangs is a different file.
    let hung = hung_paths(uses.clone().map(|file_use| file_use.path.as_path()));
    let is_same_file = |other: &Path| other == path || (!hung.contains(other) && links::identity(other) == Some(file));
    let Some(FileUse { by, .. }) = uses.find(|file_use| is_same_file(&file_use.path)) else {
        return Ok(());
    };
    let message = match by {
        User::Vm(_, name) | User::SetAside(_, name) => format!("the VM {name} uses the image {quoted_path}"),
        User::Image(other) => {
            format!("{} uses the image {quoted_path} as a backing file", quoted(&other.to_string_lossy()))
        }
    };
    Err(Refusal::new(Class::Refused, IN_USE, message))
}

fn only_copy_error(path: &Path, why: &str) -> Refusal {
    Refusal::new(Class::Refused, ONLY_COPY, format!("the image {} {why}", quoted(&path.to_string_lossy())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const COPIED: Data = Data::Copied { is_unchanged: true, is_held: true };

    #[test]
    fn file_may_be_deleted_only_if_its_data_is_copied_discarded_or_expired() {
        let expiring = |is_unchanged, now| Data::Expiring { is_unchanged, at: UnixMillis(100), now: UnixMillis(now) };
        let may_go = |data| decide(vec![("a".into(), Data::Unwritten), ("b".into(), data)], &Ok(vec![])).is_ok();
        for data in [Data::Unwritten, Data::OfTest, Data::Discarded, COPIED, expiring(true, 100)] {
            assert!(may_go(data), "{data:?}");
        }
        let changed = Data::Copied { is_unchanged: false, is_held: true };
        let unheld = Data::Copied { is_unchanged: true, is_held: false };
        for data in [Data::Unique, changed, unheld, expiring(true, 99), expiring(false, 100)] {
            assert!(!may_go(data), "{data:?}");
        }
    }

    #[test]
    fn deletion_is_refused_if_file_is_in_use_under_any_name_or_use_is_unknown() {
        let folder = tempfile::tempdir().unwrap();
        let [file, link, other] = ["file", "link", "other"].map(|name| folder.path().join(name));
        std::fs::write(&file, "x").and_then(|()| std::fs::hard_link(&file, &link)).unwrap();
        std::fs::write(&other, "x").unwrap();
        let code = |data, uses: Uses| decide(vec![(file.clone(), data)], &uses).err().map(|refusal| refusal.code);
        let vm = VmId(uuid::Uuid::nil());
        let uses = |path: &PathBuf, by: User| Ok(vec![FileUse::named(path.clone(), &by)]);

        assert_eq!(code(COPIED, uses(&other, User::Vm(vm, "web".into()))), None);
        assert_eq!(code(Data::Discarded, uses(&link, User::Vm(vm, "web".into()))).unwrap(), IN_USE);
        assert_eq!(code(COPIED, uses(&file, User::SetAside(vm, "web".into()))).unwrap(), IN_USE);
        assert_eq!(code(Data::Discarded, uses(&file, User::SetAside(vm, "web".into()))), None);
        assert_eq!(code(Data::OfTest, Err(Refusal::not_found("vm", "any"))).unwrap(), USE_UNKNOWN);

        let evidence = decide(vec![(file.clone(), COPIED)], &Ok(vec![])).unwrap();
        assert!(evidence.require(&file).is_ok() && evidence.require(&other).is_err());
    }
}
