//! Detects directories whose file system is not mounted. All functions that take a path perform blocking I/O.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Returns the mount points that the kernel lists. Only this list reveals a bind mount within one file system.
fn mounted() -> Vec<PathBuf> {
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    String::from_utf8_lossy(&table).lines().filter_map(|line| line.split(' ').nth(4)).map(unescape).collect()
}

fn unescape(point: &str) -> PathBuf {
    point.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
}

fn is_mount_point(folder: &Path, mounted: &[PathBuf]) -> bool {
    if mounted.iter().any(|point| point == folder) {
        return true;
    }
    let device = |path: &Path| std::fs::metadata(path).ok().map(|metadata| metadata.dev());
    device(folder).is_some_and(|own_device| folder.parent().is_none_or(|parent| device(parent) != Some(own_device)))
}

/// Returns the mount point of the file system that currently contains `path`.
pub fn mount_point_of(path: &Path) -> Option<PathBuf> {
    let mounted = mounted();
    path.canonicalize().ok()?.ancestors().skip(1).find(|folder| is_mount_point(folder, &mounted)).map(Path::to_owned)
}

/// Parses the mount points from the `text` of an fstab file.
pub fn in_fstab(text: &str) -> Vec<PathBuf> {
    let lines = text.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = lines.filter_map(|line| line.split_whitespace().nth(1)).filter(|point| point.starts_with('/'));
    points.map(unescape).collect()
}

/// Minimum size of an image. Smaller files are markers, such as `NOT_MOUNTED`.
const MIN_IMAGE_BYTES: u64 = 64 << 10;

/// Returns true if `folder` contains no image and is at or below one of `mount_points` that is not mounted. A file
/// created in such a folder would be hidden by the next mount.
pub fn awaits_mount(folder: &Path, mount_points: &[PathBuf]) -> bool {
    let Ok(folder) = folder.canonicalize() else { return false };
    let is_image =
        |entry: std::fs::DirEntry| entry.metadata().is_ok_and(|file| file.is_file() && file.len() >= MIN_IMAGE_BYTES);
    let is_empty = std::fs::read_dir(&folder).is_ok_and(|entries| !entries.flatten().any(is_image));
    let mounted = mounted();
    is_empty && mount_points.iter().any(|point| folder.starts_with(point) && !is_mount_point(point, &mounted))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_folder_below_unmounted_fstab_entry_counts_as_awaiting_mount() {
        let root = tempfile::tempdir().unwrap();
        let point = root.path().canonicalize().unwrap().join("my images");
        let below = point.join("vms");
        std::fs::create_dir_all(&below).unwrap();
        let line = format!("nas:/vms\t{} nfs noauto 0 0", point.display().to_string().replace(' ', "\\040"));
        let known =
            in_fstab(&format!("# /dev/sdb /old ext4\r\n/dev/sda2 none swap sw\r\n/dev/sda1 / ext4\r\n{line}\r\n"));
        assert_eq!(known, [PathBuf::from("/"), point]);
        assert!(awaits_mount(&below, &known));
        assert!(!awaits_mount(&below, &known[..1]), "the root is mounted");
        std::fs::write(below.join("NOT_MOUNTED"), "").unwrap();
        assert!(awaits_mount(&below, &known));
        std::fs::write(below.join("db.qcow2"), [0; 1 << 17]).unwrap();
        assert!(!awaits_mount(&below, &known), "the unmounted directory is in use");
        assert_eq!(mount_point_of("/proc/self/status".as_ref()), Some("/proc".into()));
    }
}
