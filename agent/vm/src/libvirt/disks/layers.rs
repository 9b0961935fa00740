//! Reads a disk's backing chain, and the Landfall dirty bitmaps stored in each of its files.
//!
//! QEMU saves bitmaps when it stops writing an image. So the list is exact except in the top layer of a running VM,
//! which shows the bitmaps of earlier runs. See QEMU's `docs/interop/qcow2.rst` for the format. Performs blocking I/O.

use std::fs::{self, File, Metadata};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use landfall_replica::image::links;
use landfall_replica::image::qcow2::{CHAIN_MAX, MAGIC};

use crate::libvirt::tracking::marks::BITMAP_PREFIX;

/// The qcow2 header extension types for the backing file format and the bitmap directory.
const EXT_BACKING_FORMAT: u64 = 0xe279_2aca;
const EXT_BITMAPS: u64 = 0x2385_2875;
/// The bytes read for the header, its extensions and the backing file name. QEMU writes a few hundred plus a path.
const MAX_HEADER_BYTES: usize = 8 << 10;
/// The bytes read of a bitmap directory, enough for thousands of entries. Later bitmaps count as missing.
const MAX_DIRECTORY_BYTES: u64 = 256 << 10;
/// The flags of a usable bitmap: `auto` is set and `in_use` is clear, so the image's last writer has saved it.
const USABLE_BITMAP_FLAGS: u64 = 0b10;
/// The incompatible feature bit of an image with an external data file.
const DATA_FILE_FEATURE: u64 = 0b100;

/// One file in a disk's backing chain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Layer {
    /// The path of the file.
    pub path: PathBuf,
    /// A hash that identifies the file, even if its path is reused. All hosts that share the storage agree on it.
    pub id: String,
    /// The virtual disk size, or 0 if the file is not a qcow2 image.
    pub bytes: u64,
    /// The disk space that the file occupies, or `None` if the layer is not a regular file.
    pub allocated: Option<u64>,
    /// The name of each Landfall dirty bitmap in the file, with true if it is *complete*: QEMU saved it cleanly.
    pub bitmaps: Vec<(String, bool)>,
    /// The number of dirty bitmaps in the file, including those of other programs.
    pub bitmap_count: usize,
    /// The external data file, if this layer is a *front*: a qcow2 image that keeps its data in another file or volume.
    /// The path is empty if the header does not name it.
    pub data_file: Option<PathBuf>,
    /// A hash of the size and modification time of a backing file and its data file. `None` for the top layer, and
    /// where writes leave no such trace, as on a block device or a network disk.
    pub stamp: Option<String>,
}

impl Layer {
    /// Returns whether the bitmap `name` is complete, or `None` if the layer does not have it.
    pub(in crate::libvirt) fn bitmap(&self, name: &str) -> Option<bool> {
        self.bitmaps.iter().find(|(bitmap_name, _)| bitmap_name == name).map(|(_, complete)| *complete)
    }
}

/// Returns the backing chain of `path`, top first. An unreadable file ends the chain and has no bitmaps.
pub fn chain(path: &Path, is_qcow2: bool) -> Vec<Layer> {
    let (mut layers, mut next) = (Vec::new(), Some((path.to_owned(), is_qcow2)));
    while let Some((path, is_qcow2)) = next.take().filter(|_| layers.len() < CHAIN_MAX) {
        let allocated = fs::metadata(&path).ok().filter(Metadata::is_file).map(|file| file.blocks() * 512);
        let mut layer = Layer { id: file_id(&path), allocated, path, ..Layer::default() };
        next = is_qcow2.then(|| read_header(&mut layer)).flatten();
        if !layers.is_empty() {
            layer.stamp = stamp(&layer);
        }
        layers.push(layer);
    }
    layers
}

/// Computes [`Layer::stamp`]. It omits the ctime, which changes when libvirt relabels a file or a point is linked.
fn stamp(layer: &Layer) -> Option<String> {
    let mut hasher = blake3::Hasher::new();
    for path in std::iter::once(&layer.path).chain(&layer.data_file) {
        fs::metadata(path).ok().filter(Metadata::is_file)?;
        // Opening the file makes NFS refresh its cached attributes.
        let file = File::open(path).ok()?.metadata().ok()?;
        hasher.update(format!("{} {} {};", file.size(), file.mtime(), file.mtime_nsec()).as_bytes());
    }
    Some(hasher.finalize().to_hex()[..16].to_owned())
}

fn file_id(path: &Path) -> String {
    let mut hasher = blake3::Hasher::new();
    match fs::metadata(path) {
        Ok(file) if file.is_file() => {
            // Inode numbers are reused, so include the creation time.
            let created =
                file.created().ok().and_then(|created| created.duration_since(UNIX_EPOCH).ok()).unwrap_or_default();
            hasher.update(&file.ino().to_le_bytes()).update(&created.as_nanos().to_le_bytes());
            hasher.update(fs::canonicalize(path).unwrap_or_default().as_os_str().as_bytes())
        }
        // Device numbers differ between hosts, so use only the path.
        _ => hasher.update(path.as_os_str().as_bytes()),
    };
    hasher.finalize().to_hex()[..16].to_owned()
}

/// Fills in `layer` from its qcow2 header. Returns the backing file, and whether it is declared as qcow2.
fn read_header(layer: &mut Layer) -> Option<(PathBuf, bool)> {
    let (file, header) = open_qcow2(&layer.path)?;
    layer.bytes = read_be_uint(&header, 24, 8)?;
    let start = extensions_offset(&header)?;
    if read_be_uint(&header, 4, 4)? >= 3 && read_be_uint(&header, 72, 8)? & DATA_FILE_FEATURE != 0 {
        let written = links::written(&layer.path).unwrap_or_default();
        layer.data_file = Some(written.into_iter().nth(1).unwrap_or_default());
    }
    let bitmaps = read_bitmaps(&file, &header).unwrap_or_default().into_iter();
    layer.bitmap_count = bitmaps.len();
    let own_bitmaps = bitmaps.filter(|(name, _)| name.starts_with(BITMAP_PREFIX));
    layer.bitmaps = own_bitmaps.map(|(name, flags)| (name, flags == USABLE_BITMAP_FLAGS)).collect();
    let at = read_be_uint(&header, 8, 8).filter(|at| *at > 0)? as usize;
    let name = header.get(at..)?.get(..read_be_uint(&header, 16, 4)? as usize)?;
    let backing_file = layer.path.parent()?.join(std::ffi::OsStr::from_bytes(name));
    Some((backing_file, find_extension(&header, start, EXT_BACKING_FORMAT) == Some(b"qcow2")))
}

/// Returns the flags of every program's bitmaps in the qcow2 image at `path`, or `None` if it is unreadable.
pub(super) fn bitmap_flags(path: &Path) -> Option<Vec<u64>> {
    let (file, header) = open_qcow2(path)?;
    Some(read_bitmaps(&file, &header).into_iter().flatten().map(|(_, flags)| flags).collect())
}

fn open_qcow2(path: &Path) -> Option<(File, Vec<u8>)> {
    let file = File::open(path).ok()?;
    let header = read_bytes_at(&file, 0, MAX_HEADER_BYTES).filter(|header| header.starts_with(&MAGIC))?;
    Some((file, header))
}

fn extensions_offset(header: &[u8]) -> Option<usize> {
    Some(if read_be_uint(header, 4, 4)? >= 3 { read_be_uint(header, 100, 4)? as usize } else { 72 })
}

fn find_extension(header: &[u8], mut at: usize, wanted_kind: u64) -> Option<&[u8]> {
    loop {
        let (kind, length) =
            (read_be_uint(header, at, 4).filter(|kind| *kind != 0)?, read_be_uint(header, at + 4, 4)? as usize);
        if kind == wanted_kind {
            return header.get(at + 8..)?.get(..length);
        }
        at += 8 + length.next_multiple_of(8);
    }
}

/// Returns the name and flags of each bitmap, or `None` if the image has no valid bitmap directory.
fn read_bitmaps(file: &File, header: &[u8]) -> Option<Vec<(String, u64)>> {
    // A program without bitmap support clears this autoclear bit when it writes the image.
    if read_be_uint(header, 4, 4)? < 3 || read_be_uint(header, 88, 8)? & 1 == 0 {
        return None;
    }
    let extension = find_extension(header, extensions_offset(header)?, EXT_BITMAPS)?;
    let directory = read_bytes_at(
        file,
        read_be_uint(extension, 16, 8)?,
        read_be_uint(extension, 8, 8)?.min(MAX_DIRECTORY_BYTES) as usize,
    )?;
    let mut at = 0;
    let entries = std::iter::from_fn(|| {
        let entry = directory.get(at..)?;
        let (flags, length, extra) =
            (read_be_uint(entry, 12, 4)?, read_be_uint(entry, 18, 2)?, read_be_uint(entry, 20, 4)?);
        let name = entry.get(24 + extra as usize..)?.get(..length as usize)?;
        at += (24 + extra + length).next_multiple_of(8) as usize;
        Some((String::from_utf8_lossy(name).into_owned(), flags))
    });
    Some(entries.collect())
}

fn read_bytes_at(file: &File, at: u64, max_bytes: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; max_bytes];
    let length = file.read_at(&mut bytes, at).ok()?;
    bytes.truncate(length);
    Some(bytes)
}

fn read_be_uint(bytes: &[u8], at: usize, length: usize) -> Option<u64> {
    Some(bytes.get(at..)?.get(..length)?.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes the header of a qcow2 image, with a raw `backing` file or a `data_file` unless the name is empty.
    fn write_image(path: &Path, backing: &str, data_file: &str) {
        let mut header = vec![0; 512];
        header[..4].copy_from_slice(&MAGIC);
        (header[7], header[28], header[103]) = (3, 0x40, 104);
        if !backing.is_empty() {
            (header[14], header[19]) = (1, backing.len() as u8);
            header[256..256 + backing.len()].copy_from_slice(backing.as_bytes());
        }
        if !data_file.is_empty() {
            (header[79], header[111]) = (4, data_file.len() as u8);
            header[104..108].copy_from_slice(b"DATA");
            header[112..112 + data_file.len()].copy_from_slice(data_file.as_bytes());
        }
        fs::write(path, header).unwrap();
    }

    #[test]
    fn backing_file_stamp_shows_writes_and_is_missing_for_devices_and_network_disks() {
        let folder = tempfile::tempdir().unwrap();
        let top = folder.path().join("top");
        let base = File::create(folder.path().join("base")).unwrap();
        let stamp_of = |backing: &str| {
            write_image(&top, backing, "");
            chain(&top, true).remove(1).stamp
        };
        let first = stamp_of("base");
        fs::hard_link(folder.path().join("base"), folder.path().join("link")).unwrap();
        assert!(first.is_some() && stamp_of("base") == first);
        base.set_modified(UNIX_EPOCH).unwrap();
        let second = stamp_of("base");
        base.set_len(512).unwrap();
        base.set_modified(UNIX_EPOCH).unwrap();
        assert!(second != first && stamp_of("base") != second);
        assert_eq!((stamp_of("/dev/null"), stamp_of("rbd:pool/base")), (None, None));
    }

    #[test]
    fn stamp_of_a_front_includes_its_data_file() {
        let folder = tempfile::tempdir().unwrap();
        let (front, data) = (folder.path().join("front"), folder.path().join("data"));
        let file = File::create(&data).unwrap();
        write_image(&front, "", "data");
        let layer = chain(&front, true).remove(0);
        assert_eq!(layer.data_file, Some(data));
        let before = stamp(&layer);
        file.set_modified(UNIX_EPOCH).unwrap();
        assert!(before.is_some() && stamp(&layer) != before);
    }
}
