//! Writes a recovery point's leaf hashes. Reusing the file of an obsolete point keeps the cost proportional to the
//! changes.
//!
//! The file is a leaf [`index`](super::index), followed by the hash of each full *page* of 128 leaves and then of each
//! 1 GiB section. These summary hashes identify the pages that two files share. Readers do not need them, and files
//! from earlier versions lack them. A sparse file omits the leaf hashes of all-zero regions and the page hashes of
//! all-zero sections.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::Root;

use super::durable::{self, fault};
use super::index::{
    BUFFER_BYTES, HASH_BYTES, HashIndex, TABLE_OFFSET, UNKNOWN, V1_PLAIN, V4_THIN, all_unknown, encode_header,
};
use super::index_writer::publish;
use super::regions::{self, REGION_BYTES};
use super::tree::{self, Hash, LEAF_BYTES, Merger};
use super::{holes, zeroes};

/// Number of leaves whose hashes fill one page of the file. They cover 8 MiB of disk.
pub const PAGE_LEAVES: u64 = 128;

/// Number of leaves in a section.
pub const SECTION_LEAVES: u64 = regions::SECTION_BYTES / LEAF_BYTES;
pub const SECTION_PAGES: u64 = SECTION_LEAVES / PAGE_LEAVES;

/// Number of leaves in a region (half a page).
const REGION_LEAVES: u64 = REGION_BYTES / LEAF_BYTES;

/// Pushes a page's `leaves`, which start at leaf `first`, into `merger`. [`UNKNOWN`] denotes an all-zero leaf and is
/// replaced with the real hash, except in all-zero regions of a `thin` file.
pub fn merge_page(merger: &mut Merger, disk_bytes: u64, first: u64, leaves: &mut [Hash], thin: bool) {
    for (first, region) in (first..).step_by(REGION_LEAVES as usize).zip(leaves.chunks_mut(REGION_LEAVES as usize)) {
        let is_whole = region.len() as u64 == REGION_LEAVES && first / REGION_LEAVES < regions::count(disk_bytes);
        if thin && is_whole && all_unknown(region) {
            merger.push_subtree(zeroes::region(first / REGION_LEAVES), REGION_LEAVES);
            continue;
        }
        for (leaf, hash) in (first..).zip(region) {
            if *hash == UNKNOWN {
                *hash = zeroes::node(disk_bytes, LEAF_BYTES, leaf);
            }
            merger.push(*hash);
        }
    }
}

/// Returns the number of pages with a stored hash: all full pages, or none if the disk fits in one page.
pub const fn hashed_pages(disk_bytes: u64) -> u64 {
    if disk_bytes > PAGE_LEAVES * LEAF_BYTES { disk_bytes / (PAGE_LEAVES * LEAF_BYTES) } else { 0 }
}

/// Returns the file offset of a page's hash.
const fn page_hash_offset(disk_bytes: u64, page: u64) -> u64 {
    TABLE_OFFSET + (tree::node_count(disk_bytes, LEAF_BYTES) + page) * HASH_BYTES
}

/// Returns the file offset of a section's hash.
const fn section_hash_offset(disk_bytes: u64, section: u64) -> u64 {
    page_hash_offset(disk_bytes, hashed_pages(disk_bytes) + section)
}

/// Reads the page and section hashes of a leaf file. A missing or unreadable hash is harmless, as it is recomputed.
pub struct SummaryHashes {
    file: File,
    pages: HashArray,
    sections: HashArray,
}

/// An array of hashes in a file, with a one-page cache.
#[derive(Default)]
struct HashArray {
    offset: u64,
    count: u64,
    first_cached: Option<u64>,
    cached: Vec<Hash>,
}

impl HashArray {
    fn get(&mut self, file: &File, number: u64) -> Option<Hash> {
        let first = number - number % SECTION_PAGES;
        if self.first_cached.replace(first) != Some(first) {
            self.cached = vec![UNKNOWN; self.count.saturating_sub(first).min(SECTION_PAGES) as usize];
            if file.read_exact_at(self.cached.as_flattened_mut(), self.offset + first * HASH_BYTES).is_err() {
                self.cached.clear();
            }
        }
        self.cached.get((number - first) as usize).copied().filter(|hash| *hash != UNKNOWN)
    }
}

impl SummaryHashes {
    /// Opens the page and section hashes of `leaves`. Returns `None` if the file has none.
    pub fn open(leaves: &HashIndex) -> Option<Self> {
        let file = File::open(leaves.path()).ok()?;
        let bytes = leaves.disk_bytes();
        let length = file.metadata().ok()?.len();
        let count =
            [regions::sections(bytes), 0].into_iter().find(|count| length == section_hash_offset(bytes, *count))?;
        let pages =
            HashArray { offset: page_hash_offset(bytes, 0), count: hashed_pages(bytes), ..HashArray::default() };
        let sections = HashArray { offset: section_hash_offset(bytes, 0), count, ..HashArray::default() };
        (pages.count > 0).then_some(Self { file, pages, sections })
    }

    pub fn page(&mut self, number: u64) -> Option<Hash> {
        self.pages.get(&self.file, number)
    }

    pub fn section(&mut self, number: u64) -> Option<Hash> {
        self.sections.get(&self.file, number)
    }
}

/// Writes leaf hashes page by page to a temporary file, which is renamed into place when finished.
pub struct LeafWriter {
    file: File,
    path: PathBuf,
    disk_bytes: u64,
    thin: bool,
    merger: Merger,
    /// The page and section hashes of the reused file, if any.
    old_hashes: Option<SummaryHashes>,
    leaves: WriteBuffer,
    pages: WriteBuffer,
    sections: WriteBuffer,
}

impl LeafWriter {
    /// Creates the file at `path`, sparse if `thin` is set. Reuses the file `spare` if its format and disk size match.
    pub fn create(path: &Path, disk_bytes: u64, thin: bool, spare: &Path) -> Result<Self, Refusal> {
        let temporary = durable::temporary(path);
        // A copy of the replica may have a hard link to the spare file.
        let has_one_link = fs::metadata(spare).is_ok_and(|metadata| metadata.nlink() == 1);
        let is_reusable = |old: &HashIndex| {
            has_one_link && (old.node_bytes(), old.disk_bytes(), old.is_thin()) == (LEAF_BYTES, disk_bytes, thin)
        };
        let old_hashes =
            HashIndex::open(spare).ok().flatten().filter(is_reusable).as_ref().and_then(SummaryHashes::open);
        let file = if old_hashes.is_some() {
            // Sync the rename first, or a power failure could leave a spare file whose pages do not match their hashes.
            durable::rename(spare, &temporary)?;
            durable::sync_folder(durable::folder_of(path))?;
            durable::set_read_only(&temporary, false)?;
            File::options().write(true).open(&temporary).map_err(|error| fault("open", &temporary, &error))?
        } else {
            durable::create(&temporary)?
        };
        let (merger, leaves, pages, sections) = Default::default();
        Ok(Self { file, path: path.to_owned(), disk_bytes, thin, merger, old_hashes, leaves, pages, sections })
    }

    /// Skips the next page if it already has `hash` in the reused file. Returns true if it was skipped.
    pub fn skip_page_if_same(&mut self, hash: Hash) -> Result<bool, Refusal> {
        let is_same =
            self.old_hashes.as_mut().and_then(|sums| sums.page(self.merger.pushed() / PAGE_LEAVES)) == Some(hash);
        if is_same {
            self.advance(hash, PAGE_LEAVES).map_err(|error| self.write_error(&error))?;
        }
        Ok(is_same)
    }

    /// Skips the next section if it already has `hash` in the reused file. Returns true if it was skipped.
    pub fn skip_section_if_same(&mut self, hash: Hash) -> bool {
        let is_same =
            self.old_hashes.as_mut().and_then(|sums| sums.section(self.merger.pushed() / SECTION_LEAVES)) == Some(hash);
        if is_same {
            self.merger.push_subtree(hash, SECTION_LEAVES);
        }
        is_same
    }

    /// Writes the next section as zeroes in one step. Returns false if the section must be written page by page.
    pub fn write_zero_section(&mut self) -> Result<bool, Refusal> {
        let first = self.merger.pushed();
        if !self.thin || first / SECTION_LEAVES >= regions::sections(self.disk_bytes) {
            return Ok(false);
        }
        if self.old_hashes.is_some() {
            let pages_at = page_hash_offset(self.disk_bytes, first / PAGE_LEAVES);
            holes::punch(&self.file, TABLE_OFFSET + first * HASH_BYTES, SECTION_LEAVES * HASH_BYTES)
                .and_then(|()| holes::punch(&self.file, pages_at, SECTION_PAGES * HASH_BYTES))
                .map_err(|error| self.write_error(&error))?;
        }
        self.advance(zeroes::section_hash(first / SECTION_LEAVES), SECTION_LEAVES)
            .map_err(|error| self.write_error(&error))?;
        Ok(true)
    }

    /// Writes the next page, which may be short only at the end of the disk. [`UNKNOWN`] denotes an all-zero leaf.
    pub fn write(&mut self, leaves: &mut [Hash]) -> Result<(), Refusal> {
        let (first, mut written) = (self.merger.pushed(), Ok(()));
        if first / PAGE_LEAVES < hashed_pages(self.disk_bytes) {
            let mut page = Merger::default();
            merge_page(&mut page, self.disk_bytes, first, leaves, self.thin);
            let (at, hash) =
                (page_hash_offset(self.disk_bytes, first / PAGE_LEAVES), page.finish(false).unwrap_or_default());
            written = self.pages.write(&self.file, at, &hash).and_then(|()| self.advance(hash, PAGE_LEAVES));
        } else {
            merge_page(&mut self.merger, self.disk_bytes, first, leaves, self.thin);
        }
        let (at, bytes) = (TABLE_OFFSET + first * HASH_BYTES, leaves.as_flattened());
        let written = written.and_then(|()| match (all_unknown(leaves), &self.old_hashes) {
            (true, None) => Ok(()),
            (true, Some(_)) => holes::punch(&self.file, at, bytes.len() as u64),
            (false, _) => self.leaves.write(&self.file, at, bytes),
        });
        written.map_err(|error| self.write_error(&error))
    }

    /// Records the combined `hash` of the next `leaves` leaves, and writes the section's hash if they complete one.
    fn advance(&mut self, hash: Hash, leaves: u64) -> io::Result<()> {
        self.merger.push_subtree(hash, leaves);
        let done = self.merger.pushed();
        if !done.is_multiple_of(SECTION_LEAVES) || regions::sections(self.disk_bytes) == 0 {
            return Ok(());
        }
        let at = section_hash_offset(self.disk_bytes, done / SECTION_LEAVES - 1);
        self.sections.write(&self.file, at, &self.merger.last_subtree(SECTION_LEAVES).unwrap_or_default())
    }

    fn write_error(&self, error: &io::Error) -> Refusal {
        fault("write", &durable::temporary(&self.path), error)
    }

    /// Syncs the file and renames it into place. Returns the disk's root hash.
    pub fn finish(mut self) -> Result<Root, Refusal> {
        durable::step("write hashes")
            .and_then(|()| self.leaves.flush(&self.file))
            .and_then(|()| self.pages.flush(&self.file))
            .and_then(|()| self.sections.flush(&self.file))
            .and_then(|()| self.file.set_len(section_hash_offset(self.disk_bytes, regions::sections(self.disk_bytes))))
            .map_err(|error| self.write_error(&error))?;
        let root = Root(self.merger.finish(true).unwrap_or_default());
        publish(
            &self.file,
            &self.path,
            &encode_header(if self.thin { V4_THIN } else { V1_PLAIN }, LEAF_BYTES, self.disk_bytes, Some(root)),
        )?;
        Ok(root)
    }
}

/// Coalesces adjacent writes.
#[derive(Default)]
struct WriteBuffer {
    offset: u64,
    bytes: Vec<u8>,
}

impl WriteBuffer {
    fn write(&mut self, file: &File, at: u64, bytes: &[u8]) -> io::Result<()> {
        if at != self.offset + self.bytes.len() as u64 || self.bytes.len() >= BUFFER_BYTES {
            self.flush(file)?;
            self.offset = at;
        }
        self.bytes.extend(bytes);
        Ok(())
    }

    fn flush(&mut self, file: &File) -> io::Result<()> {
        file.write_all_at(&self.bytes, self.offset).map(|()| self.bytes.clear())
    }
}
