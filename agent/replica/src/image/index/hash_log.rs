//! The hash log: records the hashes that a small change set replaces, in one sequential write.
//!
//! Updating a disk's index and leaf hashes in place takes three seeks for each changed place, which is more than a hard
//! disk can do for many VMs. The changes are therefore appended to a log beside the leaf hash file, and readers lay them
//! over both files. The files are brought up to date only now and then, in the order of their offsets.
//!
//! ```text
//!   0     the disk's root hash before the change set, and after it
//!   64    the number of changed hashes in the leaf hash file, and in the index (u32 each)
//!   72    for each of them: its file offset (u64), and the new hash
//!   end   BLAKE3 of the record
//! ```
//!
//! A record is found by its root hashes, so the record of a change set that was dropped does no harm, and several points
//! can share one log. The log ends at its first invalid record. All functions perform blocking I/O.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::Root;

use super::{HASH_BYTES, HashIndex, TABLE_OFFSET};
use crate::image::change_set::digest::ExtentDigest;
use crate::image::durable::{self, fault};
use crate::image::tree::Hash;

/// What is appended to the name of a leaf hash file to get the name of its log.
pub const SUFFIX: &str = ".hashlog";
/// Maximum size of a log, which every reader loads. It holds about 15,000 scattered overwrites.
const LOG_BYTES_MAX: u64 = 4 << 20;
/// Maximum number of changed blocks in a record (32 MiB). More are mostly adjacent, and so are cheap to write in place.
pub const RECORD_BLOCKS_MAX: u64 = 8192;

const PATCH_BYTES: usize = 40;

/// Hashes that replace those in a file, by file offset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Patches(pub BTreeMap<u64, Hash>);

impl Patches {
    /// Lays the patches over `hashes`, which were read at the file offset `start`.
    pub fn apply(&self, start: u64, hashes: &mut [u8]) {
        for (at, hash) in self.0.range(start..start + hashes.len() as u64) {
            let from = (at - start) as usize;
            if let Some(place) = hashes.get_mut(from..from + HASH_BYTES as usize) {
                place.copy_from_slice(hash);
            }
        }
    }

    /// Returns the offset of the first patch at or after `start`, or `u64::MAX` if there is none.
    pub fn next_offset(&self, start: u64) -> u64 {
        self.0.range(start..).next().map_or(u64::MAX, |(at, _)| *at)
    }
}

/// The two files whose changes a log records.
#[derive(Clone, Copy, Debug)]
pub enum HashFile {
    Leaves,
    Index,
}

/// The changes of one disk's hashes by one change set.
#[derive(Debug)]
pub struct Record {
    pub from: Root,
    pub to: Root,
    pub leaves: Patches,
    pub index: Patches,
}

impl Record {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = [self.from.0, self.to.0].concat();
        let files = [&self.leaves.0, &self.index.0];
        bytes.extend(files.iter().flat_map(|patches| (patches.len() as u32).to_le_bytes()));
        for (at, hash) in files.into_iter().flatten() {
            bytes.extend(at.to_le_bytes());
            bytes.extend(hash);
        }
        let checksum = blake3::hash(&bytes);
        bytes.extend(checksum.as_bytes());
        bytes
    }
}

/// A record as it is stored.
struct StoredRecord<'a> {
    from: Hash,
    to: Hash,
    /// The patches of each [`HashFile`].
    patches: [&'a [[u8; PATCH_BYTES]]; 2],
    length: usize,
}

impl<'a> StoredRecord<'a> {
    /// Parses the record at the start of `bytes`. Returns `None` if it is incomplete or damaged.
    fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (from, rest) = bytes.split_first_chunk()?;
        let (to, rest) = rest.split_first_chunk()?;
        let (leaf_count, rest) = rest.split_first_chunk()?;
        let (index_count, rest) = rest.split_first_chunk()?;
        let patch_bytes = |count: &[u8; 4]| (u32::from_le_bytes(*count) as usize).checked_mul(PATCH_BYTES);
        let (leaves, rest) = rest.split_at_checked(patch_bytes(leaf_count)?)?;
        let (index, rest) = rest.split_at_checked(patch_bytes(index_count)?)?;
        let checksum: &Hash = rest.first_chunk()?;
        let checked = &bytes[..bytes.len() - rest.len()];
        let patches = [leaves, index].map(|patches| patches.as_chunks().0);
        let record = Self { from: *from, to: *to, patches, length: checked.len() + checksum.len() };
        (blake3::hash(checked) == *checksum).then_some(record)
    }
}

/// The content of one log.
#[derive(Debug)]
pub struct HashLog {
    path: PathBuf,
    bytes: Vec<u8>,
}

impl HashLog {
    /// Reads the log at `path`. A missing log is empty.
    pub fn read(path: &Path) -> Result<Self, Refusal> {
        let mut bytes = Vec::new();
        if let Some(file) = durable::open_if_there(path)? {
            file.take(LOG_BYTES_MAX).read_to_end(&mut bytes).map_err(|error| fault("read", path, &error))?;
        }
        Ok(Self { path: path.to_owned(), bytes })
    }

    fn records(&self) -> impl Iterator<Item = StoredRecord<'_>> {
        let mut rest = self.bytes.as_slice();
        std::iter::from_fn(move || StoredRecord::parse(rest).inspect(|record| rest = &rest[record.length..]))
    }

    /// Returns the patches that take `file` from the root hash `from` to `to`, or `None` if no records lead there.
    pub fn patches(&self, file: HashFile, from: Root, to: Root) -> Option<Patches> {
        // The first record that reaches each root. A disk can return to an earlier content.
        let mut reached = BTreeMap::new();
        for record in self.records() {
            if (record.from == from.0 || reached.contains_key(&record.from)) && record.to != from.0 {
                reached.entry(record.to).or_insert(record);
            }
        }
        let mut patches = Patches::default();
        let mut root = to.0;
        while root != from.0 {
            let record = reached.get(&root)?;
            for patch in record.patches[file as usize] {
                let (at, hash) = patch.first_chunk().zip(patch.last_chunk())?;
                patches.0.entry(u64::from_le_bytes(*at)).or_insert(*hash);
            }
            root = record.from;
        }
        Some(patches)
    }

    /// Appends `record` and syncs the log. Returns false if the log is full. The caller must sync the folder.
    pub fn append(self, record: &Record) -> Result<bool, Refusal> {
        let end: u64 = self.records().map(|record| record.length as u64).sum();
        let bytes = record.encode();
        if end + bytes.len() as u64 > LOG_BYTES_MAX {
            return Ok(false);
        }
        if !self.bytes.is_empty() {
            // A copy of a replica starts with read-only files.
            durable::set_read_only(&self.path, false)?;
        }
        let write_error = |error| fault("write", &self.path, &error);
        let file = File::options().write(true).create(true).truncate(false).open(&self.path).map_err(write_error)?;
        let written = durable::step("write hash log").and_then(|()| file.write_all_at(&bytes, end));
        let synced = written.map_err(write_error).and_then(|()| durable::sync(&file, &self.path));
        if synced.is_err() {
            // The record may be readable although it never reached the disk, and would hide later ones after a restart.
            _ = file.set_len(end);
        }
        synced.map(|()| true)
    }
}

impl HashIndex {
    /// Returns the index as of the content `root`, if the log at `log` leads there. Otherwise returns it unchanged.
    pub(crate) fn follow_log(self, log: &Path, file: HashFile, root: Root) -> Result<Self, Refusal> {
        let Some(stored) = self.root().filter(|stored| *stored != root && self.is_thin()) else { return Ok(self) };
        Ok(match HashLog::read(log)?.patches(file, stored, root) {
            Some(patches) => self.patched(patches, root),
            None => self,
        })
    }

    /// Adds to `patches` the block hashes of `change`.
    pub(crate) fn add_patches(&self, change: &ExtentDigest, patches: &mut Patches) {
        patches.0.extend(change.blocks.clone().map(|block| (self.node_offset(block), change.hash(block))));
    }

    /// Durably writes the patches from the log into the file of a block index, in the order of their offsets.
    pub(crate) fn write_back(&self) -> Result<(), Refusal> {
        let patches: Vec<(&u64, &Hash)> = self.patches().0.iter().collect();
        if patches.is_empty() {
            return Ok(());
        }
        let Some(mut stored) = Self::open_writable(self.path())? else { return Ok(()) };
        // A half-written index must not keep its old root, from which the log may also lead to other content.
        stored.set_root(None)?;
        stored.sync()?;
        for run in patches.chunk_by(|(previous, _), (next, _)| *previous + HASH_BYTES == **next) {
            let hashes: Vec<Hash> = run.iter().map(|(_, hash)| **hash).collect();
            stored.patch(run[0].0.saturating_sub(TABLE_OFFSET) / HASH_BYTES, &hashes)?;
        }
        stored.sync()?;
        stored.set_root(self.root())?;
        stored.sync()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record from root `from` to root `to`, which sets the hashes at `places` of the index to `to`.
    fn record(from: u8, to: u8, places: impl IntoIterator<Item = u64>) -> Record {
        let index = Patches(places.into_iter().map(|place| (place * HASH_BYTES, [to; 32])).collect());
        Record { from: Root([from; 32]), to: Root([to; 32]), leaves: Patches::default(), index }
    }

    fn append(path: &Path, record: &Record) -> bool {
        HashLog::read(path).unwrap().append(record).unwrap()
    }

    /// The first byte of each of three hashes, after the patches from root `from` to root `to`.
    fn patched(path: &Path, from: u8, to: u8) -> Option<[u8; 3]> {
        let patches = HashLog::read(path).unwrap().patches(HashFile::Index, Root([from; 32]), Root([to; 32]))?;
        let mut hashes = [[0; 32]; 3];
        patches.apply(0, hashes.as_flattened_mut());
        Some(hashes.map(|hash| hash[0]))
    }

    #[test]
    fn hash_update_log_replays_only_the_records_leading_to_the_requested_root_hash() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        // 3 was dropped, the disk returned from 4 to the content 2, and 6 continues from an earlier point.
        let history = [(1, 2, 0), (2, 3, 1), (2, 4, 2), (4, 2, 2), (2, 5, 0), (1, 6, 1)];
        history.into_iter().for_each(|(from, to, place)| assert!(append(&path, &record(from, to, [place]))));
        assert_eq!(patched(&path, 1, 4), Some([2, 0, 4]));
        assert_eq!(patched(&path, 1, 5), Some([5, 0, 0]));
        assert_eq!(patched(&path, 1, 6), Some([0, 6, 0]));
        assert_eq!(patched(&path, 4, 5), Some([5, 0, 2]));
        assert_eq!((patched(&path, 6, 5), patched(&path, 1, 7)), (None, None));
    }

    #[test]
    fn torn_or_corrupt_block_hash_log_record_is_ignored_and_overwritten_by_next_append() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let (first, second) = (record(1, 2, [0]).encode(), record(2, 3, [1, 2]).encode());
        for at in 0..second.len() {
            let mut flipped = second.clone();
            flipped[at] ^= 0x80;
            for tail in [&second[..at], &flipped] {
                std::fs::write(&path, [&first, tail].concat()).unwrap();
                assert_eq!((patched(&path, 1, 2), patched(&path, 1, 3)), (Some([2, 0, 0]), None), "{at}");
            }
        }
        assert!(append(&path, &record(2, 4, [1])));
        assert_eq!(patched(&path, 1, 4), Some([2, 4, 0]));
    }

    #[test]
    fn block_hash_log_at_its_size_limit_refuses_appends_and_stays_readable() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("log");
        let taken = (1..100).take_while(|root| append(&path, &record(*root, root + 1, 0..RECORD_BLOCKS_MAX))).count();
        assert!(taken < 99 && path.metadata().unwrap().len() <= LOG_BYTES_MAX);
        assert_eq!(patched(&path, 1, taken as u8 + 1), Some([taken as u8 + 1; 3]));
    }
}
