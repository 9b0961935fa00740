//! Detects whether an image is on shared storage. Otherwise, one path can name different files on different hosts.

use std::path::{Path, PathBuf};

use landfall_replica::image::indirect::{network_name, stored_in};
use landfall_replica::image::links;
use rustix::fs::statfs;

use super::image::DiskImage;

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

/// Returns each qcow2 layer of `disk` that has an external data file, with that file. Performs blocking I/O.
pub(in crate::libvirt) fn data_files(disk: &DiskImage) -> Vec<(&Path, PathBuf)> {
    // Only qcow2 layers have a size. Never parse a raw layer, whose first bytes the guest controls.
    let qcow2 = disk.layers.iter().filter(|layer| layer.bytes > 0).map(|layer| layer.path.as_path());
    qcow2.filter_map(|qcow2_file| Some((qcow2_file, links::written(qcow2_file).ok()?.into_iter().nth(1)?))).collect()
}

/// Returns true if a *front*, which is a qcow2 file with an external data file, is on local storage; see
/// [`Instant::has_local_front`](crate::instant::Instant::has_local_front). Performs blocking I/O.
pub(in crate::libvirt) fn has_local_front(disks: &[DiskImage]) -> bool {
    disks.iter().filter(|disk| !disk.read_only).flat_map(data_files).any(|(qcow2_file, _)| !is_shared(qcow2_file))
}
