//! The synthetic `boot` disk, which replicates the kernel and initrd of a VM that uses direct kernel boot.
//!
//! These files do not fit into the `machine` disk, whose size version 0.1.0 limits. The disk is a sparse tar archive of
//! fixed size, because resizing a disk resyncs all disks of its VM.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_replica::image::FileStamp;
use landfall_replica::image::durable::{fault, remove, rename, sync, temporary};
use tar::Archive;

use super::archive::{ArchiveWriter, DiskReader, damaged_error, entry_name};

/// The target name of the `boot` disk.
pub const TARGET: &str = crate::launching::BOOT_DISK;
/// The size of the `boot` disk. A distribution's initrd takes 30 to 150 MiB.
pub const BYTES: u64 = 256 << 20;
/// The file names allowed in the archive.
pub(super) const FILE_NAMES: [&str; 3] = ["kernel", "initrd", "shim"];
/// An upper bound on the size of the tar headers and padding.
const TAR_OVERHEAD: u64 = 8192;

/// Rebuilds the disk if `files` have changed. Deletes it if there are no files, one is missing, or they are too large.
/// Returns true if the disk exists afterwards. Performs blocking I/O.
pub(in crate::libvirt) fn update(path: &Path, files: &BTreeMap<String, PathBuf>) -> Result<bool, Refusal> {
    let stamps_file = path.with_extension("stamps");
    let stamps: Option<Vec<_>> = files.iter().map(|(name, file)| Some((name, FileStamp::of(file).ok()??))).collect();
    let fits =
        |stamps: &Vec<(_, FileStamp)>| stamps.iter().map(|(_, stamp)| stamp.size).sum::<u64>() < BYTES - TAR_OVERHEAD;
    let Some(stamps) = stamps.filter(|stamps| !stamps.is_empty() && fits(stamps)) else {
        return remove(&stamps_file).and_then(|()| remove(path)).map(|()| false);
    };
    let text = format!("{stamps:?}");
    if path.exists() && fs::read_to_string(&stamps_file).is_ok_and(|saved| saved == text) {
        return Ok(true);
    }
    remove(&stamps_file)?;
    let mut writer = ArchiveWriter::create(path)?;
    for (name, FileStamp { size, .. }) in stamps {
        let file = File::open(&files[name]).map_err(|error| fault("read", &files[name], &error))?;
        // Pad a file that shrinks during the copy. Its new stamp causes a rebuild next time.
        writer.add(name, size, file.chain(io::repeat(0)).take(size))?;
    }
    // Sync the disk, because it is not rebuilt after a power cut.
    writer.finish(BYTES, true)?;
    fs::write(&stamps_file, text).map_err(|error| fault("write", &stamps_file, &error))?;
    Ok(true)
}

/// Extracts each file in `image` to `destination(name)`, and returns the names. Performs blocking I/O.
pub(super) fn unpack(image: &Path, destination: impl Fn(&str) -> PathBuf) -> Result<Vec<String>, Refusal> {
    let unpack_error = |error: io::Error| damaged_error(image, &format!("cannot be unpacked: {error}"));
    let (mut archive, mut names) = (Archive::new(DiskReader::open(image, BYTES)?), Vec::new());
    for entry in archive.entries().map_err(unpack_error)? {
        let mut entry = entry.map_err(unpack_error)?;
        let name = entry_name(image, &entry)?;
        if !FILE_NAMES.contains(&name.as_str()) || names.contains(&name) {
            continue;
        }
        let (path, temp_path) = (destination(&name), temporary(&destination(&name)));
        let mut file = File::create(&temp_path).map_err(|error| fault("create", &temp_path, &error))?;
        if io::copy(&mut entry, &mut file).map_err(|error| fault("write", &temp_path, &error))? != entry.size() {
            return Err(damaged_error(image, &format!("is truncated in the middle of {name}")));
        }
        sync(&file, &temp_path)?;
        rename(&temp_path, &path)?;
        names.push(name);
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn disk_holding_kernel_and_initrd_is_rebuilt_only_when_those_files_change() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        let (disk, files) =
            (at("boot.img"), BTreeMap::from(["kernel", "initrd"].map(|name| (name.to_owned(), at(name)))));
        fs::write(at("kernel"), [1; 5000]).unwrap();
        assert!(!update(&disk, &files).unwrap(), "half of them would not boot");
        fs::write(at("initrd"), [2; 70_000]).unwrap();
        assert!(update(&disk, &files).unwrap());
        let first = fs::metadata(&disk).unwrap();
        assert!(update(&disk, &files).unwrap());
        assert_eq!((fs::metadata(&disk).unwrap().ino(), first.len()), (first.ino(), BYTES));
        fs::write(at("kernel"), [3; 5001]).unwrap();
        update(&disk, &files).unwrap();
        assert_eq!(unpack(&disk, |name| at(&format!("copy-{name}"))).unwrap(), ["initrd", "kernel"]);
        assert!(
            fs::read(at("copy-kernel")).unwrap() == [3; 5001] && fs::read(at("copy-initrd")).unwrap() == [2; 70_000]
        );
        File::options().write(true).open(at("initrd")).unwrap().set_len(BYTES).unwrap();
        assert!(!update(&disk, &files).unwrap() && !disk.exists());
    }
}
