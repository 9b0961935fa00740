//! Whether an image lies on storage that all hosts see alike. Two hosts may have different files under the same path.

use std::path::Path;

use landfall_replica::image::indirect::{network_name, stored_in};
use rustix::fs::statfs;

/// NFS, SMB 1, SMB 2, CephFS, GFS2 and OCFS2, as statfs(2) calls them. FUSE may be anything.
const FILE_SYSTEMS: [u32; 6] = [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0116_1970, 0x7461_636f];

/// Whether `image` is a network disk, or a file on a network or cluster file system. A block device does not show whether
/// other hosts have the same one, so it does not count. Blocks.
pub(in crate::libvirt) fn has(image: &Path) -> bool {
    let file = stored_in(image);
    let is_on_shared_file_system = || statfs(file).is_ok_and(|found| FILE_SYSTEMS.contains(&(found.f_type as u32)));
    network_name(image).is_some() || (file.is_file() && is_on_shared_file_system())
}
