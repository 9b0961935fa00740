//! Updates a hash index incrementally, at a cost proportional to the changes.
//!
//! The new root is computed from the changed nodes and the stored region and section hashes. The index itself is not
//! modified: the writes go to a redo log, which is applied once the previous state is no longer needed.
//!
//! ```text
//!   0     magic; the current root of the index
//!   40    writes: offset, length, data
//!   end   u64::MAX; the new root; BLAKE3 of everything before
//! ```
//!
//! The writes are idempotent, so a partly applied log can be applied again from the start.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::vec::IntoIter;

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::refusal::Class;

use super::entry::Entry;
use super::hashes::READ_AHEAD_REGIONS;
use super::regions::{self, REGION_BLOCKS, REGION_BYTES, Region, SECTION_BYTES, SECTION_REGIONS};
use super::{BUFFER_BYTES, HASH_BYTES, HashIndex, UNKNOWN};
use crate::codes;
use crate::image::durable::{self, fault};
use crate::image::tree::{self, Hash, Merger};
use crate::image::zeroes;

const MAGIC: [u8; 8] = *b"LFREDO01";
const END_MARKER: u64 = u64::MAX;
/// Maximum length of one logged write: the block hashes of one region.
const MAX_WRITE_BYTES: u32 = (REGION_BLOCKS * HASH_BYTES) as u32;

/// Records one disk's changes as a redo log against its current index.
pub struct IndexUpdate<'a> {
    index: &'a HashIndex,
    path: PathBuf,
    log: BufWriter<File>,
    checksum: blake3::Hasher,
    /// Accumulates the hashes of the finished sections.
    merger: Merger,
    /// Prefetched table entries of the unfinished sections.
    prefetched: IntoIter<Region>,
    section: Option<OpenSection>,
    region: Option<OpenRegion>,
}

/// The section that is currently receiving changes.
struct OpenSection {
    /// The section's table entry, if any.
    stored: Option<Region>,
    /// The stored entries of the section's regions before the update.
    old_regions: Vec<Region>,
    /// The entries of all the section's regions, including the changes so far.
    regions: Vec<Region>,
}

/// The region that is currently receiving changes.
struct OpenRegion {
    number: u64,
    /// The changed nodes, keyed by position within the region.
    changed: BTreeMap<usize, Entry>,
}

impl<'a> IndexUpdate<'a> {
    /// Creates a redo log at `path` for changes to `index`. Fails if the index has no region table.
    pub(crate) fn create(path: &Path, index: &'a HashIndex) -> Result<Self, Refusal> {
        if !index.has_table() {
            return Err(fault(
                "update",
                index.path(),
                &io::Error::other("the hash index was written by an earlier version of Landfall"),
            ));
        }
        let log = BufWriter::with_capacity(BUFFER_BYTES, durable::create(path)?);
        let mut this = Self {
            index,
            path: path.to_owned(),
            log,
            checksum: blake3::Hasher::new(),
            merger: Merger::default(),

            prefetched: Vec::new().into_iter(),
            section: None,
            region: None,
        };
        this.write(&MAGIC)?;
        this.write(&index.root().map_or([0; 32], |root| root.0))?;
        Ok(this)
    }

    /// Returns the index that is being updated.
    pub(crate) fn index(&self) -> &'a HashIndex {
        self.index
    }

    /// Returns the current length of the log.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.checksum.count()
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), Refusal> {
        self.checksum.update(bytes);
        self.log.write_all(bytes).map_err(|error| fault("write", &self.path, &error))
    }

    fn log_overwrite(&mut self, at: u64, bytes: &[u8]) -> Result<(), Refusal> {
        self.write(&at.to_le_bytes())?;
        self.write(&(bytes.len() as u32).to_le_bytes())?;
        self.write(bytes)
    }

    /// Records the new `entry` of `node`. Nodes must be passed in ascending order.
    pub(crate) fn set_entry(&mut self, node: u64, entry: Entry) -> Result<(), Refusal> {
        let number = node / self.index.nodes_per_region();
        if self.region.as_ref().is_some_and(|open| open.number != number) {
            self.close_region()?;
        }
        let open = self.region.get_or_insert_with(|| OpenRegion { number, changed: BTreeMap::new() });
        open.changed.insert((node % self.index.nodes_per_region()) as usize, entry);
        Ok(())
    }

    fn close_region(&mut self) -> Result<(), Refusal> {
        let Some(OpenRegion { number, changed }) = self.region.take() else { return Ok(()) };
        self.merge_sections(number / SECTION_REGIONS)?;
        let mut section = self.open_section()?;
        let region = &mut section.regions[(number % SECTION_REGIONS) as usize];
        let index = self.index;
        let first = number * index.nodes_per_region();
        let was_hole = region.hole_hash().is_some();
        let mut entries = Vec::new();
        let mut written: Vec<usize> = changed.keys().copied().collect();
        if was_hole {
            // A hole has no stored entries, so write all of them. Only the nodes that remain zero need hashing.
            written = (0..index.nodes_per_region() as usize).collect();
            entries.extend(
                written
                    .iter()
                    .map(|at| changed.get(at).copied().unwrap_or_else(|| index.zero_entry(first + *at as u64))),
            );
        } else {
            entries = index.entries(first, index.nodes_per_region())?;
            changed.into_iter().for_each(|(at, entry)| entries[at] = entry);
        }
        for run in written.chunk_by(|previous, next| previous + 1 == *next) {
            let bytes = Entry::to_bytes(&entries[run[0]..run[0] + run.len()], index.entry_bytes());
            self.log_overwrite(index.node_offset(first + run[0] as u64), &bytes)?;
        }
        let hash = self.region_hash(number, &entries)?;
        // Turn a zeroed region back into a hole, or every cycle would search it for the disk's last data block.
        let is_cleared = !was_hole
            && number < regions::count(index.disk_bytes())
            && entries[0] == index.zero_entry(first)
            && hash == zeroes::region(number);
        *region = if is_cleared { Region::hole(hash) } else { Region::with_data(hash) };
        self.section = Some(section);
        Ok(())
    }

    fn region_hash(&self, number: u64, entries: &[Entry]) -> Result<Hash, Refusal> {
        let hashes: Vec<Hash> = entries.iter().map(|entry| entry.hash).collect();
        if hashes.contains(&UNKNOWN) {
            let message = format!("the hash index no longer matches the disk at offset {}", number * REGION_BYTES);
            return Err(Refusal::new(Class::Failed, codes::INDEX_LOST, message)
                .remedy("Landfall rebuilds the index automatically with a resync"));
        }
        Ok(tree::parent_hash(&hashes, self.index.disk_bytes() <= REGION_BYTES))
    }

    /// Returns the table entry of the first unfinished section, if it has one.
    fn stored_section(&mut self) -> Result<Option<Region>, Refusal> {
        if self.prefetched.len() == 0 {
            self.prefetched = self.index.sections(self.merger.pushed(), READ_AHEAD_REGIONS)?.into_iter();
        }
        Ok(self.prefetched.as_slice().first().copied())
    }

    /// Takes the first unfinished section out of `self`, or loads it from the index.
    fn open_section(&mut self) -> Result<OpenSection, Refusal> {
        if let Some(open) = self.section.take() {
            return Ok(open);
        }
        let number = self.merger.pushed();
        let old_regions = self.index.regions(number * SECTION_REGIONS, SECTION_REGIONS)?;
        let count = tree::node_length(self.index.disk_bytes(), SECTION_BYTES, number).div_ceil(REGION_BYTES);
        let mut regions = old_regions.clone();
        regions.resize(count as usize, Region::default());
        Ok(OpenSection { stored: self.stored_section()?, old_regions, regions })
    }

    /// Finishes all sections before section `end`.
    fn merge_sections(&mut self, end: u64) -> Result<(), Refusal> {
        while self.merger.pushed() < end {
            let hash = match self.stored_section()?.unwrap_or_default().hash() {
                Some(unchanged) if self.section.is_none() => unchanged,
                _ => self.close_section()?,
            };
            self.merger.push(hash);
            self.prefetched.next();
        }
        Ok(())
    }

    /// Logs the table changes of the first unfinished section, and returns the section's hash.
    fn close_section(&mut self) -> Result<Hash, Refusal> {
        let OpenSection { stored, old_regions: before, mut regions } = self.open_section()?;
        let disk_bytes = self.index.disk_bytes();
        let nodes = self.index.nodes_per_region();
        let was_hole = stored.is_some_and(|section| section.hole_hash().is_some());
        for (place, region) in regions.iter_mut().enumerate() {
            let number = self.merger.pushed() * SECTION_REGIONS + place as u64;
            if region.hash().is_none() {
                *region = Region::with_data(self.region_hash(number, &self.index.entries(number * nodes, nodes)?)?);
            }
            if before.get(place).is_some_and(|before| was_hole || before != region) {
                self.log_overwrite(regions::entry_offset(number), &region.encode())?;
            }
        }
        let hashes: Vec<Hash> = regions.iter().filter_map(Region::hash).collect();
        let hash = tree::parent_hash(&hashes, disk_bytes <= SECTION_BYTES);
        if stored.is_some() {
            let place = regions::entry_offset(regions::count(disk_bytes) + self.merger.pushed());
            self.log_overwrite(place, &Region::for_section(&regions, hash).encode())?;
        }
        Ok(hash)
    }

    /// Finishes the log without syncing it, and returns the disk's new root hash.
    pub fn finish(mut self) -> Result<Root, Refusal> {
        self.close_region()?;
        self.merge_sections(self.index.disk_bytes().div_ceil(SECTION_BYTES))?;
        let root = std::mem::take(&mut self.merger).finish(true).unwrap_or_default();
        self.write(&END_MARKER.to_le_bytes())?;
        self.write(&root)?;
        let checksum = *self.checksum.finalize().as_bytes();
        self.write(&checksum)?;
        durable::step("write redo")
            .and_then(|()| self.log.flush())
            .map_err(|error| fault("write", &self.path, &error))?;
        Ok(Root(root))
    }
}

/// The root hashes of an index before and after a redo log is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogRoots {
    pub from: Root,
    pub to: Root,
}

/// Verifies the log at `path` and returns its roots, or `None` if the log is missing or damaged.
pub(super) fn read_log(path: &Path) -> Result<Option<LogRoots>, Refusal> {
    let Some(file) = durable::open_if_there(path)? else { return Ok(None) };
    parse_log(file, &mut |_, _| Ok(())).map_err(|error| fault("read", path, &error))
}

/// Applies `log` to the index at `path`, syncs it and returns the new root. The index must not be used meanwhile.
pub(super) fn apply_log(log: &Path, path: &Path) -> Result<Option<Root>, Refusal> {
    let Some(roots) = read_log(log)? else { return Ok(None) };
    let Some(mut index) = HashIndex::open_writable(path)? else { return Ok(None) };
    let file = File::open(log).map_err(|error| fault("open", log, &error))?;
    parse_log(file, &mut |at, bytes| index.overwrite(at, bytes)).map_err(|error| fault("write", path, &error))?;
    index.finish_update(roots.to)?;
    Ok(Some(roots.to))
}

fn parse_log(file: File, on_write: &mut dyn FnMut(u64, &[u8]) -> io::Result<()>) -> io::Result<Option<LogRoots>> {
    let mut reader =
        ChecksumReader { file: BufReader::with_capacity(BUFFER_BYTES, file), checksum: blake3::Hasher::new() };
    match reader.read_records(on_write) {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(None),
        done => done,
    }
}

struct ChecksumReader {
    file: BufReader<File>,
    checksum: blake3::Hasher,
}

impl ChecksumReader {
    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.file.read_exact(&mut bytes)?;
        self.checksum.update(&bytes);
        Ok(bytes)
    }

    fn read_records(&mut self, on_write: &mut dyn FnMut(u64, &[u8]) -> io::Result<()>) -> io::Result<Option<LogRoots>> {
        if self.read_array()? != MAGIC {
            return Ok(None);
        }
        let (from, mut bytes) = (Root(self.read_array()?), Vec::new());
        loop {
            let at = u64::from_le_bytes(self.read_array()?);
            if at == END_MARKER {
                let to = Root(self.read_array()?);
                let checksum = *self.checksum.finalize().as_bytes();
                return Ok((self.read_array()? == checksum).then_some(LogRoots { from, to }));
            }
            let length = u32::from_le_bytes(self.read_array()?);
            if length > MAX_WRITE_BYTES {
                return Ok(None);
            }
            bytes.resize(length as usize, 0);
            self.file.read_exact(&mut bytes)?;
            self.checksum.update(&bytes);
            on_write(at, &bytes)?;
        }
    }
}
