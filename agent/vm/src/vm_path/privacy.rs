//! Keeps other local users out of the VMs' directories in a storage location. Performs blocking I/O.
//!
//! Recovery points have mode 0444, because QEMU reads them as its own user and a `chown` would change their stamps. The
//! barrier is therefore each VM's directory. The agent creates it with mode 0700, and the VM service, which knows
//! QEMU's user, lets that user in. The permission is stored on disk, so a VM that libvirt autostarts needs neither.
//!
//! The permission is an ACL entry where possible. Making QEMU the owner would let it delete recovery points, and its
//! group may be `kvm`, which has other members and does not include swtpm's user.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::Path;

use landfall_proto::display::shell_word;
use landfall_proto::id::VmId;
use landfall_proto::model::FailoverId;
use rustix::fs::{Mode, OFlags, XattrFlags, fgetxattr, fsetxattr};
use rustix::io::Errno;

use super::access::{ACL_ATTRIBUTE, MAX_ACL_BYTES, encode_acl};
use crate::codes;
use crate::instant::Note;

/// The name of a TPM state that is stored as a single file, next to a failover's images.
pub(crate) const TPM_STATE_FILE: &str = "machine.tpm-state.file";
/// The length of a UUID in its text form.
const UUID_CHARS: usize = 36;

/// The users who must enter a VM's directory, apart from root and the directory's owner.
#[derive(Clone, Debug, Default)]
pub(crate) struct Readers {
    /// The users that QEMU runs as.
    pub(crate) qemu: BTreeSet<u32>,
    /// QEMU's group, for file systems without ACLs.
    pub(crate) group: Option<u32>,
    /// The user that swtpm runs as, if it is not QEMU's.
    pub(crate) swtpm: Option<u32>,
}

/// Returns true if `name` is that of a VM's directory: `UUID`, `UUID.branches-N`, `.UUID.import`, `.UUID.removed`, or
/// `home-UUID-ID`, which has the definition and firmware state of a failback.
pub(crate) fn is_vm_folder(name: &str) -> bool {
    let name = name.strip_prefix('.').or_else(|| name.strip_prefix("home-")).unwrap_or(name);
    name.split_at_checked(UUID_CHARS).is_some_and(|(vm, rest)| {
        let is_suffix = ["", ".import", ".removed"].contains(&rest)
            || rest.starts_with(".branches-")
            || rest.strip_prefix('-').is_some_and(|id| id.parse::<FailoverId>().is_ok());
        is_suffix && vm.parse::<VmId>().is_ok()
    })
}

/// Protects every VM's directory in `location`. Returns a note for `doctor` if that fails for any of them.
pub(crate) fn protect_all(location: &Path, readers: &Readers) -> Option<Note> {
    if let Err(error) = admit_to_location(location, readers) {
        tracing::debug!(location = %location.display(), %error, "QEMU was not admitted to a storage location");
    }
    // The location's probe reports a directory that cannot be listed.
    let entries = fs::read_dir(location).into_iter().flatten().flatten();
    let folders = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_vm_folder));
    let folders: BTreeSet<_> = folders.map(|entry| entry.path()).collect();
    let failures: Vec<_> =
        folders.iter().filter_map(|folder| Some((folder, protect(folder, readers).err()?))).collect();
    let (folder, error) = failures.first()?;
    let others = match failures.len() {
        1 => String::new(),
        count => format!(" (the first of {count} directories)"),
    };
    let folder = folder.display();
    Some(Note {
        vm: Note::HOST,
        code: codes::REPLICAS_EXPOSED.to_owned(),
        message: format!(
            "cannot limit access to {folder}{others}, so other local users may be able to read replicas: {error}"
        ),
        remedy: format!(
            "keep the replicas themselves, not links to them, on a writable file system with owners and ACLs; check \
             with `findmnt --target {}`. Replication continues meanwhile",
            shell_word(&location.to_string_lossy())
        ),
    })
}

/// Lets `readers` pass through a `location` that is closed to them by its mode alone. `config new` admits only QEMU's
/// group, which lacks swtpm's user and may differ on another host. Nobody loses access, and an operator's ACL is left
/// alone.
pub(crate) fn admit_to_location(location: &Path, readers: &Readers) -> io::Result<()> {
    let directory = File::open(location)?;
    let metadata = directory.metadata()?;
    let needs_entry = |user: &u32| ![0, metadata.uid()].contains(user);
    let qemu: BTreeSet<u32> = readers.qemu.iter().copied().filter(needs_entry).collect();
    let swtpm = readers.swtpm.filter(needs_entry);
    let mut current = [0_u8; MAX_ACL_BYTES];
    let closed_mode = match fgetxattr(&directory, ACL_ATTRIBUTE, &mut current[..]) {
        Err(Errno::NODATA) => Some(metadata.mode()).filter(|mode| match mode & 0o077 {
            0o000 => true,
            0o010 => swtpm.is_some() || readers.group != Some(metadata.gid()),
            _ => false,
        }),
        // swtpm's user is unknown until the host's first start of a TPM, so an earlier call may have left it out.
        Ok(length) => [0o700, 0o710]
            .map(|mask| metadata.mode() & mask)
            .into_iter()
            .find(|mode| current.get(..length) == Some(&encode_acl(*mode, &qemu))),
        Err(_) => None,
    };
    let users: BTreeSet<u32> = qemu.into_iter().chain(swtpm).collect();
    if let Some(mode) = closed_mode.filter(|_| !users.is_empty()) {
        set_acl(&directory, &encode_acl(mode, &users))?;
    }
    Ok(())
}

/// Lets only root, the owner and `readers` enter `folder`. Readers who can enter it already keep their access at every
/// step. Changes no file in the directory, and writes nothing if the directory is protected already.
pub(crate) fn protect(folder: &Path, readers: &Readers) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = match rustix::fs::open(folder, flags, Mode::empty()) {
        Ok(descriptor) => File::from(descriptor),
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => return check_link(folder),
        Err(error) => return Err(error.into()),
    };
    let before = directory.metadata()?;
    let users: BTreeSet<u32> = readers.qemu.iter().copied().chain(readers.swtpm).filter(|user| *user != 0).collect();
    if users.is_empty() {
        set_mode(&directory, before.mode() & 0o700)?;
    } else if !set_acl(&directory, &encode_acl(before.mode() & 0o700, &users))? {
        limit_to_group(&directory, folder, readers)?;
    }
    // On a disk from another host, the owner's UID may belong to anyone.
    if before.uid() != 0 && rustix::process::geteuid().is_root() {
        fchown(&directory, Some(0), None)?;
        directory.sync_all()?;
    }
    match directory.metadata()?.mode() & 0o067 {
        0 => Ok(()),
        _ => Err(io::Error::other("its file system ignores changes of permissions")),
    }
}

/// Fails if `folder` is a symlink to a directory that everyone can enter. Its target is outside the storage location,
/// and is therefore never changed.
fn check_link(folder: &Path) -> io::Result<()> {
    if folder.is_symlink() && fs::metadata(folder).is_ok_and(|target| target.is_dir() && target.mode() & 0o001 != 0) {
        return Err(io::Error::other("it is a symbolic link"));
    }
    Ok(())
}

/// Replaces the ACL, which also sets the mode in the same step. Returns false if the file system has no ACLs.
fn set_acl(directory: &File, acl: &[u8]) -> io::Result<bool> {
    let mut current = [0_u8; MAX_ACL_BYTES];
    let length = fgetxattr(directory, ACL_ATTRIBUTE, &mut current[..]).unwrap_or(0);
    if current.get(..length) == Some(acl) {
        return Ok(true);
    }
    match fsetxattr(directory, ACL_ATTRIBUTE, acl, XattrFlags::empty()) {
        Ok(()) => directory.sync_all().map(|()| true),
        Err(Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Gives `directory`, which is open at `folder`, to QEMU's group.
fn limit_to_group(directory: &File, folder: &Path, readers: &Readers) -> io::Result<()> {
    let before = directory.metadata()?;
    let private_mode = (before.mode() & 0o700) | 0o010;
    if readers.swtpm.is_some() && has_tpm_state_file(folder) {
        // Only one group can be admitted, and a failover must not fail for that reason.
        set_mode(directory, private_mode | 0o001)?;
        return Err(io::Error::other("its file system has no ACLs, and swtpm must reach the VM's TPM state in it"));
    }
    let unknown = || io::Error::other("its file system has no ACLs, and QEMU's group is unknown");
    let group = readers.group.ok_or_else(unknown)?;
    if before.gid() != group {
        // Once the group is QEMU's, the permissions for others no longer apply to QEMU.
        if before.mode() & 0o001 != 0 {
            set_mode(directory, (before.mode() & 0o777) | 0o010)?;
        }
        fchown(directory, None, Some(group))?;
        directory.sync_all()?;
    }
    set_mode(directory, private_mode)
}

fn has_tpm_state_file(folder: &Path) -> bool {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut runs = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    folder.join(TPM_STATE_FILE).exists() || runs.any(|run| run.path().join("images").join(TPM_STATE_FILE).exists())
}

fn set_mode(directory: &File, mode: u32) -> io::Result<()> {
    if directory.metadata()?.mode() & 0o777 == mode {
        return Ok(());
    }
    directory.set_permissions(Permissions::from_mode(mode))?;
    directory.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};
    use std::path::PathBuf;

    use super::*;
    use crate::vm_path::access::Account;

    const VM: &str = "00000000-0000-4000-8000-000000000007";
    const QEMU: u32 = 64_055;
    const SWTPM: u32 = 64_056;
    const STRANGER: u32 = 64_057;

    fn open_folder(path: PathBuf) -> PathBuf {
        fs::create_dir_all(&path).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        path
    }

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).unwrap().mode() & 0o777
    }

    fn changed_at(path: &Path) -> (i64, i64) {
        let metadata = fs::metadata(path).unwrap();
        (metadata.ctime(), metadata.ctime_nsec())
    }

    #[test]
    fn only_vm_directories_are_made_private_and_symlinks_are_reported() {
        let root = tempfile::tempdir().unwrap();
        let storage = open_folder(root.path().join("storage"));
        let home = format!("home-{VM}-{}", FailoverId(1));
        let own = [VM.to_owned(), format!(".{VM}.import"), format!(".{VM}.removed"), format!("{VM}.branches-2"), home];
        let own = own.map(|name| open_folder(storage.join(name)));
        let foreign = ["iso".to_owned(), format!("{VM}.old")].map(|name| open_folder(storage.join(name)));
        assert_eq!(protect_all(&storage, &Readers::default()), None);
        assert_eq!(own.map(|folder| mode(&folder)), [0o700; 5]);
        assert_eq!(foreign.map(|folder| mode(&folder)), [0o755; 2]);

        let outside = open_folder(root.path().join("outside"));
        symlink(&outside, storage.join(format!("{VM}.branches-1"))).unwrap();
        let later = open_folder(storage.join(format!("{VM}.branches-3")));
        let note = protect_all(&storage, &Readers::default()).unwrap();
        assert!(note.message.contains("branches-1") && note.message.contains("symbolic link"), "{note:?}");
        assert_eq!([mode(&storage), mode(&outside), mode(&later)], [0o755, 0o755, 0o700]);
    }

    #[test]
    fn qemu_may_traverse_storage_that_another_host_gave_to_another_group() {
        let root = tempfile::tempdir().unwrap();
        let storage = open_folder(open_folder(root.path().to_owned()).join("storage"));
        fs::set_permissions(&storage, Permissions::from_mode(0o710)).unwrap();
        let former_group = fs::metadata(&storage).unwrap().gid();
        let enters = |uid, gid| Account::read(root.path(), uid, Some(gid)).inaccessible_dir(&storage).is_none();
        assert!(!enters(QEMU, QEMU));
        protect_all(&storage, &Readers { qemu: [QEMU].into(), group: Some(QEMU), swtpm: None });
        assert!(enters(QEMU, QEMU) && enters(STRANGER, former_group) && !enters(STRANGER, STRANGER));
    }

    #[test]
    fn swtpm_may_traverse_storage_once_its_user_is_known() {
        for is_qemus_group in [true, false] {
            let root = tempfile::tempdir().unwrap();
            let storage = open_folder(open_folder(root.path().to_owned()).join("storage"));
            fs::set_permissions(&storage, Permissions::from_mode(0o710)).unwrap();
            let group = if is_qemus_group { fs::metadata(&storage).unwrap().gid() } else { QEMU };
            let enters = |uid, gid| Account::read(root.path(), uid, Some(gid)).inaccessible_dir(&storage).is_none();
            let mut readers = Readers { qemu: [QEMU].into(), group: Some(group), swtpm: None };
            protect_all(&storage, &readers);
            assert!(enters(QEMU, group) && !enters(SWTPM, SWTPM));
            readers.swtpm = Some(SWTPM);
            protect_all(&storage, &readers);
            assert!(enters(QEMU, group) && enters(SWTPM, SWTPM) && !enters(STRANGER, STRANGER));
        }
    }

    #[test]
    fn vm_folder_acl_replaces_other_hosts_users_with_local_ones_and_is_idempotent() {
        let root = tempfile::tempdir().unwrap();
        let folder = open_folder(open_folder(root.path().to_owned()).join(VM));
        let point = folder.join("vda.qcow2");
        fs::write(&point, "").unwrap();
        let point_changed_at = changed_at(&point);
        protect(&folder, &Readers { qemu: [STRANGER].into(), ..Readers::default() }).unwrap();
        if rustix::process::geteuid().is_root() {
            chown(&folder, Some(STRANGER), Some(STRANGER)).unwrap();
        }
        let readers = Readers { qemu: [QEMU].into(), group: Some(QEMU), swtpm: Some(SWTPM) };
        protect(&folder, &readers).unwrap();
        let enters =
            |uid: u32, gid: u32| Account::read(root.path(), uid, Some(gid)).inaccessible_dir(&folder).is_none();
        assert!(enters(QEMU, QEMU) && enters(SWTPM, SWTPM));
        assert!(!enters(STRANGER, STRANGER) && !enters(STRANGER, QEMU));

        // Timestamps are coarse, so wait until a write would get a new one.
        let (protected_at, clock) = (changed_at(&folder), root.path().join("clock"));
        while fs::write(&clock, "x").map(|()| changed_at(&clock)).unwrap() <= protected_at {}
        protect(&folder, &readers).unwrap();
        assert_eq!((changed_at(&folder), changed_at(&point)), (protected_at, point_changed_at));
    }

    #[test]
    fn without_acls_vm_folder_uses_group_permissions_and_stays_accessible_to_qemu() {
        let root = tempfile::tempdir().unwrap();
        let folder = open_folder(root.path().join(VM));
        let directory = File::open(&folder).unwrap();
        let group = if rustix::process::geteuid().is_root() { QEMU } else { rustix::process::getegid().as_raw() };
        let mut readers = Readers { qemu: [QEMU].into(), group: None, swtpm: Some(SWTPM) };
        limit_to_group(&directory, &folder, &readers).unwrap_err();
        assert_eq!(mode(&folder), 0o755);
        readers.group = Some(group);
        limit_to_group(&directory, &folder, &readers).unwrap();
        assert_eq!((mode(&folder), directory.metadata().unwrap().gid()), (0o710, group));
        fs::write(open_folder(folder.join("run-1/images")).join(TPM_STATE_FILE), "").unwrap();
        limit_to_group(&directory, &folder, &readers).unwrap_err();
        assert_eq!(mode(&folder), 0o711);
    }
}
