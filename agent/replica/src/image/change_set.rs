//! A change set on disk: the sender's spool and the holder's redo log have one format.
//!
//! ```text
//!   0      magic, version, length, the ChangeSet as JSON, check      (128 KiB; the sender writes it last)
//!   128 K  records: 64 bytes of head, then the payload of a data extent
//!   ...    one trailer record with the counts
//! ```
//!
//! Each head has a check over its own number and fields, and names the hash of its extent; so whatever a crash or a
//! power cut left at the end is recognised, and everything before it is usable: "durable up to extent N". Everything
//! here blocks.

use std::fs::File;
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::message::data::{ChangeSet, Content, EXTENT_MAX, Extent, Packed};
use landfall_proto::planted::{self, Bug};

use super::durable::{self, WriteBack, fault};
use super::extent::Order;
use crate::pack::Carried;
use reader::inspect_up_to;
pub use reader::{ChangeSetReader, inspect};
use spare::Spare;

mod reader;
mod spare;

/// Where the records begin; the description of 256 disks fits before it.
pub(crate) const HEADER_BYTES: u64 = 128 * 1024;
pub(super) const HEAD_BYTES: usize = 64;
const MAGIC: [u8; 8] = *b"LFCHANGE";
const VERSION: u32 = 1;
/// That of a part, and of what follows one. An older program must not take it for a point.
const VERSION_OF_PARTS: u32 = 2;
/// Bytes before the JSON: magic, version, length, check.
pub(super) const FIXED: usize = 48;
/// What a writer or reader holds in memory. Longer extents pass it by, which saves a copy.
const BUFFER_BYTES: usize = 128 << 10;

const DATA: u8 = 1;
const ZERO: u8 = 2;
const TRAILER: u8 = 3;
/// Data as it travels, compressed. Only a spool has it.
const PACKED: u8 = 4;

/// The counts of a change set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Extents.
    pub extents: u64,
    /// Bytes that they cover.
    pub bytes: u64,
}

/// What a change set's file was found to hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Inspection {
    /// What it makes; `None` where the sender had not come to know it yet.
    pub change_set: Option<ChangeSet>,
    /// The extents that are whole, from the first on.
    pub counts: Counts,
    /// Whether the trailer is there: nothing is missing.
    pub complete: bool,
    /// How far those extents have got.
    pub order: Order,
    /// Where the last whole extent ends.
    end: u64,
}

struct Head {
    kind: u8,
    disk: u16,
    payload: u32,
    offset: u64,
    length: u64,
    hash: [u8; 32],
}

fn check_of(number: u64, fields: &[u8]) -> [u8; 8] {
    let hash = *blake3::Hasher::new().update(&number.to_le_bytes()).update(fields).finalize().as_bytes();
    hash[..8].try_into().unwrap_or_default()
}

impl Head {
    fn encode(&self, number: u64) -> [u8; HEAD_BYTES] {
        let mut bytes = [0; HEAD_BYTES];
        bytes[0] = self.kind;
        bytes[2..4].copy_from_slice(&self.disk.to_le_bytes());
        bytes[4..8].copy_from_slice(&self.payload.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.offset.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.length.to_le_bytes());
        bytes[24..56].copy_from_slice(&self.hash);
        let check = check_of(number, &bytes[..56]);
        bytes[56..].copy_from_slice(&check);
        bytes
    }

    fn decode(bytes: &[u8; HEAD_BYTES], number: u64) -> Option<Self> {
        if bytes[56..] != check_of(number, &bytes[..56]) {
            return None;
        }
        let long = |at: usize| bytes[at..at + 8].try_into().map_or(0, u64::from_le_bytes);
        let payload = bytes[4..8].try_into().map_or(0, u32::from_le_bytes);
        let kind = bytes[0];
        let sound = matches!(kind, DATA | ZERO | TRAILER | PACKED) && payload as usize <= EXTENT_MAX;
        sound.then(|| Self {
            kind,
            disk: u16::from_le_bytes([bytes[2], bytes[3]]),
            payload,
            offset: long(8),
            length: long(16),
            hash: bytes[24..56].try_into().unwrap_or_default(),
        })
    }

    fn of(extent: &Extent) -> Self {
        let (disk, offset) = (extent.disk, extent.offset);
        match &extent.content {
            Content::Data(data, hash) => {
                let length = data.len() as u64;
                Self { kind: DATA, disk, payload: data.len() as u32, offset, length, hash: *hash }
            }
            Content::Zero(length) => Self { kind: ZERO, disk, payload: 0, offset, length: *length, hash: [0; 32] },
        }
    }
}

fn encode_header(change_set: Option<&ChangeSet>, path: &Path) -> Result<Vec<u8>, Refusal> {
    let too_large = || fault("write", path, &io::Error::other("the change set has too many disks"));
    let json = change_set.map(serde_json::to_vec).transpose().map_err(|_| too_large())?.unwrap_or_default();
    if json.len() + FIXED > HEADER_BYTES as usize {
        return Err(too_large());
    }
    let mut bytes = Vec::with_capacity(FIXED + json.len());
    bytes.extend_from_slice(&MAGIC);
    let has_part = change_set.is_some_and(|set| set.tip.is_part() || set.base.is_some_and(|base| base.is_part()));
    bytes.extend_from_slice(&if has_part { VERSION_OF_PARTS } else { VERSION }.to_le_bytes());
    bytes.extend_from_slice(&(json.len() as u32).to_le_bytes());
    let check = *blake3::Hasher::new().update(&bytes).update(&json).finalize().as_bytes();
    bytes.extend_from_slice(&check);
    bytes.extend_from_slice(&json);
    Ok(bytes)
}

/// The change set of a header; the outer `None` where the header is torn.
fn decode_header(bytes: &[u8]) -> Option<Option<ChangeSet>> {
    let length = bytes.get(12..16)?.try_into().map_or(0, u32::from_le_bytes) as usize;
    let json = bytes.get(FIXED..FIXED.checked_add(length)?)?;
    let check = *blake3::Hasher::new().update(&bytes[..16]).update(json).finalize().as_bytes();
    let is_known = [VERSION, VERSION_OF_PARTS].iter().any(|version| bytes[8..12] == version.to_le_bytes());
    if bytes[..8] != MAGIC || !is_known || bytes[16..FIXED] != check {
        return None;
    }
    if json.is_empty() { Some(None) } else { serde_json::from_slice(json).ok().map(Some) }
}

/// Writes a change set's file.
#[derive(Debug)]
pub struct ChangeSetWriter {
    file: BufWriter<File>,
    path: PathBuf,
    counts: Counts,
    /// Where the next record goes.
    end: u64,
    sealed: bool,
    spare: Spare,
    write_back: WriteBack,
}

impl ChangeSetWriter {
    /// Begins one at `path`, replacing what is there. A sender does not know yet what it will make.
    pub fn create(path: &Path, change_set: Option<&ChangeSet>) -> Result<Self, Refusal> {
        let head = encode_header(change_set, path)?;
        let file = durable::create(path)?;
        durable::step("write")
            .and_then(|()| file.write_all_at(&head, 0))
            .map_err(|error| fault("write", path, &error))?;
        Self::at(file, path, Counts::default(), HEADER_BYTES)
    }

    fn at(mut file: File, path: &Path, counts: Counts, end: u64) -> Result<Self, Refusal> {
        file.seek(SeekFrom::Start(end)).map_err(|error| fault("write", path, &error))?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, file);
        Ok(Self {
            file,
            path: path.to_owned(),
            counts,
            end,
            sealed: false,
            spare: Spare::default(),
            write_back: WriteBack::default(),
        })
    }

    /// Reserves its room as it grows, and leaves `bytes` free, or the state's room if that is more. A change set that would take
    /// more is given up: its room is given back, and what is appended is counted, so that sealing it can say how much it needs.
    pub fn leaving(mut self, bytes: u64) -> Self {
        self.spare = Spare::new(bytes, self.end);
        self
    }

    /// What must be free for it, besides what it leaves, where it was given up.
    pub fn lacks(&self) -> Option<u64> {
        self.spare.is_lacking().then_some(Spare::needed(self.end))
    }

    fn give_back(&mut self) -> Result<(), Refusal> {
        let failed = |error| fault("cut", &self.path, &error);
        let file = self.file.get_ref().try_clone().map_err(failed)?;
        // Taken apart, so that what is buffered is not written any more.
        drop(std::mem::replace(&mut self.file, BufWriter::with_capacity(0, file)).into_parts());
        self.file.get_ref().set_len(0).map_err(failed)
    }

    /// Goes on where an earlier writer of `path` got to, at extent `keep` at most: what is behind it, and what a crash
    /// tore, is cut off, and what is kept is synced.
    pub fn resume(path: &Path, keep: u64) -> Result<(Self, Inspection), Refusal> {
        Self::resume_beating(path, keep, &|| ())
    }

    /// The same, with a `beat` for each extent that is read.
    pub(crate) fn resume_beating(path: &Path, keep: u64, beat: &dyn Fn()) -> Result<(Self, Inspection), Refusal> {
        let found = inspect_up_to(path, keep, beat)?;
        let file = File::options().read(true).write(true).open(path).map_err(|error| fault("open", path, &error))?;
        if !found.complete {
            file.set_len(found.end).map_err(|error| fault("cut", path, &error))?;
        }
        durable::sync(&file, path)?;
        durable::sync_folder(durable::folder_of(path))?;
        let mut writer = Self::at(file, path, found.counts, found.end)?;
        writer.sealed = found.complete;
        Ok((writer, found))
    }

    /// What was appended so far.
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Appends an extent, whose hash the caller has checked or made. It is durable only once the file is sealed.
    pub fn append(&mut self, extent: &Extent) -> Result<(), Refusal> {
        self.append_record(&Head::of(extent), if let Content::Data(data, _) = &extent.content { data } else { &[] })
    }

    /// The same for an extent as it travels.
    pub fn append_carried(&mut self, carried: &Carried) -> Result<(), Refusal> {
        match carried {
            Carried::Plain(extent) => self.append(extent),
            &Carried::Packed(Packed { disk, offset, length, hash, ref frame }) => self.append_record(
                &Head { kind: PACKED, disk, payload: frame.len() as u32, offset, length: length.into(), hash },
                frame,
            ),
        }
    }

    fn append_record(&mut self, head: &Head, payload: &[u8]) -> Result<(), Refusal> {
        if self.sealed {
            return Err(fault("write", &self.path, &io::Error::other("the change set is already complete")));
        }

        let bytes = head.encode(self.counts.extents);

        if self.spare.ends(&self.path, self.end)? {
            self.give_back()?;
        }
        if !self.spare.is_lacking() {
            durable::step("append")
                .and_then(|()| self.file.write_all(&bytes))
                .and_then(|()| self.file.write_all(payload))
                .map_err(|error| fault("write", &self.path, &error))?;
            self.write_back.written(self.file.get_ref(), self.end, (HEAD_BYTES + payload.len()) as u64);
        }
        self.counts.extents += 1;
        self.counts.bytes += head.length;
        self.end += (HEAD_BYTES + payload.len()) as u64;
        Ok(())
    }

    /// Hands what was appended to the file, so that a reader finds it. Not synced.
    pub fn flush(&mut self) -> Result<(), Refusal> {
        durable::step("flush").and_then(|()| self.file.flush()).map_err(|error| fault("write", &self.path, &error))
    }

    /// Completes it: writes the trailer and, where `change_set` is given, the header; syncs file and folder.
    pub fn seal(&mut self, change_set: Option<&ChangeSet>) -> Result<(), Refusal> {
        self.spare.check(&self.path, self.end)?;
        if !self.sealed {
            let Counts { extents, bytes } = self.counts;
            let trailer = Head { kind: TRAILER, disk: 0, payload: 0, offset: extents, length: bytes, hash: [0; 32] };
            durable::step("write trailer")
                .and_then(|()| self.file.write_all(&trailer.encode(extents)))
                .map_err(|error| fault("write", &self.path, &error))?;
        }
        self.flush()?;
        if change_set.is_some() {
            let head = encode_header(change_set, &self.path)?;
            self.file.get_ref().write_all_at(&head, 0).map_err(|error| fault("write", &self.path, &error))?;
        }
        if !planted::is(Bug::StagedNotSynced) {
            durable::sync(self.file.get_ref(), &self.path)?;
            durable::sync_folder(durable::folder_of(&self.path))?;
        }
        self.spare.release();
        self.sealed = true;
        Ok(())
    }
}

/// The room that `extent` takes in a change set's file.
pub fn logged_bytes(extent: &Extent) -> u64 {
    HEAD_BYTES as u64 + super::extent::data_length(extent)
}
