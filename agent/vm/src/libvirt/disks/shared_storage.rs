//! Whether an image lies on storage that all hosts see alike. Two hosts may have different files under the same path.

use std::path::{Path, PathBuf};

use landfall_replica::image::indirect::{network_name, stored_in};
use landfall_replica::image::links;
use rustix::fs::statfs;

use super::image::DiskImage;

/// NFS, SMB 1, SMB 2, CephFS, GFS2 and OCFS2, as statfs(2) calls them. FUSE may be anything.
const FILE_SYSTEMS: [u32; 6] = [0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0116_1970, 0x7461_636f];

/// Whether `image` is a network disk, or a file on a network or cluster file system. A block device does not show whether
/// other hosts have the same one, so it does not count. Blocks.
pub(in crate::libvirt) fn has(image: &Path) -> bool {
    let file = stored_in(image);
    let is_on_shared_file_system = || statfs(file).is_ok_and(|found| FILE_SYSTEMS.contains(&(found.f_type as u32)));
    network_name(image).is_some() || (file.is_file() && is_on_shared_file_system())
}

/// The external data files of `disk`, each after its qcow2 front. Blocks.
pub(in crate::libvirt) fn data_files(disk: &DiskImage) -> Vec<(&Path, PathBuf)> {
    // Only a qcow2 layer has a size. The first bytes of a raw one belong to the guest.
    let qcow2 = disk.layers.iter().filter(|layer| layer.bytes > 0).map(|layer| layer.path.as_path());
    qcow2.filter_map(|front| Some((front, links::written(front).ok()?.into_iter().nth(1)?))).collect()
}

/// [`Instant::has_local_front`](crate::instant::Instant::has_local_front) of a VM with these `disks`. Blocks.
pub(in crate::libvirt) fn has_local_front(disks: &[DiskImage]) -> bool {
    disks.iter().filter(|disk| !disk.read_only).flat_map(data_files).any(|(front, _)| !has(front))
}
