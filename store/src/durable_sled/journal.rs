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

use super::proof::{Changes, Digest, PROOF_BYTES, Proof};
use crate::check::{CHECK_BYTES, check};

/// The file name of the journal.
pub(super) const FILE: &str = "journal";
/// The file name of a new journal while it is being written.
const UNFINISHED: &str = "journal.unfinished";
const MAGIC: [u8; 8] = *b"LFJOURNL";
/// The journal's format version. Any other version is rejected.
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 32;
const MARK: [u8; 8] = *b"LFCOMMIT";
/// The size of a record header without its checksum.
const FIELDS_BYTES: usize = 8 + 8 + PROOF_BYTES + 8;
const HEAD_BYTES: usize = FIELDS_BYTES + CHECK_BYTES;
/// The target size of one record of the base copy, which bounds the write buffer.
const PART_BYTES: usize = 1 << 20;
/// The value length that marks a deleted key.
const REMOVED: u32 = u32::MAX;
/// The minimum size of the commits before compaction. It exceeds a cluster's whole state, and takes hours to reach at a
/// few commits per second.
const GROWS_BY: u64 = 8 << 20;
/// The commits must also exceed this multiple of the base copy, so that compaction costs less than they did.
const GROWS_TIMES: u64 = 2;

fn header(version: u32) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&version.to_le_bytes());
    let sum = check(&bytes[..HEADER_BYTES - CHECK_BYTES]);
    bytes[HEADER_BYTES - CHECK_BYTES..].copy_from_slice(&sum);
    bytes
}

fn put(bytes: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) -> io::Result<()> {
    let length = |part: &[u8]| {
        let length = u32::try_from(part.len()).ok().filter(|length| *length != REMOVED);
        length.ok_or_else(|| io::Error::other(format!("a key or value of {} bytes is too long", part.len())))
    };
    bytes.extend_from_slice(&length(key)?.to_le_bytes());
    bytes.extend_from_slice(&value.map_or(Ok(REMOVED), length)?.to_le_bytes());
    bytes.extend_from_slice(key);
    bytes.extend_from_slice(value.unwrap_or_default());
    Ok(())
}

/// Encodes record number `index`. `stamp` describes the store after `changes`.
fn record(place: u64, proof: &Proof, changes: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEAD_BYTES + changes.len());
    bytes.extend_from_slice(&MARK);
    bytes.extend_from_slice(&place.to_le_bytes());
    bytes.extend_from_slice(&proof.encode());
    bytes.extend_from_slice(&(changes.len() as u64).to_le_bytes());
    let sum = check_of(&bytes, changes);
    bytes.extend_from_slice(&sum);
    bytes.extend_from_slice(changes);
    bytes
}

fn check_of(fields: &[u8], changes: &[u8]) -> [u8; CHECK_BYTES] {
    check(&[fields, &check(changes)].concat())
}

/// A journal that is open for appending. Its methods perform blocking I/O.
#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    next: u64,
    /// The size of the base copy, in bytes.
    content: u64,
    commits: u64,
}

impl Journal {
    /// Atomically replaces the journal in `folder` with one whose base copy is `pairs`, described by `stamp`.
    pub(super) fn begin(
        folder: &Path,
        proof: &Proof,
        pairs: impl Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>>,
    ) -> io::Result<Self> {
        let begun = Self::begin_as(&folder.join(UNFINISHED), proof, pairs).and_then(|journal| {
            fs::rename(folder.join(UNFINISHED), folder.join(FILE))?;
            File::open(folder)?.sync_all()?;
            Ok(journal)
        });
        // Free the disk space of a partial file. If that fails, the next attempt overwrites the file.
        begun.inspect_err(|_| drop(fs::remove_file(folder.join(UNFINISHED))))
    }

    fn begin_as(
        path: &Path,
        proof: &Proof,
        pairs: impl Iterator<Item = io::Result<(Vec<u8>, Vec<u8>)>>,
    ) -> io::Result<Self> {
        let mut file = BufWriter::new(File::create(path)?);
        file.write_all(&header(VERSION))?;
        let (mut next, mut part, mut content) = (0, Vec::new(), 0);
        for pair in pairs {
            let (key, value) = pair?;
            put(&mut part, &key, Some(&value))?;
            if part.len() >= PART_BYTES {
                file.write_all(&record(next, proof, &part))?;
                content += part.len() as u64;
                next += 1;
                part.clear();
            }
        }
        // Write the last record even if it is empty, so that the journal always contains a stamp.
        file.write_all(&record(next, proof, &part))?;
        content += part.len() as u64;
        let file = file.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.sync_all()?;
        Ok(Self { file, next: next + 1, content, commits: 0 })
    }

    /// Encodes the next commit. The caller must append the result to [`Journal::file`].
    pub(super) fn next(&mut self, proof: &Proof, changes: &Changes) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        changes.iter().try_for_each(|(key, value)| put(&mut bytes, key, value.as_deref()))?;
        let record = record(self.next, proof, &bytes);
        self.next += 1;
        self.commits += record.len() as u64;
        Ok(record)
    }

    /// Returns a handle to the journal file, for the thread that writes and syncs it.
    pub(super) fn file(&self) -> io::Result<File> {
        self.file.try_clone()
    }

    /// Postpones compaction after a failed attempt, for example on a full disk.
    pub(super) fn put_off(&mut self) {
        self.commits = 0;
    }

    /// Returns true if the commits have outgrown both compaction thresholds.
    pub(super) fn is_long(&self) -> bool {
        self.commits > GROWS_BY.max(GROWS_TIMES * self.content)
    }
}

/// A record with a valid checksum.
#[derive(Debug)]
struct Entry {
    place: u64,
    proof: Proof,
    changes: Range<usize>,
}

/// A journal read from disk at startup.
#[derive(Debug)]
pub(super) struct Found {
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

impl Found {
    /// Reads the journal in `folder`. Returns `None` if it does not exist.
    pub(super) fn read(folder: &Path) -> Result<Option<Self>, ReadError> {
        let path = folder.join(FILE);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let begins = bytes.get(..HEADER_BYTES).unwrap_or_default();
        if begins.starts_with(&MAGIC)
            && check(&begins[..HEADER_BYTES - CHECK_BYTES]) == begins[HEADER_BYTES - CHECK_BYTES..]
        {
            let version = begins[8..12].try_into().map_or(0, u32::from_le_bytes);
            if version != VERSION {
                return Err(ReadError::Newer(version));
            }
        }
        let mut found = Self { path, bytes, entries: Vec::new(), end: HEADER_BYTES };
        let mut at = HEADER_BYTES;
        while let Some((entry, end)) = found.entry_from(at) {
            found.entries.push(entry);
            (at, found.end) = (end, end);
        }
        Ok(Some(found))
    }

    /// Returns the first valid record at or after offset `at`, and its end offset.
    fn entry_from(&self, at: usize) -> Option<(Entry, usize)> {
        self.entry(at).or_else(|| {
            let rest = self.bytes.get(at..)?;
            let marks = rest.windows(MARK.len()).enumerate().filter(|(_, bytes)| *bytes == MARK);
            marks.map(|(offset, _)| at + offset).find_map(|begin| self.entry(begin))
        })
    }

    fn entry(&self, at: usize) -> Option<(Entry, usize)> {
        let head = self.bytes.get(at..at.checked_add(HEAD_BYTES)?)?;
        let (fields, sum) = head.split_at(FIELDS_BYTES);
        let number = |at: usize| fields[at..at + 8].try_into().map_or(0, u64::from_le_bytes);
        let begin = at + HEAD_BYTES;
        let end = begin.checked_add(usize::try_from(number(FIELDS_BYTES - 8)).ok()?)?;
        let changes = self.bytes.get(begin..end)?;
        if !fields.starts_with(&MARK) || check_of(fields, changes) != sum {
            return None;
        }
        let proof = Proof::decode(&fields[16..16 + PROOF_BYTES])?;
        Some((Entry { place: number(8), proof, changes: begin..end }, end))
    }

    /// Returns the stamp of the last valid record.
    pub(super) fn last(&self) -> Option<Proof> {
        self.entries.last().map(|entry| entry.proof)
    }

    /// Decodes the changes in a valid record.
    fn changes(&self, entry: &Entry) -> Option<Changes> {
        let (mut rest, mut changes) = (&self.bytes[entry.changes.clone()], Changes::new());
        while !rest.is_empty() {
            let (lengths, after) = rest.split_first_chunk::<8>()?;
            let key = u32::from_le_bytes(lengths[..4].try_into().ok()?) as usize;
            let value = u32::from_le_bytes(lengths[4..].try_into().ok()?);
            let (key, after) = after.split_at_checked(key)?;
            let (value, after) = match value {
                REMOVED => (None, after),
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
    pub(super) fn content(&self) -> Option<BTreeMap<Vec<u8>, Vec<u8>>> {
        let last = self.last()?;
        let mut content = BTreeMap::new();
        for (place, entry) in (0..).zip(&self.entries) {
            if entry.place != place {
                return None;
            }
            for (key, value) in self.changes(entry)? {
                match value {
                    Some(value) => drop(content.insert(key, value)),
                    None => drop(content.remove(&key)),
                }
            }
        }
        // All records of the base copy have the same stamp, so only the digest reveals a truncation among them.
        (Digest::of(&content) == last.digest).then_some(content)
    }

    /// Returns the merged changes of all commits after `number`, or `None` if one is damaged or missing.
    pub(super) fn since(&self, mut number: u64) -> Option<Changes> {
        let mut all = Changes::new();
        for entry in self.entries.iter().filter(|entry| entry.proof.number > number).collect::<Vec<_>>() {
            if entry.proof.number > number + 1 {
                return None;
            }
            number = entry.proof.number;
            all.extend(self.changes(entry)?);
        }
        Some(all)
    }

    /// Durably records that this version is about to open the store. After a crash, differences from the journal then
    /// count as corruption, not as writes by an older version.
    pub(super) fn note_opening(&self) -> io::Result<()> {
        let Some(last) = self.entries.last() else { return Ok(()) };
        let proof = Proof { opened: u64::MAX, ..last.proof };
        if last.proof == proof {
            return Ok(());
        }
        let mut file = File::options().write(true).open(&self.path)?;
        // Discard a torn record at the end first.
        file.set_len(self.end as u64)?;
        io::Seek::seek(&mut file, io::SeekFrom::End(0))?;
        file.write_all(&record(last.place + 1, &proof, &[]))?;
        file.sync_all()
    }
}

/// Overwrites the format version in a journal's header.
#[cfg(test)]
pub(super) fn become_version(bytes: &mut [u8], version: u32) {
    bytes[..HEADER_BYTES].copy_from_slice(&header(version));
}
