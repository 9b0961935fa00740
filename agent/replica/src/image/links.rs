//! Finds the files that an image depends on (backing and data files), and the images that depend on it.
//!
//! Unlike [`qcow2`], this module validates nothing and follows every reference: a false positive only prevents a file
//! from being overwritten. All functions perform blocking I/O.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use serde_json::Value;

use super::durable::{fault, folder_of};
use super::file_system::hung_mounts::{check_data_responds, check_responds, inspect_concurrently};
use super::indirect::{is_indirect, network_name, stored_in};
use super::qcow2::{self, CHAIN_MAX, MAGIC, be32, be64};
use super::qemu::is_device;
use super::{Image, ImageFormat};

/// Type of the header extension that names an image's external data file.
const DATA_FILE_EXTENSION: u64 = 0x4441_5441;
/// Bytes to read for a header, its extensions and the backing file name. QEMU writes a few hundred bytes and two paths.
const MAX_HEADER_BYTES: usize = 8 << 10;

/// Returns a unique ID of the file that is the same for every path to it, or `None` if the file does not exist.
pub fn identity(path: &Path) -> Option<(u64, u64)> {
    let path = stored_in(path);
    if is_indirect(path) {
        let hash = blake3::hash(path.as_os_str().as_bytes());
        return hash.as_bytes().first_chunk().map(|first| (u64::MAX - 1, u64::from_le_bytes(*first)));
    }
    fs::metadata(path).ok().as_ref().map(metadata_identity)
}

/// Returns a file's unique ID: the device and inode numbers, or the device number of a block device.
pub(super) fn metadata_identity(metadata: &fs::Metadata) -> (u64, u64) {
    if metadata.file_type().is_block_device() { (u64::MAX, metadata.rdev()) } else { (metadata.dev(), metadata.ino()) }
}

/// Reads the header of a qcow2 image. Returns `None` if the file is missing or is not qcow2.
fn read_header(path: &Path) -> Result<Option<Vec<u8>>, Refusal> {
    check_data_responds(path)?;
    let read = || -> io::Result<Option<Vec<u8>>> {
        let kind = fs::metadata(path)?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Ok(None);
        }
        let mut bytes = vec![0; MAX_HEADER_BYTES];
        File::open(path)?.read_at(&mut bytes, 0)?;
        Ok(bytes.starts_with(&MAGIC).then_some(bytes))
    };
    match read() {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        read => read.map_err(|error| fault("read", path, &error)),
    }
}

/// Resolves a file `name` stored in the image at `path`, including the `json:` and `file:` forms.
fn resolve_name(path: &Path, name: &[u8]) -> PathBuf {
    let options: Value =
        name.strip_prefix(b"json:").and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default();
    let mut nested = std::iter::successors(Some(&options), |options| options.get("file"));
    let named = nested.find_map(|options| options.get("filename").or(options.get("file.filename"))?.as_str());
    let name = named.map_or(name.strip_prefix(b"file:").unwrap_or(name), str::as_bytes);
    folder_of(path).join(OsStr::from_bytes(name))
}

fn data_file(path: &Path, header: &[u8]) -> Option<PathBuf> {
    let mut at = (be32(header, 4) >= 3).then(|| be32(header, 100) as usize)?;
    loop {
        let length = be32(header, at + 4) as usize;
        match be32(header, at) {
            0 => return None,
            DATA_FILE_EXTENSION => return Some(resolve_name(path, header.get(at + 8..)?.get(..length)?)),
            _ => at += 8 + length.next_multiple_of(8),
        }
    }
}

fn backing_file(path: &Path, header: &[u8]) -> Option<PathBuf> {
    let at = usize::try_from(be64(header, 8)).ok().filter(|at| *at > 0)?;
    Some(resolve_name(path, header.get(at..)?.get(..be32(header, 16) as usize)?))
}

/// Returns the files that a write to the image at `path` modifies: the image, and the file or volume with its data.
pub fn written(path: &Path) -> Result<Vec<PathBuf>, Refusal> {
    if is_indirect(path) {
        let below = if network_name(path).is_some() { Vec::new() } else { written(stored_in(path))? };
        return Ok([vec![path.to_owned()], below].concat());
    }
    let data = read_header(path)?.and_then(|header| data_file(path, &header));
    Ok([path.to_owned()].into_iter().chain(data).collect())
}

/// Returns `images`, each followed by its external data file, if any, which a VM could also attach as a raw disk.
pub fn with_data_files(images: &[Image]) -> Result<Vec<Image>, Refusal> {
    let mut all = Vec::new();
    for image in images {
        all.push(image.clone());
        // Never parse a raw disk's header, because the guest controls those bytes.
        if image.format == ImageFormat::Qcow2 {
            let data = written(stored_in(&image.path))?.split_off(1);
            all.extend(data.into_iter().map(|path| Image { path, format: ImageFormat::Raw, ..image.clone() }));
        }
    }
    Ok(all)
}

/// Returns true if the image's data is on a volume, which other hosts may access and no lock protects.
pub fn is_on_volume(path: &Path) -> bool {
    let is_hung_volume = || check_responds(path).is_ok() && check_data_responds(path).is_err();
    network_name(path).is_some()
        || is_hung_volume()
        || written(path).is_ok_and(|files| files.iter().any(|file| is_device(file)))
}

/// Returns the backing files of the image at `path`, including their data files.
pub fn bases(path: &Path) -> Result<Vec<PathBuf>, Refusal> {
    let mut files = Vec::new();
    let mut overlay = stored_in(path).to_owned();
    for _ in 0..CHAIN_MAX {
        let Some(backing) = read_header(&overlay)?.and_then(|header| backing_file(&overlay, &header)) else { break };
        files.extend(written(&backing)?);
        overlay = backing;
    }
    Ok(files)
}

/// Lists the other files in the directory of `path`, each with the files that it depends on. Skips directories that
/// list all of the host's devices, such as `/dev`.
pub fn beside(path: &Path) -> Result<Vec<(PathBuf, Vec<PathBuf>)>, Refusal> {
    let real = fs::canonicalize(path).map_err(|error| fault("find", path, &error))?;
    let mut folders = vec![folder_of(path), folder_of(&real)];
    folders.dedup();
    folders
        .retain(|folder| !["/dev", "/dev/mapper"].map(Path::new).contains(folder) && !folder.starts_with("/dev/disk"));
    let mut entries = Vec::new();
    for folder in folders {
        for entry in fs::read_dir(folder).map_err(|error| fault("list", folder, &error))? {
            entries.push(entry.map_err(|error| fault("list", folder, &error))?.path());
        }
    }
    let inspect = |other: &PathBuf| {
        // The entry may be a symbolic link to a hung mount.
        let is_sibling = check_responds(other).is_ok() && identity(other) != identity(path);
        is_sibling.then(|| Ok((other.clone(), sibling_dependencies(other)?)))
    };
    inspect_concurrently(&entries, inspect).into_iter().flatten().collect()
}

/// Returns the data file and the backing files of `path`, which may be any kind of file.
fn sibling_dependencies(path: &Path) -> Result<Vec<PathBuf>, Refusal> {
    match bases(path).and_then(|bases| Ok([written(path)?.split_off(1), bases].concat())) {
        // Tolerate damaged images that are being replaced, and volumes that are inactive on this host.
        Err(why) if why.code == crate::codes::IO_ERROR || !path.is_file() => Ok(Vec::new()),
        found => found,
    }
}

/// Lists each loop device with its backing file.
pub fn loop_devices() -> Vec<(PathBuf, PathBuf)> {
    let with_backing_file = |device: fs::DirEntry| {
        let file = fs::read_to_string(device.path().join("loop/backing_file")).ok()?;
        Some((Path::new("/dev").join(device.file_name()), file.trim_end_matches('\n').into()))
    };
    fs::read_dir("/sys/block").into_iter().flatten().flatten().filter_map(with_backing_file).collect()
}

/// Returns true if the image at `path` has internal snapshots, or if its header cannot be read.
pub fn has_snapshots(path: &Path) -> bool {
    read_header(path).map_or(true, |header| header.is_some_and(|header| be32(&header, 60) > 0))
}

/// Returns the cluster size of the qcow2 image at `path`, or `None` if it has no valid one.
pub(super) fn cluster_bytes(path: &Path) -> Option<u64> {
    let cluster_bits = be32(&read_header(path).ok()??, 20);
    (9..=21).contains(&cluster_bits).then(|| 1 << cluster_bits)
}

/// Returns true if the file at `path` is a qcow2 image that has never been written to.
pub fn is_empty(path: &Path) -> bool {
    let tables =
        File::open(path).ok().and_then(|file| qcow2::read_l1_table(&file, &qcow2::header(&file, path).ok()?).ok());
    tables.is_some_and(|tables| tables.iter().all(|table| *table == 0)) && !has_snapshots(path)
}

/// Returns true if the image has a backing file or a snapshot, so that overwriting data allocates new space.
pub fn keeps_old_data(path: &Path) -> Result<bool, Refusal> {
    Ok(has_snapshots(path) || !bases(path)?.is_empty())
}
