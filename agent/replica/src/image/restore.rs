//! Restores a VM's own images to a recovery point by applying a log of the differences. Performs blocking I/O.
//!
//! Only the nodes that change are read. For all others, the sender's hash index is trusted, as in every replication
//! cycle.

use std::fs::Metadata;
use std::ops::Range;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use landfall_proto::id::Root;
use landfall_proto::message::data::{Content, Extent};
use landfall_proto::planted::{self, Bug};
use landfall_proto::refusal::quoted;
use landfall_proto::{Class, Refusal};
use serde::{Deserialize, Serialize};

use super::change_set::ChangeSetReader;
use super::file_system::allocation::{MIN_UNIT_BYTES, UnitCounter, allocation_unit, record_bytes};
use super::index::entry::Entry;
use super::index::regions::{REGION_BLOCKS, REGION_BYTES};
use super::indirect::stored_in;
use super::qemu::WritableImage;
use super::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES, Merger};
use super::unchanged::{Volumes, uncache};
use super::{HashIndex, Image, IndexFolder, Readable, block_hashes, extent, links};
use crate::codes;
use crate::evidence::{self, Data, ONLY_COPY, Uses};

/// One disk of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredDisk {
    /// The disk's index in the log.
    pub number: u16,
    /// The image to write.
    pub image: Image,
    /// The root hash of the image's current content.
    pub from: Root,
    /// The root hash of the content to restore.
    pub to: Root,
    /// The size of the content to restore. If the disk has grown since, the excess is left untouched.
    pub bytes: u64,
}

type EntrySink<'a> = &'a mut dyn FnMut(u64, Entry) -> Result<(), Refusal>;

/// Computes the root hash that the first `bytes` of an indexed disk would have if some blocks were replaced.
struct PatchedTree<'a, 'u> {
    index: &'a HashIndex,
    disk: &'a WritableImage,
    bytes: u64,
    /// Merges the hashes so far. Its position is counted in blocks.
    merger: Merger,
    /// The node being patched, whose block hashes are in `blocks`.
    node: Option<u64>,
    blocks: Vec<Hash>,
    /// Whether every node read so far matches the index.
    matches_index: bool,
    /// Receives the new entry of each patched node.
    update: Option<EntrySink<'u>>,
}

impl PatchedTree<'_, '_> {
    /// Returns the hash of `block` for modification, reading its node from disk if needed. Blocks must be in ascending
    /// order.
    fn block_hash_mut(&mut self, block: u64) -> Result<&mut Hash, Refusal> {
        let node = block / self.index.blocks_per_node();
        let first = node * self.index.blocks_per_node();
        if self.node != Some(node) {
            self.close_node()?;
            self.node = Some(node);
            self.blocks.drain(..).for_each(|hash| self.merger.push(hash));
            self.merge_unchanged(first)?;
            let start = first * BLOCK_BYTES;
            let data = read_range(self.disk, start..self.disk.bytes().min(start + self.index.node_bytes()))?;
            self.blocks = block_hashes::hash_data(start, &data);
            self.matches_index &=
                self.index.read(node, 1)? == [Entry::from_hashes(self.disk.bytes(), &self.blocks).hash];
        }
        Ok(&mut self.blocks[(block - first) as usize])
    }

    fn close_node(&mut self) -> Result<(), Refusal> {
        let open = self.node.zip(self.update.as_mut());
        open.map_or(Ok(()), |(node, update)| update(node, Entry::from_hashes(self.bytes, &self.blocks)))
    }

    /// Merges the index's hashes for the unchanged blocks from the current position up to block `end`.
    fn merge_unchanged(&mut self, end: u64) -> Result<(), Refusal> {
        while let next = self.merger.pushed()
            && next < end
        {
            let regions = ((end - next) / REGION_BLOCKS).min(4096);
            // A region that spans the whole disk is the root, which BLAKE3 finalizes differently.
            if regions > 0 && next.is_multiple_of(REGION_BLOCKS) && self.bytes > REGION_BYTES {
                let hashes = self.index.node_hashes(REGION_BYTES, next / REGION_BLOCKS, regions as u32)?;
                hashes.into_iter().for_each(|hash| self.merger.push_subtree(hash, REGION_BLOCKS));
            } else {
                let step = self.index.blocks_per_node();
                let blocks = end.min((next + 1).next_multiple_of(REGION_BLOCKS)) - next;
                self.index
                    .read(next / step, blocks / step)?
                    .into_iter()
                    .for_each(|hash| self.merger.push_subtree(hash, step));
            }
        }
        Ok(())
    }

    fn finish(mut self) -> Result<Option<Hash>, Refusal> {
        // If the disk has grown, the restored content may end in the middle of a node.
        let count = tree::node_count(self.bytes, BLOCK_BYTES);
        self.block_hash_mut(count - 1)?;
        self.blocks.truncate((count - self.merger.pushed()) as usize);
        self.blocks.iter().for_each(|hash| self.merger.push(*hash));
        Ok(self.merger.finish(true))
    }
}

fn read_range(disk: &WritableImage, range: Range<u64>) -> Result<Vec<u8>, Refusal> {
    let mut data = vec![0; (range.end - range.start) as usize];
    disk.read_at(range.start, &mut data).map(|()| data)
}

/// Returns true unless `range` is known to be allocated in an image whose allocation unit is `unit_bytes`.
fn may_have_hole(disk: &WritableImage, range: &Range<u64>, unit_bytes: u64) -> Result<bool, Refusal> {
    // Some file systems report no holes, so any block of zeroes may be one. Large units would make that guess refuse
    // writes that fit, and occur only where holes are reported.
    if unit_bytes == MIN_UNIT_BYTES {
        return Ok(read_range(disk, range.clone())?.chunks(BLOCK_BYTES as usize).any(tree::is_zero));
    }
    let mut offset = range.start;
    while offset < range.end {
        let stretch = disk.span_at(offset, u64::MAX)?;
        if stretch.hole {
            return Ok(true);
        }
        offset = offset.saturating_add(stretch.length);
    }
    Ok(false)
}

/// Returns the path of the late log, which reverts the guest writes made while `log` was being fetched.
pub fn late_log(log: &Path) -> PathBuf {
    log.with_extension("late")
}

fn split_into_blocks(whole: &Extent) -> impl Iterator<Item = Extent> {
    let length = extent::length(whole);
    (0..length).step_by(BLOCK_BYTES as usize).map(move |start| {
        let end = length.min(start + BLOCK_BYTES);
        match &whole.content {
            Content::Data(data, _) => {
                extent::data(whole.disk, whole.offset + start, data[start as usize..end as usize].to_vec())
            }
            Content::Zero(_) => {
                Extent { disk: whole.disk, offset: whole.offset + start, content: Content::Zero(end - start) }
            }
        }
    })
}

impl RestoredDisk {
    fn image_error(&self, code: &str, why: &str) -> Refusal {
        Refusal::new(Class::Refused, code, format!("the image {} {why}", quoted(&self.image.path.to_string_lossy())))
    }

    /// Calls `each` in order with this disk's extents in `log`, plus the blocks that only the [`late_log`] contains.
    fn for_each_extent(&self, log: &Path, mut each: impl FnMut(&Extent) -> Result<(), Refusal>) -> Result<(), Refusal> {
        let late = Some(late_log(log)).filter(|late| late.exists()).map(|late| self.read_extents(&late)).transpose()?;
        let in_blocks = |extent: Result<Extent, Refusal>| {
            extent.map_or_else(|why| vec![Err(why)], |extent| split_into_blocks(&extent).map(Ok).collect())
        };
        let mut late = late.into_iter().flatten().flat_map(in_blocks).peekable();
        for extent in self.read_extents(log)? {
            let extent = extent?;
            let end = extent.offset + extent::length(&extent);
            while let Some(block) =
                late.next_if(|block| !block.as_ref().is_ok_and(|block| block.offset >= end)).transpose()?
            {
                if block.offset < extent.offset {
                    each(&block)?;
                }
            }
            each(&extent)?;
        }
        late.try_for_each(|block| each(&block?))
    }

    /// Iterates over this disk's extents in `log`. Validates their bounds and order, because another site sent them.
    fn read_extents<'a>(
        &'a self,
        log: &Path,
    ) -> Result<impl Iterator<Item = Result<Extent, Refusal>> + use<'a>, Refusal> {
        let mut log = ChangeSetReader::open_sealed(log)?;
        let mut order = extent::Order::default();
        let sizes = vec![self.bytes; usize::from(self.number) + 1];
        let first = log.first_of(self.number).transpose();
        let all = std::iter::successors(first, move |_| log.next_extent().transpose());
        Ok(all.take_while(|extent| !extent.as_ref().is_ok_and(|extent| extent.disk != self.number)).map(
            move |extent| {
                let extent = extent?;
                extent::check_place(&extent, &sizes)?;
                order.check(&extent)?;
                if extent::length(&extent) > LEAF_BYTES {
                    return Err(self
                        .image_error(
                            codes::ROOT_MISMATCH,
                            "cannot be written because the other site sent an oversized extent",
                        )
                        .remedy(Refusal::UPGRADE));
                }
                Ok(extent)
            },
        ))
    }

    /// Fails unless every block that `log` overwrites is preserved in the recovery point that `index` describes (R15),
    /// and the result has the expected root hash.
    pub fn check(&self, log: &Path, index: &HashIndex, volumes: &Volumes) -> Result<(), Refusal> {
        let root = self.simulate_log(log, index, volumes, None)?;
        self.check_root(root.map(Root))
    }

    /// Fails unless `root` is the root hash of the content to restore.
    pub(crate) fn check_root(&self, root: Option<Root>) -> Result<(), Refusal> {
        match root == Some(self.to) {
            true => Ok(()),
            false => Err(self
                .image_error(
                    codes::ROOT_MISMATCH,
                    "would not match the recovery point after the received changes are written",
                )
                .remedy("try again; if it fails again, run `landfall point verify VM` to check the replica")),
        }
    }

    /// Verifies the blocks that `log` overwrites, like [`RestoredDisk::check`]. Stores the index of the result and
    /// returns its root hash.
    pub fn index_after(&self, log: &Path, indexes: &IndexFolder, volumes: &Volumes) -> Result<Root, Refusal> {
        let target = &self.image.target;
        let index = indexes.find(target, &self.from)?.ok_or_else(|| Refusal::not_found("index", target.as_str()))?;
        let mut update = indexes.begin_update(target, &index)?;
        self.simulate_log(log, &index, volumes, Some(&mut |node, entry| update.set_entry(node, entry)))?;
        indexes.keep_update(target, update)
    }

    /// Returns the root hash that applying `log` would produce, without writing the image. If `update` is given, passes
    /// it the changed entries and returns `None`.
    fn simulate_log(
        &self,
        log: &Path,
        index: &HashIndex,
        volumes: &Volumes,
        update: Option<EntrySink<'_>>,
    ) -> Result<Option<Hash>, Refusal> {
        let changed_error = || self.image_error(ONLY_COPY, "has changes that are not in the newest recovery point");
        uncache(&self.image.path)?;
        let disk = WritableImage::open(&self.image, volumes)?;
        if index.root() != Some(self.from) || index.disk_bytes() != disk.bytes() || disk.bytes() < self.bytes {
            return Err(changed_error());
        }
        let mut result = PatchedTree {
            index,
            bytes: self.bytes,
            merger: Merger::default(),
            disk: &disk,
            node: None,
            blocks: Vec::new(),
            matches_index: true,
            update,
        };
        self.for_each_extent(log, |extent| {
            let (first, end) = extent::block_range(extent);
            for block in first..end {
                *result.block_hash_mut(block)? = extent::block_hash(extent, self.bytes, block);
            }
            if result.matches_index || planted::is(Bug::RestoredWithoutPoint) { Ok(()) } else { Err(changed_error()) }
        })?;
        if result.update.is_some() { result.close_node().map(|()| None) } else { result.finish() }
    }

    /// Returns an upper bound on the disk space that applying `log` allocates. Returns 0 for a volume.
    pub fn growth(&self, log: &Path, volumes: &Volumes) -> Result<u64, Refusal> {
        let file = stored_in(&self.image.path);
        let Some(allocated) = std::fs::metadata(file).ok().filter(Metadata::is_file).map(|file| 512 * file.blocks())
        else {
            return Ok(0);
        };
        let keeps_old_data = links::keeps_old_data(file)?;
        let disk = WritableImage::open(&self.image, volumes)?;
        let unit_bytes = allocation_unit(&self.image);
        let mut in_holes = UnitCounter::new(unit_bytes);
        let mut rewritten = UnitCounter::new(record_bytes(file).unwrap_or(BLOCK_BYTES).max(1));
        self.for_each_extent(log, |extent| {
            let range = extent.offset..extent.offset + extent::length(extent);
            rewritten.add(&range);
            let is_data = matches!(extent.content, Content::Data(..));
            if keeps_old_data || (is_data && !in_holes.has(&range) && may_have_hole(&disk, &range, unit_bytes)?) {
                in_holes.add(&range);
            }
            Ok(())
        })?;
        if keeps_old_data {
            return Ok(in_holes.bytes);
        }
        let in_holes = in_holes.bytes.min(self.image.bytes.saturating_sub(allocated));
        Ok(in_holes.saturating_add(super::file_system::shared_bytes(file)).min(in_holes.max(rewritten.bytes)))
    }

    /// Applies `log` to the image and verifies it by reading back. Safe to repeat after a crash.
    ///
    /// The image must have passed [`RestoredDisk::check`], and its VM must have been blocked from starting since.
    /// `progress` receives the disk offset before each write, and the size of the disk before each read.
    pub fn write(&self, log: &Path, uses: &Uses, volumes: &Volumes, progress: &dyn Fn(u64)) -> Result<(), Refusal> {
        let saved = Data::Copied { is_unchanged: true, is_held: true };
        let files = links::written(&self.image.path)?.into_iter().map(|file| (file, saved));
        let evidence = evidence::decide(files.collect(), uses)?;
        let disk = WritableImage::open(&self.image, volumes)?;
        self.for_each_extent(log, |extent| {
            progress(extent.offset);
            let data = if let Content::Data(data, _) = &extent.content { Some(&data[..]) } else { None };
            disk.write_at(&evidence, extent.offset, extent::length(extent), data)
        })?;
        disk.flush()?;
        // Reopen the image, so that reads come from the disk rather than QEMU's caches or the page cache.
        drop(disk);
        uncache(&self.image.path)?;
        let disk = WritableImage::open(&self.image, volumes)?;
        self.for_each_extent(log, |extent| {
            progress(self.bytes);
            let read_back = read_range(&disk, extent.offset..extent.offset + extent::length(extent))?;
            match &extent.content {
                Content::Data(data, _) if *data == read_back => Ok(()),
                Content::Zero(_) if tree::is_zero(&read_back) => Ok(()),
                _ => Err(self
                    .image_error(codes::OLD_IMAGE_UNUSABLE, "returned different data when read back after writing")
                    .remedy("check `dmesg` on this host for storage errors before you try again")),
            }
        })
    }
}
