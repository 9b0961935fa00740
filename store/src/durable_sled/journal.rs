//! A redundant journal next to sled's files, from which lost data is restored. It contains a base copy of the whole
//! store, followed by every later commit.
//!
//! ```text
//!   0    magic, version, checksum
//!   32   records, base copy first: magic, index, stamp, length, checksum, changes
//! ```
//!
//! A record with a wrong checksum is ignored. A power failure can tear only the last record, whose commit was never
//! acknowledged, so an invalid record before a valid one means corruption. The file is rewritten once the commits
//! outgrow the base copy.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::commit_stamp::{Changes, CommitStamp, Digest, STAMP_BYTES};
use crate::checksum::{CHECKSUM_BYTES, checksum};

/// The file name of the journal.
pub(super) const FILE: &str = "journal";
/// The file name of a new journal while it is being written.
const TEMP_FILE: &str = "journal.unfinished";
const MAGIC: [u8; 8] = *b"LFJOURNL";
/// The journal's format version. Any other version is rejected.
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 32;
const RECORD_MAGIC: [u8; 8] = *b"LFCOMMIT";
/// The size of a record header without its checksum.
const FIELDS_BYTES: usize = 8 + 8 + STAMP_BYTES + 8;
const RECORD_HEADER_BYTES: usize = FIELDS_BYTES + CHECKSUM_BYTES;
/// The target size of one record of the base copy, which bounds the write buffer.
const BASE_RECORD_BYTES: usize = 1 << 20;
/// The value length that marks a deleted key.
const TOMBSTONE: u32 = u32::MAX;
/// The minimum total size of appended commits before compaction. It exceeds a cluster's state, and takes hours at a
/// few commits per second.
const COMPACTION_MIN_BYTES: u64 = 8 << 20;
/// Appended commits must also exceed this multiple of the base copy, so that compaction writes less than they did.
const COMPACTION_RATIO: u64 = 2;

fn encode_header(version: u32) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&version.to_le_bytes());
    let sum = checksum(&bytes[..HEADER_BYTES - CHECKSUM_BYTES]);
    bytes[HEADER_BYTES - CHECKSUM_BYTES..].copy_from_slice(&sum);
    bytes
}

fn encode_change(bytes: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) -> io::Result<()> {
    let length = |part: &[u8]| {
        let length = u32::try_from(part.len()).ok().filter(|length| *length != TOMBSTONE);
        length.ok_or_else(|| io::Error::other(format!("a key or value of {} bytes is too long", part.len())))
    };
    bytes.extend_from_slice(&length(key)?.to_le_bytes());
    bytes.extend_from_slice(&value.map_or(Ok(TOMBSTONE), length)?.to_le_bytes());
    bytes.extend_from_slice(key);
    bytes.extend_from_slice(value.unwrap_or_default());
    Ok(())
}

/// Encodes record number `index`. `stamp` describes the store after `changes`.
fn encode_record(index: u64, stamp: &CommitStamp, changes: &[u8]) -> Vec<u8> {
    let length = (changes.len() as u64).to_le_bytes();
    let fields = [&RECORD_MAGIC[..], &index.to_le_bytes(), &stamp.encode(), &length].concat();
    [&fields[..], &record_checksum(&fields, changes), changes].concat()
}

fn record_checksum(fields: &[u8], changes: &[u8]) -> [u8; CHECKSUM_BYTES] {
    checksum(&[fields, &checksum(changes)].concat())
}

/// A journal that is open for appending. Its methods perform blocking I/O.
#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    next_index: u64,
    /// The size of the base copy, in bytes.
    base_bytes: u64,
    commit_bytes: u64,
}

impl Journal {
    /// Atomically replaces the journal in `folder` with one whose base copy is `pairs`, described by `stamp`.
    pub(super) fn create(
        folder: &Path,
        stamp: &CommitStamp,
        pairs: impl Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>>,
    ) -> io::Result<Self> {
        let result = Self::write_base(&folder.join(TEMP_FILE), stamp, pairs).and_then(|journal| {
            fs::rename(folder.join(TEMP_FILE), folder.join(FILE))?;
            File::open(folder)?.sync_all()?;
            Ok(journal)
        });
        // Free the disk space of a partial file. If that fails, the next attempt overwrites the file.
        result.inspect_err(|_| drop(fs::remove_file(folder.join(TEMP_FILE))))
    }

    fn write_base(
        path: &Path,
        stamp: &CommitStamp,
        pairs: impl Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>>,
    ) -> io::Result<Self> {
        let mut file = BufWriter::new(File::create(path)?);
        file.write_all(&encode_header(VERSION))?;
        let (mut record_index, mut buffer, mut base_bytes) = (0, Vec::new(), 0);
        for pair in pairs {
            let (key, value) = pair?;
            encode_change(&mut buffer, &key, Some(&value))?;
            if buffer.len() >= BASE_RECORD_BYTES {
                file.write_all(&encode_record(record_index, stamp, &buffer))?;
                base_bytes += buffer.len() as u64;
                record_index += 1;
                buffer.clear();
            }
        }
        // Write the last record even if it is empty, so that the journal always contains a stamp.
        file.write_all(&encode_record(record_index, stamp, &buffer))?;
        base_bytes += buffer.len() as u64;
        let file = file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()?;
        Ok(Self { file, next_index: record_index + 1, base_bytes, commit_bytes: 0 })
    }

    /// Encodes the next commit. The caller must append the result to [`Journal::file`].
    pub(super) fn encode_commit(&mut self, stamp: &CommitStamp, changes: &Changes) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        changes.iter().try_for_each(|(key, value)| encode_change(&mut bytes, key, value.as_deref()))?;
        let record = encode_record(self.next_index, stamp, &bytes);
        self.next_index += 1;
        self.commit_bytes += record.len() as u64;
        Ok(record)
    }

    /// Returns a handle to the journal file, for the thread that writes and syncs it.
    pub(super) fn file(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    /// Postpones compaction after a failed attempt, for example on a full disk.
    pub(super) fn postpone_compaction(&mut self) {
        self.commit_bytes = 0;
    }

    /// Returns true if the commits have outgrown both compaction thresholds.
    pub(super) fn needs_compaction(&self) -> bool {
        self.commit_bytes > COMPACTION_MIN_BYTES.max(COMPACTION_RATIO * self.base_bytes)
    }
}

/// A record with a valid checksum.
#[derive(Debug)]
struct Entry {
    index: u64,
    stamp: CommitStamp,
    changes: Range<usize>,
}

/// A journal read from disk at startup.
#[derive(Debug)]
pub(super) struct LoadedJournal {
    path: PathBuf,
    bytes: Vec<u8>,
    entries: Vec<Entry>,
    /// The offset after the last valid record.
    end: usize,
}

/// The reason a journal could not be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    /// An I/O error.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The journal has an unknown format version.
    #[error("version {0}")]
    Newer(u32),
}

impl LoadedJournal {
    /// Reads the journal in `folder`. Returns `None` if it does not exist.
    pub(super) fn read(folder: &Path) -> Result<Option<Self>, ReadError> {
        let path = folder.join(FILE);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let header_bytes = bytes.get(..HEADER_BYTES).unwrap_or_default();
        if header_bytes.starts_with(&MAGIC)
            && checksum(&header_bytes[..HEADER_BYTES - CHECKSUM_BYTES]) == header_bytes[HEADER_BYTES - CHECKSUM_BYTES..]
        {
            let version = header_bytes[8..12].try_into().map_or(0, u32::from_le_bytes);
            if version != VERSION {
                return Err(ReadError::Newer(version));
            }
        }
        let mut journal = Self { path, bytes, entries: Vec::new(), end: HEADER_BYTES };
        let mut at = HEADER_BYTES;
        while let Some((entry, end)) = journal.find_entry(at) {
            journal.entries.push(entry);
            (at, journal.end) = (end, end);
        }
        Ok(Some(journal))
    }

    /// Returns the first valid record at or after offset `at`, and its end offset.
    fn find_entry(&self, at: usize) -> Option<(Entry, usize)> {
        self.parse_entry(at).or_else(|| {
            let rest = self.bytes.get(at..)?;
            let magic_matches =
                rest.windows(RECORD_MAGIC.len()).enumerate().filter(|(_, bytes)| *bytes == RECORD_MAGIC);
            magic_matches.map(|(offset, _)| at + offset).find_map(|begin| self.parse_entry(begin))
        })
    }

    fn parse_entry(&self, at: usize) -> Option<(Entry, usize)> {
        let head = self.bytes.get(at..at.checked_add(RECORD_HEADER_BYTES)?)?;
        let (fields, sum) = head.split_at(FIELDS_BYTES);
        let number = |at: usize| fields[at..at + 8].try_into().map_or(0, u64::from_le_bytes);
        let begin = at + RECORD_HEADER_BYTES;
        let end = begin.checked_add(usize::try_from(number(FIELDS_BYTES - 8)).ok()?)?;
        let changes = self.bytes.get(begin..end)?;
        if !fields.starts_with(&RECORD_MAGIC) || record_checksum(fields, changes) != sum {
            return None;
        }
        let stamp = CommitStamp::decode(&fields[16..16 + STAMP_BYTES])?;
        Some((Entry { index: number(8), stamp, changes: begin..end }, end))
    }

    /// Returns the stamp of the last valid record.
    pub(super) fn last_stamp(&self) -> Option<CommitStamp> {
        self.entries.last().map(|entry| entry.stamp)
    }

    /// Decodes the changes in a valid record.
    fn decode_changes(&self, entry: &Entry) -> Option<Changes> {
        let (mut rest, mut changes) = (&self.bytes[entry.changes.clone()], Changes::new());
        while !rest.is_empty() {
            let (lengths, after) = rest.split_first_chunk::<8>()?;
            let key = u32::from_le_bytes(lengths[..4].try_into().ok()?) as usize;
            let value = u32::from_le_bytes(lengths[4..].try_into().ok()?);
            let (key, after) = after.split_at_checked(key)?;
            let (value, after) = match value {
                TOMBSTONE => (None, after),
                length => {
                    after.split_at_checked(length as usize).map(|(value, after)| (Some(value.to_vec()), after))?
                }
            };
            changes.insert(key.to_vec(), value);
            rest = after;
        }
        Some(changes)
    }

    /// Replays the journal and returns the store's content, or `None` if a record is damaged or missing.
    pub(super) fn replay(&self) -> Option<BTreeMap<Vec<u8>, Vec<u8>>> {
        let last = self.last_stamp()?;
        let mut content = BTreeMap::new();
        for (index, entry) in (0..).zip(&self.entries) {
            if entry.index != index {
                return None;
            }
            for (key, value) in self.decode_changes(entry)? {
                match value {
                    Some(value) => drop(content.insert(key, value)),
                    None => drop(content.remove(&key)),
                }
            }
        }
        // All records of the base copy have the same stamp, so only the digest reveals a truncation among them.
        (Digest::from_pairs(&content) == last.digest).then_some(content)
    }

    /// Returns the merged changes of all commits after `number`, or `None` if one is damaged or missing.
    pub(super) fn changes_since(&self, mut number: u64) -> Option<Changes> {
        let mut merged_changes = Changes::new();
        for entry in self.entries.iter().filter(|entry| entry.stamp.number > number).collect::<Vec<_>>() {
            if entry.stamp.number > number + 1 {
                return None;
            }
            number = entry.stamp.number;
            merged_changes.extend(self.decode_changes(entry)?);
        }
        Some(merged_changes)
    }

    /// Durably records that this version is about to open the store. After a crash, differences from the journal then
    /// count as corruption, not as writes by an older version.
    pub(super) fn record_opening(&self) -> io::Result<()> {
        let Some(last) = self.entries.last() else { return Ok(()) };
        let stamp = CommitStamp { index_position: u64::MAX, ..last.stamp };
        if last.stamp == stamp {
            return Ok(());
        }
        let mut file = File::options().write(true).open(&self.path)?;
        // Discard a torn record at the end first.
        file.set_len(self.end as u64)?;
        io::Seek::seek(&mut file, io::SeekFrom::End(0))?;
        file.write_all(&encode_record(last.index + 1, &stamp, &[]))?;
        file.sync_all()
    }
}

/// Overwrites the format version in a journal's header.
#[cfg(test)]
pub(super) fn set_version(bytes: &mut [u8], version: u32) {
    bytes[..HEADER_BYTES].copy_from_slice(&encode_header(version));
}
