//! *Indirect* disks, which only the VM service can open because they need a secret or a QEMU block driver.
//!
//! They have pseudo-paths such as `rbd:vms/db` or `luks:/srv/db.img`. Code that is unaware of them, including older
//! versions, therefore sees a missing image and never mistakes an encrypted file for the disk's content.

use std::path::{Path, PathBuf};

const LUKS_PREFIX: &str = "luks:";

/// Returns the pseudo-path of the network volume `name`, which QEMU accesses over `protocol`.
pub fn of_network(protocol: &str, name: &str) -> PathBuf {
    format!("{protocol}:{name}").into()
}

/// Returns the pseudo-path of the LUKS-encrypted disk stored at `below`.
pub fn encrypted(below: &Path) -> PathBuf {
    format!("{LUKS_PREFIX}{}", below.display()).into()
}

/// Returns true if `path` is the pseudo-path of a network or encrypted disk.
pub fn is_indirect(path: &Path) -> bool {
    path.is_relative() && path.as_os_str().as_encoded_bytes().contains(&b':')
}

/// Returns true if QEMU encrypts the disk at `path`.
pub fn is_encrypted(path: &Path) -> bool {
    stored_in(path) != path
}

/// Returns the file, device or network volume that stores the disk at `path`.
pub fn stored_in(path: &Path) -> &Path {
    path.to_str().and_then(|path| path.strip_prefix(LUKS_PREFIX)).map_or(path, Path::new)
}

/// Returns the name of the network volume that stores the disk at `path`, if any.
pub fn network_name(path: &Path) -> Option<&str> {
    Some(stored_in(path)).filter(|path| is_indirect(path))?.to_str()?.split_once(':').map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::links;

    #[test]
    fn encrypted_disk_is_recognized_as_the_same_file_as_its_underlying_image() {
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
