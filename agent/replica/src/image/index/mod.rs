//! The hash index: a file with the hash of each 4 KiB block or 64 KiB leaf of one disk.
//!
//! A sender keeps an index of each disk. A replica host keeps block hashes for its newest content, and leaf hashes for
//! each recovery point.
//!
//! ```text
//!   0     magic, version, node bytes, disk bytes, root, checksum    (one sector; written last)
//!   4096  32 bytes per node, in order
//! ```
//!
//! - Version 1 stores every hash.
//! - Versions 2 and 3 (sender) put a region table before the hashes, and omit the node hashes of holes.
//! - Version 4 (replica host) stores 32 zero bytes for an all-zero node, so holes in the disk are holes in the file.
//! - Version 5 (sender) adds a section table to version 3, and has a 112-byte entry per leaf (`entry.rs`).
//!
//! An index is either written sequentially and renamed into place ([`IndexWriter`]), or patched in place
//! ([`HashIndex::patch`]), in which case the caller clears or sets the root. An index is used only if it has the
//! expected root, or a hash log leads there (`hash_log.rs`). Readers and writers need one buffer of [`BUFFER_BYTES`] for
//! any disk size, plus the changes from that log. All functions perform blocking I/O.

pub mod align;
pub(crate) mod entry;
pub(super) mod folder;
pub(crate) mod hash_log;
mod hashes;
pub(crate) mod leaves;
mod parts;
pub(crate) mod regions;
mod similarity;
pub(super) mod update;
mod writer;

#[cfg(test)]
mod regions_tests;
#[cfg(test)]
mod update_tests;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::message::data::COMPARE_MAX;

use super::durable::{self, fault, none_if_missing};
use super::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES};
use super::{file_system::holes, zeroes};
use entry::{IndexForm, LEAF_ENTRY_BYTES};
use hash_log::Patches;
pub use hashes::Hashes;
use regions::{REGION_BLOCKS, REGION_BYTES, Region};
pub use writer::IndexWriter;

/// Buffer size of an index reader or writer. An agent has at most a few dozen open at a time.
pub const BUFFER_BYTES: usize = 256 * 1024;
/// File offset of the region table, or of the hashes if the index has no table.
pub(super) const TABLE_OFFSET: u64 = 4096;
/// Size of the header. It fits in one sector, which disks write atomically.
const HEADER_BYTES: usize = 128;
const MAGIC: [u8; 8] = *b"LFHASHES";
/// Format with a hash for every node.
pub(super) const V1_PLAIN: u32 = 1;
/// Format that omits the node hashes of holes. Its region table has hashes for holes only.
pub(super) const V2_SPARSE: u32 = 2;
/// Format that omits the node hashes of holes. Its region table has a hash for every region.
pub(super) const V3_REGIONS: u32 = 3;
/// Format without a region table, which stores [`UNKNOWN`] for all-zero nodes.
pub(super) const V4_THIN: u32 = 4;
/// Format with an entry per leaf, plus the hashes of all regions and sections.
pub(super) const V5_COMPACT: u32 = 5;
pub(super) const HASH_BYTES: u64 = 32;
/// The largest node size for which hashes can be requested.
const NODE_BYTES_MAX: u64 = 1 << 30;
/// Placeholder hash for a block of unknown content. It matches no real block.
pub const UNKNOWN: Hash = [0; 32];

pub(super) fn encode_header(version: u32, node_bytes: u64, disk_bytes: u64, root: Option<Root>) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&version.to_le_bytes());
    bytes[16..24].copy_from_slice(&node_bytes.to_le_bytes());
    bytes[24..32].copy_from_slice(&disk_bytes.to_le_bytes());
    bytes[32..64].copy_from_slice(&root.map_or([0; 32], |root| root.0));
    let checksum = blake3::hash(&bytes[..96]);
    bytes[96..].copy_from_slice(checksum.as_bytes());
    bytes
}

/// Returns the file offset of the first node hash.
pub(super) fn hashes_offset(version: u32, disk_bytes: u64) -> u64 {
    match version {
        V2_SPARSE | V3_REGIONS => TABLE_OFFSET + regions::table_bytes(disk_bytes),
        V5_COMPACT => TABLE_OFFSET + regions::entries_bytes(regions::count(disk_bytes) + regions::sections(disk_bytes)),
        _ => TABLE_OFFSET,
    }
}

/// Returns the stored size of one node's entry in the given format version.
pub(super) fn entry_bytes(version: u32) -> u64 {
    if version == V5_COMPACT { LEAF_ENTRY_BYTES } else { HASH_BYTES }
}

/// An open hash index file.
#[derive(Debug)]
pub struct HashIndex {
    file: File,
    path: PathBuf,
    version: u32,
    node_bytes: u64,
    disk_bytes: u64,
    root: Option<Root>,
    /// The changes from a hash log that the file does not have yet.
    patches: Arc<Patches>,
}

impl HashIndex {
    /// Opens the index at `path`. Returns `None` if it is missing, damaged or of an unknown version.
    pub fn open(path: &Path) -> Result<Option<Self>, Refusal> {
        let Some(file) = durable::open_if_there(path)? else { return Ok(None) };
        Self::from_file(file, path)
    }

    /// Like [`HashIndex::open`], but opens the index for patching.
    pub fn open_writable(path: &Path) -> Result<Option<Self>, Refusal> {
        let opened = File::options().read(true).write(true).open(path);
        let Some(file) = none_if_missing("open", path, opened)? else { return Ok(None) };
        Self::from_file(file, path)
    }

    fn from_file(file: File, path: &Path) -> Result<Option<Self>, Refusal> {
        let mut bytes = [0; HEADER_BYTES];
        match file.read_exact_at(&mut bytes, 0) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(error) => return Err(fault("read", path, &error)),
        }
        let u64_at = |at: usize| bytes[at..at + 8].try_into().map_or(0, u64::from_le_bytes);
        let (node_bytes, disk_bytes) = (u64_at(16), u64_at(24));
        let root = Root(bytes[32..64].try_into().unwrap_or_default());
        let root = (root.0 != [0; 32]).then_some(root);
        let version = match (u32::from(bytes[8]), node_bytes) {
            (version @ (V2_SPARSE | V3_REGIONS), BLOCK_BYTES) | (version @ V4_THIN, BLOCK_BYTES | LEAF_BYTES) => {
                version
            }
            (V5_COMPACT, LEAF_BYTES) => V5_COMPACT,
            _ => V1_PLAIN,
        };
        let is_valid = node_bytes.is_power_of_two() && node_bytes >= BLOCK_BYTES && disk_bytes <= tree::MAX_DISK_BYTES;
        if !is_valid || encode_header(version, node_bytes, disk_bytes, root) != bytes {
            return Ok(None);
        }
        let length = file.metadata().map_err(|error| fault("inspect", path, &error))?.len();
        let min_length =
            hashes_offset(version, disk_bytes) + tree::node_count(disk_bytes, node_bytes) * entry_bytes(version);
        let index =
            Self { file, path: path.to_owned(), version, node_bytes, disk_bytes, root, patches: Arc::default() };
        Ok((length >= min_length).then_some(index))
    }

    /// Returns the index as it reads with `patches`, which give it the root hash `root`.
    pub(super) fn patched(self, patches: Patches, root: Root) -> Self {
        Self { patches: Arc::new(patches), root: Some(root), ..self }
    }

    pub(super) fn patches(&self) -> &Patches {
        &self.patches
    }

    pub(super) fn try_clone(&self) -> Result<Self, Refusal> {
        let file = self.file.try_clone().map_err(|error| fault("open", &self.path, &error))?;
        Ok(Self { file, path: self.path.clone(), patches: Arc::clone(&self.patches), ..*self })
    }

    pub(super) fn file_bytes(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    /// Fills `bytes` from the file offset `at`, with the patches laid over them.
    pub(super) fn read_at(&self, at: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(bytes, at).map(|()| self.patches.apply(at, bytes))
    }

    /// Returns the disk's root hash, or `None` while the index is being patched.
    pub fn root(&self) -> Option<Root> {
        self.root
    }

    /// Returns the size of the indexed disk.
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// Returns the disk space allocated to the index file.
    pub fn stored_bytes(&self) -> Result<u64, Refusal> {
        Ok(512 * self.file.metadata().map_err(|error| fault("inspect", &self.path, &error))?.blocks())
    }

    /// Returns the number of disk bytes that each node covers.
    pub fn node_bytes(&self) -> u64 {
        self.node_bytes
    }

    /// Returns the number of nodes.
    pub fn count(&self) -> u64 {
        tree::node_count(self.disk_bytes, self.node_bytes)
    }

    /// Returns a cursor over the hashes, starting at node `first`.
    pub fn hashes_from(&self, first: u64) -> Result<Hashes, Refusal> {
        Ok(Hashes::new(self.try_clone()?, first))
    }

    /// Reads up to `count` hashes, starting at node `first`.
    pub fn read(&self, first: u64, count: u64) -> Result<Vec<Hash>, Refusal> {
        if self.version == V5_COMPACT {
            return Ok(self.entries(first, count)?.iter().map(|entry| entry.hash).collect());
        }
        let stored = |first: u64, count| {
            Ok((first..).zip(self.read_stored(first, count)?).map(|(at, hash)| self.resolve_hash(at, hash)).collect())
        };
        self.collect_nodes(first, count, stored, |node| self.zero_hash(node))
    }

    /// Fills `bytes` with the raw entries starting at `node`.
    pub(super) fn read_raw(&self, node: u64, bytes: &mut [u8]) -> Result<(), Refusal> {
        self.read_at(self.node_offset(node), bytes).map_err(|error| fault("read", &self.path, &error))
    }

    /// Returns the index's granularity. Only meaningful for a sender's index.
    pub fn form(&self) -> IndexForm {
        if self.version == V5_COMPACT { IndexForm::Leaves } else { IndexForm::Blocks }
    }

    /// Returns the stored size of one node's entry.
    pub(super) fn entry_bytes(&self) -> u64 {
        entry_bytes(self.version)
    }

    /// Like [`HashIndex::read`] for a replica host's index, but saves time by leaving zero nodes as [`UNKNOWN`].
    pub(crate) fn read_stored(&self, first: u64, count: u64) -> Result<Vec<Hash>, Refusal> {
        let mut hashes = vec![UNKNOWN; count.min(self.count().saturating_sub(first)) as usize];
        self.read_raw(first, hashes.as_flattened_mut())?;
        Ok(hashes)
    }

    /// Returns the real hash of `node`, computing it if `stored` is the placeholder for zeroes.
    pub(crate) fn resolve_hash(&self, node: u64, stored: Hash) -> Hash {
        if self.is_thin() && stored == UNKNOWN { self.zero_hash(node) } else { stored }
    }

    /// Returns true if `data` (`None` for zeroes) matches the hash `stored` for `node`.
    pub(crate) fn matches_data(&self, node: u64, stored: Hash, data: Option<&[u8]>) -> bool {
        match data {
            Some(data) => {
                tree::data_hash(self.disk_bytes, node * self.node_bytes, data) == self.resolve_hash(node, stored)
            }
            None => (self.is_thin() && stored == UNKNOWN) || stored == self.zero_hash(node),
        }
    }

    /// Returns true if the index has the replica host's sparse format.
    pub(crate) fn is_thin(&self) -> bool {
        self.version == V4_THIN
    }

    /// Returns a lower bound on the number of consecutive all-zero regions from region `first`. Always returns 0 if
    /// the index is not thin (version 4).
    pub(crate) fn zero_regions(&self, first: u64) -> Result<u64, Refusal> {
        let (nodes, regions_left) =
            (REGION_BYTES / self.node_bytes, regions::count(self.disk_bytes).saturating_sub(first));
        if !self.is_thin() || regions_left == 0 {
            return Ok(0);
        }
        let at = self.node_offset(first * nodes);
        let data = holes::seek_data(&self.file, at).map_err(|error| fault("read", &self.path, &error))?;
        match (data.min(self.patches.next_offset(at)) - at) / (nodes * HASH_BYTES) {
            0 => Ok(all_unknown(&self.read_stored(first * nodes, nodes)?).into()),
            count => Ok(count.min(regions_left)),
        }
    }

    /// Returns true if a thin index records all `nodes` as zeroes. The range must start at a region boundary.
    pub(crate) fn has_only_zeroes(&self, nodes: Range<u64>) -> Result<bool, Refusal> {
        Ok(nodes.start + self.zero_regions(nodes.start / self.nodes_per_region())? * self.nodes_per_region()
            >= nodes.end)
    }

    /// Returns the file offset of the entry for `node`.
    pub(super) fn node_offset(&self, node: u64) -> u64 {
        hashes_offset(self.version, self.disk_bytes) + node * self.entry_bytes()
    }

    fn zero_hash(&self, node: u64) -> Hash {
        zeroes::node(self.disk_bytes, self.node_bytes, node)
    }

    /// Reads `count` entries of the region and section tables, starting at entry `first`.
    pub(super) fn read_table(&self, first: u64, count: u64) -> Result<Vec<Region>, Refusal> {
        Region::read(&self.file, first, count).map_err(|error| fault("read", &self.path, &error))
    }

    /// Returns true if the index has a region table, which incremental updates require.
    pub(super) fn has_table(&self) -> bool {
        matches!(self.version, V2_SPARSE | V3_REGIONS | V5_COMPACT)
    }

    /// Returns the path of the index file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Applies one write from a redo log. Fails if the write is out of bounds.
    pub(super) fn overwrite(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let end = self.node_offset(self.count());
        if at < TABLE_OFFSET || at.checked_add(bytes.len() as u64).is_none_or(|past| past > end) {
            return Err(io::Error::other("the update log belongs to a different hash index"));
        }
        durable::step("redo index").and_then(|()| self.file.write_all_at(bytes, at))
    }

    /// Stores the new `root` after a redo log has been applied, and syncs the file.
    pub(super) fn finish_update(&mut self, root: Root) -> Result<(), Refusal> {
        self.version = self.version.max(V3_REGIONS);
        self.set_root(Some(root))?;
        self.sync()
    }

    /// Returns the hashes of `count` tree nodes of size `node_bytes`, starting at node `first`, to answer a `Compare`
    /// request. The result is shorter only at the end of the disk.
    pub fn node_hashes(&self, node_bytes: u64, first: u64, count: u32) -> Result<Vec<Hash>, Refusal> {
        check_question(node_bytes, first, count, self.disk_bytes)?;
        if node_bytes < self.node_bytes {
            return Err(Refusal::invalid("node_bytes", &node_bytes.to_string(), "request nodes of the index's size"));
        }
        if node_bytes == self.node_bytes {
            return self.read(first, u64::from(count));
        }
        let per_node = node_bytes / self.node_bytes;
        let end = (first + u64::from(count)).min(tree::node_count(self.disk_bytes, node_bytes));
        let mut out = Vec::with_capacity((end - first) as usize);
        let mut cursor = self.hashes_from(first * per_node)?;
        for node in first..end {
            let merger = cursor.merge_until(((node + 1) * per_node).min(self.count()))?;
            out.extend(merger.finish(self.disk_bytes <= node_bytes));
        }
        Ok(out)
    }

    /// Computes the root hash from the stored hashes.
    pub fn compute_root(&self) -> Result<Option<Root>, Refusal> {
        Ok(self.hashes_from(0)?.merge_until(self.count())?.finish(true).map(Root))
    }

    /// Overwrites hashes in place, starting at node `first`.
    pub fn patch(&mut self, first: u64, hashes: &[Hash]) -> Result<(), Refusal> {
        if self.version == V5_COMPACT {
            return Err(fault("patch", &self.path, &io::Error::other("the index has no block hashes")));
        }
        if self.has_table() {
            for number in first / REGION_BLOCKS..(first + hashes.len() as u64).div_ceil(REGION_BLOCKS) {
                self.expand_region(number)?;
            }
        }
        self.write_hashes(first, hashes)
    }

    fn write_hashes(&self, first: u64, hashes: &[Hash]) -> Result<(), Refusal> {
        durable::step("patch index")
            .and_then(|()| self.file.write_all_at(hashes.as_flattened(), self.node_offset(first)))
            .map_err(|error| fault("write", &self.path, &error))
    }

    /// Prepares a region for patching: clears its table entry and, if it is a hole, writes out its block hashes.
    fn expand_region(&self, number: u64) -> Result<(), Refusal> {
        let region = self.region(number)?;
        if region == Region::default() {
            return Ok(());
        }
        if region.hole_hash().is_some() {
            let first = number * REGION_BLOCKS;
            let hashes: Vec<Hash> = (first..first + REGION_BLOCKS).map(|block| self.zero_hash(block)).collect();
            self.write_hashes(first, &hashes)?;
        }
        Region::default().write(&self.file, number).map_err(|error| fault("write", &self.path, &error))
    }

    /// Marks `nodes` as all zeroes in a replica host's index.
    pub(crate) fn zero_nodes(&mut self, nodes: Range<u64>) -> Result<(), Refusal> {
        if self.is_thin() && !nodes.is_empty() {
            let (at, length) = (self.node_offset(nodes.start), (nodes.end - nodes.start) * HASH_BYTES);
            let punched = durable::step("patch index").and_then(|()| holes::punch(&self.file, at, length));
            return punched.map_err(|error| fault("write", &self.path, &error));
        }
        let batch_nodes = BUFFER_BYTES as u64 / HASH_BYTES;
        for first in nodes.clone().step_by(batch_nodes as usize) {
            let hashes: Vec<Hash> =
                (first..nodes.end.min(first + batch_nodes)).map(|node| self.zero_hash(node)).collect();
            self.write_hashes(first, &hashes)?;
        }
        Ok(())
    }

    /// Extends the index to a disk of `disk_bytes` and clears the root. All new nodes and a short last node are marked
    /// as zeroes; the caller patches those that hold data. Fails for a sender's index, which must be rebuilt instead.
    pub fn grow(&mut self, disk_bytes: u64) -> Result<(), Refusal> {
        if self.has_table() {
            return Err(fault("grow", &self.path, &io::Error::other("a sender's hash index cannot be enlarged")));
        }
        let first = self.disk_bytes / self.node_bytes;
        self.disk_bytes = disk_bytes;
        self.set_root(None)?;
        self.file.set_len(self.node_offset(self.count())).map_err(|error| fault("write", &self.path, &error))?;
        self.zero_nodes(first..self.count())
    }

    /// Sets or clears the root hash in the header. Does not sync.
    pub fn set_root(&mut self, root: Option<Root>) -> Result<(), Refusal> {
        durable::step("set root")
            .and_then(|()| {
                self.file.write_all_at(&encode_header(self.version, self.node_bytes, self.disk_bytes, root), 0)
            })
            .map_err(|error| fault("write", &self.path, &error))?;
        self.root = root;
        Ok(())
    }

    /// Syncs the index file to disk.
    pub fn sync(&self) -> Result<(), Refusal> {
        durable::sync(&self.file, &self.path)
    }
}

/// Fails if a hash request has an invalid node size, count or starting node.
pub fn check_question(node_bytes: u64, first: u64, count: u32, disk_bytes: u64) -> Result<(), Refusal> {
    if !node_bytes.is_power_of_two() || !(BLOCK_BYTES..=NODE_BYTES_MAX).contains(&node_bytes) {
        let text = node_bytes.to_string();
        return Err(Refusal::invalid("node_bytes", &text, "use a power of two from 4 KiB to 1 GiB"));
    }
    if count == 0 || count > COMPARE_MAX {
        return Err(Refusal::invalid("count", &count.to_string(), "request 1 to 16384 hashes"));
    }
    if first >= tree::node_count(disk_bytes, node_bytes) {
        return Err(Refusal::invalid("first", &first.to_string(), "request nodes within the disk"));
    }
    Ok(())
}

/// Returns true if all `hashes` are [`UNKNOWN`].
pub(crate) fn all_unknown(hashes: &[Hash]) -> bool {
    tree::is_zero(hashes.as_flattened())
}
