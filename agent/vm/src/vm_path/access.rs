//! Determines whether a local user can enter a directory, from its mode and its POSIX access control list (ACL).
//! Performs blocking I/O.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The extended attribute that stores a file's ACL.
pub(super) const ACL_ATTRIBUTE: &str = "system.posix_acl_access";
/// The size of the buffer for an ACL, enough for 511 entries.
pub(super) const MAX_ACL_BYTES: usize = 4096;

// The format of `linux/posix_acl_xattr.h`: a version, then entries of a tag, permissions and an ID, all little-endian.
const ACL_VERSION: u32 = 2;
const OWNER: u16 = 0x01;
const NAMED_USER: u16 = 0x02;
const OWNING_GROUP: u16 = 0x04;
const NAMED_GROUP: u16 = 0x08;
const MASK: u16 = 0x10;
const OTHERS: u16 = 0x20;
const NO_ID: u32 = u32::MAX;
const SEARCH: u16 = 1;

/// Encodes an ACL that lets `users` enter, keeps the owner's permissions in `mode` and the group's permission to enter,
/// and denies everyone else.
pub(super) fn encode_acl(mode: u32, users: &BTreeSet<u32>) -> Vec<u8> {
    let mut entries = vec![(OWNER, ((mode >> 6) & 0o7) as u16, NO_ID)];
    entries.extend(users.iter().map(|user| (NAMED_USER, SEARCH, *user)));
    entries.extend([(OWNING_GROUP, (mode >> 3) as u16 & SEARCH, NO_ID), (MASK, SEARCH, NO_ID), (OTHERS, 0, NO_ID)]);
    let mut bytes = ACL_VERSION.to_le_bytes().to_vec();
    for (tag, permissions, id) in entries {
        bytes.extend(tag.to_le_bytes());
        bytes.extend(permissions.to_le_bytes());
        bytes.extend(id.to_le_bytes());
    }
    bytes
}

/// Returns the tag and the ID of each entry in the ACL of `folder`, and whether the entry permits entering.
fn read_acl(folder: &Path) -> Option<Vec<(u16, u32, bool)>> {
    let mut bytes = [0_u8; MAX_ACL_BYTES];
    let length = rustix::fs::getxattr(folder, ACL_ATTRIBUTE, &mut bytes[..]).ok()?;
    let decode = |entry: &[u8]| {
        let id = u32::from_le_bytes([entry[4], entry[5], entry[6], entry[7]]);
        (u16::from_le_bytes([entry[0], entry[1]]), id, u16::from(entry[2]) & SEARCH != 0)
    };
    Some(bytes.get(4..length)?.as_chunks::<8>().0.iter().map(|entry| decode(entry)).collect())
}

/// A local user and its groups.
#[derive(Clone, Debug)]
pub(crate) struct Account {
    uid: u32,
    groups: BTreeSet<u32>,
}

impl Account {
    /// Returns the account of a process that libvirt starts as `uid` and `gid`, to which it adds the user's own groups.
    /// They are read from the files under `root`, because the packaged program is static and cannot use NSS.
    pub(crate) fn read(root: &Path, uid: u32, gid: Option<u32>) -> Self {
        let read = |file: &str| fs::read_to_string(root.join(file)).unwrap_or_default();
        let (passwd, group) = (read("etc/passwd"), read("etc/group"));
        let mut groups: BTreeSet<u32> = gid.into_iter().collect();
        let user = passwd.lines().find_map(|row| match row.split(':').collect::<Vec<_>>()[..] {
            [name, _, id, primary, ..] if id.parse::<u32>() == Ok(uid) => Some((name, primary)),
            _ => None,
        });
        if let Some((name, primary)) = user {
            let supplementary = group.lines().filter_map(|row| match row.split(':').collect::<Vec<_>>()[..] {
                [_, _, id, members] if members.split(',').any(|member| member == name) => Some(id),
                _ => None,
            });
            groups.extend(supplementary.chain([primary]).filter_map(|id| id.parse::<u32>().ok()));
        }
        Self { uid, groups }
    }

    /// Returns the topmost directory in `path`, including `path` itself, that the user cannot enter.
    pub(crate) fn inaccessible_dir(&self, path: &Path) -> Option<PathBuf> {
        path.ancestors().filter(|folder| self.is_denied(folder)).last().map(Path::to_owned)
    }

    /// Applies the access check of acl(5).
    fn is_denied(&self, folder: &Path) -> bool {
        let Some(metadata) = fs::metadata(folder).ok().filter(|_| self.uid != 0) else { return false };
        let mode = metadata.mode();
        if metadata.uid() == self.uid {
            return mode & 0o100 == 0;
        }
        let acl = read_acl(folder).unwrap_or_else(|| vec![(OWNING_GROUP, NO_ID, true)]);
        let as_user = acl.iter().find(|(tag, id, _)| *tag == NAMED_USER && *id == self.uid).map(|entry| entry.2);
        let as_member = acl.iter().filter_map(|&(tag, id, may_enter)| match tag {
            OWNING_GROUP => self.groups.contains(&metadata.gid()).then_some(may_enter),
            NAMED_GROUP => self.groups.contains(&id).then_some(may_enter),
            _ => None,
        });
        match as_user.or(as_member.max()) {
            // With an ACL, the mode's group bits are its mask.
            Some(may_enter) => !may_enter || mode & 0o010 == 0,
            None => mode & 0o001 == 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn directory_inaccessible_to_qemu_is_found_considering_group_membership() {
        let root = tempfile::tempdir().unwrap();
        let (storage, images) = (root.path().join("a"), root.path().join("a/b"));
        fs::create_dir_all(&images).unwrap();
        for (folder, mode) in [(root.path(), 0o755), (storage.as_path(), 0o710), (images.as_path(), 0o710)] {
            fs::set_permissions(folder, fs::Permissions::from_mode(mode)).unwrap();
        }
        let gid = fs::metadata(&storage).unwrap().gid();
        let closed = |uid: u32, gid: Option<u32>| Account::read(root.path(), uid, gid).inaccessible_dir(&images);
        assert_eq!(closed(64_055, Some(64_055)), Some(storage.clone()));
        assert_eq!(closed(64_055, Some(gid)), None);
        assert_eq!(closed(0, None), None);

        fs::create_dir(root.path().join("etc")).unwrap();
        fs::write(root.path().join("etc/passwd"), "qemu:x:64055:64055::/:\nann:x:64056:64056::/:\n").unwrap();
        fs::write(root.path().join("etc/group"), format!("kvm:x:{gid}:anna,qemu\n")).unwrap();
        assert_eq!(closed(64_055, None), None);
        assert_eq!(closed(64_056, None), Some(storage));
    }
}
