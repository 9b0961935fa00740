//! The format of the `machine` and `boot` disks: a tar archive padded to a fixed size, replicated like any disk.

use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use landfall_replica::image::durable::{fault, sync, temporary};
use landfall_replica::image::source::{Readable, Source};
use landfall_replica::image::{Image, ImageFormat, qcow2};
use tar::{Builder, Entry, EntryType, Header};

use super::machine_disk::{TPM_PREFIX, VARIABLES_ENTRY, XML_ENTRY};
use crate::codes;

/// Writes an archive disk. The output is deterministic, so unchanged files are not replicated again.
pub(super) struct ArchiveWriter {
    path: PathBuf,
    archive: Builder<BufWriter<File>>,
    /// The size and name of the largest entry.
    largest: (u64, String),
}

impl ArchiveWriter {
    pub(super) fn create(path: &Path) -> Result<Self, Refusal> {
        // The archive can contain passwords and keys.
        let file = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(temporary(path));
        let file = file.map_err(|error| fault("write", path, &error))?;
        Ok(Self { path: path.to_owned(), archive: Builder::new(BufWriter::new(file)), largest: (0, String::new()) })
    }

    pub(super) fn add(&mut self, name: &str, bytes: u64, content: impl Read) -> Result<(), Refusal> {
        if bytes > self.largest.0 {
            self.largest = (bytes, name.to_owned());
        }
        let mut header = Header::new_ustar();
        header.set_size(bytes);
        header.set_mode(0o600);
        header.set_entry_type(EntryType::Regular);
        self.archive.append_data(&mut header, name, content).map_err(|error| fault("write", &self.path, &error))
    }

    /// Pads the archive to `bytes`, and atomically replaces the previous disk. If `durably`, syncs the data first.
    pub(super) fn finish(self, bytes: u64, durably: bool) -> Result<(), Refusal> {
        let (path, temp_path) = (&self.path, temporary(&self.path));
        let failed = |error: io::Error| fault("write", path, &error);
        let file = self.archive.into_inner().and_then(|file| Ok(file.into_inner()?)).map_err(failed)?;
        let written = file.metadata().map_err(failed)?.len();
        if written > bytes {
            drop(fs::remove_file(&temp_path));
            let message = format!(
                "the VM's definition, UEFI variables and TPM state total {written} bytes, but at most {bytes} \
                 can be replicated"
            );
            let part = match self.largest.1.as_str() {
                XML_ENTRY => "the XML definition",
                VARIABLES_ENTRY => "the file of UEFI variables (<nvram>)",
                name if name.starts_with(TPM_PREFIX) => "the TPM state (<tpm>)",
                _ => "a boot file",
            };
            return Err(Refusal::new(Class::Refused, codes::MACHINE_TOO_LARGE, message)
                .field("vm")
                .remedy(format!("reduce the largest part, which is {part}; see `virsh dumpxml VM`")));
        }
        file.set_len(bytes).map_err(failed)?;
        if durably {
            sync(&file, &temp_path)?;
        }
        fs::rename(&temp_path, path).map_err(failed)
    }
}

/// Reads a disk sequentially, from a raw image or from the qcow2 chain of a recovery point.
pub(super) struct DiskReader {
    source: Source,
    offset: u64,
    bytes: u64,
}

impl DiskReader {
    /// Opens `image`. Fails if the disk is larger than `max_bytes`.
    pub(super) fn open(image: &Path, max_bytes: u64) -> Result<BufReader<Self>, Refusal> {
        let (format, bytes) = match is_overlay(image) {
            true => (ImageFormat::Qcow2, qcow2::inspect(image)?.bytes),
            false => (ImageFormat::Raw, fs::metadata(image).map_err(|error| fault("inspect", image, &error))?.len()),
        };
        if bytes > max_bytes {
            return Err(damaged_error(image, &format!("is {bytes} bytes, more than the limit of {max_bytes}")));
        }
        let target = super::machine_disk::TARGET.parse()?;
        let source = Source::open(&Image { target, path: image.to_owned(), format, bytes })?;
        Ok(BufReader::with_capacity(1 << 16, Self { source, offset: 0, bytes }))
    }
}

impl Read for DiskReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = buffer.len().min(usize::try_from(self.bytes - self.offset).unwrap_or(usize::MAX));
        if length > 0 {
            self.source
                .read_at(self.offset, &mut buffer[..length])
                .map_err(|refusal| io::Error::other(refusal.message))?;
        }
        self.offset += length as u64;
        Ok(length)
    }
}

/// Returns true if `image` is a qcow2 overlay. Uses the file name, since a guest can forge a header in a raw disk.
pub(super) fn is_overlay(image: &Path) -> bool {
    image.extension().is_some_and(|extension| extension == "qcow2")
}

/// Returns the name of an archive entry. Fails if the entry is not a regular file.
pub(super) fn entry_name(image: &Path, entry: &Entry<'_, impl Read>) -> Result<String, Refusal> {
    let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
    match entry.header().entry_type() {
        EntryType::Regular => Ok(name),
        _ => Err(damaged_error(image, &format!("contains {}, which is not a plain file", quoted(&name)))),
    }
}

pub(super) fn damaged_error(image: &Path, why: &str) -> Refusal {
    Refusal::new(Class::Refused, codes::MACHINE_DAMAGED, format!("{} {why}", quoted(&image.to_string_lossy())))
        .field("point")
        .remedy("run `landfall point list VM` and choose another recovery point")
}
