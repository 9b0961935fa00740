//! Writes the differences to an older point into a VM's own images, from a log that has all of them. Everything blocks.
//!
//! Only the nodes that change are read. The sender's indexes stand for the others, as they do in every cycle.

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
use super::entry::Entry;
use super::indirect::stored_in;
use super::qemu::Writable;
use super::regions::REGION_BYTES;
use super::tree::{self, BLOCK_BYTES, Hash, LEAF_BYTES, Merger};
use super::unchanged::{Volumes, uncache};
use super::{HashIndex, Image, IndexFolder, Readable, block_hashes, extent, links};
use crate::codes;
use crate::evidence::{self, Data, ONLY_COPY, Uses};

const REGION_BLOCKS: u64 = REGION_BYTES / BLOCK_BYTES;

/// What QEMU allocates at a time in a qcow2 image, unless that was made with another size.
const CLUSTER_BYTES: u64 = 64 << 10;

/// One disk of a restore.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredDisk {
    /// Its place among the disks of the log.
    pub number: u16,
    /// Its image.
    pub image: Image,
    /// The root of what that holds.
    pub from: Root,
    /// The root of what it is to hold.
    pub to: Root,
    /// The size of that. What the disk has grown by since stays as it is.
    pub bytes: u64,
}

type Update<'a> = &'a mut dyn FnMut(u64, Entry) -> Result<(), Refusal>;

/// The root of the first `bytes` of a disk that has an `index`, with other hashes for some blocks.
struct Patched<'a, 'u> {
    index: &'a HashIndex,
    disk: &'a Writable,
    bytes: u64,
    /// Counts in blocks.
    merger: Merger,
    /// The node that is being patched, and the hashes of its blocks.
    node: Option<u64>,
    blocks: Vec<Hash>,
    /// Whether each node that was read is as the index says.
    is_kept: bool,
    /// Takes the new entry of each of those nodes.
    update: Option<Update<'u>>,
}

impl Patched<'_, '_> {
    /// The hash of `block`, whose node is read from the disk. Blocks come in order.
    fn block(&mut self, block: u64) -> Result<&mut Hash, Refusal> {
        let node = block / self.index.node_blocks();
        let first = node * self.index.node_blocks();
        if self.node != Some(node) {
            self.close_node()?;
            self.node = Some(node);
            self.blocks.drain(..).for_each(|hash| self.merger.push(hash));
            self.keep_until(first)?;
            let start = first * BLOCK_BYTES;
            let data = read(self.disk, start..self.disk.bytes().min(start + self.index.node_bytes()))?;
            self.blocks = block_hashes::of_data(start, &data);
            self.is_kept &= self.index.read(node, 1)? == [Entry::of(self.disk.bytes(), &self.blocks).hash];
        }
        Ok(&mut self.blocks[(block - first) as usize])
    }

    fn close_node(&mut self) -> Result<(), Refusal> {
        let open = self.node.zip(self.update.as_mut());
        open.map_or(Ok(()), |(node, update)| update(node, Entry::of(self.bytes, &self.blocks)))
    }

    /// The blocks before `end` that have no hash yet are as in the index.
    fn keep_until(&mut self, end: u64) -> Result<(), Refusal> {
        while let next = self.merger.pushed()
            && next < end
        {
            let regions = ((end - next) / REGION_BLOCKS).min(4096);
            // The hash of a whole disk is finished differently.
            if regions > 0 && next.is_multiple_of(REGION_BLOCKS) && self.bytes > REGION_BYTES {
                let hashes = self.index.node_hashes(REGION_BYTES, next / REGION_BLOCKS, regions as u32)?;
                hashes.into_iter().for_each(|hash| self.merger.push_subtree(hash, REGION_BLOCKS));
            } else {
                let step = self.index.node_blocks();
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
        // The disk may have grown from within its last node.
        let count = tree::node_count(self.bytes, BLOCK_BYTES);
        self.block(count - 1)?;
        self.blocks.truncate((count - self.merger.pushed()) as usize);
        self.blocks.iter().for_each(|hash| self.merger.push(*hash));
        Ok(self.merger.finish(true))
    }
}

fn read(disk: &Writable, range: Range<u64>) -> Result<Vec<u8>, Refusal> {
    let mut data = vec![0; (range.end - range.start) as usize];
    disk.read_at(range.start, &mut data).map(|()| data)
}

/// Where a restore logs how to undo what the guest has written while `log` was fetched.
pub fn late_log(log: &Path) -> PathBuf {
    log.with_extension("late")
}

fn blocks_of(whole: &Extent) -> impl Iterator<Item = Extent> {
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
    fn refused(&self, code: &str, why: &str) -> Refusal {
        Refusal::new(Class::Refused, code, format!("the image {} {why}", quoted(&self.image.path.to_string_lossy())))
    }

    /// Hands its extents in the `log` to `each`, and those blocks of its [`late_log`] that the `log` lacks.
    fn each_extent(&self, log: &Path, mut each: impl FnMut(&Extent) -> Result<(), Refusal>) -> Result<(), Refusal> {
        let late = Some(late_log(log)).filter(|late| late.exists()).map(|late| self.extents(&late)).transpose()?;
        let in_blocks = |extent: Result<Extent, Refusal>| {
            extent.map_or_else(|why| vec![Err(why)], |extent| blocks_of(&extent).map(Ok).collect())
        };
        let mut late = late.into_iter().flatten().flat_map(in_blocks).peekable();
        for extent in self.extents(log)? {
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

    /// Its extents in one `log`. Another site has sent them, so they are held to the disk and its order.
    fn extents<'a>(&'a self, log: &Path) -> Result<impl Iterator<Item = Result<Extent, Refusal>> + use<'a>, Refusal> {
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
                    return Err(self.refused(
                        codes::ROOT_MISMATCH,
                        "cannot be written because the other site sent an oversized extent",
                    ));
                }
                Ok(extent)
            },
        ))
    }

    /// Refuses unless the point of `index` has every block that the `log` overwrites (R15), and the result has its root.
    pub fn check(&self, log: &Path, index: &HashIndex, volumes: &Volumes) -> Result<(), Refusal> {
        let root = self.patch(log, index, volumes, None)?;
        self.require(root.map(Root))
    }

    /// Refuses unless the image gets the wanted content with this `root`.
    pub(crate) fn require(&self, root: Option<Root>) -> Result<(), Refusal> {
        match root == Some(self.to) {
            true => Ok(()),
            false => Err(self.refused(
                codes::ROOT_MISMATCH,
                "would not match the recovery point after the received changes are written",
            )),
        }
    }

    /// Checks what the `log` overwrites as [`RestoredDisk::check`] does. Keeps the index of the result, and returns its root.
    pub fn index_after(&self, log: &Path, indexes: &IndexFolder, volumes: &Volumes) -> Result<Root, Refusal> {
        let target = &self.image.target;
        let index = indexes.find(target, &self.from)?.ok_or_else(|| Refusal::not_found("index", target.as_str()))?;
        let mut update = indexes.begin_update(target, &index)?;
        self.patch(log, &index, volumes, Some(&mut |node, entry| update.change(node, entry)))?;
        indexes.keep_update(target, update)
    }

    /// The root that the image would have with the `log`; none if an `update` takes the changes instead.
    fn patch(
        &self,
        log: &Path,
        index: &HashIndex,
        volumes: &Volumes,
        update: Option<Update<'_>>,
    ) -> Result<Option<Hash>, Refusal> {
        let changed = || self.refused(ONLY_COPY, "has changes that are not in the newest recovery point");
        uncache(&self.image.path)?;
        let disk = Writable::open(&self.image, volumes)?;
        if index.root() != Some(self.from) || index.disk_bytes() != disk.bytes() || disk.bytes() < self.bytes {
            return Err(changed());
        }
        let mut result = Patched {
            index,
            bytes: self.bytes,
            merger: Merger::default(),
            disk: &disk,
            node: None,
            blocks: Vec::new(),
            is_kept: true,
            update,
        };
        self.each_extent(log, |extent| {
            let (first, end) = extent::block_range(extent);
            for block in first..end {
                *result.block(block)? = extent::block_hash(extent, self.bytes, block);
            }
            if result.is_kept || planted::is(Bug::RestoredWithoutPoint) { Ok(()) } else { Err(changed()) }
        })?;
        if result.update.is_some() { result.close_node().map(|()| None) } else { result.finish() }
    }

    /// The most bytes by which writing the `log` makes the image's file larger. A volume has all its room already.
    pub fn growth(&self, log: &Path, volumes: &Volumes) -> Result<u64, Refusal> {
        let file = stored_in(&self.image.path);
        let Some(allocated) = std::fs::metadata(file).ok().filter(Metadata::is_file).map(|file| 512 * file.blocks())
        else {
            return Ok(0);
        };
        let keeps_old_data = links::keeps_old_data(file)?;
        let disk = Writable::open(&self.image, volumes)?;
        let mut bytes = 0;
        let mut written_bytes = 0;
        let mut last_counted = None;
        self.each_extent(log, |extent| {
            written_bytes += extent::length(extent);
            if matches!(extent.content, Content::Zero(_)) && !keeps_old_data {
                return Ok(());
            }
            let end = extent.offset + extent::length(extent);
            let old = read(&disk, extent.offset..end)?;
            // A block of zeroes may be a hole.
            if keeps_old_data || old.chunks(BLOCK_BYTES as usize).any(tree::is_zero) {
                let clusters = extent.offset / CLUSTER_BYTES..end.div_ceil(CLUSTER_BYTES);
                bytes +=
                    CLUSTER_BYTES * clusters.clone().filter(|cluster| Some(*cluster) != last_counted).count() as u64;
                last_counted = Some(clusters.end - 1);
            }
            Ok(())
        })?;
        if keeps_old_data {
            return Ok(bytes);
        }
        let in_holes = bytes.min(self.image.bytes.saturating_sub(allocated));
        Ok(in_holes.saturating_add(super::file_system::shared_bytes(file)).min(in_holes.max(written_bytes)))
    }

    /// Writes the `log` into an image that has passed [`RestoredDisk::check`] and has been barred since, and reads it back.
    /// Repeating it after a crash gives the same. `progress` gets how far into the disk it is.
    pub fn write(&self, log: &Path, uses: &Uses, volumes: &Volumes, progress: &dyn Fn(u64)) -> Result<(), Refusal> {
        let kept = Data::Copied { is_unchanged: true, is_held: true };
        let files = links::written(&self.image.path)?.into_iter().map(|file| (file, kept));
        let evidence = evidence::decide(files.collect(), uses)?;
        let disk = Writable::open(&self.image, volumes)?;
        self.each_extent(log, |extent| {
            progress(extent.offset);
            let data = if let Content::Data(data, _) = &extent.content { Some(&data[..]) } else { None };
            disk.write_at(&evidence, extent.offset, extent::length(extent), data)
        })?;
        disk.flush()?;
        // Neither QEMU's tables nor the kernel's pages may answer in place of the disk.
        drop(disk);
        uncache(&self.image.path)?;
        let disk = Writable::open(&self.image, volumes)?;
        self.each_extent(log, |extent| {
            let found = read(&disk, extent.offset..extent.offset + extent::length(extent))?;
            match &extent.content {
                Content::Data(data, _) if *data == found => Ok(()),
                Content::Zero(_) if tree::is_zero(&found) => Ok(()),
                _ => {
                    Err(self.refused(codes::OLD_IMAGE_UNUSABLE, "returned different data when read back after writing"))
                }
            }
        })
    }
}
