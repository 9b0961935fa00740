//! Disks that only their VM service can open, because that takes a secret or a driver of QEMU's.
//!
//! Their path names no file, such as `rbd:vms/db` or `luks:/srv/db.img`. So whoever does not know of them, as older
//! versions, finds the image missing, and never takes an encrypted file for the disk.

use std::path::{Path, PathBuf};

const ENCRYPTED: &str = "luks:";

/// The path of the volume `name` that QEMU reaches by `protocol`.
pub fn of_network(protocol: &str, name: &str) -> PathBuf {
    format!("{protocol}:{name}").into()
}

/// The path of the disk that QEMU keeps encrypted in `below`.
pub fn encrypted(below: &Path) -> PathBuf {
    format!("{ENCRYPTED}{}", below.display()).into()
}

/// Whether `path` is that of such a disk.
pub fn is_indirect(path: &Path) -> bool {
    path.is_relative() && path.as_os_str().as_encoded_bytes().contains(&b':')
}

/// Whether QEMU encrypts the disk at `path`.
pub fn is_encrypted(path: &Path) -> bool {
    stored_in(path) != path
}

/// The file, device or network volume that has the bytes of the disk at `path`.
pub fn stored_in(path: &Path) -> &Path {
    path.to_str().and_then(|path| path.strip_prefix(ENCRYPTED)).map_or(path, Path::new)
}

/// The name of the network volume that has them, if one does.
pub fn network_name(path: &Path) -> Option<&str> {
    Some(stored_in(path)).filter(|path| is_indirect(path))?.to_str()?.split_once(':').map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::links;

    #[test]
    fn an_encrypted_disk_is_no_file_but_shares_the_identity_of_its_own() {
        let file = tempfile::Builder::new().prefix("a:b").tempfile().unwrap();
        let [disk, volume] = [encrypted(file.path()), of_network("iscsi", "iqn.2026-01.com.example:db/1")];
        assert!(is_indirect(&disk) && is_encrypted(&disk) && !disk.exists() && !is_indirect(file.path()));
        assert_eq!(links::identity(&disk), links::identity(file.path()));
        assert_eq!(links::written(&disk).unwrap(), [disk.clone(), file.path().to_owned()]);
        assert_eq!([&disk, &volume].map(|path| network_name(path)), [None, Some("iqn.2026-01.com.example:db/1")]);
        assert!(links::identity(&volume).is_some_and(|own| Some(own) == links::identity(&encrypted(&volume))));
        assert_ne!(links::identity(&volume), links::identity(&of_network("rbd", "vms/db")));
    }
}
