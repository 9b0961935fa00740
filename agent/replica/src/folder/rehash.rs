//! What a change set makes of a disk's hashes: without reading the disk.
//!
//! The block hashes of the newest content and those of the changed blocks give the leaves of the new point, and these
//! its root. Leaves that no change touches are taken from the newest point's. They are written over those of an earlier
//! point ([`LeafWriter`]), so that the cost is that of the changes since then, and reading 8 KiB for each GiB of disk.
//! Blocks on disk IO.

use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::id::Root;
use landfall_proto::message::data::{ChangeSet, Extent};
use landfall_proto::model::DiskSpec;

use super::export::sound_leaves;
use super::fill::Present;
use super::layout::{leaves_name, spare_name};
use super::store::ReplicaStore;
use crate::image::change_set::ChangeSetReader;
use crate::image::extent;
use crate::image::index::HashIndex;
use crate::image::leaves::{LeafWriter, PAGE_LEAVES, PageHashes};
use crate::image::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES, Merger};

/// Blocks in a leaf.
const LEAF_BLOCKS: u64 = LEAF_BYTES / BLOCK_BYTES;
/// Once in so many points a page is written although it has not changed, so that damage in a spare does not last. A prime,
/// so that it comes to each of the files that take turns.
pub(super) const REFRESH_EVERY: u64 = 251;

impl ReplicaStore {
    /// Writes the leaf hashes that a disk has after the change set in the log `log`, and returns its root. A disk that
    /// the set does not change keeps the leaves it has.
    pub(super) fn leaves_after(&mut self, set: &ChangeSet, disk: usize, log: &str) -> Result<Root, Refusal> {
        let (spec, _) = &set.disks[disk];
        let number = disk as u16;
        let mut changes = Changes::open(&self.layout().path(log), number)?;
        if let Some(Present::Point(entry)) = self.present(&spec.target)
            && entry.bytes == spec.bytes
            && changes.next.is_none()
            && !self.manifest.doubted
        {
            return Ok(entry.root);
        }
        let index = self.content_index(&spec.target)?;
        let mut old = OldHashes::new(&index, self.old_leaves(spec)?, spec.bytes);
        let path = self.layout().path(&leaves_name(&spec.target, set.tip.sequence));
        let mut writer = LeafWriter::create(&path, spec.bytes, &self.layout().path(&spare_name(&spec.target)))?;
        let count = tree::node_count(spec.bytes, LEAF_BYTES);
        for page in 0..count.div_ceil(PAGE_LEAVES) {
            let leaves = page * PAGE_LEAVES..count.min((page + 1) * PAGE_LEAVES);
            let before = old.pages.as_mut().and_then(Iterator::next);
            let is_due =
                changes.touches(leaves.end * LEAF_BLOCKS) || page % REFRESH_EVERY == set.tip.sequence % REFRESH_EVERY;
            if is_due || !before.is_some_and(|hash| writer.skip_if_same(hash)) {
                let mut known = old.leaves(&leaves, before)?.into_iter();
                let hashes = leaves.map(|leaf| changes.leaf(leaf, known.next(), &old));
                writer.write(&hashes.collect::<Result<Vec<_>, _>>()?)?;
            }
        }
        writer.finish()
    }

    /// The leaves of the newest listed point, where they can stand in for blocks that did not change.
    fn old_leaves(&self, spec: &DiskSpec) -> Result<Option<(HashIndex, Option<PageHashes>)>, Refusal> {
        let Some(Present::Point(entry)) = self.present(&spec.target).filter(|_| !self.manifest.doubted) else {
            return Ok(None);
        };
        let leaves = HashIndex::open(&self.layout().path(&entry.leaves))?;
        let leaves = leaves.filter(|leaves| leaves.root() == Some(entry.root) && leaves.node_bytes() == LEAF_BYTES);
        let pages = leaves.as_ref().and_then(PageHashes::of);
        // Without the hashes of its pages it can only be checked as a whole.
        let leaves = if pages.is_some() { leaves } else { sound_leaves(self.layout(), &entry) };
        Ok(leaves.map(|leaves| (leaves, pages)))
    }
}

/// The changed blocks of one disk, in order, read from a log.
struct Changes {
    reader: ChangeSetReader,
    disk: u16,
    next: Option<Extent>,
}

impl Changes {
    fn open(path: &std::path::Path, disk: u16) -> Result<Self, Refusal> {
        let mut reader = ChangeSetReader::open(path)?;
        let next = reader.first_of(disk)?.filter(|extent| extent.disk == disk);
        Ok(Self { reader, disk, next })
    }

    /// Whether a block before `end` changed, of those not asked for yet.
    fn touches(&self, end: u64) -> bool {
        self.next.as_ref().is_some_and(|extent| extent::block_range(extent).0 < end)
    }

    /// The new hash of `leaf`, whose old one may be `known`. Leaves are asked for in order.
    fn leaf(&mut self, leaf: u64, known: Option<Hash>, old: &OldHashes<'_>) -> Result<Hash, Refusal> {
        let first = leaf * LEAF_BLOCKS;
        let end = (first + LEAF_BLOCKS).min(tree::node_count(old.bytes, BLOCK_BYTES));
        if let Some(hash) = known.filter(|_| !self.touches(end)) {
            return Ok(hash);
        }
        let mut merger = Merger::default();
        for (block, before) in (first..end).zip(old.blocks(first, end)?) {
            merger.push(self.block(block, old.bytes)?.unwrap_or(before));
        }
        Ok(merger.finish(old.bytes <= LEAF_BYTES).unwrap_or_default())
    }

    /// The new hash of `block`, where it changed. Blocks are asked for in order.
    fn block(&mut self, block: u64, disk_bytes: u64) -> Result<Option<Hash>, Refusal> {
        loop {
            let Some(extent) = &self.next else { return Ok(None) };
            let (first, end) = extent::block_range(extent);
            if block < first {
                return Ok(None);
            }
            if block < end {
                let hash = extent::block_hash(extent, disk_bytes, block);
                if block + 1 == end {
                    self.advance()?;
                }
                return Ok(Some(hash));
            }
            self.advance()?;
        }
    }

    fn advance(&mut self) -> Result<(), Refusal> {
        self.next = self.reader.next_extent()?.filter(|extent| extent.disk == self.disk);
        Ok(())
    }
}

/// The hashes of the content before, as if its disk had been as large as the new one.
struct OldHashes<'a> {
    index: &'a HashIndex,
    leaves: Option<HashIndex>,
    pages: Option<PageHashes>,
    bytes: u64,
    /// Whole leaves and whole blocks that mean the same in the new disk.
    whole_leaves: u64,
    whole_blocks: u64,
}

impl<'a> OldHashes<'a> {
    fn new(index: &'a HashIndex, leaves: Option<(HashIndex, Option<PageHashes>)>, bytes: u64) -> Self {
        let old = index.disk_bytes();
        let same = old == bytes;
        let (leaves, pages) = leaves.filter(|(leaves, _)| leaves.disk_bytes() == old).unzip();
        Self {
            index,
            leaves,
            pages: pages.flatten(),
            bytes,
            // The hash of a disk of one leaf is its root, which a larger disk does not contain.
            whole_leaves: match (same, old <= LEAF_BYTES) {
                (true, _) => tree::node_count(old, LEAF_BYTES),
                (false, true) => 0,
                (false, false) => old / LEAF_BYTES,
            },
            whole_blocks: if same { index.count() } else { old / BLOCK_BYTES },
        }
    }

    /// The leaves of a page whose hash is `hash`: as many from its beginning as can be relied on.
    fn leaves(&self, page: &Range<u64>, hash: Option<Hash>) -> Result<Vec<Hash>, Refusal> {
        let Some(leaves) = &self.leaves else { return Ok(Vec::new()) };
        let found = leaves.read(page.start, page.end.min(self.whole_leaves).saturating_sub(page.start))?;
        Ok(if self.pages.is_none() || hash == Some(tree::merged(&found)) { found } else { Vec::new() })
    }

    fn blocks(&self, first: u64, end: u64) -> Result<Vec<Hash>, Refusal> {
        let known = end.min(self.whole_blocks);
        let mut hashes = if first < known { self.index.read(first, known - first)? } else { Vec::new() };
        for block in first.max(known)..end {
            let length = tree::node_length(self.bytes, BLOCK_BYTES, block);
            hashes.push(tree::zero_hash(self.bytes, block * BLOCK_BYTES, length));
        }
        Ok(hashes)
    }
}
