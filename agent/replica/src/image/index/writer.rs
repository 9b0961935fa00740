//! Writes a disk's hash index sequentially. See [`index`](super) for the format.

use std::fs::File;
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::refusal::Class;

use super::entry::{Entry, IndexForm, LEAF_ENTRY_BYTES};
use super::regions::{self, REGION_BYTES, Region, SECTION_BYTES, SECTION_REGIONS};
use super::{BUFFER_BYTES, V1_PLAIN, V3_REGIONS, V4_THIN, V5_COMPACT, encode_header, entry_bytes, hashes_offset};
use crate::codes;
use crate::image::durable::{self, fault};
use crate::image::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES, Merger};

/// Writes a hash index sequentially to a temporary file, which is renamed into place when finished.
pub struct IndexWriter {
    file: BufWriter<File>,
    path: PathBuf,
    node_bytes: u64,
    disk_bytes: u64,
    merger: Merger,
    /// The finished regions of the current section.
    regions: Vec<Region>,
    /// The block hashes of the current leaf. Used only for a leaf index.
    blocks: Vec<Hash>,
    version: u32,
    /// The number of file bytes to skip before writing the next hash.
    skip_bytes: u64,
}

impl IndexWriter {
    /// Creates an index at `path` that stores a hash for every node of size `node_bytes`.
    pub fn create(path: &Path, disk_bytes: u64, node_bytes: u64) -> Result<Self, Refusal> {
        Self::with_version(path, disk_bytes, node_bytes, V1_PLAIN)
    }

    /// Creates a block index at `path` that omits the block hashes of holes.
    pub fn create_sparse(path: &Path, disk_bytes: u64) -> Result<Self, Refusal> {
        Self::with_version(path, disk_bytes, BLOCK_BYTES, V3_REGIONS)
    }

    /// Creates a sender's index of the given `form`. The writer accepts block hashes for both forms.
    pub(super) fn for_sender(path: &Path, disk_bytes: u64, form: IndexForm) -> Result<Self, Refusal> {
        match form {
            IndexForm::Blocks => Self::create_sparse(path, disk_bytes),
            IndexForm::Leaves => Self::with_version(path, disk_bytes, LEAF_BYTES, V5_COMPACT),
        }
    }

    /// Creates a replica host's block index at `path`, as a sparse file.
    pub fn create_thin(path: &Path, disk_bytes: u64) -> Result<Self, Refusal> {
        Self::with_version(path, disk_bytes, BLOCK_BYTES, V4_THIN)
    }

    fn with_version(path: &Path, disk_bytes: u64, node_bytes: u64, version: u32) -> Result<Self, Refusal> {
        let temporary = durable::temporary(path);
        let mut file = durable::create(&temporary)?;

        file.seek(SeekFrom::Start(hashes_offset(version, disk_bytes)))
            .map_err(|error| fault("write", &temporary, &error))?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, file);
        Ok(Self {
            file,
            path: path.to_owned(),
            node_bytes,
            disk_bytes,
            merger: Merger::default(),
            regions: Vec::new(),
            blocks: Vec::new(),
            version,
            skip_bytes: 0,
        })
    }

    /// Returns true if the writer accepts whole regions as holes.
    pub(crate) fn is_sparse(&self) -> bool {
        self.version != V1_PLAIN && regions::count(self.disk_bytes) > 0
    }

    /// Returns the size of the disk.
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// Appends the next node's hash.
    pub fn push(&mut self, hash: Hash) -> Result<(), Refusal> {
        self.push_all(&[hash], hash)
    }

    /// Like [`IndexWriter::push`] for a node of zeroes, for which a thin index leaves a hole.
    pub(crate) fn push_zero(&mut self, hash: Hash) -> Result<(), Refusal> {
        if self.version != V4_THIN {
            return self.push(hash);
        }
        self.merger.push(hash);
        self.skip_bytes += entry_bytes(self.version);
        Ok(())
    }

    /// Appends the `hashes` of an aligned subtree that merge to `subtree_hash`. Their count must be a power of two.
    pub fn push_all(&mut self, hashes: &[Hash], subtree_hash: Hash) -> Result<(), Refusal> {
        if self.version != V5_COMPACT {
            return self.append(hashes.as_flattened(), subtree_hash);
        }
        for hash in hashes {
            self.blocks.push(*hash);
            let length = tree::node_length(self.disk_bytes, LEAF_BYTES, self.merger.pushed());
            if self.blocks.len() as u64 * BLOCK_BYTES >= length {
                self.push_leaf(Entry::from_hashes(self.disk_bytes, &self.blocks))?;
                self.blocks.clear();
            }
        }
        Ok(())
    }

    /// Appends the entry of the next leaf.
    pub(super) fn push_leaf(&mut self, entry: Entry) -> Result<(), Refusal> {
        if self.version != V5_COMPACT {
            return Err(self.write_error(&io::Error::other("an index of blocks cannot be made of leaves")));
        }
        self.append(&Entry::to_bytes(&[entry], LEAF_ENTRY_BYTES), entry.hash)
    }

    fn write_error(&self, error: &io::Error) -> Refusal {
        fault("write", &durable::temporary(&self.path), error)
    }

    fn append(&mut self, entries: &[u8], subtree_hash: Hash) -> Result<(), Refusal> {
        self.merger.push_subtree(subtree_hash, entries.len() as u64 / entry_bytes(self.version));
        let gap = std::mem::take(&mut self.skip_bytes);
        let skipped = if gap > 0 { self.file.seek_relative(gap as i64) } else { Ok(()) };
        skipped.and_then(|()| self.file.write_all(entries)).map_err(|error| self.write_error(&error))?;
        let nodes = REGION_BYTES / self.node_bytes;
        if self.merger.pushed().is_multiple_of(nodes) {
            self.finish_region(Region::with_data(self.merger.last_subtree(nodes).unwrap_or_default()))
                .map_err(|error| self.write_error(&error))?;
        }
        Ok(())
    }

    /// Appends a region that is entirely a hole and has the given `hash`.
    pub(crate) fn push_hole(&mut self, hash: Hash) -> Result<(), Refusal> {
        let nodes = REGION_BYTES / self.node_bytes;
        self.merger.push_subtree(hash, nodes);
        self.skip_bytes += nodes * entry_bytes(self.version);
        self.finish_region(Region::hole(hash)).map_err(|error| self.write_error(&error))
    }

    /// Adds `region` to the tables, which are written one section at a time.
    fn finish_region(&mut self, region: Region) -> io::Result<()> {
        let regions_done = self.merger.pushed() * self.node_bytes / REGION_BYTES;
        let count = regions::count(self.disk_bytes);
        if !matches!(self.version, V3_REGIONS | V5_COMPACT) || regions_done > count {
            return Ok(());
        }
        self.regions.push(region);
        if regions_done < count && !regions_done.is_multiple_of(SECTION_REGIONS) {
            return Ok(());
        }
        let section_regions = std::mem::take(&mut self.regions);
        let number = (regions_done - 1) / SECTION_REGIONS;
        if self.version == V5_COMPACT && number < regions::sections(self.disk_bytes) {
            let section = Region::for_section(
                &section_regions,
                self.merger.last_subtree(SECTION_BYTES / LEAF_BYTES).unwrap_or_default(),
            );
            section.write(self.file.get_ref(), count + number)?;
            if section.hole_hash().is_some() {
                return Ok(());
            }
        }
        let entries: Vec<u8> = section_regions.iter().flat_map(Region::encode).collect();
        self.file.get_ref().write_all_at(&entries, regions::entry_offset(number * SECTION_REGIONS))
    }

    /// Writes the header, syncs the file and renames it into place. Returns the disk's root hash.
    pub fn finish(self) -> Result<Root, Refusal> {
        let temporary = durable::temporary(&self.path);
        let expected = tree::node_count(self.disk_bytes, self.node_bytes);
        let actual = self.merger.pushed();
        let Some(root) = self.merger.finish(true).map(Root).filter(|_| actual == expected) else {
            let message = format!("an index needs {expected} hashes but received {actual}");
            return Err(fault("write", &temporary, &io::Error::other(message)));
        };
        durable::step("write hashes").map_err(|error| fault("write", &temporary, &error))?;
        let file = self.file.into_inner().map_err(|error| fault("write", &temporary, error.error()))?;
        let version = self.version;
        // Extend the file to its full length, in case it ends with a hole.
        file.set_len(hashes_offset(version, self.disk_bytes) + expected * entry_bytes(version))
            .map_err(|error| fault("write", &temporary, &error))?;
        publish(&file, &self.path, &encode_header(version, self.node_bytes, self.disk_bytes, Some(root)))?;
        Ok(root)
    }

    /// Returns the error for a disk whose size, `actual_bytes`, is not the size that the writer was created for.
    pub(crate) fn size_mismatch_error(&self, actual_bytes: u64) -> Refusal {
        let message = format!(
            "the disk was resized from {} to {actual_bytes} bytes just before Landfall read it",
            self.disk_bytes
        );
        Refusal::new(Class::Failed, codes::IMAGE_SIZE, message)
            .remedy("replication retries automatically; if a command failed, repeat it")
    }
}

/// Writes `header` to the temporary `file`, syncs the file and durably renames it to `path`.
pub(super) fn publish(file: &File, path: &Path, header: &[u8]) -> Result<(), Refusal> {
    let temporary = durable::temporary(path);
    durable::step("write root")
        .and_then(|()| file.write_all_at(header, 0))
        .map_err(|error| fault("write", &temporary, &error))?;
    durable::sync(file, &temporary)?;
    durable::rename(&temporary, path)?;
    durable::sync_folder(durable::folder_of(path))
}
