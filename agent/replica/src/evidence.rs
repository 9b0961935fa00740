//! Whether guest data may be overwritten or deleted (R15).
//!
//! [`decide`] alone makes an [`Evidence`], and the code that writes an old image or removes the files of a run or branch
//! needs one that names these files. Everything here blocks.

use std::path::{Path, PathBuf};

use landfall_proto::id::{UnixMillis, VmId};
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use crate::codes;
use crate::image::hung_mounts::{check_responds, start_probes};
use crate::image::links;

/// The code of the refusal for a file that somebody uses.
pub const IN_USE: &str = codes::IMAGE_IN_USE;
/// The code of the refusal for a file whose data is nowhere else.
pub const ONLY_COPY: &str = codes::ONLY_COPY;
/// The code of the refusal if nobody can tell who uses a file.
pub const USE_UNKNOWN: &str = codes::IMAGE_USE_UNKNOWN;

/// Who uses a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum User {
    /// A VM that is defined on this host, and its name.
    Vm(VmId, String),
    /// A VM that was set aside here because it runs elsewhere, and its name.
    SetAside(VmId, String),
    /// Another image, or a loop device.
    Image(PathBuf),
}

/// One use of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FileUse {
    /// The file.
    pub path: PathBuf,
    /// Who uses it.
    pub by: User,
    /// Whether it is the base of an image, and not a disk itself.
    pub is_base: bool,
}

impl FileUse {
    /// `by` names `path`.
    pub fn named(path: PathBuf, by: &User) -> Self {
        Self { path, by: by.clone(), is_base: false }
    }

    /// `by` has the image `path`: the uses of that file, and of all that it needs.
    pub fn of_image(path: &Path, by: &User) -> Result<Vec<Self>, Refusal> {
        let (own, bases) = match links::written(path).and_then(|own| Ok((own, links::bases(path)?))) {
            // One VM on failed storage must not block the recovery of all others.
            Err(why) if why.code == codes::IO_ERROR => (vec![path.to_owned()], Vec::new()),
            found => found?,
        };
        let own = own.into_iter().map(|path| Self::named(path, by));
        let bases = bases.into_iter().map(|path| Self { is_base: true, ..Self::named(path, by) });
        Ok(own.chain(bases).collect())
    }
}

/// The uses of files on this host, or why they are not known.
pub type Uses = Result<Vec<FileUse>, Refusal>;

/// What is known of the data in a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Data {
    /// No guest has written it.
    Unwritten,
    /// A test or a drill wrote it.
    OfTest,
    /// A person has discarded it by name.
    Discarded,
    /// It was made a point.
    Copied {
        /// Whether the file is known to be as it was then.
        is_unchanged: bool,
        /// Whether that point is verified and stays, or has been discarded.
        is_held: bool,
    },
    /// Its end was announced.
    Expiring {
        /// Whether the file is as it was then.
        is_unchanged: bool,
        /// The date.
        at: UnixMillis,
        /// The time.
        now: UnixMillis,
    },
    /// It is nowhere else.
    Unique,
}

/// These files may be overwritten or deleted.
#[derive(Debug)]
pub struct Evidence(Vec<PathBuf>);

impl Evidence {
    /// Refuses a file that this is not about.
    pub(crate) fn require(&self, path: &Path) -> Result<(), Refusal> {
        if self.0.iter().any(|file| file == path) {
            Ok(())
        } else {
            Err(only_copy(path, "has data that is not in any recovery point"))
        }
    }
}

/// The evidence that all of `files` may go, or the first reason against it.
pub fn decide(files: Vec<(PathBuf, Data)>, uses: &Uses) -> Result<Evidence, Refusal> {
    for (path, data) in &files {
        // A person may discard what only a description that was set aside names.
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
        return Err(only_copy(path, why));
    }
    Ok(Evidence(files.into_iter().map(|(path, _)| path).collect()))
}

/// Refuses a file that has a user who `counts`, by whatever name. A plan asks this before anything is read.
pub fn refuse_used(path: &Path, uses: &Uses, counts: impl Fn(&User) -> bool) -> Result<(), Refusal> {
    let shown = quoted(&path.to_string_lossy());
    let uses = uses.as_ref().map_err(|why| {
        let message = format!("cannot determine whether the image {shown} is in use: {}", why.message);
        Refusal { remedy: why.remedy.clone(), ..Refusal::new(why.class, USE_UNKNOWN, message) }
    })?;
    let Some(file) = links::identity(path) else { return Ok(()) };
    // The file system of `path` has just responded, so a path that hangs is a different file.
    start_probes(uses.iter().map(|one| one.path.as_path()));
    let is_same_file =
        |other: &Path| other == path || (check_responds(other).is_ok() && links::identity(other) == Some(file));
    let mut uses = uses.iter().filter(|one| !(one.is_base && planted::is(Bug::BaseImageOverwritten)));
    let Some(FileUse { by, .. }) = uses.find(|one| counts(&one.by) && is_same_file(&one.path)) else {
        return Ok(());
    };
    let message = match by {
        User::Vm(_, name) | User::SetAside(_, name) => format!("the VM {name} uses the image {shown}"),
        User::Image(other) => format!("{} uses the image {shown} as a backing file", quoted(&other.to_string_lossy())),
    };
    Err(Refusal::new(Class::Refused, IN_USE, message))
}

fn only_copy(path: &Path, why: &str) -> Refusal {
    Refusal::new(Class::Refused, ONLY_COPY, format!("the image {} {why}", quoted(&path.to_string_lossy())))
}

#[cfg(test)]
mod tests {
    use super::*;

    const COPIED: Data = Data::Copied { is_unchanged: true, is_held: true };

    #[test]
    fn only_what_is_held_or_discarded_may_go() {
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
    fn a_file_stays_that_is_used_by_any_name_or_may_be() {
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
