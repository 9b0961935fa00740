//! Reads a change set file up to its last intact record. All functions perform blocking I/O.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

use crate::pack::{Carried, Unpacker};
use landfall_proto::message::data::{ChangeSet, Content, Extent, Packed};
use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};

use super::{
    BUFFER_BYTES, Counts, HEADER_BYTES, Images, Inspection, KIND_COMPRESSED, KIND_IN_IMAGE, KIND_TRAILER, KIND_ZERO,
    RECORD_HEADER_BYTES, RecordHeader, decode_header,
};
use crate::codes;
use crate::image::durable::{self, fault};
use crate::image::extent::{Order, matches_hash};

/// An entry of a redo log.
pub(in crate::image) enum Record {
    Extent(Extent),
    /// An extent whose data is already in its disk's image.
    InImage,
}

/// Reads a change set file.
pub struct ChangeSetReader {
    file: BufReader<File>,
    path: PathBuf,
    change_set: Option<ChangeSet>,
    next_number: u64,
    /// Whether the file must end with a trailer. If so, a truncated or corrupt record is an error.
    is_sealed: bool,
    /// Whether each payload is checked against its hash.
    verifies_hashes: bool,
    /// A reusable buffer for the next payload.
    buffer: Vec<u8>,
}

impl ChangeSetReader {
    /// Opens the file at `path`. Fails if the header is incomplete or invalid.
    pub fn open(path: &Path) -> Result<Self, Refusal> {
        let mut file = File::open(path).map_err(|error| fault("open", path, &error))?;
        let mut head = Vec::new();
        let read_error = |error: io::Error| fault("read", path, &error);
        Read::by_ref(&mut file).take(HEADER_BYTES).read_to_end(&mut head).map_err(read_error)?;
        let Some(change_set) = decode_header(&head) else {
            let message =
                format!("{} is not a change set, or its header is incomplete", quoted(&path.to_string_lossy()));
            return Err(Refusal::new(Class::Failed, codes::BAD_CHANGE_SET, message)
                .remedy("if this happens again, check `dmesg` on this host for storage errors")
                .field("path"));
        };
        file.seek(SeekFrom::Start(HEADER_BYTES)).map_err(read_error)?;
        let file = BufReader::with_capacity(BUFFER_BYTES, file);
        Ok(Self {
            file,
            path: path.to_owned(),
            change_set,
            next_number: 0,
            is_sealed: false,
            verifies_hashes: true,
            buffer: Vec::new(),
        })
    }

    /// Opens a sealed file. A missing trailer or a corrupt record then causes a read error instead of an early end.
    pub fn open_sealed(path: &Path) -> Result<Self, Refusal> {
        Self::open(path).map(|reader| Self { is_sealed: true, ..reader })
    }

    /// Disables payload verification, for callers that verify the data in another way.
    pub fn unhashed(self) -> Self {
        Self { verifies_hashes: false, ..self }
    }

    /// Handles a truncated or corrupt record: an error in a sealed file, otherwise the end of the file.
    fn handle_bad_record<T>(&self) -> Result<Option<T>, Refusal> {
        if self.is_sealed { Err(self.damaged_error()) } else { Ok(None) }
    }

    pub(in crate::image) fn damaged_error(&self) -> Refusal {
        let quoted_path = quoted(&self.path.to_string_lossy());
        Refusal::new(
            Class::Failed,
            Code::Damaged.word(),
            format!("{quoted_path} is damaged at extent {}", self.next_number),
        )
        .field("path")
        .remedy("restore the replica from another copy")
    }

    /// Returns the change set's metadata, if the header contains it.
    pub fn change_set(&self) -> Option<&ChangeSet> {
        self.change_set.as_ref()
    }

    /// Skips to extent number `first` without reading or verifying payloads.
    pub fn skip_to(&mut self, first: u64) -> Result<(), Refusal> {
        while self.next_number < first {
            let Some(head) = self.read_header()?.filter(|head| head.kind != KIND_TRAILER) else { return Ok(()) };
            self.skip_payload(&head)?;
        }
        Ok(())
    }

    /// Skips the extents of earlier disks and returns the next extent, if any. If `disk` has no extents, the result may
    /// belong to a later disk.
    pub fn first_of(&mut self, disk: u16) -> Result<Option<Extent>, Refusal> {
        self.next_header_from(disk)?.map_or(Ok(None), |head| self.read_extent(&head, &Images::new()))
    }

    /// Like [`Self::first_of`], but also accepts an extent whose data is not in the log.
    pub(in crate::image) fn next_record_of(&mut self, disk: u16) -> Result<Option<Record>, Refusal> {
        match self.next_header_from(disk)? {
            Some(head) if head.kind == KIND_IN_IMAGE => self.skip_payload(&head).map(|()| Some(Record::InImage)),
            Some(head) => Ok(self.read_extent(&head, &Images::new())?.map(Record::Extent)),
            None => Ok(None),
        }
    }

    /// Returns the header of the next extent of `disk` or a later disk.
    fn next_header_from(&mut self, disk: u16) -> Result<Option<RecordHeader>, Refusal> {
        loop {
            match self.read_header()?.filter(|head| head.kind != KIND_TRAILER) {
                Some(head) if head.disk < disk => self.skip_payload(&head)?,
                head => return Ok(head),
            }
        }
    }

    /// Returns the next extent, verified against its hash, or `None` after the last intact extent.
    pub fn next_extent(&mut self) -> Result<Option<Extent>, Refusal> {
        self.next_extent_with(&Images::new())
    }

    /// Like [`Self::next_extent`], but reads the data that the log lacks from `images`.
    pub(in crate::image) fn next_extent_with(&mut self, images: &Images) -> Result<Option<Extent>, Refusal> {
        self.next_header_from(0)?.map_or(Ok(None), |head| self.read_extent(&head, images))
    }

    /// Returns the next extent as stored, without decompressing or verifying it.
    pub fn next_carried(&mut self) -> Result<Option<Carried>, Refusal> {
        let Some(head) = self.next_header_from(0)? else { return Ok(None) };
        Ok(self.read_payload(&head, &Images::new())?.inspect(|_| self.next_number += 1))
    }

    /// Recycles the buffer of `extent` for the next read.
    pub fn reuse(&mut self, extent: Extent) {
        if let Content::Data(data, _) = extent.content {
            self.buffer = data;
        }
    }

    /// Evicts what has been read of a large file from the page cache, to leave memory for guests.
    pub fn uncache(&self) {
        let mut file = self.file.get_ref();
        if let Ok(position) = file.stream_position() {
            durable::uncache_start_if_large(file, NonZeroU64::new(position));
        }
    }

    fn read_header(&mut self) -> Result<Option<RecordHeader>, Refusal> {
        let mut bytes = [0; RECORD_HEADER_BYTES];
        match self.file.read_exact(&mut bytes) {
            Ok(()) => match RecordHeader::decode(&bytes, self.next_number) {
                Some(head) => Ok(Some(head)),
                None => self.handle_bad_record(),
            },
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => self.handle_bad_record(),
            Err(error) => Err(fault("read", &self.path, &error)),
        }
    }

    fn skip_payload(&mut self, head: &RecordHeader) -> Result<(), Refusal> {
        self.next_number += 1;
        self.file.seek_relative(i64::from(head.payload_len)).map_err(|error| fault("read", &self.path, &error))
    }

    fn read_payload(&mut self, head: &RecordHeader, images: &Images) -> Result<Option<Carried>, Refusal> {
        let RecordHeader { disk, offset, length, hash, .. } = *head;
        if head.kind == KIND_ZERO {
            return Ok(Some(Carried::Plain(Extent { disk, offset, content: Content::Zero(length) })));
        }
        let mut data = std::mem::take(&mut self.buffer);
        if head.kind == KIND_IN_IMAGE {
            let image = images.get(&disk).filter(|image| offset.saturating_add(length) <= image.bytes());
            let Some(image) = image else { return self.handle_bad_record() };
            data.resize(length as usize, 0);
            image.read_at(offset, &mut data)?;
            return Ok(Some(Carried::Plain(Extent { disk, offset, content: Content::Data(data, hash) })));
        }
        data.resize(head.payload_len as usize, 0);
        match self.file.read_exact(&mut data) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return self.handle_bad_record(),
            Err(error) => return Err(fault("read", &self.path, &error)),
        }
        Ok(Some(match head.kind {
            KIND_COMPRESSED => Carried::Packed(Packed { disk, offset, length: length as u32, hash, frame: data }),
            _ => Carried::Plain(Extent { disk, offset, content: Content::Data(data, hash) }),
        }))
    }

    fn read_extent(&mut self, head: &RecordHeader, images: &Images) -> Result<Option<Extent>, Refusal> {
        let extent = match self.read_payload(head, images)? {
            Some(Carried::Plain(extent)) => Some(extent),
            Some(Carried::Packed(packed)) => Unpacker::default().unpack(&packed).ok(),
            None => None,
        };
        let Some(extent) = extent.filter(|extent| !self.verifies_hashes || matches_hash(extent, None)) else {
            return self.handle_bad_record();
        };
        self.next_number += 1;
        Ok(Some(extent))
    }
}

/// Reads a whole change set file and reports how much of it is intact. Performs blocking I/O.
pub fn inspect(path: &Path) -> Result<Inspection, Refusal> {
    inspect_up_to(path, u64::MAX, &Images::new(), &|| ())
}

pub(super) fn inspect_up_to(
    path: &Path,
    max_extents: u64,
    images: &Images,
    heartbeat: &dyn Fn(),
) -> Result<Inspection, Refusal> {
    let mut reader = ChangeSetReader::open(path)?;
    let mut inspection = Inspection {
        change_set: reader.change_set.clone(),
        counts: Counts::default(),
        complete: false,
        order: Order::default(),
        end: HEADER_BYTES,
    };
    loop {
        let Some(head) = reader.read_header()? else { return Ok(inspection) };
        if head.kind == KIND_TRAILER {
            inspection.complete = head.offset == inspection.counts.extents && head.length == inspection.counts.bytes;
            return Ok(inspection);
        }
        if inspection.counts.extents == max_extents || reader.read_extent(&head, images)?.is_none() {
            return Ok(inspection);
        }
        heartbeat();
        inspection.counts.extents += 1;
        inspection.counts.bytes += head.length;
        inspection.order.passed(head.disk, head.offset.saturating_add(head.length));
        inspection.end += RECORD_HEADER_BYTES as u64 + u64::from(head.payload_len);
    }
}
