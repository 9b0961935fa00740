//! The hashes of one disk as a file: of its 4 KiB blocks (a sender's index, a holder's newest content) or of its
//! 64 KiB leaves (beside each point).
//!
//! ```text
//!   0     magic, version, node bytes, disk bytes, root, check       (one sector; written last)
//!   4096  32 bytes a node, in order
//! ```
//!
//! That of a sender (version 3) has a table of regions before the hashes, and none of what is a hole. In version 2 the
//! table has the hashes of holes only. Version 5 has a table of sections too, and an entry of 112 bytes for each leaf (`entry.rs`).
//! Those of a holder (version 4) are sparse files: 32 zero bytes stand for the hash
//! of a node of zeroes, so a hole of the disk is a hole of the file. Version 1 has every hash.
//!
//! A file is either written in order to a temporary name and renamed when its root is in it ([`IndexWriter`]), or kept
//! beside changing content and patched in place ([`HashIndex::patch`]); then its root is withdrawn or set by whoever
//! patches. It is used only if its root is the wanted one. Reading and writing hold one buffer of [`BUFFER_BYTES`],
//! whatever the disk. Everything here blocks.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::message::data::COMPARE_MAX;

use super::durable::{self, fault, unless_gone};
use super::entry::{IndexForm, LEAF_ENTRY_BYTES};
pub use super::hashes::Hashes;
pub use super::index_writer::IndexWriter;
use super::regions::{self, REGION_BLOCKS, REGION_BYTES, Region};
use super::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES};
use super::{holes, zeroes};

/// What one reader or writer of an index holds in memory; an agent has at most a few dozen open at a time.
pub const BUFFER_BYTES: usize = 256 * 1024;
/// Where the table of regions begins, and where there is none the hashes.
pub(super) const TABLE_AT: u64 = 4096;
/// The header proper: it fits one sector, which a disk writes whole.
const HEADER_USED: usize = 128;
const MAGIC: [u8; 8] = *b"LFHASHES";
/// What has a hash for each node.
pub(super) const PLAIN: u32 = 1;
/// What has none of holes.
pub(super) const SPARSE: u32 = 2;
/// And has those of all regions.
pub(super) const SUMMED: u32 = 3;
/// What has [`UNKNOWN`] for zeroes, and no table.
pub(super) const THIN: u32 = 4;
/// What has entries of leaves, and the hashes of all regions and sections.
pub(super) const COMPACT: u32 = 5;
pub(super) const HASH_BYTES: u64 = 32;
/// The largest node that hashes are asked for.
const NODE_BYTES_MAX: u64 = 1 << 30;
/// The hash of a block whose content is not known: no block has it.
pub const UNKNOWN: Hash = [0; 32];

pub(super) fn header(version: u32, node_bytes: u64, disk_bytes: u64, root: Option<Root>) -> [u8; HEADER_USED] {
    let mut bytes = [0; HEADER_USED];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..12].copy_from_slice(&version.to_le_bytes());
    bytes[16..24].copy_from_slice(&node_bytes.to_le_bytes());
    bytes[24..32].copy_from_slice(&disk_bytes.to_le_bytes());
    bytes[32..64].copy_from_slice(&root.map_or([0; 32], |root| root.0));
    let check = blake3::hash(&bytes[..96]);
    bytes[96..].copy_from_slice(check.as_bytes());
    bytes
}

/// Where the hashes of an index begin.
pub(super) fn hashes_at(version: u32, disk_bytes: u64) -> u64 {
    match version {
        SPARSE | SUMMED => TABLE_AT + regions::table_bytes(disk_bytes),
        COMPACT => TABLE_AT + regions::entries_bytes(regions::count(disk_bytes) + regions::sections(disk_bytes)),
        _ => TABLE_AT,
    }
}

/// What an index stores for each node.
pub(super) fn entry_bytes(version: u32) -> u64 {
    if version == COMPACT { LEAF_ENTRY_BYTES } else { HASH_BYTES }
}

/// An index, open.
#[derive(Debug)]
pub struct HashIndex {
    file: File,
    path: PathBuf,
    version: u32,
    node_bytes: u64,
    disk_bytes: u64,
    root: Option<Root>,
}

impl HashIndex {
    /// Opens the index at `path`; `None` where there is none, or one that is damaged or of another version.
    pub fn open(path: &Path) -> Result<Option<Self>, Refusal> {
        let Some(file) = durable::open_if_there(path)? else { return Ok(None) };
        Self::from_file(file, path)
    }

    /// Opens the index at `path` for patching; `None` as for [`HashIndex::open`].
    pub fn open_writable(path: &Path) -> Result<Option<Self>, Refusal> {
        let opened = File::options().read(true).write(true).open(path);
        let Some(file) = unless_gone("open", path, opened)? else { return Ok(None) };
        Self::from_file(file, path)
    }

    fn from_file(file: File, path: &Path) -> Result<Option<Self>, Refusal> {
        let mut bytes = [0; HEADER_USED];
        match file.read_exact_at(&mut bytes, 0) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            Err(error) => return Err(fault("read", path, &error)),
        }
        let number = |at: usize| bytes[at..at + 8].try_into().map_or(0, u64::from_le_bytes);
        let (node_bytes, disk_bytes) = (number(16), number(24));
        let root = Root(bytes[32..64].try_into().unwrap_or_default());
        let root = (root.0 != [0; 32]).then_some(root);
        let version = match (u32::from(bytes[8]), node_bytes) {
            (version @ (SPARSE | SUMMED), BLOCK_BYTES) | (version @ THIN, BLOCK_BYTES | LEAF_BYTES) => version,
            (COMPACT, LEAF_BYTES) => COMPACT,
            _ => PLAIN,
        };
        let sound = node_bytes.is_power_of_two() && node_bytes >= BLOCK_BYTES && disk_bytes <= tree::MAX_DISK_BYTES;
        if !sound || header(version, node_bytes, disk_bytes, root) != bytes {
            return Ok(None);
        }
        let length = file.metadata().map_err(|error| fault("inspect", path, &error))?.len();
        let wanted = hashes_at(version, disk_bytes) + tree::node_count(disk_bytes, node_bytes) * entry_bytes(version);
        Ok((length >= wanted).then(|| Self { file, path: path.to_owned(), version, node_bytes, disk_bytes, root }))
    }

    /// The root of the disk that it describes; `None` while it is being patched towards one.
    pub fn root(&self) -> Option<Root> {
        self.root
    }

    /// The size of the disk that it describes.
    pub fn disk_bytes(&self) -> u64 {
        self.disk_bytes
    }

    /// What its file takes of the file system.
    pub fn stored_bytes(&self) -> Result<u64, Refusal> {
        Ok(512 * self.file.metadata().map_err(|error| fault("inspect", &self.path, &error))?.blocks())
    }

    /// The size of its nodes.
    pub fn node_bytes(&self) -> u64 {
        self.node_bytes
    }

    /// How many nodes it has.
    pub fn count(&self) -> u64 {
        tree::node_count(self.disk_bytes, self.node_bytes)
    }

    /// Its hashes in order, from node `first` on.
    pub fn hashes_from(&self, first: u64) -> Result<Hashes, Refusal> {
        let file = self.file.try_clone().map_err(|error| fault("open", &self.path, &error))?;
        let index = Self { file, path: self.path.clone(), ..*self };
        Ok(Hashes::new(index, first))
    }

    /// The hashes of nodes `first` and after, at most `count` of them.
    pub fn read(&self, first: u64, count: u64) -> Result<Vec<Hash>, Refusal> {
        if self.version == COMPACT {
            return Ok(self.entries(first, count)?.iter().map(|entry| entry.hash).collect());
        }
        let stored = |first: u64, count| {
            Ok((first..).zip(self.stored(first, count)?).map(|(at, hash)| self.resolve(at, hash)).collect())
        };
        self.by_regions(first, count, stored, |node| self.zeroes(node))
    }

    /// Fills `bytes` with what is stored for `node` and after.
    pub(super) fn read_from(&self, node: u64, bytes: &mut [u8]) -> Result<(), Refusal> {
        self.file.read_exact_at(bytes, self.place(node)).map_err(|error| fault("read", &self.path, &error))
    }

    /// What its nodes are, if it is a sender's.
    pub fn form(&self) -> IndexForm {
        if self.version == COMPACT { IndexForm::Leaves } else { IndexForm::Blocks }
    }

    /// What it stores for each node.
    pub(super) fn entry_bytes(&self) -> u64 {
        entry_bytes(self.version)
    }

    /// As [`HashIndex::read`] for a holder's file, but a node of zeroes may have [`UNKNOWN`]: its hash costs time.
    pub(crate) fn stored(&self, first: u64, count: u64) -> Result<Vec<Hash>, Refusal> {
        let mut hashes = vec![UNKNOWN; count.min(self.count().saturating_sub(first)) as usize];
        self.read_from(first, hashes.as_flattened_mut())?;
        Ok(hashes)
    }

    /// The hash that `stored` stands for at `node`.
    pub(crate) fn resolve(&self, node: u64, stored: Hash) -> Hash {
        if self.is_thin() && stored == UNKNOWN { self.zeroes(node) } else { stored }
    }

    /// Whether `data`, or zeroes for `None`, has the hash that is `stored` at `node`.
    pub(crate) fn agrees(&self, node: u64, stored: Hash, data: Option<&[u8]>) -> bool {
        match data {
            Some(data) => tree::data_hash(self.disk_bytes, node * self.node_bytes, data) == self.resolve(node, stored),
            None => (self.is_thin() && stored == UNKNOWN) || stored == self.zeroes(node),
        }
    }

    /// Whether it is a holder's sparse file.
    pub(crate) fn is_thin(&self) -> bool {
        self.version == THIN
    }

    /// How many whole regions from region `first` on a sparse file knows to be zeroes. More may follow.
    pub(crate) fn zero_regions(&self, first: u64) -> Result<u64, Refusal> {
        let (nodes, left) = (REGION_BYTES / self.node_bytes, regions::count(self.disk_bytes).saturating_sub(first));
        if !self.is_thin() || left == 0 {
            return Ok(0);
        }
        let at = self.place(first * nodes);
        let data = holes::data_from(&self.file, at).map_err(|error| fault("read", &self.path, &error))?;
        match (data - at) / (nodes * HASH_BYTES) {
            0 => Ok(is_unknown(&self.stored(first * nodes, nodes)?).into()),
            count => Ok(count.min(left)),
        }
    }

    /// Whether a sparse file knows that `nodes`, which begin with a region, are all zeroes.
    pub(crate) fn has_only_zeroes(&self, nodes: Range<u64>) -> Result<bool, Refusal> {
        Ok(nodes.start + self.zero_regions(nodes.start / self.region_nodes())? * self.region_nodes() >= nodes.end)
    }

    /// Where the hash of a node is in the file.
    pub(super) fn place(&self, node: u64) -> u64 {
        hashes_at(self.version, self.disk_bytes) + node * self.entry_bytes()
    }

    fn zeroes(&self, node: u64) -> Hash {
        zeroes::node(self.disk_bytes, self.node_bytes, node)
    }

    /// Entries `first` and after of its tables.
    pub(super) fn table(&self, first: u64, count: u64) -> Result<Vec<Region>, Refusal> {
        Region::read(&self.file, first, count).map_err(|error| fault("read", &self.path, &error))
    }

    /// Whether it has a table of regions, and so can be made the index of another content in place.
    pub(super) fn has_table(&self) -> bool {
        matches!(self.version, SPARSE | SUMMED | COMPACT)
    }

    /// Its file.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Overwrites a part of it, as a log says.
    pub(super) fn overwrite(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        let end = self.place(self.count());
        if at < TABLE_AT || at.checked_add(bytes.len() as u64).is_none_or(|past| past > end) {
            return Err(io::Error::other("the update log belongs to a different hash index"));
        }
        durable::step("redo index").and_then(|()| self.file.write_all_at(bytes, at))
    }

    /// Says which root it has after everything was overwritten, and syncs all of it.
    pub(super) fn complete(&mut self, root: Root) -> Result<(), Refusal> {
        self.version = self.version.max(SUMMED);
        self.set_root(Some(root))?;
        self.sync()
    }

    /// The hashes of the tree's nodes of `node_bytes`, from node `first` on, fewer than `count` only at the disk's end:
    /// what a Compare asks for.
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
        let mut below = self.hashes_from(first * per_node)?;
        for node in first..end {
            let merger = below.merge(((node + 1) * per_node).min(self.count()))?;
            out.extend(merger.finish(self.disk_bytes <= node_bytes));
        }
        Ok(out)
    }

    /// The root that its hashes have, read through.
    pub fn compute_root(&self) -> Result<Option<Root>, Refusal> {
        Ok(self.hashes_from(0)?.merge(self.count())?.finish(true).map(Root))
    }

    /// Overwrites the hashes of nodes `first` and after, in place.
    pub fn patch(&mut self, first: u64, hashes: &[Hash]) -> Result<(), Refusal> {
        if self.version == COMPACT {
            return Err(fault("patch", &self.path, &io::Error::other("the index has no block hashes")));
        }
        if self.has_table() {
            for number in first / REGION_BLOCKS..(first + hashes.len() as u64).div_ceil(REGION_BLOCKS) {
                self.open_region(number)?;
            }
        }
        self.write(first, hashes)
    }

    fn write(&self, first: u64, hashes: &[Hash]) -> Result<(), Refusal> {
        durable::step("patch index")
            .and_then(|()| self.file.write_all_at(hashes.as_flattened(), self.place(first)))
            .map_err(|error| fault("write", &self.path, &error))
    }

    /// Makes a region one like any other, whose blocks have hashes of their own.
    fn open_region(&self, number: u64) -> Result<(), Refusal> {
        let region = self.region(number)?;
        if region == Region::default() {
            return Ok(());
        }
        if region.hole_hash().is_some() {
            let first = number * REGION_BLOCKS;
            let hashes: Vec<Hash> = (first..first + REGION_BLOCKS).map(|block| self.zeroes(block)).collect();
            self.write(first, &hashes)?;
        }
        Region::default().write(&self.file, number).map_err(|error| fault("write", &self.path, &error))
    }

    /// Makes `nodes` of a holder's index zeroes, in place.
    pub(crate) fn zero(&mut self, nodes: Range<u64>) -> Result<(), Refusal> {
        if self.is_thin() && !nodes.is_empty() {
            let (at, length) = (self.place(nodes.start), (nodes.end - nodes.start) * HASH_BYTES);
            let punched = durable::step("patch index").and_then(|()| holes::punch(&self.file, at, length));
            return punched.map_err(|error| fault("write", &self.path, &error));
        }
        let most = BUFFER_BYTES as u64 / HASH_BYTES;
        for first in nodes.clone().step_by(most as usize) {
            let hashes: Vec<Hash> = (first..nodes.end.min(first + most)).map(|node| self.zeroes(node)).collect();
            self.write(first, &hashes)?;
        }
        Ok(())
    }

    /// Marks the bytes of `range` as not known: a scan will find them changed.
    pub fn forget(&mut self, range: &Range<u64>) -> Result<(), Refusal> {
        let (mut block, end) = (range.start / self.node_bytes, range.end.div_ceil(self.node_bytes).min(self.count()));
        while block < end {
            let count = (end - block).min(BUFFER_BYTES as u64 / HASH_BYTES);
            self.patch(block, &vec![UNKNOWN; count as usize])?;
            block += count;
        }
        Ok(())
    }

    /// Makes it the index of a disk of `disk_bytes`, grown by zeroes: a short last node and all new ones become those
    /// of zeroes. Its root is withdrawn. The caller patches whatever of the grown part is not zero. A sender's index has
    /// no room to grow: that is made anew.
    pub fn grow(&mut self, disk_bytes: u64) -> Result<(), Refusal> {
        if self.has_table() {
            return Err(fault("grow", &self.path, &io::Error::other("a sender's hash index cannot be enlarged")));
        }
        let first = self.disk_bytes / self.node_bytes;
        self.disk_bytes = disk_bytes;
        self.set_root(None)?;
        self.file.set_len(self.place(self.count())).map_err(|error| fault("write", &self.path, &error))?;
        self.zero(first..self.count())
    }

    /// Says which root it describes now, or that it describes none. Not synced.
    pub fn set_root(&mut self, root: Option<Root>) -> Result<(), Refusal> {
        durable::step("set root")
            .and_then(|()| self.file.write_all_at(&header(self.version, self.node_bytes, self.disk_bytes, root), 0))
            .map_err(|error| fault("write", &self.path, &error))?;
        self.root = root;
        Ok(())
    }

    /// Syncs what was patched.
    pub fn sync(&self) -> Result<(), Refusal> {
        durable::sync(&self.file, &self.path)
    }
}

/// Refuses a question about nodes that no tree has.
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

/// Whether all of `hashes` are [`UNKNOWN`].
pub(crate) fn is_unknown(hashes: &[Hash]) -> bool {
    tree::is_zero(hashes.as_flattened())
}
