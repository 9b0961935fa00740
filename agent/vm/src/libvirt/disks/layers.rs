//! Reads a disk's backing chain, and the Landfall dirty bitmaps stored in each of its files.
//!
//! QEMU saves bitmaps when it stops writing an image. So the list is exact except in the top layer of a running VM,
//! which shows the bitmaps of earlier runs. See QEMU's `docs/interop/qcow2.rst` for the format. Performs blocking I/O.

use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use landfall_replica::image::qcow2::{CHAIN_MAX, MAGIC};

use crate::libvirt::tracking::marks::OURS;

/// The qcow2 header extension types for the backing file format and the bitmap directory.
const BACKING_FORMAT: u64 = 0xe279_2aca;
const BITMAPS: u64 = 0x2385_2875;
/// The bytes read for the header, its extensions and the backing file name. QEMU writes a few hundred plus a path.
const HEADER_MAX: usize = 8 << 10;
/// The bytes read of a bitmap directory, enough for thousands of entries. Later bitmaps count as missing.
const DIRECTORY_MAX: u64 = 256 << 10;
/// The flags of a usable bitmap: `auto` is set and `in_use` is clear, so the image's last writer has saved it.
const RECORDING: u64 = 0b10;

/// One file in a disk's backing chain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Layer {
    /// The path of the file.
    pub path: PathBuf,
    /// A hash that identifies the file, even if its path is reused. All hosts that share the storage agree on it.
    pub id: String,
    /// The virtual disk size, or 0 if the file is not a qcow2 image.
    pub bytes: u64,
    /// Landfall's dirty bitmaps in the file, each with whether it is complete.
    pub bitmaps: Vec<(String, bool)>,
}

impl Layer {
    /// Returns whether the bitmap `name` is complete, or `None` if the layer does not have it.
    pub(in crate::libvirt) fn bitmap(&self, name: &str) -> Option<bool> {
        self.bitmaps.iter().find(|(found, _)| found == name).map(|(_, complete)| *complete)
    }
}

/// Returns the backing chain of `path`, top first. An unreadable file ends the chain and has no bitmaps.
pub fn chain(path: &Path, is_qcow2: bool) -> Vec<Layer> {
    let (mut layers, mut next) = (Vec::new(), Some((path.to_owned(), is_qcow2)));
    while let Some((path, is_qcow2)) = next.take().filter(|_| layers.len() < CHAIN_MAX) {
        let mut layer = Layer { id: identity(&path), path, ..Layer::default() };
        next = is_qcow2.then(|| read(&mut layer)).flatten();
        layers.push(layer);
    }
    layers
}

fn identity(path: &Path) -> String {
    let mut hasher = blake3::Hasher::new();
    match fs::metadata(path) {
        Ok(file) if file.is_file() => {
            // Inode numbers are reused, so include the creation time.
            let born = file.created().ok().and_then(|born| born.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
            hasher.update(&file.ino().to_le_bytes()).update(&born.as_nanos().to_le_bytes());
            hasher.update(fs::canonicalize(path).unwrap_or_default().as_os_str().as_bytes())
        }
        // Device numbers differ between hosts, so use only the path.
        _ => hasher.update(path.as_os_str().as_bytes()),
    };
    hasher.finalize().to_hex()[..16].to_owned()
}

/// Fills in `layer` from its qcow2 header. Returns the backing file, and whether it is declared as qcow2.
fn read(layer: &mut Layer) -> Option<(PathBuf, bool)> {
    let file = File::open(&layer.path).ok()?;
    let header = bytes_at(&file, 0, HEADER_MAX).filter(|header| header.starts_with(&MAGIC))?;
    layer.bytes = number(&header, 24, 8)?;
    let is_v3 = number(&header, 4, 4)? >= 3;
    let start = if is_v3 { number(&header, 100, 4)? as usize } else { 72 };
    // A program without bitmap support clears this autoclear bit when it writes the image.
    if is_v3 && number(&header, 88, 8)? & 1 == 1 {
        layer.bitmaps = extension(&header, start, BITMAPS).and_then(|place| bitmaps(&file, place)).unwrap_or_default();
    }
    let at = number(&header, 8, 8).filter(|at| *at > 0)? as usize;
    let name = header.get(at..)?.get(..number(&header, 16, 4)? as usize)?;
    let below = layer.path.parent()?.join(std::ffi::OsStr::from_bytes(name));
    Some((below, extension(&header, start, BACKING_FORMAT) == Some(b"qcow2")))
}

fn extension(header: &[u8], mut at: usize, wanted: u64) -> Option<&[u8]> {
    loop {
        let (kind, length) = (number(header, at, 4).filter(|kind| *kind != 0)?, number(header, at + 4, 4)? as usize);
        if kind == wanted {
            return header.get(at + 8..)?.get(..length);
        }
        at += 8 + length.next_multiple_of(8);
    }
}

fn bitmaps(file: &File, place: &[u8]) -> Option<Vec<(String, bool)>> {
    let directory = bytes_at(file, number(place, 16, 8)?, number(place, 8, 8)?.min(DIRECTORY_MAX) as usize)?;
    let mut at = 0;
    let entries = std::iter::from_fn(|| {
        let entry = directory.get(at..)?;
        let (flags, length, extra) = (number(entry, 12, 4)?, number(entry, 18, 2)?, number(entry, 20, 4)?);
        let name = entry.get(24 + extra as usize..)?.get(..length as usize)?;
        at += (24 + extra + length).next_multiple_of(8) as usize;
        Some((String::from_utf8_lossy(name).into_owned(), flags == RECORDING))
    });
    Some(entries.filter(|(name, _)| name.starts_with(OURS)).collect())
}

fn bytes_at(file: &File, at: u64, most: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; most];
    let length = file.read_at(&mut bytes, at).ok()?;
    bytes.truncate(length);
    Some(bytes)
}

fn number(bytes: &[u8], at: usize, length: usize) -> Option<u64> {
    Some(bytes.get(at..)?.get(..length)?.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
}
