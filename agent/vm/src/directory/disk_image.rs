//! Determines an image's format and virtual size, and whether the image can be replicated.
//!
//! Only headers and footers are read. Data that a guest can write never decides the format: see
//! [`disks`](super::ledger::disks).

use std::fs::{self, File};
use std::io::{Seek, SeekFrom};
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::Path;

use landfall_proto::id::{DiskTarget, VmId};
use landfall_proto::{Class, Refusal};
use landfall_replica::image::qcow2::{self, MAGIC, conversion};
use landfall_replica::image::qemu;

use super::ledger::Ledger;
use super::vm_file::DiskFile;
use crate::codes;
use crate::foreign_writers::{FileId, image_error};
use crate::service::{Image, ImageFormat};

/// The sector size of a guest's disk.
const SECTOR_BYTES: u64 = 512;
/// The number of bytes that are read to detect an image's format.
const HEADER_BYTES: usize = 512;

/// A file's identity, size and timestamps, used to detect writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fingerprint {
    /// The file's device and inode.
    pub file: FileId,
    size: u64,
    modified: (i64, i64),
    changed: (i64, i64),
}

impl Fingerprint {
    fn from_metadata(metadata: &fs::Metadata) -> Self {
        Self {
            file: FileId::from(metadata),
            size: metadata.len(),
            modified: (metadata.mtime(), metadata.mtime_nsec()),
            changed: (metadata.ctime(), metadata.ctime_nsec()),
        }
    }

    /// Returns the fingerprint of the file at `path`, or `None` if its metadata cannot be read.
    pub(super) fn from_path(path: &Path) -> Option<Self> {
        fs::metadata(path).ok().as_ref().map(Self::from_metadata)
    }
}

/// The signatures of other hypervisors' image formats: offset, magic bytes, and qemu-img's name for the format.
const FOREIGN_SIGNATURES: [(usize, &[u8], &str); 7] = [
    (0, b"vhdxfile", "vhdx"),
    (0, b"conectix", "vpc"),
    (0, b"KDMV", "vmdk"),
    (0, b"COWD", "vmdk"),
    (0, b"# Disk DescriptorFile", "vmdk"),
    (64, &[0x7f, 0x10, 0xda, 0xbe], "vdi"),
    (0, b"QED\0", "qed"),
];

/// Returns the format, size and fingerprint of the image of a disk of `vm`.
pub(super) fn inspect(ledger: &Ledger, vm: VmId, disk: &DiskFile) -> Result<(Image, Fingerprint), Refusal> {
    let DiskFile { target, path, .. } = disk;
    let (file, metadata) = open_image(path)?;
    if !metadata.is_file() {
        // Do not detect the format of a block device: any earlier guest may have written its first bytes.
        let format = disk.format.unwrap_or(ImageFormat::Raw);
        return measure_image(target, path, format, &file).map(|image| (image, Fingerprint::from_metadata(&metadata)));
    }
    let header = read_header(&file, path)?;
    let detected = if header.starts_with(&MAGIC) { ImageFormat::Qcow2 } else { ImageFormat::Raw };
    if disk.format.is_none() && !ledger.disks.is_known(vm, target) {
        reject_foreign_format(path, &file, &header, metadata.len())?;
    }
    let format = ledger.disks.resolve_format(vm, disk, &metadata, detected)?;
    measure_image(target, path, format, &file).map(|image| (image, Fingerprint::from_metadata(&metadata)))
}

fn open_image(path: &Path) -> Result<(File, fs::Metadata), Refusal> {
    let to_refusal = |why: String| image_error(path, &why);
    let file = File::open(path).map_err(|error| to_refusal(error.to_string()))?;
    let metadata = file.metadata().map_err(|error| to_refusal(error.to_string()))?;
    if !metadata.is_file() && !metadata.file_type().is_block_device() {
        return Err(to_refusal("not a regular file or a block device".to_owned()));
    }
    Ok((file, metadata))
}

fn measure_image(target: &DiskTarget, path: &Path, format: ImageFormat, mut file: &File) -> Result<Image, Refusal> {
    let bytes = match format {
        _ if qemu::is_needed(path, format) => qemu::measure(path, format)?,
        ImageFormat::Qcow2 => qcow2_size(path)?,
        // Seek to the end, because the metadata of a block device has no length.
        _ => file
            .seek(SeekFrom::End(0))
            .map_err(|error| error.to_string())
            .and_then(raw_size)
            .map_err(|why| image_error(path, &why))?,
    };
    Ok(Image { target: target.clone(), path: path.to_owned(), format, bytes })
}

fn read_header(file: &File, path: &Path) -> Result<Vec<u8>, Refusal> {
    let (mut header, mut filled) = (vec![0; HEADER_BYTES], 0);
    while filled < header.len() {
        match file
            .read_at(&mut header[filled..], filled as u64)
            .map_err(|error| image_error(path, &error.to_string()))?
        {
            0 => break,
            count => filled += count,
        }
    }
    header.truncate(filled);
    Ok(header)
}

fn raw_size(length: u64) -> Result<u64, String> {
    match length {
        0 => Err("empty".to_owned()),
        odd if !odd.is_multiple_of(SECTOR_BYTES) => {
            Err(format!("truncated ({odd} bytes is not a multiple of the sector size, {SECTOR_BYTES})"))
        }
        whole => Ok(whole),
    }
}

/// Returns the virtual size of a qcow2 image. Fails if any file of its backing chain is missing or unreadable.
fn qcow2_size(path: &Path) -> Result<u64, Refusal> {
    let unusable_error = |refusal: Refusal| {
        let remedy = refusal.remedy.unwrap_or_default();
        Refusal::new(refusal.class, codes::IMAGE_UNUSABLE, format!("image {}", refusal.message))
            .field("disk.path")
            .remedy(remedy)
    };
    let (layers, _) = qcow2::chain(path).map_err(unusable_error)?;
    layers.first().map(|top| top.bytes).ok_or_else(|| image_error(path, "not a qcow2 image"))
}

/// Fails if the image has another hypervisor's signature. `vm.toml` must declare such a format, because a guest could
/// have written the signature to a raw disk.
fn reject_foreign_format(path: &Path, file: &File, header: &[u8], length: u64) -> Result<(), Refusal> {
    let has_signature =
        |(offset, magic, _): &&(usize, &[u8], &str)| header.get(*offset..).is_some_and(|rest| rest.starts_with(magic));
    let mut format = FOREIGN_SIGNATURES.iter().find(has_signature).map(|(.., format)| *format);
    // A fixed VHD is a raw disk followed by a one-sector footer.
    let mut footer = [0; 8];
    let footer_offset = length.saturating_sub(SECTOR_BYTES);
    if format.is_none() && file.read_exact_at(&mut footer, footer_offset).is_ok() && footer == *b"conectix" {
        format = Some("vpc");
    }
    let Some(format) = format else { return Ok(()) };
    let message =
        format!("image {} appears to be in {format} format, but vm.toml does not declare that format", path.display());
    Err(Refusal::new(Class::Refused, codes::IMAGE_UNUSABLE, message).field("disk.path").remedy(format!(
        "add format = \"{format}\" to this [[disk]] in vm.toml (or format = \"raw\" if the guest wrote that \
         header to a raw disk); or {}",
        conversion(path, format)
    )))
}

#[cfg(test)]
mod tests {
    use landfall_proto::id::UnixMillis;

    use super::super::owner::PRIVATE_FOLDER;
    use super::*;

    struct Fixture {
        folder: tempfile::TempDir,
        ledger: Ledger,
    }

    impl Fixture {
        fn new() -> Self {
            let folder = tempfile::tempdir().unwrap();
            fs::create_dir(folder.path().join(PRIVATE_FOLDER)).unwrap();
            let ledger = Ledger::open(folder.path(), "b", UnixMillis(1)).unwrap();
            Self { folder, ledger }
        }

        /// Inspects an image with this content, as the only disk of the VM `vm`.
        fn at(&self, vm: u128, bytes: &[u8]) -> Result<Image, Refusal> {
            let path = self.folder.path().join(format!("{vm}.img"));
            fs::write(&path, bytes).unwrap();
            let (target, written) = ("vda".parse().unwrap(), "disk.img".to_owned());
            let disk = DiskFile { target, path, configured_path: written, bytes: None, format: None, readonly: false };
            inspect(&self.ledger, VmId(uuid::Uuid::from_u128(vm)), &disk).map(|(image, _)| image)
        }
    }

    fn qcow2(version: u32, features: u64, l1_table: u64) -> Vec<u8> {
        let mut bytes = vec![0; 4096];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4..8].copy_from_slice(&version.to_be_bytes());
        bytes[20..24].copy_from_slice(&16_u32.to_be_bytes());
        bytes[24..32].copy_from_slice(&(64_u64 << 20).to_be_bytes());
        bytes[36..40].copy_from_slice(&1_u32.to_be_bytes());
        bytes[40..48].copy_from_slice(&l1_table.to_be_bytes());
        bytes[72..80].copy_from_slice(&features.to_be_bytes());
        bytes
    }

    #[test]
    fn raw_disk_keeps_format_and_size_even_if_guest_writes_a_qcow2_or_vhdx_header() {
        let fixture = Fixture::new();
        let raw = fixture.at(1, &[7; 4096]).unwrap();
        assert_eq!((raw.format, raw.bytes), (ImageFormat::Raw, 4096));
        fixture.ledger.disks.pin_formats(VmId(uuid::Uuid::from_u128(1))).unwrap();
        for content in [qcow2(3, 0, 512), [&b"vhdxfile"[..], &[0; 4088]].concat()] {
            let image = fixture.at(1, &content).unwrap();
            assert_eq!((image.format, image.bytes), (ImageFormat::Raw, 4096));
        }
        for version in [2, 3] {
            let image = fixture.at(version.into(), &qcow2(version, 0, 512)).unwrap();
            assert_eq!((image.format, image.bytes), (ImageFormat::Qcow2, 64 << 20));
        }
    }

    #[test]
    fn unsupported_image_is_reported_with_path_and_remedy() {
        let fixture = Fixture::new();
        let other = |at: usize, what: &[u8]| {
            let mut bytes = vec![0; 4096];
            bytes[at..at + what.len()].copy_from_slice(what);
            bytes
        };
        let cases: [(&[u8], &str, &str); 14] = [
            (&[], "empty", "readable"),
            (&[7; 1000], "truncated", "readable"),
            (&qcow2(3, 0, 512)[..60], "truncated", "qemu-img check"),
            (&qcow2(3, 0, 8192), "truncated: its tables end at byte 8200", "qemu-img check"),
            (&qcow2(4, 0, 512), "version 4", "qemu-img check"),
            (&qcow2(3, 2, 512), "corrupt", "qemu-img check"),
            (&qcow2(3, 4, 512), "external data file", "qemu-img convert -f qcow2 -O qcow2 '"),
            (&qcow2(3, 1 << 9, 512), "not known", "qemu-img convert -f qcow2 -O qcow2 '"),
            (&other(0, b"vhdxfile"), "vhdx", "qemu-img convert -f vhdx -O qcow2 '"),
            (&other(0, b"conectix"), "vpc", "qemu-img convert -f vpc -O qcow2 '"),
            (&other(3584, b"conectix"), "vpc", "qemu-img convert -f vpc -O qcow2 '"),
            (&other(0, b"KDMV"), "vmdk", "qemu-img convert -f vmdk -O qcow2 '"),
            (&other(64, &[0x7f, 0x10, 0xda, 0xbe]), "vdi", "qemu-img convert -f vdi -O qcow2 '"),
            (&other(0, b"QED\0"), "qed", "qemu-img convert -f qed -O qcow2 '"),
        ];
        for (number, (bytes, why, help)) in (10..).zip(cases) {
            let refusal = fixture.at(number, bytes).unwrap_err();
            assert!(refusal.message.contains(why) && refusal.message.contains(&format!("{number}.img")), "{refusal}");
            assert!(refusal.remedy.as_ref().unwrap().contains(help), "{refusal}");
        }
        let disk = DiskFile {
            target: "vda".parse().unwrap(),
            path: "/none/disk.raw".into(),
            configured_path: "/none/disk.raw".to_owned(),
            bytes: None,
            format: None,
            readonly: false,
        };
        let missing = inspect(&fixture.ledger, VmId(uuid::Uuid::from_u128(9)), &disk).unwrap_err();
        assert!(missing.message.contains("/none/disk.raw"), "{missing}");
    }
}
