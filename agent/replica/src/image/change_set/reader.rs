//! Reads a change set file up to its last intact record. All functions perform blocking I/O.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use crate::pack::{Carried, Unpacker};
use landfall_proto::message::data::{ChangeSet, Content, Extent, Packed};
use landfall_proto::refusal::{Class, quoted};
use landfall_proto::{Code, Refusal};

use super::{BUFFER_BYTES, Counts, HEAD_BYTES, HEADER_BYTES, Head, Inspection, PACKED, TRAILER, ZERO, decode_header};
use crate::codes;
use crate::image::durable::{self, fault};
use crate::image::extent::{Order, is_proven};

/// Reads a change set file.
pub struct ChangeSetReader {
    file: BufReader<File>,
    path: PathBuf,
    change_set: Option<ChangeSet>,
    next: u64,
    /// Whether the file must end with a trailer. If so, a truncated or corrupt record is an error.
    whole: bool,
    /// Whether each payload is checked against its hash.
    hashes: bool,
    /// A reusable buffer for the next payload.
    buffer: Vec<u8>,
}

impl ChangeSetReader {
    /// Opens the file at `path`. Fails if the header is incomplete or invalid.
    pub fn open(path: &Path) -> Result<Self, Refusal> {
        let mut file = File::open(path).map_err(|error| fault("open", path, &error))?;
        let mut head = Vec::new();
        let failed = |error: io::Error| fault("read", path, &error);
        Read::by_ref(&mut file).take(HEADER_BYTES).read_to_end(&mut head).map_err(failed)?;
        let Some(change_set) = decode_header(&head) else {
            let message =
                format!("{} is not a change set, or its header is incomplete", quoted(&path.to_string_lossy()));
            return Err(Refusal::new(Class::Failed, codes::BAD_CHANGE_SET, message).field("path"));
        };
        file.seek(SeekFrom::Start(HEADER_BYTES)).map_err(failed)?;
        let file = BufReader::with_capacity(BUFFER_BYTES, file);
        Ok(Self { file, path: path.to_owned(), change_set, next: 0, whole: false, hashes: true, buffer: Vec::new() })
    }

    /// Opens a sealed file. A missing trailer or a corrupt record then causes a read error instead of an early end.
    pub fn open_sealed(path: &Path) -> Result<Self, Refusal> {
        Self::open(path).map(|reader| Self { whole: true, ..reader })
    }

    /// Disables payload verification, for callers that verify the data in another way.
    pub fn unhashed(self) -> Self {
        Self { hashes: false, ..self }
    }

    /// Handles a truncated or corrupt record: an error in a sealed file, otherwise the end of the file.
    fn broken<T>(&self) -> Result<Option<T>, Refusal> {
        if self.whole { Err(self.damage()) } else { Ok(None) }
    }

    pub(in crate::image) fn damage(&self) -> Refusal {
        let shown = quoted(&self.path.to_string_lossy());
        Refusal::new(Class::Failed, Code::Damaged.word(), format!("{shown} is damaged at extent {}", self.next))
            .field("path")
            .remedy("restore the replica from another copy")
    }

    /// Returns the change set's metadata, if the header contains it.
    pub fn change_set(&self) -> Option<&ChangeSet> {
        self.change_set.as_ref()
    }

    /// Skips to extent number `first` without reading or verifying payloads.
    pub fn skip_to(&mut self, first: u64) -> Result<(), Refusal> {
        while self.next < first {
            let Some(head) = self.head()?.filter(|head| head.kind != TRAILER) else { return Ok(()) };
            self.pass(&head)?;
        }
        Ok(())
    }

    /// Skips the extents of earlier disks and returns the next extent, if any. If `disk` has no extents, the result may
    /// belong to a later disk.
    pub fn first_of(&mut self, disk: u16) -> Result<Option<Extent>, Refusal> {
        loop {
            let Some(head) = self.head()?.filter(|head| head.kind != TRAILER) else { return Ok(None) };
            if head.disk >= disk {
                return self.body(&head);
            }
            self.pass(&head)?;
        }
    }

    /// Returns the next extent, verified against its hash, or `None` after the last intact extent.
    pub fn next_extent(&mut self) -> Result<Option<Extent>, Refusal> {
        match self.head()? {
            Some(head) if head.kind != TRAILER => self.body(&head),
            _ => Ok(None),
        }
    }

    /// Returns the next extent as stored, without decompressing or verifying it.
    pub fn next_carried(&mut self) -> Result<Option<Carried>, Refusal> {
        let Some(head) = self.head()?.filter(|head| head.kind != TRAILER) else { return Ok(None) };
        Ok(self.carried(&head)?.inspect(|_| self.next += 1))
    }

    /// Recycles the buffer of `extent` for the next read.
    pub fn reuse(&mut self, extent: Extent) {
        if let Content::Data(data, _) = extent.content {
            self.buffer = data;
        }
    }

    /// Evicts the file from the page cache if it is large, since sending it over a slow link takes hours.
    pub fn uncache(&self) {
        durable::uncache_if_large(self.file.get_ref());
    }

    fn head(&mut self) -> Result<Option<Head>, Refusal> {
        let mut bytes = [0; HEAD_BYTES];
        match self.file.read_exact(&mut bytes) {
            Ok(()) => match Head::decode(&bytes, self.next) {
                Some(head) => Ok(Some(head)),
                None => self.broken(),
            },
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => self.broken(),
            Err(error) => Err(fault("read", &self.path, &error)),
        }
    }

    fn pass(&mut self, head: &Head) -> Result<(), Refusal> {
        self.next += 1;
        self.file.seek_relative(i64::from(head.payload)).map_err(|error| fault("read", &self.path, &error))
    }

    fn carried(&mut self, head: &Head) -> Result<Option<Carried>, Refusal> {
        let Head { disk, offset, length, hash, .. } = *head;
        if head.kind == ZERO {
            return Ok(Some(Carried::Plain(Extent { disk, offset, content: Content::Zero(length) })));
        }
        let mut data = std::mem::take(&mut self.buffer);
        data.resize(head.payload as usize, 0);
        match self.file.read_exact(&mut data) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return self.broken(),
            Err(error) => return Err(fault("read", &self.path, &error)),
        }
        Ok(Some(match head.kind {
            PACKED => Carried::Packed(Packed { disk, offset, length: length as u32, hash, frame: data }),
            _ => Carried::Plain(Extent { disk, offset, content: Content::Data(data, hash) }),
        }))
    }

    fn body(&mut self, head: &Head) -> Result<Option<Extent>, Refusal> {
        let extent = match self.carried(head)? {
            Some(Carried::Plain(extent)) => Some(extent),
            Some(Carried::Packed(packed)) => Unpacker::default().unpack(&packed).ok(),
            None => None,
        };
        let Some(extent) = extent.filter(|extent| !self.hashes || is_proven(extent, None)) else {
            return self.broken();
        };
        self.next += 1;
        Ok(Some(extent))
    }
}

/// Reads a whole change set file and reports how much of it is intact. Performs blocking I/O.
pub fn inspect(path: &Path) -> Result<Inspection, Refusal> {
    inspect_up_to(path, u64::MAX, &|| ())
}

pub(super) fn inspect_up_to(path: &Path, keep: u64, beat: &dyn Fn()) -> Result<Inspection, Refusal> {
    let mut reader = ChangeSetReader::open(path)?;
    let mut found = Inspection {
        change_set: reader.change_set.clone(),
        counts: Counts::default(),
        complete: false,
        order: Order::default(),
        end: HEADER_BYTES,
    };
    loop {
        let Some(head) = reader.head()? else { return Ok(found) };
        if head.kind == TRAILER {
            found.complete = head.offset == found.counts.extents && head.length == found.counts.bytes;
            return Ok(found);
        }
        if found.counts.extents == keep || reader.body(&head)?.is_none() {
            return Ok(found);
        }
        beat();
        found.counts.extents += 1;
        found.counts.bytes += head.length;
        found.order.passed(head.disk, head.offset.saturating_add(head.length));
        found.end += HEAD_BYTES as u64 + u64::from(head.payload);
    }
}
