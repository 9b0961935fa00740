//! The file format of a change set, used for both the sender's spool and the replica host's redo log.
//!
//! ```text
//!   0      magic, version, length, checksum, the ChangeSet as JSON   (128 KiB; the sender writes it last)
//!   128 K  records: a 64-byte header, then the payload of a data extent
//!   ...    one trailer record with the counts
//! ```
//!
//! Each record header holds the hash of its extent and a checksum over its sequence number and fields. A tail torn by a
//! crash or power failure is therefore detected, and all records before it remain usable. All functions perform
//! blocking I/O.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::message::data::{ChangeSet, Content, EXTENT_MAX, Extent, Packed};
use landfall_proto::planted::{self, Bug};

use super::durable::{self, WriteBack, fault};
use super::extent::Order;
use super::source::Readable;
use crate::pack::Carried;
pub(super) use reader::Record;
use reader::inspect_up_to;
pub use reader::{ChangeSetReader, inspect};

pub(crate) mod digest;
mod reader;

#[cfg(test)]
mod tests;

/// Offset of the first record. The file header is large enough to describe 256 disks.
pub(crate) const HEADER_BYTES: u64 = 128 * 1024;
pub(super) const RECORD_HEADER_BYTES: usize = 64;
const MAGIC: [u8; 8] = *b"LFCHANGE";
const VERSION: u32 = 1;
/// Format version of a part (batch), or of a change set that follows a part. It keeps older releases from mistaking the
/// file for a recovery point.
const VERSION_WITH_PARTS: u32 = 2;
/// Size of the header fields that precede the JSON: magic, version, length and checksum.
pub(super) const FIXED_HEADER_BYTES: usize = 48;
/// Buffer size of a writer or reader. Larger extents bypass the buffer, which saves a copy.
const BUFFER_BYTES: usize = 128 << 10;

const KIND_DATA: u8 = 1;
const KIND_ZERO: u8 = 2;
const KIND_TRAILER: u8 = 3;
/// Record kind for data that is compressed for transfer. Occurs only in spools.
const KIND_COMPRESSED: u8 = 4;
/// Record kind without a payload, for data that was written straight into its disk's image. Occurs only in redo logs.
const KIND_IN_IMAGE: u8 = 5;

/// The images that have the data of a log's records without a payload, by the disk's index.
pub(crate) type Images = BTreeMap<u16, Box<dyn Readable>>;

/// The number and total length of a change set's extents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// The number of extents.
    pub extents: u64,
    /// The number of disk bytes that the extents cover.
    pub bytes: u64,
}

/// The result of inspecting a change set file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// The change set's metadata, or `None` if the sender has not written it yet.
    pub change_set: Option<ChangeSet>,
    /// Totals for the intact extents at the start of the file.
    pub counts: Counts,
    /// Whether the file ends with a valid trailer, so that no extent is missing.
    pub complete: bool,
    /// The disk position that the intact extents reach.
    pub order: Order,
    /// The file offset just past the last intact extent.
    end: u64,
}

struct RecordHeader {
    kind: u8,
    disk: u16,
    payload_len: u32,
    offset: u64,
    length: u64,
    hash: [u8; 32],
}

fn record_checksum(number: u64, fields: &[u8]) -> [u8; 8] {
    let hash = *blake3::Hasher::new().update(&number.to_le_bytes()).update(fields).finalize().as_bytes();
    hash[..8].try_into().unwrap_or_default()
}

impl RecordHeader {
    fn encode(&self, number: u64) -> [u8; RECORD_HEADER_BYTES] {
        let mut bytes = [0; RECORD_HEADER_BYTES];
        bytes[0] = self.kind;
        bytes[2..4].copy_from_slice(&self.disk.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.payload_len.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.offset.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.length.to_le_bytes());
        bytes[24..56].copy_from_slice(&self.hash);
        let checksum = record_checksum(number, &bytes[..56]);
        bytes[56..].copy_from_slice(&checksum);
        bytes
    }

    fn decode(bytes: &[u8; RECORD_HEADER_BYTES], number: u64) -> Option<Self> {
        if bytes[56..] != record_checksum(number, &bytes[..56]) {
            return None;
        }
        let u64_at = |at: usize| bytes[at..at + 8].try_into().map_or(0, u64::from_le_bytes);
        let payload = bytes[4..8].try_into().map_or(0, u32::from_le_bytes);
        let kind = bytes[0];
        let is_valid = match kind {
            KIND_DATA | KIND_ZERO | KIND_TRAILER | KIND_COMPRESSED => payload as usize <= EXTENT_MAX,
            KIND_IN_IMAGE => payload == 0 && u64_at(16) <= EXTENT_MAX as u64,
            _ => false,
        };
        is_valid.then(|| Self {
            kind,
            disk: u16::from_le_bytes([bytes[2], bytes[3]]),
            payload_len: payload,
            offset: u64_at(8),
            length: u64_at(16),
            hash: bytes[24..56].try_into().unwrap_or_default(),
        })
    }

    fn for_extent(extent: &Extent) -> Self {
        let (disk, offset) = (extent.disk, extent.offset);
        match &extent.content {
            Content::Data(data, hash) => {
                let length = data.len() as u64;
                Self { kind: KIND_DATA, disk, payload_len: data.len() as u32, offset, length, hash: *hash }
            }
            Content::Zero(length) => {
                Self { kind: KIND_ZERO, disk, payload_len: 0, offset, length: *length, hash: [0; 32] }
            }
        }
    }
}

fn encode_header(change_set: Option<&ChangeSet>, path: &Path) -> Result<Vec<u8>, Refusal> {
    let too_large = || fault("write", path, &io::Error::other("the change set has too many disks"));
    let json = change_set.map(serde_json::to_vec).transpose().map_err(|_| too_large())?.unwrap_or_default();
    if json.len() + FIXED_HEADER_BYTES > HEADER_BYTES as usize {
        return Err(too_large());
    }
    let mut bytes = Vec::with_capacity(FIXED_HEADER_BYTES + json.len());
    bytes.extend_from_slice(&MAGIC);
    let has_part = change_set.is_some_and(|set| set.tip.is_part() || set.base.is_some_and(|base| base.is_part()));
    bytes.extend_from_slice(&if has_part { VERSION_WITH_PARTS } else { VERSION }.to_le_bytes());
    bytes.extend_from_slice(&(json.len() as u32).to_le_bytes());
    let checksum = *blake3::Hasher::new().update(&bytes).update(&json).finalize().as_bytes();
    bytes.extend_from_slice(&checksum);
    bytes.extend_from_slice(&json);
    Ok(bytes)
}

/// Parses a file header. Returns `None` if it is invalid, and `Some(None)` if it has no metadata yet.
fn decode_header(bytes: &[u8]) -> Option<Option<ChangeSet>> {
    let length = bytes.get(12..16)?.try_into().map_or(0, u32::from_le_bytes) as usize;
    let json = bytes.get(FIXED_HEADER_BYTES..FIXED_HEADER_BYTES.checked_add(length)?)?;
    let checksum = *blake3::Hasher::new().update(&bytes[..16]).update(json).finalize().as_bytes();
    let is_known = [VERSION, VERSION_WITH_PARTS].iter().any(|version| bytes[8..12] == version.to_le_bytes());
    if bytes[..8] != MAGIC || !is_known || bytes[16..FIXED_HEADER_BYTES] != checksum {
        return None;
    }
    if json.is_empty() { Some(None) } else { serde_json::from_slice(json).ok().map(Some) }
}

/// Returns true if `set` builds on a recovery point, not on a part (batch), and has the same content.
fn repeats_point(set: &ChangeSet) -> bool {
    set.base.is_some_and(|base| !base.is_part() && base.root == set.tip.root)
}

/// Writes a change set file.
#[derive(Debug)]
pub struct ChangeSetWriter {
    file: BufWriter<File>,
    path: PathBuf,
    counts: Counts,
    /// The file offset of the next record.
    end: u64,
    sealed: bool,
    /// If false, the file is neither synced nor written back early, so that it may be deleted before it reaches the disk.
    is_durable: bool,
    write_back: WriteBack,
}

impl ChangeSetWriter {
    /// Creates or truncates the file at `path`. A sender passes `None`, and supplies the metadata when sealing.
    pub fn create(path: &Path, change_set: Option<&ChangeSet>) -> Result<Self, Refusal> {
        let header = encode_header(change_set, path)?;
        let file = durable::create(path)?;
        durable::step("write")
            .and_then(|()| file.write_all_at(&header, 0))
            .map_err(|error| fault("write", path, &error))?;
        Self::from_file(file, path, Counts::default(), HEADER_BYTES)
    }

    fn from_file(mut file: File, path: &Path, counts: Counts, end: u64) -> Result<Self, Refusal> {
        file.seek(SeekFrom::Start(end)).map_err(|error| fault("write", path, &error))?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, file);
        Ok(Self {
            file,
            path: path.to_owned(),
            counts,
            end,
            sealed: false,
            is_durable: true,
            write_back: WriteBack::default(),
        })
    }

    /// Omits the sync when the file is sealed. A power failure may then lose any of its pages, which [`inspect`] reports
    /// as incomplete.
    #[must_use]
    pub fn unsynced(self) -> Self {
        Self { is_durable: false, ..self }
    }

    /// Reopens `path` for appending. Keeps at most the first `keep` intact extents, truncates the rest and syncs the
    /// file.
    pub fn resume(path: &Path, keep: u64) -> Result<(Self, Inspection), Refusal> {
        Self::resume_with_heartbeat(path, keep, &Images::new(), &|| ())
    }

    /// Like `resume`, but also verifies the data in `images`, and calls `heartbeat` for each extent read.
    pub(crate) fn resume_with_heartbeat(
        path: &Path,
        keep: u64,
        images: &Images,
        heartbeat: &dyn Fn(),
    ) -> Result<(Self, Inspection), Refusal> {
        let inspection = inspect_up_to(path, keep, images, heartbeat)?;
        let file = File::options().read(true).write(true).open(path).map_err(|error| fault("open", path, &error))?;
        if !inspection.complete {
            file.set_len(inspection.end).map_err(|error| fault("cut", path, &error))?;
        }
        durable::sync(&file, path)?;
        durable::sync_folder(durable::folder_of(path))?;
        let mut writer = Self::from_file(file, path, inspection.counts, inspection.end)?;
        writer.sealed = inspection.complete;
        Ok((writer, inspection))
    }

    /// Returns the totals of the extents appended so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Appends an extent whose hash the caller has verified or computed. It is durable only once the file is sealed.
    pub fn append(&mut self, extent: &Extent) -> Result<(), Refusal> {
        self.append_record(
            &RecordHeader::for_extent(extent),
            if let Content::Data(data, _) = &extent.content { data } else { &[] },
        )
    }

    /// Appends only the position and hash of a data extent that the caller has written into its disk's image. The
    /// caller must sync that image before sealing.
    pub(crate) fn append_in_image(&mut self, extent: &Extent) -> Result<(), Refusal> {
        self.append_record(
            &RecordHeader { kind: KIND_IN_IMAGE, payload_len: 0, ..RecordHeader::for_extent(extent) },
            &[],
        )?;
        // The buffer could hold the records of a whole batch, all of which a killed process would have to receive again.
        self.flush()
    }

    /// Appends an extent in its wire form, which may be compressed.
    pub fn append_carried(&mut self, carried: &Carried) -> Result<(), Refusal> {
        match carried {
            Carried::Plain(extent) => self.append(extent),
            &Carried::Packed(Packed { disk, offset, length, hash, ref frame }) => self.append_record(
                &RecordHeader {
                    kind: KIND_COMPRESSED,
                    disk,
                    payload_len: frame.len() as u32,
                    offset,
                    length: length.into(),
                    hash,
                },
                frame,
            ),
        }
    }

    fn append_record(&mut self, header: &RecordHeader, payload: &[u8]) -> Result<(), Refusal> {
        if self.sealed {
            return Err(fault("write", &self.path, &io::Error::other("the change set is already complete")));
        }

        let bytes = header.encode(self.counts.extents);
        let record_bytes = (RECORD_HEADER_BYTES + payload.len()) as u64;

        durable::step("append")
            .and_then(|()| self.file.write_all(&bytes))
            .and_then(|()| self.file.write_all(payload))
            .map_err(|error| fault("write", &self.path, &error))?;
        if self.is_durable {
            self.write_back.record_write(self.file.get_ref(), self.end, record_bytes);
        }
        self.counts.extents += 1;
        self.counts.bytes += header.length;
        self.end += record_bytes;
        Ok(())
    }

    /// Flushes buffered records so that readers can see them. Does not sync.
    pub fn flush(&mut self) -> Result<(), Refusal> {
        durable::step("flush").and_then(|()| self.file.flush()).map_err(|error| fault("write", &self.path, &error))
    }

    /// Writes the trailer and, if `change_set` is given, the header. Then syncs the file and its directory, unless
    /// it is a spool that only repeats the previous recovery point.
    pub fn seal(&mut self, change_set: Option<&ChangeSet>) -> Result<(), Refusal> {
        self.write_trailer_and_header(change_set)?;
        // A sender that loses such a spool loses no data, and still recognizes the replica's content by its root.
        let is_repetition = self.counts.extents == 0 && change_set.is_some_and(repeats_point);
        if self.is_durable && !is_repetition && !planted::is(Bug::StagedNotSynced) {
            durable::sync(self.file.get_ref(), &self.path)?;
            durable::sync_folder(durable::folder_of(&self.path))?;
        }
        self.sealed = true;
        Ok(())
    }

    /// Makes the file complete for readers, without syncing it.
    fn write_trailer_and_header(&mut self, change_set: Option<&ChangeSet>) -> Result<(), Refusal> {
        if !self.sealed {
            let Counts { extents, bytes } = self.counts;
            let trailer = RecordHeader {
                kind: KIND_TRAILER,
                disk: 0,
                payload_len: 0,
                offset: extents,
                length: bytes,
                hash: [0; 32],
            };
            durable::step("write trailer")
                .and_then(|()| self.file.write_all(&trailer.encode(extents)))
                .map_err(|error| fault("write", &self.path, &error))?;
        }
        self.flush()?;
        if change_set.is_some() {
            let header = encode_header(change_set, &self.path)?;
            self.file.get_ref().write_all_at(&header, 0).map_err(|error| fault("write", &self.path, &error))?;
        }
        Ok(())
    }
}

/// Returns the number of bytes that `extent` occupies in a change set file.
pub fn logged_bytes(extent: &Extent) -> u64 {
    RECORD_HEADER_BYTES as u64 + super::extent::data_length(extent)
}
