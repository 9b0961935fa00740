//! Finds the raw disks of a running VM that the agent can read directly, without a backup job.

use std::fs;
use std::path::PathBuf;

use landfall_proto::id::VmId;
use landfall_replica::image::DirectFile;
use landfall_replica::image::indirect::{is_encrypted, is_indirect};

use crate::libvirt::disks::open_files::open_descriptors;
use crate::service::{Image, ImageFormat};

/// Returns a `DirectFile` for each of `images` that can be read directly. QEMU must have the same file open, because
/// after a rename the path in the domain XML can name another file. Performs blocking I/O.
pub(in crate::libvirt) fn readable_files(vm: VmId, images: &[Image]) -> Vec<Option<DirectFile>> {
    let descriptors = open_descriptors(vm);
    let file = |image: &Image| {
        let is_plain = image.format == ImageFormat::Raw && !is_indirect(&image.path) && !is_encrypted(&image.path);
        let path = fs::canonicalize(&image.path).ok().filter(|_| is_plain)?;
        let file = DirectFile::at(path.clone(), image.bytes)?;
        let is_same_file =
            |descriptor: &PathBuf| fs::read_link(descriptor).is_ok_and(|to| to == path) && file.is(descriptor);
        descriptors.iter().any(is_same_file).then_some(file)
    };
    images.iter().map(file).collect()
}
