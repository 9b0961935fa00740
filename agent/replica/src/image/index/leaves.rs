//! Writes a recovery point's leaf hashes. Reusing the file of an obsolete point keeps the cost proportional to the
//! changes.
//!
//! The file is a leaf [`index`](super), followed by the hash of each full *page* of 128 leaves and then of each
//! 1 GiB section. These summary hashes identify the pages that two files share. Readers do not need them, and files
//! from earlier versions lack them. A sparse file omits the leaf hashes of all-zero regions and the page hashes of
//! all-zero sections.
//!
//! Instead of a file, a [`LeafWriter`] can produce patches to the previous point's file, for a
//! [hash log](super::hash_log).

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::Root;

use super::hash_log::Patches;
use super::regions::{self, REGION_BYTES};
use super::writer::publish;
use super::{BUFFER_BYTES, HASH_BYTES, HashIndex, TABLE_OFFSET, UNKNOWN, V4_THIN, all_unknown, encode_header};
use crate::image::durable::{self, fault};
use crate::image::tree::{self, Hash, LEAF_BYTES, Merger};
use crate::image::{file_system::holes, zeroes};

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

/// Returns the size of a file with all summary hashes.
const fn file_bytes(disk_bytes: u64) -> u64 {
    section_hash_offset(disk_bytes, regions::sections(disk_bytes))
}

/// Reads the page and section hashes of a leaf file. A missing or unreadable hash is harmless, as it is recomputed.
pub struct SummaryHashes {
    file: HashIndex,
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
    fn get(&mut self, file: &HashIndex, number: u64) -> Option<Hash> {
        let first = number - number % SECTION_PAGES;
        if self.first_cached.replace(first) != Some(first) {
            self.cached = vec![UNKNOWN; self.count.saturating_sub(first).min(SECTION_PAGES) as usize];
            if file.read_at(self.offset + first * HASH_BYTES, self.cached.as_flattened_mut()).is_err() {
                self.cached.clear();
            }
        }
        self.cached.get((number - first) as usize).copied().filter(|hash| *hash != UNKNOWN)
    }
}

impl SummaryHashes {
    /// Opens the page and section hashes of `leaves`. Returns `None` if the file has none.
    pub fn open(leaves: &HashIndex) -> Option<Self> {
        let file = leaves.try_clone().ok()?;
        let bytes = leaves.disk_bytes();
        let length = file.file_bytes().ok()?;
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

/// Returns an offset from which the disk with these `leaves` has only zeroes. Reads little, even if the file system
/// reports no holes.
pub(crate) fn zero_from(leaves: &HashIndex) -> Result<u64, Refusal> {
    let (mut sums, mut end) = (SummaryHashes::open(leaves), regions::count(leaves.disk_bytes()));
    let after_regions = leaves.read_stored(end * REGION_LEAVES, REGION_LEAVES)?;
    if (end * REGION_LEAVES..).zip(after_regions).any(|(leaf, hash)| !leaves.matches_data(leaf, hash, None)) {
        return Ok(leaves.disk_bytes());
    }
    while end > 0 && leaves.zero_regions(end - 1)? > 0 {
        let section = (end - 1) / regions::SECTION_REGIONS;
        let hash = sums
            .as_mut()
            .filter(|_| end.is_multiple_of(regions::SECTION_REGIONS))
            .and_then(|sums| sums.section(section));
        end -=
            if hash.is_some_and(|hash| hash == zeroes::section_hash(section)) { regions::SECTION_REGIONS } else { 1 };
    }
    Ok(end * REGION_BYTES)
}

/// Writes leaf hashes page by page to `O`.
pub struct LeafWriter<O = LeafFile> {
    output: O,
    /// The path for error messages.
    path: PathBuf,
    disk_bytes: u64,
    merger: Merger,
    /// The page and section hashes that the output has already, if any.
    old_hashes: Option<SummaryHashes>,
}

impl LeafWriter {
    /// Creates a sparse file at `path`. Reuses the file `spare` if its format and disk size match.
    pub fn create(path: &Path, disk_bytes: u64, spare: &Path) -> Result<Self, Refusal> {
        let temporary = durable::temporary(path);
        // A copy of the replica may have a hard link to the spare file.
        let has_one_link = fs::metadata(spare).is_ok_and(|metadata| metadata.nlink() == 1);
        let is_reusable = |old: &HashIndex| {
            has_one_link && (old.node_bytes(), old.disk_bytes(), old.is_thin()) == (LEAF_BYTES, disk_bytes, true)
        };
        let old_hashes =
            HashIndex::open(spare).ok().flatten().filter(is_reusable).as_ref().and_then(SummaryHashes::open);
        let file = if old_hashes.is_some() {
            // Sync the rename first, or a power failure could leave a spare file whose pages do not match their hashes.
            durable::rename(spare, &temporary)?;
            durable::sync_folder(durable::folder_of(path))?;
            durable::set_read_only(&temporary, false)?;
            let reused = File::options().read(true).write(true).open(&temporary);
            reused.map_err(|error| fault("open", &temporary, &error))?
        } else {
            durable::create(&temporary)?
        };
        let output =
            LeafFile { file, path: path.to_owned(), is_reused: old_hashes.is_some(), buffers: Default::default() };
        Ok(Self { output, path: temporary, disk_bytes, merger: Merger::default(), old_hashes })
    }

    /// Syncs the file and renames it into place. Returns the disk's root hash.
    pub fn finish(self) -> Result<Root, Refusal> {
        let LeafFile { file, path, mut buffers, .. } = self.output;
        durable::step("write hashes")
            .and_then(|()| buffers.iter_mut().try_for_each(|buffer| buffer.flush(&file)))
            .and_then(|()| file.set_len(file_bytes(self.disk_bytes)))
            .map_err(|error| fault("write", &self.path, &error))?;
        let root = Root(self.merger.finish(true).unwrap_or_default());
        publish(&file, &path, &encode_header(V4_THIN, LEAF_BYTES, self.disk_bytes, Some(root)))?;
        Ok(root)
    }
}

impl LeafWriter<LeafPatches> {
    /// Collects the differences from `old`. Returns `None` for a file in the format of an earlier version.
    pub fn patching(old: &HashIndex) -> Option<Self> {
        let disk_bytes = old.disk_bytes();
        if !old.is_thin() || old.file_bytes().ok()? != file_bytes(disk_bytes) {
            return None;
        }
        let output = LeafPatches { old: old.try_clone().ok()?, patches: Patches::default() };
        let old_hashes = SummaryHashes::open(old);
        Some(Self { output, path: old.path().to_owned(), disk_bytes, merger: Merger::default(), old_hashes })
    }

    /// Returns the disk's root hash and the differences.
    pub fn into_patches(self) -> (Root, Patches) {
        (Root(self.merger.finish(true).unwrap_or_default()), self.output.patches)
    }
}

impl<O: Output> LeafWriter<O> {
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
        if first / SECTION_LEAVES >= regions::sections(self.disk_bytes) {
            return Ok(false);
        }
        self.output
            .clear(TABLE_OFFSET + first * HASH_BYTES, SECTION_LEAVES)
            .and_then(|()| self.output.clear(page_hash_offset(self.disk_bytes, first / PAGE_LEAVES), SECTION_PAGES))
            .and_then(|()| self.advance(zeroes::section_hash(first / SECTION_LEAVES), SECTION_LEAVES))
            .map_err(|error| self.write_error(&error))?;
        Ok(true)
    }

    /// Writes the next page, which may be short only at the end of the disk. [`UNKNOWN`] denotes an all-zero leaf.
    pub fn write(&mut self, leaves: &mut [Hash]) -> Result<(), Refusal> {
        let (first, mut written) = (self.merger.pushed(), Ok(()));
        if first / PAGE_LEAVES < hashed_pages(self.disk_bytes) {
            let mut page = Merger::default();
            merge_page(&mut page, self.disk_bytes, first, leaves, true);
            let (at, hash) =
                (page_hash_offset(self.disk_bytes, first / PAGE_LEAVES), page.finish(false).unwrap_or_default());
            written = self.output.write(Array::Pages, at, &[hash]).and_then(|()| self.advance(hash, PAGE_LEAVES));
        } else {
            merge_page(&mut self.merger, self.disk_bytes, first, leaves, true);
        }
        let at = TABLE_OFFSET + first * HASH_BYTES;
        let written = written.and_then(|()| match all_unknown(leaves) {
            true => self.output.clear(at, leaves.len() as u64),
            false => self.output.write(Array::Leaves, at, leaves),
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
        self.output.write(Array::Sections, at, &[self.merger.last_subtree(SECTION_LEAVES).unwrap_or_default()])
    }

    fn write_error(&self, error: &io::Error) -> Refusal {
        fault("write", &self.path, error)
    }
}

/// The three arrays of hashes in a leaf hash file.
#[derive(Clone, Copy)]
pub enum Array {
    Leaves,
    Pages,
    Sections,
}

/// Where a [`LeafWriter`] puts its hashes. Within each array, the file offsets `at` ascend.
pub trait Output {
    fn write(&mut self, array: Array, at: u64, hashes: &[Hash]) -> io::Result<()>;

    /// Sets `count` hashes to [`UNKNOWN`].
    fn clear(&mut self, at: u64, count: u64) -> io::Result<()>;
}

/// A leaf hash file, which has a temporary name until it is finished.
pub struct LeafFile {
    file: File,
    path: PathBuf,
    is_reused: bool,
    /// One for each [`Array`].
    buffers: [WriteBuffer; 3],
}

impl Output for LeafFile {
    fn write(&mut self, array: Array, at: u64, hashes: &[Hash]) -> io::Result<()> {
        self.buffers[array as usize].write(&self.file, at, hashes.as_flattened())
    }

    fn clear(&mut self, at: u64, count: u64) -> io::Result<()> {
        if self.is_reused { holes::punch(&self.file, at, count * HASH_BYTES) } else { Ok(()) }
    }
}

/// The hashes that differ from those of an existing file.
pub struct LeafPatches {
    old: HashIndex,
    patches: Patches,
}

impl Output for LeafPatches {
    fn write(&mut self, _: Array, at: u64, hashes: &[Hash]) -> io::Result<()> {
        let mut old = vec![UNKNOWN; hashes.len()];
        self.old.read_at(at, old.as_flattened_mut())?;
        let places = (at..).step_by(HASH_BYTES as usize).zip(hashes.iter().copied());
        self.patches.0.extend(places.zip(old).filter(|((_, new), old)| new != old).map(|(patch, _)| patch));
        Ok(())
    }

    fn clear(&mut self, at: u64, count: u64) -> io::Result<()> {
        self.write(Array::Leaves, at, &vec![UNKNOWN; count as usize])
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
