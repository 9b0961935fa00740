//! Writes the hashes of one disk in order: see [`index`](super::index).

use std::fs::File;
use std::io::{self, BufWriter, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::refusal::Class;

use super::durable::{self, fault};
use super::index::{BUFFER_BYTES, HASH_BYTES, PLAIN, SUMMED, TABLE_AT, THIN, hashes_at, header};
use super::regions::{self, REGION_BLOCKS, REGION_BYTES, Region, Table};
use super::tree::{self, BLOCK_BYTES, Hash, Merger};
use crate::codes;

/// Writes an index in order; it exists under its name only once it is finished.
pub struct IndexWriter {
    file: BufWriter<File>,
    path: PathBuf,
    node_bytes: u64,
    disk_bytes: u64,
    merger: Merger,
    /// The table of regions, and which leaves of the region under way are holes.
    regions: Option<(Table, u64)>,
    version: u32,
    /// Bytes of the file that are passed over before the next hash.
    gap: u64,
}

impl IndexWriter {
    /// Begins the index of a disk's nodes of `node_bytes` at `path`.
    pub fn create(path: &Path, disk_bytes: u64, node_bytes: u64) -> Result<Self, Refusal> {
        Self::begin(path, disk_bytes, node_bytes, PLAIN)
    }

    /// Begins the index of a disk's blocks at `path`, which has no hashes of holes.
    pub fn create_sparse(path: &Path, disk_bytes: u64) -> Result<Self, Refusal> {
        Self::begin(path, disk_bytes, BLOCK_BYTES, SUMMED)
    }

    /// Begins a holder's index of a disk's blocks at `path`, which is a sparse file.
    pub fn create_thin(path: &Path, disk_bytes: u64) -> Result<Self, Refusal> {
        Self::begin(path, disk_bytes, BLOCK_BYTES, THIN)
    }

    fn begin(path: &Path, disk_bytes: u64, node_bytes: u64, version: u32) -> Result<Self, Refusal> {
        let temporary = durable::temporary(path);
        let mut file = durable::create(&temporary)?;
        let regions = (version == SUMMED).then(|| (Table::new(TABLE_AT, disk_bytes), 0));
        file.seek(SeekFrom::Start(hashes_at(version, disk_bytes)))
            .map_err(|error| fault("write", &temporary, &error))?;
        let file = BufWriter::with_capacity(BUFFER_BYTES, file);
        Ok(Self {
            file,
            path: path.to_owned(),
            node_bytes,
            disk_bytes,
            merger: Merger::default(),
            regions,
            version,
            gap: 0,
        })
    }

    /// Whether it takes whole regions of holes.
    pub(super) fn is_sparse(&self) -> bool {
        self.version != PLAIN && regions::count(self.disk_bytes) > 0
    }

    /// The size of the disk.
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// Takes the next node's hash.
    pub fn push(&mut self, hash: Hash) -> Result<(), Refusal> {
        self.push_all(&[hash], hash)
    }

    /// Takes the hashes of all nodes below an aligned one, a power of two of them, whose hash is `above`.
    pub fn push_all(&mut self, hashes: &[Hash], above: Hash) -> Result<(), Refusal> {
        self.merger.push_subtree(above, hashes.len() as u64);
        let gap = std::mem::take(&mut self.gap);
        let passed = if gap > 0 { self.file.seek_relative(gap as i64) } else { Ok(()) };
        let written = passed.and_then(|()| self.file.write_all(hashes.as_flattened())).and_then(|()| self.end_region());
        written.map_err(|error| fault("write", &durable::temporary(&self.path), &error))
    }

    /// Marks the leaf that comes next as a hole.
    pub(super) fn mark_hole(&mut self) {
        if let Some((_, holes)) = &mut self.regions {
            *holes |= 1 << (self.merger.pushed() * BLOCK_BYTES % REGION_BYTES / tree::LEAF_BYTES);
        }
    }

    /// Takes a region that is one hole, whose hash is `hash`.
    pub(super) fn push_hole(&mut self, hash: Hash) -> Result<(), Refusal> {
        self.merger.push_subtree(hash, REGION_BLOCKS);
        self.gap += REGION_BLOCKS * HASH_BYTES;
        let Some((table, _)) = &mut self.regions else { return Ok(()) };
        table
            .push(self.file.get_ref(), Region::hole(hash))
            .map_err(|error| fault("write", &durable::temporary(&self.path), &error))
    }

    fn end_region(&mut self) -> io::Result<()> {
        let Some((table, holes)) = &mut self.regions else { return Ok(()) };
        if !self.merger.pushed().is_multiple_of(REGION_BLOCKS) {
            return Ok(());
        }
        let hash = self.merger.last(REGION_BLOCKS).unwrap_or_default();
        table.push(self.file.get_ref(), Region::of(hash, std::mem::take(holes)))
    }

    /// Completes it: syncs the hashes, then writes the root, then gives the file its name. Returns the disk's root.
    pub fn finish(self) -> Result<Root, Refusal> {
        let temporary = durable::temporary(&self.path);
        let wanted = tree::node_count(self.disk_bytes, self.node_bytes);
        let found = self.merger.pushed();
        let Some(root) = self.merger.finish(true).map(Root).filter(|_| found == wanted) else {
            let message = format!("an index of {wanted} nodes got {found}");
            return Err(fault("write", &temporary, &io::Error::other(message)));
        };
        durable::step("write hashes").map_err(|error| fault("write", &temporary, &error))?;
        let file = self.file.into_inner().map_err(|error| fault("write", &temporary, error.error()))?;
        let version = self.version;
        // What ends in a hole is as long as if it did not.
        file.set_len(hashes_at(version, self.disk_bytes) + wanted * HASH_BYTES)
            .map_err(|error| fault("write", &temporary, &error))?;
        publish(&file, &self.path, &header(version, self.node_bytes, self.disk_bytes, Some(root)))?;
        Ok(root)
    }

    /// A refusal for a writer that was given the wrong disk.
    pub(crate) fn wrong_size(&self, found: u64) -> Refusal {
        let message = format!("an index of a disk of {} bytes was begun for one of {found}", self.disk_bytes);
        Refusal::new(Class::Failed, codes::IMAGE_SIZE, message)
    }
}

/// Syncs the hashes in the temporary `file` of `path`, then writes `header`, then gives the file its name.
pub(super) fn publish(file: &File, path: &Path, header: &[u8]) -> Result<(), Refusal> {
    let temporary = durable::temporary(path);
    durable::sync(file, &temporary)?;
    durable::step("write root")
        .and_then(|()| file.write_all_at(header, 0))
        .map_err(|error| fault("write", &temporary, &error))?;
    durable::sync(file, &temporary)?;
    durable::rename(&temporary, path)?;
    durable::sync_folder(durable::folder_of(path))
}
