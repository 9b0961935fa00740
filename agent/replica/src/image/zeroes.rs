//! A cache of the hashes of all-zero 4 MiB regions.
//!
//! BLAKE3 mixes a chunk's position into its hash, so a hole must be hashed like data. The result is the same for every
//! disk, so each host computes it once and stores it in a [`ZeroFile`]. Only hashes missing from that file are kept in
//! memory. The file consists of *parts*:
//!
//! ```text
//!   for each GiB of disk: 256 hashes; BLAKE3 of the GiB's number and these hashes
//! ```

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::thread;

use blake3::hazmat::HasherExt;
use landfall_proto::Refusal;
use parking_lot::{Mutex, RwLock};

use super::durable::{fault, folder_of};
use super::index::regions::{REGION_BYTES, SECTION_BYTES};
use super::index::{HASH_BYTES, UNKNOWN};
use super::space;
use super::tree::{self, Hash, LEAF_BYTES, MAX_DISK_BYTES, Merger};

/// Disk bytes covered by one part of the cache file. Hashing less than this causes no noticeable delay.
pub const PART_BYTES: u64 = SECTION_BYTES;
const PART_REGIONS: u64 = PART_BYTES / REGION_BYTES;
const PART_FILE_BYTES: u64 = (PART_REGIONS + 1) * HASH_BYTES;
/// The lowest scheduling priority, so that replication comes first.
const WORKER_NICE: i32 = 19;
/// The host's cores per worker thread. This protects the guests, since `nice` has no effect between control groups.
const CORES_PER_WORKER: usize = 4;

/// Maximum number of parts kept in memory because the cache file lacks them (32 MiB).
const MAX_UNSAVED_PARTS: usize = 4096;

/// The cache file that this process opened most recently.
static FILE: RwLock<Option<Arc<File>>> = RwLock::new(None);
/// The parts missing from the cache file, with [`UNKNOWN`] for each region not yet computed.
static UNSAVED_PARTS: RwLock<BTreeMap<u64, Vec<Hash>>> = RwLock::new(BTreeMap::new());

thread_local! {
    /// The part that this thread read last, cached because scans request regions sequentially.
    static LAST_READ: RefCell<Option<CachePart>> = const { RefCell::new(None) };
}

struct CachePart {
    number: u64,
    hashes: Vec<Hash>,
}

impl CachePart {
    /// Reads part `number` from `file`. Returns `None` if the part is missing or damaged.
    fn read(file: &File, number: u64) -> Option<Self> {
        let mut hashes = vec![UNKNOWN; PART_REGIONS as usize + 1];
        file.read_exact_at(hashes.as_flattened_mut(), number * PART_FILE_BYTES).ok()?;
        (hashes.pop()? == part_checksum(number, &hashes)).then_some(Self { number, hashes })
    }
}

/// Returns the hash of an all-zero region at position `number`. The disk must be larger than one region.
pub fn region(number: u64) -> Hash {
    // The buffer is never written, so it uses no physical memory.
    static ZEROES: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; REGION_BYTES as usize]);
    let part = number / PART_REGIONS;
    let position = (number % PART_REGIONS) as usize;
    let unsaved = UNSAVED_PARTS.read().get(&part).map(|hashes| hashes[position]).filter(|hash| *hash != UNKNOWN);
    if let Some(hash) = unsaved.or_else(|| with_saved_part(part, |hashes| hashes[position])) {
        return hash;
    }
    let hash = blake3::Hasher::new().set_input_offset(number * REGION_BYTES).update(&ZEROES).finalize_non_root();
    let mut unsaved = UNSAVED_PARTS.write();
    if unsaved.len() > MAX_UNSAVED_PARTS {
        unsaved.pop_first();
    }
    unsaved.entry(part).or_insert_with(|| vec![UNKNOWN; PART_REGIONS as usize])[position] = hash;
    hash
}

/// Returns the hash of an all-zero section at position `number`. The disk must be larger than one section.
pub(crate) fn section_hash(number: u64) -> Hash {
    with_saved_part(number, tree::subtree_hash).unwrap_or_else(|| tree::subtree_hash(&region_hashes(number)))
}

fn region_hashes(part: u64) -> Vec<Hash> {
    (part * PART_REGIONS..(part + 1) * PART_REGIONS).map(region).collect()
}

/// Applies `pick` to the hashes of part `number`. Returns `None` if the cache file lacks the part.
fn with_saved_part(number: u64, pick: impl FnOnce(&[Hash]) -> Hash) -> Option<Hash> {
    LAST_READ.with_borrow_mut(|last| {
        if last.as_ref().is_none_or(|last| last.number != number) {
            *last = CachePart::read(FILE.read().as_ref()?, number);
        }
        last.as_ref().map(|part| pick(&part.hashes))
    })
}

/// Returns the hash of an all-zero node of size `node_bytes` at position `number`, in a disk of `disk_bytes`.
pub fn node(disk_bytes: u64, node_bytes: u64, number: u64) -> Hash {
    let (start, length) = (number * node_bytes, tree::node_length(disk_bytes, node_bytes, number));
    if length <= LEAF_BYTES {
        return tree::zero_hash(disk_bytes, start, length);
    }
    let (mut merger, mut at, end) = (Merger::default(), start, start + length);
    while at < end {
        if end - at >= REGION_BYTES && disk_bytes > REGION_BYTES {
            merger.push_subtree(region(at / REGION_BYTES), REGION_BYTES / LEAF_BYTES);
            at += REGION_BYTES;
        } else {
            merger.push(tree::zero_hash(disk_bytes, at, end - at));
            at += LEAF_BYTES;
        }
    }
    merger.finish(length == disk_bytes).unwrap_or_default()
}

/// Returns true if a disk of `disk_bytes` with the root hash `root` has only zeroes.
pub fn is_empty_disk(disk_bytes: u64, root: landfall_proto::id::Root) -> bool {
    node(disk_bytes, disk_bytes.next_power_of_two(), 0) == root.0
}

/// A host's cache file of zero hashes. It is never synced, and damaged parts are recomputed.
#[derive(Debug)]
pub struct ZeroFile {
    file: Arc<File>,
    path: PathBuf,
    /// For each part, whether the file contains a valid copy.
    valid_parts: Vec<bool>,
}

impl ZeroFile {
    /// Opens or creates the file at `path`, and makes it the process-wide cache. Performs blocking I/O.
    pub fn open(path: &Path) -> Result<Self, Refusal> {
        let file = File::options().read(true).write(true).create(true).truncate(false).open(path);
        let file = Arc::new(file.map_err(|error| fault("open", path, &error))?);
        *FILE.write() = Some(Arc::clone(&file));
        let parts = file.metadata().map_err(|error| fault("inspect", path, &error))?.len() / PART_FILE_BYTES;
        let is_valid = |number| number < parts && CachePart::read(&file, number).is_some();
        let valid_parts = (0..MAX_DISK_BYTES / PART_BYTES).map(is_valid).collect();
        Ok(Self { file, path: path.to_owned(), valid_parts })
    }

    /// Returns the parts that the file lacks for a disk of `disk_bytes`.
    fn missing_parts(&self, disk_bytes: u64) -> Vec<u64> {
        let parts = (0..disk_bytes.div_ceil(PART_BYTES)).zip(&self.valid_parts);
        parts.filter(|(_, is_valid)| !**is_valid).map(|(number, _)| number).collect()
    }

    /// Returns the largest disk size for which the file has all hashes.
    pub fn covered_bytes(&self) -> u64 {
        self.valid_parts.iter().take_while(|is_valid| **is_valid).count() as u64 * PART_BYTES
    }

    /// Returns true if the file has all hashes for a disk of `disk_bytes`.
    pub fn covers(&self, disk_bytes: u64) -> bool {
        self.missing_parts(disk_bytes).is_empty()
    }

    /// Computes the missing hashes for a disk of `disk_bytes` on a quarter of the cores, while `is_wanted` is true.
    ///
    /// Works backward from the end, because a concurrent scan computes hashes from the start. Performs blocking I/O.
    pub fn grow(&mut self, disk_bytes: u64, is_wanted: &(dyn Fn() -> bool + Sync)) -> Result<(), Refusal> {
        let missing = Mutex::new(self.missing_parts(disk_bytes));
        let bytes = missing.lock().len() as u64 * PART_FILE_BYTES;
        let _reservation = space::reserve(folder_of(&self.path), "the hash table for empty disk regions", bytes)?;
        let (written, failure) = (Mutex::new(Vec::new()), Mutex::new(None));
        let work = || {
            // On Linux, `nice` affects only the calling thread.
            _ = rustix::process::nice(WORKER_NICE);
            while is_wanted() && failure.lock().is_none() {
                let Some(number) = missing.lock().pop() else { return };
                match self.write_part(number) {
                    Ok(()) => written.lock().push(number),
                    Err(refusal) => *failure.lock() = Some(refusal),
                }
            }
        };
        thread::scope(|scope| {
            for _ in 0..worker_count(thread::available_parallelism().map_or(1, usize::from)) {
                drop(thread::Builder::new().name("zeroes".to_owned()).spawn_scoped(scope, work));
            }
        });
        written.into_inner().into_iter().for_each(|number| self.valid_parts[number as usize] = true);
        failure.into_inner().map_or(Ok(()), Err)
    }

    fn write_part(&self, number: u64) -> Result<(), Refusal> {
        let mut part = region_hashes(number);
        part.push(part_checksum(number, &part));
        let written = self.file.write_all_at(part.as_flattened(), number * PART_FILE_BYTES);
        written.map_err(|error| fault("write", &self.path, &error))?;
        UNSAVED_PARTS.write().remove(&number);
        Ok(())
    }
}

fn worker_count(cores: usize) -> usize {
    (cores / CORES_PER_WORKER).max(1)
}

fn part_checksum(number: u64, hashes: &[Hash]) -> Hash {
    *blake3::Hasher::new().update(&number.to_le_bytes()).update(hashes.as_flattened()).finalize().as_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merkle_hashes_of_zero_ranges_merge_to_blake3_of_an_all_zero_disk() {
        for bytes in [LEAF_BYTES, 70_001, REGION_BYTES, REGION_BYTES + 512, 2 * REGION_BYTES, 9 * REGION_BYTES + 70_001]
        {
            let wanted = *blake3::hash(&vec![0; bytes as usize]).as_bytes();
            for node_bytes in [4096, LEAF_BYTES, 1 << 20, REGION_BYTES, 16 << 20, 1 << 30] {
                let mut merger = Merger::default();
                (0..bytes.div_ceil(node_bytes)).for_each(|number| merger.push(node(bytes, node_bytes, number)));
                assert_eq!(merger.finish(true), Some(wanted), "{bytes} by {node_bytes}");
            }
        }
    }

    #[test]
    fn cache_of_zero_block_hashes_grows_to_disk_size_and_recomputes_corrupt_entries() {
        let folder = tempfile::tempdir().unwrap();
        let (path, bytes) = (folder.path().join("zeroes"), PART_BYTES + 1);
        let mut table = ZeroFile::open(&path).unwrap();
        table.grow(bytes, &|| false).unwrap();
        assert_eq!(table.missing_parts(bytes), [0, 1], "the table grew although it was cancelled");
        table.grow(bytes, &|| true).unwrap();
        assert!(table.covers(bytes) && ZeroFile::open(&path).unwrap().covers(bytes) && !table.covers(3 * PART_BYTES));

        let (whole, right) = (std::fs::read(&path).unwrap(), region(PART_REGIONS));
        table.file.write_all_at(&[0xa5], PART_FILE_BYTES + 3).unwrap();
        let mut table = ZeroFile::open(&path).unwrap();
        assert_eq!((table.missing_parts(bytes), region(PART_REGIONS)), (vec![1], right));
        table.grow(bytes, &|| true).unwrap();
        assert_eq!(std::fs::read(&path).unwrap(), whole);

        // Each worker asks once whether the table is wanted.
        let workers = Mutex::new(0_usize);
        let count_worker = || {
            *workers.lock() += 1;
            false
        };
        table.grow(bytes, &count_worker).unwrap();
        assert_eq!(*workers.lock(), worker_count(thread::available_parallelism().unwrap().get()));
        assert_eq!([1, 2, 7, 8, 64].map(worker_count), [1, 1, 1, 2, 16]);
    }
}
