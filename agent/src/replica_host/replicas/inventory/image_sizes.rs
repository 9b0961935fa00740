//! Measures an image together with its backing files. All functions perform blocking I/O.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use landfall_replica::image::qcow2::compressed::{uncompressed_file_bytes, uncompressed_layer_bytes};
use landfall_replica::image::qcow2::{self, Layer};
use landfall_vm::service::{Image, ImageFormat};

use crate::replica_host::replicas::stored::STAT_BLOCK;

/// Returns the disk space that `image` uses, or `None` if that is unknown, as for a volume. Reads only file headers.
pub(super) fn allocated_bytes(image: &Image) -> Option<u64> {
    let (layers, base) = backing_chain(image)?;
    sum(layers.iter().map(|layer| &layer.path).chain(&base).map(|file| file_bytes(file)))
}

/// Estimates the uncompressed data in `image`, which is what its replica stores. Returns `None` if that is unknown.
///
/// This reads megabytes of tables and, on ZFS, searches each file for holes, so it is too costly for a status query.
pub(crate) fn estimate_data_bytes(image: &Image) -> Option<u64> {
    let (layers, base) = backing_chain(image)?;
    let data_bytes = |file: &Path| file_bytes(file).map(|stored| uncompressed_file_bytes(file).unwrap_or(stored));
    // Guests do not write compressed clusters, so scan only the bottom layer for them.
    let bottom = layers.last().map(|layer| data_bytes(&layer.path).max(uncompressed_layer_bytes(layer)));
    let others = layers.iter().rev().skip(1).map(|layer| &layer.path).chain(&base);
    sum(others.map(|file| data_bytes(file)).chain(bottom))
}

/// Returns the qcow2 layers of `image`, topmost first, and the raw file at the bottom if there is one.
fn backing_chain(image: &Image) -> Option<(Vec<Layer>, Option<PathBuf>)> {
    match image.format {
        ImageFormat::Qcow2 => qcow2::chain(&image.path).ok(),
        _ => Some((Vec::new(), Some(image.path.clone()))),
    }
}

fn file_bytes(file: &Path) -> Option<u64> {
    let metadata = fs::metadata(file).ok().filter(fs::Metadata::is_file)?;
    Some(metadata.blocks().saturating_mul(STAT_BLOCK))
}

fn sum(mut sizes: impl Iterator<Item = Option<u64>>) -> Option<u64> {
    sizes.try_fold(0_u64, |sum, bytes| Some(sum.saturating_add(bytes?)))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use landfall_kit::content::with_qemu_img;

    use super::*;

    #[test]
    fn sparse_image_is_measured_by_its_allocated_size() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("thin.raw");
        fs::write(&path, vec![7; 1 << 20]).unwrap();
        fs::File::options().write(true).open(&path).unwrap().set_len(1 << 40).unwrap();
        let image = Image { target: "vda".parse().unwrap(), path, format: ImageFormat::Raw, bytes: 1 << 40 };
        for measure in [allocated_bytes, estimate_data_bytes] {
            let found = measure(&image).unwrap();
            assert!((1 << 20..2 << 20).contains(&found), "{found}");
            assert_eq!(measure(&Image { path: folder.path().join("none"), ..image.clone() }), None);
        }
    }

    #[test]
    fn compressed_qcow2_has_small_allocated_size_but_full_estimated_data_size() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(folder.path().join("raw"), vec![7; 8 << 20]).unwrap();
        with_qemu_img("compressed images", |qemu_img| {
            let arguments = ["convert", "-c", "-O", "qcow2", "raw", "image"];
            assert!(Command::new(qemu_img).args(arguments).current_dir(&folder).status().unwrap().success());
            let path = folder.path().join("image");
            let image = Image { target: "vda".parse().unwrap(), path, format: ImageFormat::Qcow2, bytes: 8 << 20 };
            assert!(allocated_bytes(&image).unwrap() < 1 << 20);
            assert_eq!(estimate_data_bytes(&image), Some(8 << 20));
        });
    }
}
