//! Computes a disk's leaf hashes and root hash after a change set, without reading the disk.
//!
//! A changed leaf's hash is computed from the indexed block hashes and those of the changed blocks. Unchanged leaves
//! are taken from the newest point. The hashes that a small change set replaces are appended to a [`HashLog`]. Otherwise
//! the result overwrites an earlier point's hash file ([`LeafWriter`]), so the cost is the changes since that point plus
//! reading 64 bytes per GiB of disk.
//!
//! Here [`UNKNOWN`] stands for zeroes, whose real hashes are computed only next to data. Performs blocking I/O.

use std::ops::Range;

use landfall_proto::Refusal;
use landfall_proto::id::{DiskTarget, Root};
use landfall_proto::message::data::ChangeSet;

use crate::folder::core::Core;
use crate::folder::intake::Intake;
use crate::folder::layout::{Pulse, hash_log_name, leaves_name, spare_leaves_name};
use crate::folder::manifest::DiskEntry;
use crate::folder::reading::read_back::{matches_own_root, open_stored_leaves};
use crate::folder::store::ReplicaStore;
use crate::image::change_set::digest::{Digest, ExtentDigest};
use crate::image::index::hash_log::{HashLog, Patches, RECORD_BLOCKS_MAX, Record};
use crate::image::index::leaves::{
    LeafWriter, Output, PAGE_LEAVES, SECTION_LEAVES, SECTION_PAGES, SummaryHashes, merge_page,
};
use crate::image::index::regions::REGION_BYTES;
use crate::image::index::{HashIndex, UNKNOWN, all_unknown};
use crate::image::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES, Merger};
use crate::image::zeroes;

/// Blocks in a leaf.
const LEAF_BLOCKS: u64 = LEAF_BYTES / BLOCK_BYTES;
/// An unchanged page is rewritten once in this many points, so that damage in a recycled file does not persist. The
/// number is prime so that, as the hash files are recycled in turn, the refresh reaches each of them.
pub(super) const REFRESH_INTERVAL: u64 = 251;

/// Returns the pages that point `sequence` refreshes: at most one section, so a huge disk takes more points.
fn pages_to_refresh(pages: u64, sequence: u64) -> Range<u64> {
    let per_point = pages.div_ceil(REFRESH_INTERVAL).min(SECTION_PAGES);
    let turn = sequence % (pages.div_ceil(per_point) | 1).max(REFRESH_INTERVAL);
    turn * per_point..(turn + 1) * per_point
}

impl ReplicaStore {
    /// Stores a disk's leaf hashes as of after `set`. Returns its root hash, and the name of its leaf hash file.
    pub(super) fn write_new_leaves(
        &mut self,
        set: &ChangeSet,
        disk: usize,
        digest: &Digest,
    ) -> Result<(Root, String), Refusal> {
        let (spec, root) = &set.disks[disk];
        let changes = || ChangeCursor::new(digest.changes(disk));
        if let Some(entry) = trusted_top_disk(&self.intake, &self.core, &spec.target)
            && entry.bytes == spec.bytes
            && changes()?.next.is_none()
        {
            return Ok((entry.root, entry.leaves));
        }
        let index = self.content_index(&spec.target)?;
        let old = trusted_top_disk(&self.intake, &self.core, &spec.target);
        if let Some(old) = &old
            && log_new_hashes(&self.core, set, disk, digest, &index, old)?
        {
            return Ok((*root, old.leaves.clone()));
        }
        // The new file starts a new log, so the index must no longer depend on the old one.
        index.write_back()?;
        let leaves = old.map(|old| open_old_leaves(&self.core, &old)).transpose()?.flatten();
        let name = leaves_name(&spec.target, set.tip.sequence);
        let spare = self.layout().path(&spare_leaves_name(&spec.target));
        let mut writer = LeafWriter::create(&self.layout().path(&name), spec.bytes, &spare)?;
        let mut old = OldHashes::new(&index, leaves, spec.bytes);
        if let Some(filling) = self.intake.filling.get(&spec.target) {
            // Without `SEEK_HOLE`, the index of a new base would be read in full.
            old.valid_blocks = old.valid_blocks.min(filling.zero_from.div_ceil(BLOCK_BYTES));
        }
        changes()?.write_disk(set.tip.sequence, old, &mut writer, &self.layout().pulse)?;
        Ok((writer.finish()?, name))
    }
}

/// Returns a disk's entry in the newest content, if its leaf hashes can be trusted for unchanged blocks.
fn trusted_top_disk(intake: &Intake, core: &Core, target: &DiskTarget) -> Option<DiskEntry> {
    intake.top_disk(core, target).filter(|_| !core.is_top_doubted())
}

/// Appends the hashes that `set` changes in the disk `old` to its hash log. Returns false if the disk needs a new
/// leaf hash file instead.
fn log_new_hashes(
    core: &Core,
    set: &ChangeSet,
    disk: usize,
    digest: &Digest,
    index: &HashIndex,
    old: &DiskEntry,
) -> Result<bool, Refusal> {
    let (spec, expected) = &set.disks[disk];
    // A point that stays gets its own file, so that damage to one file does not affect all points.
    if set.stays || old.bytes != spec.bytes || !index.is_thin() {
        return Ok(false);
    }
    let mut blocks = Patches::default();
    for change in digest.changes(disk) {
        let change = change?;
        if blocks.0.len() as u64 + (change.blocks.end - change.blocks.start) > RECORD_BLOCKS_MAX {
            return Ok(false);
        }
        index.add_patches(&change, &mut blocks);
    }
    let leaves = open_old_leaves(core, old)?;
    let Some(mut writer) = leaves.as_ref().and_then(LeafWriter::patching) else { return Ok(false) };
    let old_hashes = OldHashes::new(index, leaves, spec.bytes);
    let changes = ChangeCursor::new(digest.changes(disk))?;
    changes.write_disk(set.tip.sequence, old_hashes, &mut writer, &core.layout().pulse)?;
    let (root, leaves) = writer.into_patches();
    // A damaged summary hash also gives a wrong root. Writing a new file computes that hash again.
    if root != *expected {
        return Ok(false);
    }
    let log = HashLog::read(&core.layout().path(&hash_log_name(&old.leaves)))?;
    log.append(&Record { from: old.root, to: root, leaves, index: blocks })
}

fn open_old_leaves(core: &Core, entry: &DiskEntry) -> Result<Option<HashIndex>, Refusal> {
    let leaves = open_stored_leaves(core.layout(), entry)?;
    // Without page hashes, the file can only be verified as a whole.
    Ok(leaves.filter(|leaves| SummaryHashes::open(leaves).is_some() || matches_own_root(leaves)))
}

/// A cursor over the changed blocks of one disk, in ascending order.
struct ChangeCursor<I> {
    remaining: I,
    next: Option<ExtentDigest>,
}

impl<I: Iterator<Item = Result<ExtentDigest, Refusal>>> ChangeCursor<I> {
    fn new(mut remaining: I) -> Result<Self, Refusal> {
        Ok(Self { next: remaining.next().transpose()?, remaining })
    }

    /// Passes to `writer` the leaf hashes of the whole disk at point `sequence`, skipping those that it has already.
    fn write_disk(
        mut self,
        sequence: u64,
        mut old: OldHashes<'_>,
        writer: &mut LeafWriter<impl Output>,
        pulse: &Pulse,
    ) -> Result<(), Refusal> {
        let count = tree::node_count(old.bytes, LEAF_BYTES);
        let refreshed = pages_to_refresh(count.div_ceil(PAGE_LEAVES), sequence);
        for section in 0..count.div_ceil(SECTION_LEAVES) {
            pulse.beat();
            let leaves = section * SECTION_LEAVES..count.min((section + 1) * SECTION_LEAVES);
            let pages = section * SECTION_PAGES..leaves.end.div_ceil(PAGE_LEAVES);
            if !self.starts_before(leaves.end * LEAF_BLOCKS) {
                let is_due = refreshed.start < pages.end && pages.start < refreshed.end;
                let old_hash = old.sums.as_mut().and_then(|sums| sums.section(section)).filter(|_| !is_due);
                if old_hash.is_some_and(|hash| writer.skip_section_if_same(hash))
                    || (old.is_zero(&leaves)? && writer.write_zero_section()?)
                {
                    continue;
                }
            }
            for page in pages {
                self.write_page(page, refreshed.contains(&page), &mut old, writer)?;
            }
        }
        Ok(())
    }

    /// Writes the leaf hashes of `page`, unless the file has them and `refresh` is false. Call in ascending order.
    fn write_page(
        &mut self,
        page: u64,
        refresh: bool,
        old: &mut OldHashes<'_>,
        writer: &mut LeafWriter<impl Output>,
    ) -> Result<(), Refusal> {
        let leaves = page * PAGE_LEAVES..tree::node_count(old.bytes, LEAF_BYTES).min((page + 1) * PAGE_LEAVES);
        let blocks = leaves.start * LEAF_BLOCKS..leaves.end * LEAF_BLOCKS;
        let old_hash = old.sums.as_mut().and_then(|sums| sums.page(page));
        if let Some(hash) = old_hash.filter(|_| !refresh && !self.starts_before(blocks.end))
            && writer.skip_page_if_same(hash)?
        {
            return Ok(());
        }
        if self.take_zeroes(&blocks)? || (!self.starts_before(blocks.end) && old.is_zero(&leaves)?) {
            return writer.write(&mut [UNKNOWN; PAGE_LEAVES as usize][..leaves.count()]);
        }
        let mut old_leaves = old.leaf_hashes(&leaves, old_hash)?.into_iter();
        writer
            .write(&mut leaves.map(|leaf| self.leaf_hash(leaf, old_leaves.next(), old)).collect::<Result<Vec<_>, _>>()?)
    }

    /// Returns true if an unconsumed change starts before block `end`.
    fn starts_before(&self, end: u64) -> bool {
        self.next.as_ref().is_some_and(|change| change.blocks.start < end)
    }

    /// If a single change zeroes all of `blocks`, consumes those blocks and returns true.
    fn take_zeroes(&mut self, blocks: &Range<u64>) -> Result<bool, Refusal> {
        let covers = |change: &ExtentDigest| change.blocks.start <= blocks.start && blocks.end <= change.blocks.end;
        let is_zeroed = self.next.as_ref().is_some_and(|change| change.hashes.is_empty() && covers(change));
        if is_zeroed {
            self.block_hash(blocks.end - 1)?;
        }
        Ok(is_zeroed)
    }

    /// Returns the new hash of `leaf`, given its `old_hash` if that is known. Call in ascending order.
    fn leaf_hash(&mut self, leaf: u64, old_hash: Option<Hash>, old: &OldHashes<'_>) -> Result<Hash, Refusal> {
        let first = leaf * LEAF_BLOCKS;
        let end = (first + LEAF_BLOCKS).min(tree::node_count(old.bytes, BLOCK_BYTES));
        if let Some(hash) = old_hash.filter(|_| !self.starts_before(end)) {
            return Ok(hash);
        }
        let is_replaced =
            self.next.as_ref().is_some_and(|change| change.blocks.start <= first && end <= change.blocks.end);
        let mut hashes = old.block_hashes(first, if is_replaced { first } else { end })?;
        hashes.resize((end - first) as usize, UNKNOWN);
        for (block, hash) in (first..).zip(&mut hashes) {
            *hash = self.block_hash(block)?.unwrap_or(*hash);
        }
        if all_unknown(&hashes) {
            return Ok(UNKNOWN);
        }
        let mut merger = Merger::default();
        for (block, hash) in (first..).zip(hashes) {
            merger.push(if hash == UNKNOWN { zeroes::node(old.bytes, BLOCK_BYTES, block) } else { hash });
        }
        Ok(merger.finish(old.bytes <= LEAF_BYTES).unwrap_or_default())
    }

    /// Returns the new hash of `block`, or `None` if it is unchanged. Call in ascending order.
    fn block_hash(&mut self, block: u64) -> Result<Option<Hash>, Refusal> {
        let Some(change) = self.next.as_ref().filter(|change| change.blocks.contains(&block)) else { return Ok(None) };
        let hash = change.hash(block);
        if block + 1 == change.blocks.end {
            self.next = self.remaining.next().transpose()?;
        }
        Ok(Some(hash))
    }
}

/// The hashes of the previous content, extended to the disk's new size.
struct OldHashes<'a> {
    index: &'a HashIndex,
    leaves: Option<HashIndex>,
    sums: Option<SummaryHashes>,
    bytes: u64,
    /// The number of leaves and of blocks whose old hashes are still valid at the new size.
    valid_leaves: u64,
    valid_blocks: u64,
    /// The regions from the last query up to this region number are known to be zero.
    zero_until: u64,
}

impl<'a> OldHashes<'a> {
    fn new(index: &'a HashIndex, leaves: Option<HashIndex>, bytes: u64) -> Self {
        let old_bytes = index.disk_bytes();
        let is_same_size = old_bytes == bytes;
        let leaves = leaves.filter(|leaves| leaves.disk_bytes() == old_bytes);
        Self {
            index,
            sums: leaves.as_ref().and_then(SummaryHashes::open),
            leaves,
            bytes,
            // A single-leaf disk stores its root hash, which is not valid as a leaf hash of a larger disk.
            valid_leaves: match (is_same_size, old_bytes <= LEAF_BYTES) {
                (true, _) => tree::node_count(old_bytes, LEAF_BYTES),
                (false, true) => 0,
                (false, false) => old_bytes / LEAF_BYTES,
            },
            valid_blocks: if is_same_size { index.count() } else { old_bytes / BLOCK_BYTES },
            zero_until: 0,
        }
    }

    /// Returns true if a page or section is cheaply known to have been all zeroes. Call in ascending order.
    fn is_zero(&mut self, page: &Range<u64>) -> Result<bool, Refusal> {
        if page.start * LEAF_BLOCKS >= self.valid_blocks {
            return Ok(true);
        }
        let (first, end) = (page.start * LEAF_BYTES / REGION_BYTES, (page.end * LEAF_BYTES).div_ceil(REGION_BYTES));
        if self.zero_until < end {
            self.zero_until = first + self.index.zero_regions(first)?;
        }
        Ok(end <= self.zero_until)
    }

    /// Returns the still valid prefix of a page's old leaf hashes, verified against the page's `hash`.
    fn leaf_hashes(&self, page: &Range<u64>, hash: Option<Hash>) -> Result<Vec<Hash>, Refusal> {
        let Some(leaves) = &self.leaves else { return Ok(Vec::new()) };
        let mut hashes = leaves.read_stored(page.start, page.end.min(self.valid_leaves).saturating_sub(page.start))?;
        let mut merger = Merger::default();
        merge_page(&mut merger, leaves.disk_bytes(), page.start, &mut hashes, true);
        Ok(if self.sums.is_none() || hash == merger.finish(false) { hashes } else { Vec::new() })
    }

    fn block_hashes(&self, first: u64, end: u64) -> Result<Vec<Hash>, Refusal> {
        let mut hashes = self.index.read_stored(first, end.min(self.valid_blocks).saturating_sub(first))?;
        hashes.resize((end - first) as usize, UNKNOWN);
        Ok(hashes)
    }
}
