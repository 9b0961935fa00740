//! Lets QEMU and swtpm into the private directory of a VM, and explains why QEMU cannot reach a directory.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::display::shell_word;

use super::Replicas;
use crate::aside::{aside, blocking};
use crate::libvirt::daemon::phrases::Phrase;
use crate::vm_path::access::Account;
use crate::vm_path::privacy::{self, Readers};

/// A directory that libvirt gives to QEMU's user and group whenever its daemon starts.
const QEMU_DIR: &str = "var/lib/libvirt/qemu";
/// A directory that libvirt gives to swtpm's user. It exists after the first attempt to start a VM with a TPM.
pub(super) const SWTPM_LOG_DIR: &str = "var/log/swtpm/libvirt/qemu";

impl Replicas {
    /// Returns the users who must enter the VMs' directories. Fails until libvirt has named QEMU's user.
    pub(in crate::libvirt) async fn readers(&self) -> Result<Readers, Refusal> {
        let user = self.qemu_user().await?;
        let root = self.root.clone();
        blocking(move || Ok(find_readers(&root, user))).await
    }

    /// Lets QEMU into the VM's directory that contains `images`, without waiting for the next scan of the storage.
    ///
    /// Errors are ignored, because QEMU may have access anyway. If it has none, the failed start names the directory.
    pub(super) async fn admit_qemu(&self, images: &Path) {
        let Some(folder) = vm_folder(images).map(Path::to_owned) else { return };
        let Ok(readers) = self.readers().await else { return };
        _ = aside(move || {
            _ = folder.parent().map(|location| privacy::admit_to_location(location, &readers));
            privacy::protect(&folder, &readers)
        })
        .await;
    }
}

/// Returns the readers on a host whose QEMU runs as `user`. `root` is the libvirt daemon's root. Performs blocking I/O.
pub(super) fn find_readers(root: &Path, user: u32) -> Readers {
    let owner = |folder: &str| fs::metadata(root.join(folder)).ok().map(|metadata| (metadata.uid(), metadata.gid()));
    let configured = owner(QEMU_DIR);
    Readers {
        // `user` is read only once. After a change of qemu.conf, VMs may run as either user.
        qemu: configured.map(|(uid, _)| uid).into_iter().chain([user]).collect(),
        group: configured.filter(|(uid, _)| *uid == user).map(|(_, gid)| gid),
        swtpm: owner(SWTPM_LOG_DIR).map(|(uid, _)| uid).filter(|uid| ![0, user].contains(uid)),
    }
}

/// Returns the VM's directory for the `images` of a test, a failover or a failback.
fn vm_folder(images: &Path) -> Option<&Path> {
    if privacy::is_vm_folder(images.file_name()?.to_str()?) {
        return Some(images);
    }
    let run = images.parent()?;
    let name = run.file_name()?.to_str()?;
    run.parent().filter(|_| name.starts_with("run-") || name.starts_with("test-"))
}

/// Returns the topmost directory in `path` that QEMU's `user` cannot enter. Performs blocking I/O.
pub(super) fn inaccessible_dir(root: &Path, path: &Path, user: u32) -> Option<PathBuf> {
    Account::read(root, user, find_readers(root, user).group).inaccessible_dir(path)
}

/// Adds the remedy for `blocked_dir` to the `error` of a failed start. The start may have failed for another reason, so
/// the error's own remedy is dropped only if its message is about permissions.
pub(super) fn with_access_remedy(error: Refusal, blocked_dir: Option<&Path>, user: u32) -> Refusal {
    let (access, own) = (blocked_dir.map(|folder| access_remedy(folder, user)), error.remedy.clone());
    let remedies = match Phrase::PermissionDenied.is_in(&error.message) {
        true => [Some("if the replicas are on NFS, export the share with `no_root_squash`".to_owned()), access.or(own)],
        false => [own, access],
    };
    Refusal {
        remedy: remedies.into_iter().flatten().reduce(|first, second| format!("{first}; also, {second}")),
        ..error
    }
}

/// Returns the remedy for a directory that QEMU's `user` cannot enter. It admits no other user.
pub(in crate::libvirt) fn access_remedy(folder: &Path, user: u32) -> String {
    format!(
        "give the QEMU user (uid {user}) access to the directory with `setfacl -m u:{user}:x {}`. On a file system \
         without ACLs, give the directory to QEMU's group, with execute permission",
        shell_word(&folder.to_string_lossy())
    )
}

#[cfg(test)]
mod tests {
    use landfall_proto::Class;

    use super::*;
    use crate::codes;

    fn remedy_for(message: &str, blocked_dir: Option<&str>) -> String {
        let error = Refusal::new(Class::Failed, codes::LIBVIRT, message).remedy("update libtpms");
        with_access_remedy(error, blocked_dir.map(Path::new), 107).remedy.unwrap()
    }

    #[test]
    fn vm_start_error_suggests_fixes_for_both_tpm_failure_and_inaccessible_directory() {
        let remedy = remedy_for("TPM result for CMD_INIT: 0x101", Some("/srv"));
        assert!(remedy.starts_with("update libtpms") && remedy.contains("setfacl -m u:107:x /srv"), "{remedy}");
    }

    #[test]
    fn permission_error_blames_a_directory_only_if_it_is_inaccessible() {
        let message = "Could not open '/srv/vda.qcow2': Permission denied";
        assert!(remedy_for(message, Some("/srv")).ends_with(&access_remedy(Path::new("/srv"), 107)));
        let remedy = remedy_for(message, None);
        assert!(!remedy.contains("setfacl") && remedy.contains("no_root_squash"), "{remedy}");
    }
}
