//! Which files an image needs beside itself, and which images need it.
//!
//! Unlike [`qcow2`] this takes every image as it is, and follows every name: a file too many only keeps
//! something from being overwritten. Everything here blocks.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use serde_json::Value;

use super::durable::{fault, folder_of};
use super::hung_mounts::check_responds;
use super::indirect::{is_indirect, network_name, stored_in};
use super::qcow2::{self, CHAIN_MAX, MAGIC, be32, be64};
use super::qemu::is_device;
use super::{Image, ImageFormat};

/// The header extension that names the file with an image's data.
const DATA_FILE: u64 = 0x4441_5441;
/// What is read of a header with its extensions and its backing name: QEMU writes some hundred bytes and two paths.
const HEADER_MAX: usize = 8 << 10;

/// What tells a file from all others, by whatever name it is reached; `None` if it is not there.
pub fn identity(path: &Path) -> Option<(u64, u64)> {
    let path = stored_in(path);
    if is_indirect(path) {
        let hash = blake3::hash(path.as_os_str().as_bytes());
        return hash.as_bytes().first_chunk().map(|first| (u64::MAX - 1, u64::from_le_bytes(*first)));
    }
    fs::metadata(path).ok().as_ref().map(identity_of)
}

/// The same for a file that was `found`.
pub(super) fn identity_of(found: &fs::Metadata) -> (u64, u64) {
    if found.file_type().is_block_device() { (u64::MAX, found.rdev()) } else { (found.dev(), found.ino()) }
}

/// The header of a qcow2 image; `None` for anything else, and for what is not there.
fn header(path: &Path) -> Result<Option<Vec<u8>>, Refusal> {
    check_responds(path)?;
    let read = || -> io::Result<Option<Vec<u8>>> {
        let kind = fs::metadata(path)?.file_type();
        if !kind.is_file() && !kind.is_block_device() {
            return Ok(None);
        }
        let mut bytes = vec![0; HEADER_MAX];
        File::open(path)?.read_at(&mut bytes, 0)?;
        Ok(bytes.starts_with(&MAGIC).then_some(bytes))
    };
    match read() {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        read => read.map_err(|error| fault("read", path, &error)),
    }
}

/// The file that `name` in the image at `path` stands for.
fn resolve(path: &Path, name: &[u8]) -> PathBuf {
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
            DATA_FILE => return Some(resolve(path, header.get(at + 8..)?.get(..length)?)),
            _ => at += 8 + length.next_multiple_of(8),
        }
    }
}

fn base(path: &Path, header: &[u8]) -> Option<PathBuf> {
    let at = usize::try_from(be64(header, 8)).ok().filter(|at| *at > 0)?;
    Some(resolve(path, header.get(at..)?.get(..be32(header, 16) as usize)?))
}

/// The files that change if the image at `path` is written: itself, and the file or volume that has its data.
pub fn written(path: &Path) -> Result<Vec<PathBuf>, Refusal> {
    if is_indirect(path) {
        let below = if network_name(path).is_some() { Vec::new() } else { written(stored_in(path))? };
        return Ok([vec![path.to_owned()], below].concat());
    }
    let data = header(path)?.and_then(|header| data_file(path, &header));
    Ok([path.to_owned()].into_iter().chain(data).collect())
}

/// `images`, each followed by its data file as a raw image if it has one: a VM can have that as its disk too.
pub fn with_data_files(images: &[Image]) -> Result<Vec<Image>, Refusal> {
    let mut all = Vec::new();
    for image in images {
        all.push(image.clone());
        // The first bytes of a raw disk are its guest's.
        if image.format == ImageFormat::Qcow2 {
            let data = written(stored_in(&image.path))?.split_off(1);
            all.extend(data.into_iter().map(|path| Image { path, format: ImageFormat::Raw, ..image.clone() }));
        }
    }
    Ok(all)
}

/// Whether the image at `path` has its data on a volume, which other hosts may reach and no lock guards.
pub fn is_on_volume(path: &Path) -> bool {
    network_name(path).is_some() || written(path).is_ok_and(|files| files.iter().any(|file| is_device(file)))
}

/// The files that lie below the image at `path`.
pub fn bases(path: &Path) -> Result<Vec<PathBuf>, Refusal> {
    let mut found = Vec::new();
    let mut above = stored_in(path).to_owned();
    for _ in 0..CHAIN_MAX {
        let Some(below) = header(&above)?.and_then(|header| base(&above, &header)) else { break };
        found.extend(written(&below)?);
        above = below;
    }
    Ok(found)
}

/// The other files in the folder of `path`, and what each needs. Every device of the host counts as no folder.
pub fn beside(path: &Path) -> Result<Vec<(PathBuf, Vec<PathBuf>)>, Refusal> {
    let real = fs::canonicalize(path).map_err(|error| fault("find", path, &error))?;
    let mut folders = vec![folder_of(path), folder_of(&real)];
    folders.dedup();
    folders
        .retain(|folder| !["/dev", "/dev/mapper"].map(Path::new).contains(folder) && !folder.starts_with("/dev/disk"));
    let mut found = Vec::new();
    for folder in folders {
        for entry in fs::read_dir(folder).map_err(|error| fault("list", folder, &error))? {
            let other = entry.map_err(|error| fault("list", folder, &error))?.path();
            // It may be a symbolic link to a mount that hangs.
            if check_responds(&other).is_ok() && identity(&other) != identity(path) {
                let needed = bases(&other).and_then(|bases| Ok([written(&other)?.split_off(1), bases].concat()));
                // A volume that is not active here cannot be opened, and neither can an image that is being replaced for its damage.
                let is_damaged = needed.as_ref().is_err_and(|why| why.code == crate::codes::IO_ERROR);
                let needed = if other.is_file() && !is_damaged { needed? } else { needed.unwrap_or_default() };
                found.push((other, needed));
            }
        }
    }
    Ok(found)
}

/// Each loop device, and the file that it shows.
pub fn loop_devices() -> Vec<(PathBuf, PathBuf)> {
    let shown = |device: fs::DirEntry| {
        let file = fs::read_to_string(device.path().join("loop/backing_file")).ok()?;
        Some((Path::new("/dev").join(device.file_name()), file.trim_end_matches('\n').into()))
    };
    fs::read_dir("/sys/block").into_iter().flatten().flatten().filter_map(shown).collect()
}

/// Whether the image at `path` has, or may have, internal snapshots.
pub fn has_snapshots(path: &Path) -> bool {
    header(path).map_or(true, |header| header.is_some_and(|header| be32(&header, 60) > 0))
}

/// Whether the file at `path` is a qcow2 image into which nothing was ever written.
pub fn is_empty(path: &Path) -> bool {
    let tables =
        File::open(path).ok().and_then(|file| qcow2::first_table(&file, &qcow2::header(&file, path).ok()?).ok());
    tables.is_some_and(|tables| tables.iter().all(|table| *table == 0)) && !has_snapshots(path)
}

/// Whether the image at `path` has a base or a snapshot. What that holds is not overwritten, but written once more.
pub fn keeps_old_data(path: &Path) -> Result<bool, Refusal> {
    Ok(has_snapshots(path) || !bases(path)?.is_empty())
}
