//! Detects whether an image is on shared storage. Otherwise, one path can name different files on different hosts.

use std::path::Path;

use landfall_replica::image::indirect::{network_name, stored_in};
use rustix::fs::statfs;

/// The statfs(2) magic numbers of NFS, SMB 1, SMB 2, CephFS, GFS2 and OCFS2. FUSE is omitted: it may be local.
const SHARED_FILE_SYSTEMS: [u32; 6] = [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0116_1970, 0x7461_636f];

/// Returns true if `image` is a network disk, or a file on a network or cluster file system. Returns false for block
/// devices, whose sharing cannot be detected. Performs blocking I/O.
pub(in crate::libvirt) fn is_shared(image: &Path) -> bool {
    let file = stored_in(image);
    let is_on_shared_file_system =
        || statfs(file).is_ok_and(|stats| SHARED_FILE_SYSTEMS.contains(&(stats.f_type as u32)));
    network_name(image).is_some() || (file.is_file() && is_on_shared_file_system())
}
