//! Parses qcow2 headers and validates them against the file's length.
//!
//! A truncated image would be replicated as if the guest had zeroed its disk. Before an image is read, its header, L1
//! table and L2 tables are therefore checked to be within the file. This file reads no guest data.
//!
//! A backing file is opened with the reader's privileges, so its name is followed only if no guest can have written it:
//! in an image declared to be qcow2, or in a backing file whose overlay states its format. The layout is from QEMU's
//! docs/interop/qcow2.txt.

pub(crate) mod block_on;
pub(crate) mod clusters;
pub mod compressed;
pub(super) mod layers;

#[cfg(test)]
mod layers_tests;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};
use parking_lot::Mutex;

use super::durable::{fault, folder_of};
use super::file::ImageFormat;
use super::scan::skip::FileStamp;

/// The first bytes of every qcow2 file.
pub const MAGIC: [u8; 4] = *b"QFI\xfb";
/// Maximum number of files in a backing chain: 25 recovery points plus a margin.
pub const CHAIN_MAX: usize = 64;
/// Maximum size of an L1 table, as in QEMU.
pub(crate) const L1_BYTES_MAX: u64 = 32 << 20;
/// Maximum length of a backing file name, as in QEMU.
const BACKING_NAME_MAX: usize = 1023;
/// Maximum bytes of header extensions to read. QEMU writes a few hundred.
const MAX_EXTENSION_BYTES: u64 = 64 << 10;
/// Size of a version 2 header. Version 3 adds feature bits and, optionally, the compression type.
const V2_HEADER_BYTES: u64 = 72;
const V3_HEADER_BYTES: u64 = 104;
const HEADER_BYTES: usize = 112;
/// Mask for the file offset in an L1 or L2 entry.
pub(crate) const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
/// The extension that names the format of the backing file.
const BACKING_FORMAT: u64 = 0xe279_2aca;
/// The unit in which a guest addresses a disk.
const SECTOR_BYTES: u64 = 512;

/// Incompatible feature bit: refcounts may be wrong, which does not affect reading.
const DIRTY: u64 = 1 << 0;
pub(super) const CORRUPT: u64 = 1 << 1;
const EXTERNAL_DATA: u64 = 1 << 2;
const COMPRESSION_TYPE: u64 = 1 << 3;
const EXTENDED_L2: u64 = 1 << 4;
const SUPPORTED_FEATURES: u64 = DIRTY | COMPRESSION_TYPE | EXTENDED_L2;

/// The header information of one qcow2 file in a backing chain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// The path of the file.
    pub path: PathBuf,
    /// The size that a guest sees.
    pub bytes: u64,
    /// The size of a cluster.
    pub cluster_bytes: u64,
    /// The backing file name, as stored in the header.
    pub backing: Option<String>,
    /// The backing file's format, if the header states it.
    pub backing_format: Option<String>,
    /// The file offset and entry count of the L1 table.
    l1_table: (u64, u64),
    /// Whether the image uses extended L2 entries, with 32 subclusters per cluster.
    pub(super) extended_l2: bool,
    /// Whether compressed clusters use zstd instead of deflate.
    pub(super) zstd: bool,
}

impl Layer {
    /// Returns the backing file's path, resolved relative to this image's directory. Fails if the name is not a file
    /// path.
    pub fn backing_path(&self) -> Result<Option<PathBuf>, Refusal> {
        let Some(name) = &self.backing else { return Ok(None) };
        let plain = name.strip_prefix("file:").filter(|rest| rest.starts_with('/')).unwrap_or(name);
        // Like QEMU, treat a colon before the first slash as a protocol prefix.
        if plain.find([':', '/']).is_some_and(|at| plain.as_bytes()[at] == b':') {
            return Err(unsupported_error(
                &self.path,
                &format!("has the backing file {}, which is not a file path", quoted(name)),
            ));
        }
        Ok(Some(folder_of(&self.path).join(plain)))
    }
}

fn bad_image_error(path: &Path, why: &str) -> Refusal {
    Refusal::new(Class::Failed, Code::BadImage.word(), format!("{} {why}", quoted(&path.to_string_lossy())))
        .field("path")
        .remedy("run `qemu-img check` on the image, and restore it from a backup if it is damaged")
}

/// Returns the error for a valid image that Landfall cannot read. The remedy is to convert it with `qemu-img`.
fn unsupported_error(path: &Path, why: &str) -> Refusal {
    bad_image_error(path, why).remedy(conversion(path, ImageFormat::Qcow2.word()))
}

/// Returns instructions for converting the image at `path`, of the `qemu-img` format `format`, so it can be replicated.
pub fn conversion(path: &Path, format: &str) -> String {
    let shown = path.to_string_lossy();
    let quote = |text: &str| format!("'{}'", text.replace('\'', r"'\''"));
    format!(
        "stop the VM, run `qemu-img convert -f {format} -O qcow2 {} {}`, and point the VM and its vm.toml at the \
         new file",
        quote(&shown),
        quote(&format!("{shown}.qcow2"))
    )
}

pub(crate) fn be32(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..at + 4).and_then(|b| b.try_into().ok()).map_or(0, |b| u64::from(u32::from_be_bytes(b)))
}

pub(crate) fn be64(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..at + 8).and_then(|b| b.try_into().ok()).map_or(0, u64::from_be_bytes)
}

fn read_bytes(file: &File, path: &Path, offset: u64, length: usize) -> Result<Vec<u8>, Refusal> {
    let mut bytes = vec![0; length];
    match file.read_exact_at(&mut bytes, offset) {
        Ok(()) => Ok(bytes),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
            Err(bad_image_error(path, &format!("is truncated: its tables at {offset} (+{length}) are missing")))
        }
        Err(error) => Err(fault("read", path, &error)),
    }
}

/// Reads a table of big-endian 64-bit words.
pub(crate) fn read_u64_table(file: &File, path: &Path, offset: u64, bytes: u64) -> Result<Vec<u64>, Refusal> {
    let table = read_bytes(file, path, offset, bytes as usize)?;
    Ok(table.as_chunks().0.iter().map(|word| u64::from_be_bytes(*word)).collect())
}

/// Returns true if the file at `path` starts with the qcow2 magic. Performs blocking I/O.
pub fn is_qcow2(path: &Path) -> Result<bool, Refusal> {
    let file = File::open(path).map_err(|error| fault("open", path, &error))?;
    let mut magic = [0; 4];
    match file.read_exact_at(&mut magic, 0) {
        Ok(()) => Ok(magic == MAGIC),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(fault("read", path, &error)),
    }
}

/// Returns true if the qcow2 image at `path` stores its data in an external file or device. Performs blocking I/O.
pub(super) fn has_data_file(path: &Path) -> bool {
    let header = File::open(path).ok().and_then(|file| read_bytes(&file, path, 0, V3_HEADER_BYTES as usize).ok());
    header.is_some_and(|header| header[..4] == MAGIC && be32(&header, 4) == 3 && be64(&header, 72) & EXTERNAL_DATA != 0)
}

/// Returns true if the qcow2 image `file` names a backing or data file, even if its header is invalid otherwise.
pub(crate) fn names_other_file(file: &File) -> bool {
    let mut header = [0; V3_HEADER_BYTES as usize];
    file.read_at(&mut header, 0).is_err() || be64(&header, 8) != 0 || be64(&header, 72) & EXTERNAL_DATA != 0
}

/// Reads and validates one file's header and L1 table. Fails if the file is not qcow2, is truncated, or uses
/// unsupported features. Performs blocking I/O.
pub fn inspect(path: &Path) -> Result<Layer, Refusal> {
    let file = File::open(path).map_err(|error| fault("open", path, &error))?;
    let layer = header(&file, path)?;
    read_l1_table(&file, &layer).map(|_| layer)
}

/// Remembers the files whose L1 tables have been validated. A cycle walks each chain many times, and such a table is up
/// to 256 KiB. Clones share the cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct InspectionCache(Arc<Mutex<BTreeMap<PathBuf, FileStamp>>>);

impl InspectionCache {
    /// Entries for deleted files are pruned whenever the cache size is a multiple of this number.
    const PRUNE_INTERVAL: usize = 2 * CHAIN_MAX;

    /// Like [`inspect`], but reads only the header if the file is unchanged since it was last validated.
    pub(crate) fn layer(&self, path: &Path) -> Result<Layer, Refusal> {
        let stamp = FileStamp::of(path).ok().flatten();
        if stamp.is_some() && stamp.as_ref() == self.0.lock().get(path) {
            return header(&File::open(path).map_err(|error| fault("open", path, &error))?, path);
        }
        let layer = inspect(path)?;
        let mut stamps = self.0.lock();
        if stamps.len().is_multiple_of(Self::PRUNE_INTERVAL) {
            stamps.retain(|path, _| path.exists());
        }
        stamps.extend(stamp.map(|stamp| (path.to_owned(), stamp)));
        Ok(layer)
    }
}

/// Parses the header of `file`, located at `path`. Performs the checks of [`inspect`] that need no table.
pub fn header(file: &File, path: &Path) -> Result<Layer, Refusal> {
    let length = file.metadata().map_err(|error| fault("inspect", path, &error))?.len();
    if length < V3_HEADER_BYTES {
        return Err(bad_image_error(path, &format!("is truncated ({length} bytes is too short for a qcow2 header)")));
    }
    let mut header = read_bytes(file, path, 0, HEADER_BYTES.min(length as usize))?;
    if header[..4] != MAGIC {
        return Err(bad_image_error(path, "is not a qcow2 image"));
    }
    let (version, cluster_bits) = (be32(&header, 4), be32(&header, 20));
    if !(2..=3).contains(&version) || !(9..=21).contains(&cluster_bits) {
        return Err(bad_image_error(
            path,
            &format!("has an unknown qcow2 version {version} (cluster bits {cluster_bits})"),
        ));
    }
    if version == 2 {
        header.truncate(V2_HEADER_BYTES as usize);
    }
    let features = be64(&header, 72);
    if features & CORRUPT != 0 {
        return Err(bad_image_error(path, "is marked as corrupt in its header"));
    }
    if features & EXTERNAL_DATA != 0 {
        return Err(unsupported_error(
            path,
            "has an external data file, which cannot be frozen together with the image",
        ));
    }
    if be32(&header, 32) != 0 {
        return Err(unsupported_error(path, "is encrypted by QEMU and cannot be replicated"));
    }
    let compression = if features & COMPRESSION_TYPE != 0 { header.get(104).copied().unwrap_or(0) } else { 0 };
    let extended_l2 = features & EXTENDED_L2 != 0;
    if features & !SUPPORTED_FEATURES != 0 || compression > 1 || (extended_l2 && cluster_bits < 14) {
        return Err(unsupported_error(
            path,
            &format!("uses qcow2 features that are not known to Landfall ({features:#x}, {compression})"),
        ));
    }
    let l1_table = (be64(&header, 40), be32(&header, 36));
    let end = l1_table.0.saturating_add(l1_table.1 * 8).max(be64(&header, 48));
    if end > length {
        return Err(bad_image_error(
            path,
            &format!("is truncated: its tables end at byte {end}, the file at {length}"),
        ));
    }
    let bytes = be64(&header, 24);
    if bytes == 0 || !bytes.is_multiple_of(SECTOR_BYTES) {
        return Err(bad_image_error(path, &format!("has an invalid virtual size of {bytes} bytes")));
    }
    let cluster_bytes = 1 << cluster_bits;
    let backing = backing_name(file, path, &header)?;
    let backing_format = if backing.is_some() { backing_format(file, path, &header)? } else { None };
    let zstd = compression == 1;
    Ok(Layer { path: path.to_owned(), bytes, cluster_bytes, backing, backing_format, l1_table, extended_l2, zstd })
}

fn backing_name(file: &File, path: &Path, header: &[u8]) -> Result<Option<String>, Refusal> {
    let (offset, size) = (be64(header, 8), be32(header, 16) as usize);
    if offset == 0 {
        return Ok(None);
    }
    if size > BACKING_NAME_MAX {
        return Err(bad_image_error(path, "has a backing file name that is too long"));
    }
    let name = read_bytes(file, path, offset, size)?;
    String::from_utf8(name).map(Some).map_err(|_| bad_image_error(path, "has a backing file name that is not UTF-8"))
}

/// Reads the backing format from the extensions, which are stored between the header and the backing file name.
fn backing_format(file: &File, path: &Path, header: &[u8]) -> Result<Option<String>, Refusal> {
    let start =
        if header.len() as u64 > V2_HEADER_BYTES { be32(header, 100).max(V3_HEADER_BYTES) } else { V2_HEADER_BYTES };
    let length = be64(header, 8).saturating_sub(start).min(MAX_EXTENSION_BYTES);
    let (extensions, mut at) = (read_bytes(file, path, start, length as usize)?, 0);
    while at + 8 <= extensions.len() {
        let (kind, size) = (be32(&extensions, at), be32(&extensions, at + 4) as usize);
        if kind == BACKING_FORMAT {
            let format =
                extensions.get(at + 8..at + 8 + size).map(|format| String::from_utf8_lossy(format).into_owned());
            return Ok(format);
        }
        if kind == 0 {
            break;
        }
        at += 8 + size.next_multiple_of(8);
    }
    Ok(None)
}

/// Returns the offset of each L2 table, or 0 if it is unallocated. Fails if a table extends past the end of the file.
pub(crate) fn read_l1_table(file: &File, layer: &Layer) -> Result<Vec<u64>, Refusal> {
    let (path, (offset, entries)) = (&layer.path, layer.l1_table);
    let per_table = layer.cluster_bytes * (layer.cluster_bytes / layer.l2_entry_bytes());
    if entries * 8 > L1_BYTES_MAX || entries < layer.bytes.div_ceil(per_table) {
        return Err(bad_image_error(
            path,
            &format!("has an invalid L1 table ({entries} entries for {} bytes)", layer.bytes),
        ));
    }
    let length = file.metadata().map_err(|error| fault("inspect", path, &error))?.len();
    let mut table = read_u64_table(file, path, offset, entries * 8)?;
    for l2_offset in &mut table {
        *l2_offset &= OFFSET_MASK;
        if *l2_offset != 0 && l2_offset.saturating_add(layer.cluster_bytes) > length {
            return Err(bad_image_error(
                path,
                &format!("is truncated: it has {length} bytes and a table at {l2_offset}"),
            ));
        }
    }
    Ok(table)
}

impl Layer {
    /// Returns the size of an L2 entry.
    pub(super) fn l2_entry_bytes(&self) -> u64 {
        if self.extended_l2 { 16 } else { 8 }
    }
}

/// Returns the qcow2 layers of the image at `path`, top first, and the path of its raw base, if any. The image must
/// have been declared to be qcow2. Reads only headers. Performs blocking I/O.
///
/// If an overlay does not state its backing file's format, the format is probed, as in QEMU. A guest could have forged
/// that header, so this function fails if a probed file names a backing file of its own.
pub fn chain(path: &Path) -> Result<(Vec<Layer>, Option<PathBuf>), Refusal> {
    let open = |path: &Path| File::open(path).map_err(|error| fault("open", path, &error));
    let mut layers = vec![header(&open(path)?, path)?];
    loop {
        let Some(last) = layers.last() else { return Ok((layers, None)) };
        let Some(base_path) = last.backing_path()? else { return Ok((layers, None)) };
        if layers.len() >= CHAIN_MAX {
            return Err(bad_image_error(path, &format!("has a backing chain of more than {CHAIN_MAX} files")));
        }
        let stated_format = last.backing_format.as_deref();
        let is_qcow2 = match stated_format {
            Some("qcow2") => true,
            // A file opened by its protocol alone is raw.
            Some("raw" | "file") => false,
            Some(other) => {
                return Err(unsupported_error(
                    &last.path,
                    &format!("has a backing file in the unsupported format {}", quoted(other)),
                ));
            }
            None => is_qcow2(&base_path)?,
        };
        if !is_qcow2 {
            open(&base_path)?;
            return Ok((layers, Some(base_path)));
        }
        let base = header(&open(&base_path)?, &base_path)?;
        if stated_format.is_none() && base.backing.is_some() {
            return Err(unstated_format_error(&last.path, &base_path));
        }
        layers.push(base);
    }
}

/// Returns the error for a backing file whose format was only probed and that names a further backing file.
fn unstated_format_error(overlay: &Path, base: &Path) -> Refusal {
    let (overlay, base) = (overlay.to_string_lossy(), base.to_string_lossy());
    bad_image_error(
        Path::new(&*overlay),
        &format!(
            "does not state the format of its backing file {}, which appears to have a backing file too",
            quoted(&base)
        ),
    )
    .remedy(format!(
        "if an administrator created both images, stop the VM and run `qemu-img rebase -u -f qcow2 -F qcow2 \
             -b '{base}' '{overlay}'`; if the backing file is a guest's raw disk, use -F raw instead"
    ))
}
