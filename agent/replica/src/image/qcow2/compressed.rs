//! Estimates the data in a compressed image. Its replica is not compressed, so it takes more space than the file does.

use std::fs::File;
use std::path::Path;

use super::clusters::COMPRESSED_FLAG;
use super::{Layer, OFFSET_MASK};
use crate::image::file_system::holes::next_data;
use crate::image::file_system::is_on_zfs;
use crate::image::qcow2;

/// Each L2 table costs a seek, so larger images are sampled. With default clusters, this many cover 16 GiB.
const MAX_SAMPLED_TABLES: usize = 32;
/// Past this many extents, the rest of a file counts as data.
const EXTENTS_MAX: usize = 10_000;

/// Estimates the guest data in a qcow2 `layer`. Returns `None` if no compressed cluster is found. Performs blocking
/// I/O.
pub fn uncompressed_layer_bytes(layer: &Layer) -> Option<u64> {
    let file = File::open(&layer.path).ok()?;
    let mut tables = qcow2::read_l1_table(&file, layer).ok()?;
    tables.retain(|offset| *offset != 0);
    let sample = tables.iter().step_by(tables.len().div_ceil(MAX_SAMPLED_TABLES).max(1));
    let sampled = sample.len() as u64;
    let mut clusters = 0;
    let mut is_compressed = false;
    for offset in sample {
        let words = qcow2::read_u64_table(&file, &layer.path, *offset, layer.cluster_bytes).ok()?;
        for entry in words.into_iter().step_by(layer.l2_entry_bytes() as usize / 8) {
            is_compressed |= entry & COMPRESSED_FLAG != 0;
            clusters += u64::from(entry & (COMPRESSED_FLAG | OFFSET_MASK) != 0);
        }
    }
    is_compressed.then(|| (clusters * layer.cluster_bytes / sampled).saturating_mul(tables.len() as u64))
}

/// Counts the bytes outside the holes of a file on ZFS, whose `st_blocks` is the compressed size. Returns `None` on
/// other file systems. Performs blocking I/O.
pub fn uncompressed_file_bytes(path: &Path) -> Option<u64> {
    is_on_zfs(path).then(|| count_data(&File::open(path).ok()?))?
}

fn count_data(file: &File) -> Option<u64> {
    let mut offset = 0;
    let mut bytes = 0;
    for _ in 0..EXTENTS_MAX {
        let Some(extent) = next_data(file, offset).ok()? else { return Some(bytes) };
        bytes += extent.end - extent.start;
        offset = extent.end;
    }
    Some(bytes + file.metadata().ok()?.len().saturating_sub(offset))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::process::Command;

    use landfall_kit::content::with_qemu_img;

    use super::*;

    #[test]
    fn image_data_size_counts_compressed_clusters_at_full_size_and_excludes_holes() {
        let folder = tempfile::tempdir().unwrap();
        let raw = File::create_new(folder.path().join("raw")).unwrap();
        for offset in [0, 600 << 20] {
            raw.write_all_at(&vec![7; 2 << 20], offset).unwrap();
        }
        assert_eq!(count_data(&raw), Some(4 << 20));
        with_qemu_img("compressed images", |qemu_img| {
            for (option, expected) in [("-c", Some(4 << 20)), ("-q", None)] {
                let arguments = ["convert", option, "-O", "qcow2", "raw", "image"];
                assert!(Command::new(qemu_img).args(arguments).current_dir(&folder).status().unwrap().success());
                assert_eq!(uncompressed_layer_bytes(&qcow2::inspect(&folder.path().join("image")).unwrap()), expected);
            }
        });
    }
}
